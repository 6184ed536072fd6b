//! Holds back the inputs of a cluster node's in-memory shard while its [`SettingsGate`] is closed.

use inboxes::{ClientInput, LeaderInput, Query, Request, ShardInput};
use queue::{Op, Shard, Stamp};

use crate::settings_gate::{SettingsGate, SettingsSource};

/// The gate of an in-memory shard, and the inputs that wait for it.
#[derive(Debug, Default)]
pub(crate) struct HeldInputs {
    gate: SettingsGate,
    /// In their order of arrival. The connections' own limits on unfinished batches bound their size.
    held: Vec<ShardInput>,
}

impl HeldInputs {
    /// Begins a turn for one batch. Returns `false` if the batch has to go through the inbox.
    pub(crate) fn admit_ops(&mut self, ops: &mut [Op], source: &impl SettingsSource, shard: &mut Shard) -> bool {
        if self.gate.is_closed() {
            return false;
        }
        self.gate.begin_turn(source, shard);
        admits(&mut self.gate, ops, source, shard)
    }

    /// Begins a turn, and leaves the inputs that may be applied in `inputs`. Returns `false` if the queues must not be served.
    pub(crate) fn admit(
        &mut self,
        inputs: &mut Vec<ShardInput>,
        source: &impl SettingsSource,
        shard: &mut Shard,
    ) -> bool {
        self.gate.begin_turn(source, shard);
        if !self.gate.is_closed() {
            inputs.splice(..0, std::mem::take(&mut self.held));
            if inputs.iter_mut().filter_map(ops_of).all(|ops| admits(&mut self.gate, ops, source, shard)) {
                return true;
            }
        }
        // Statistics remove nothing, and an operator needs them during a network partition.
        inputs.retain(|input| !matches!(input, ShardInput::Wake));
        self.held.extend(inputs.extract_if(.., |it| {
            !matches!(it, ShardInput::Query(Query::Survey(..) | Query::Look(..) | Query::StorageBytes(..)))
        }));
        false
    }
}

fn ops_of(input: &mut ShardInput) -> Option<&mut [Op]> {
    match input {
        ShardInput::Client(ClientInput::Batch(batch))
        | ShardInput::Leader(LeaderInput::Forwarded { request: Request::Batch(batch), .. }) => Some(&mut batch.ops),
        ShardInput::Client(ClientInput::Ops(ops) | ClientInput::OpsOfEpoch(_, ops)) => Some(ops),
        _ => None,
    }
}

/// Replaces superseded settings in the ops, and returns whether the ops may be applied in this turn.
fn admits(gate: &mut SettingsGate, ops: &mut [Op], source: &impl SettingsSource, shard: &mut Shard) -> bool {
    for op in &mut *ops {
        match op {
            Op::Enqueue(enqueue) if enqueue.ttl_ms != Stamp::NO_TTL => gate.note_message_ttl(),
            Op::Create { queue, settings } | Op::Configure { queue, settings } => {
                if let Some(current) = source.queue_settings(*queue) {
                    *settings = current;
                }
                gate.note(settings);
            }
            _ => {}
        }
    }
    gate.admits(ops, source, shard)
}
