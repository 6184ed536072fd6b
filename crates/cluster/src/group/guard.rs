//! Validates a peer's message before Raft receives it. Raft trusts its peers, and panics if a forged message or a truncated log violates
//! an invariant. Such a message is dropped, or stops the group.
//!
//! Raft does not tolerate Byzantine faults. A forged message from a peer with the cluster's secret can corrupt a replica, but it cannot
//! end the process.

use raft::{
    RawNode, StateRole,
    eraftpb::{Message, MessageType},
};

use super::replica_log::ReplicaLog;
use crate::member::Configuration;

/// Terms and indexes from outside do not exceed this, so that additions cannot overflow.
pub(crate) const MAX_NUMBER: u64 = 1 << 60;

/// The result of the validation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Pass the message to Raft.
    Step,
    /// Drop the message, which is stale or forged.
    Drop(&'static str),
    /// This replica has acknowledged entries up to this index, and no longer has them.
    LostLog(u64),
}

use Verdict::{Drop, LostLog, Step};

/// Validates a message from an authenticated peer, and corrects a stale rejection hint.
pub(crate) fn check(raft: &RawNode<ReplicaLog>, message: &mut Message) -> Verdict {
    if message.to != raft.raft.id || message.from == raft.raft.id || message.from == 0 {
        return Drop("addressed to another member");
    }
    if message.term == 0 {
        return Drop("term is missing");
    }
    let numbers = [message.term, message.log_term, message.index, message.commit, message.commit_term];
    if numbers.iter().any(|number| *number > MAX_NUMBER) || message.reject_hint > MAX_NUMBER {
        return Drop("number out of range");
    }
    if message.priority != 0 || message.deprecated_priority != 0 || message.request_snapshot != 0 {
        return Drop("unsupported field is set");
    }
    match message.get_msg_type() {
        MessageType::MsgAppend => check_append(raft, message),
        MessageType::MsgHeartbeat => check_heartbeat(raft, message),
        MessageType::MsgSnapshot => check_snapshot(raft, message),
        MessageType::MsgAppendResponse => check_append_response(raft, message),
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => check_vote(raft),
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => Step,
        MessageType::MsgHeartbeatResponse | MessageType::MsgTimeoutNow => Step,
        // Forwarded proposals and reads, and Raft's local messages.
        _ => Drop("unexpected message type"),
    }
}

fn check_append(raft: &RawNode<ReplicaLog>, message: &Message) -> Verdict {
    if message.log_term > message.term {
        return Drop("log term exceeds the message term");
    }
    // Raft reports term 0 for every entry that it lacks.
    if (message.log_term == 0) != (message.index == 0) {
        return Drop("entry has no term");
    }
    let (mut index, mut term) = (message.index, message.log_term);
    for entry in message.get_entries() {
        if entry.index != index + 1 || entry.term < term || entry.term > message.term || entry.term == 0 {
            return Drop("entries are not consecutive");
        }
        (index, term) = (entry.index, entry.term);
    }
    // Raft protects the committed entries. Only the leader of this term may overwrite later ones.
    let same_term = message.term == raft.raft.term;
    if same_term && raft.raft.leader_id != 0 && raft.raft.leader_id != message.from {
        return Drop("two leaders in one term");
    }
    Step
}

fn check_heartbeat(raft: &RawNode<ReplicaLog>, message: &Message) -> Verdict {
    if message.term < raft.raft.term || raft.raft.state == StateRole::Leader && message.term == raft.raft.term {
        return Step;
    }
    if message.term == raft.raft.term && raft.raft.leader_id != 0 && raft.raft.leader_id != message.from {
        return Drop("two leaders in one term");
    }
    // A leader's heartbeat never commits beyond the entries that this follower has acknowledged.
    if message.commit > raft.raft.raft_log.last_index() { LostLog(message.commit) } else { Step }
}

fn check_snapshot(raft: &RawNode<ReplicaLog>, message: &Message) -> Verdict {
    let metadata = message.get_snapshot().get_metadata();
    if metadata.index == 0 || metadata.index > MAX_NUMBER || metadata.term == 0 || metadata.term > message.term {
        return Drop("invalid snapshot index or term");
    }
    let configuration = Configuration::from_raft(metadata.get_conf_state());
    if configuration.is_empty() || !configuration.is_valid() || metadata.get_conf_state().auto_leave {
        return Drop("snapshot has an invalid membership");
    }
    if raft.raft.term == message.term && raft.raft.state == StateRole::Leader {
        return Drop("two leaders in one term");
    }
    Step
}

fn check_append_response(raft: &RawNode<ReplicaLog>, message: &mut Message) -> Verdict {
    if raft.raft.state != StateRole::Leader || message.term != raft.raft.term {
        return Step;
    }
    let last = raft.raft.raft_log.last_index();
    if message.commit > last || !message.reject && message.index > last {
        return Drop("acknowledgement for an entry that was never sent");
    }
    if !message.reject {
        return Step;
    }
    let Some(progress) = raft.raft.prs().get(message.from) else { return Drop("sender is not a member") };
    if message.index <= progress.matched {
        return Drop("stale rejection");
    }
    if message.reject_hint < progress.matched {
        // The follower's log has grown since. A hint below the match index would cause needless resends, or a snapshot.
        (message.reject_hint, message.log_term) = (progress.matched, 0);
    }
    Step
}

fn check_vote(raft: &RawNode<ReplicaLog>) -> Verdict {
    // A candidate requests votes only after its whole log is on disk.
    let on_disk = raft.raft.raft_log.persisted == raft.raft.raft_log.last_index();
    if raft.raft.state == StateRole::Candidate && !on_disk { Drop("unsolicited vote") } else { Step }
}
