//! Conditions under which a change of an MQTT client takes effect.
//!
//! A node repeats a change until it is applied. After a network partition, the client may have continued on another node by then. The
//! change would overwrite newer state, possibly that of another user.

use bytes::Bytes;

use super::{MqttOp, MqttState};
use crate::{Change, Changes, ClusterOp, EncodedChange, Op};

/// A condition on the session of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// This connection owns the session.
    Owner(u64),
    /// The session has had no connection since this time, in milliseconds since the Unix epoch.
    OfflineSince(u64),
    /// The client has no session.
    NoSession,
    /// The will of this connection is pending.
    Will(u64),
}

impl Fence {
    /// The condition that holds until a connection of the client begins or ends, or its session is deleted.
    #[must_use]
    pub fn current(state: &MqttState, client_id: &str) -> Self {
        state.session(client_id).map_or(Self::NoSession, |session| {
            session.owner.map_or(Self::OfflineSince(session.disconnected_at_ms), |owner| Self::Owner(owner.connection))
        })
    }

    /// Whether the condition is met.
    #[must_use]
    pub fn holds(self, state: &MqttState, client_id: &str) -> bool {
        match self {
            Self::Will(connection) => state.pending_wills_of(client_id).any(|(other, _)| other == connection),
            _ => self == Self::current(state, client_id),
        }
    }

    /// Makes a change depend on this condition. `None`: the change is invalid.
    #[must_use]
    pub fn guard(self, client_id: &str, change: &Change) -> Option<MqttOp> {
        let change = Bytes::copy_from_slice(EncodedChange::new(change).ok()?.bytes());
        Some(MqttOp::Fenced { client_id: client_id.into(), fence: self, change })
    }
}

impl MqttOp {
    /// The change within [`Self::Fenced`]. Fences do not nest.
    #[must_use]
    pub fn fenced_change(&self) -> Option<Change> {
        let Self::Fenced { change, .. } = self else { return None };
        let change = Changes(change).next()?.ok()?;
        let is_nested = matches!(&change.op, Op::Cluster(op) if matches!(**op, ClusterOp::Mqtt(Self::Fenced { .. })));
        (!is_nested).then_some(change)
    }
}
