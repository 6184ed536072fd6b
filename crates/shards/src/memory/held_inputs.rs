//! Holds back the inputs of a cluster node's in-memory shard while its [`SettingsGate`] is closed.

use inboxes::{Request, ShardInput};
use queue::{Op, Shard, Stamp};

use crate::settings_gate::SettingsGate;
use crate::shards::Shards;

/// The gate of an in-memory shard, and the inputs that wait for it.
#[derive(Debug)]
pub(crate) struct HeldInputs {
    gate: SettingsGate,
    /// In their order of arrival. The connections' own limits on unfinished batches bound their size.
    held: Vec<ShardInput>,
}

impl HeldInputs {
    pub(crate) fn new(index: u32) -> Self {
        Self { gate: SettingsGate::new(index), held: Vec::new() }
    }

    /// Begins a turn for one batch. Returns `false` if the batch has to go through the inbox.
    pub(crate) fn admit_ops(&mut self, ops: &mut [Op], shards: &Shards, shard: &mut Shard) -> bool {
        if self.gate.is_closed() {
            return false;
        }
        self.gate.begin_turn(shards, shard);
        admits(&mut self.gate, ops, shards, shard)
    }

    /// Begins a turn, and leaves the inputs that may be applied in `inputs`. Returns `false` if the queues must not be served.
    pub(crate) fn admit(&mut self, inputs: &mut Vec<ShardInput>, shards: &Shards, shard: &mut Shard) -> bool {
        self.gate.begin_turn(shards, shard);
        if !self.gate.is_closed() {
            inputs.splice(..0, std::mem::take(&mut self.held));
            if inputs.iter_mut().filter_map(ops_of).all(|ops| admits(&mut self.gate, ops, shards, shard)) {
                return true;
            }
        }
        // Statistics remove nothing, and an operator needs them during a network partition.
        inputs.retain(|input| !matches!(input, ShardInput::Retry));
        self.held.extend(inputs.extract_if(.., |it| {
            !matches!(it, ShardInput::Survey(..) | ShardInput::Look(..) | ShardInput::StorageBytes(..))
        }));
        false
    }
}

fn ops_of(input: &mut ShardInput) -> Option<&mut [Op]> {
    match input {
        ShardInput::Batch(batch) | ShardInput::Forwarded { request: Request::Batch(batch), .. } => Some(&mut batch.ops),
        ShardInput::Ops(ops) => Some(ops),
        _ => None,
    }
}

/// Replaces superseded settings in the ops, and returns whether the ops may be applied in this turn.
fn admits(gate: &mut SettingsGate, ops: &mut [Op], shards: &Shards, shard: &mut Shard) -> bool {
    for op in &mut *ops {
        match op {
            Op::Enqueue(enqueue) if enqueue.ttl_ms != Stamp::NO_TTL => gate.note_message_ttl(),
            Op::Create { queue, settings } | Op::Configure { queue, settings } => {
                if let Some(current) = shards.queue_settings(*queue) {
                    *settings = current;
                }
                gate.note(settings);
            }
            _ => {}
        }
    }
    gate.admits(ops, shards, shard)
}
