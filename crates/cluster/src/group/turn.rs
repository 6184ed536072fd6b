//! A group's turn: passes each Raft `Ready` to the log, the peers and the application.

use std::time::Duration;

use raft::{
    Ready, StateRole,
    eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType},
};
use storage::{Entry, Index, Operation, Term};

use super::{
    Group, LeaseTerm, Output, Uncommitted,
    cache::{self, Cached},
    writes::{Done, Write},
};
use crate::{
    event::{Committed, Event, Fault},
    member::{Configuration, ConfigurationChange, MemberId},
};

impl Group {
    /// Processes all input since the last turn.
    pub(crate) fn turn(&mut self, now: Duration, out: &mut Output) {
        if self.writes.is_backlogged() && !self.failed {
            self.send_heartbeats_without_ready(now, out);
        }
        while !self.failed {
            let done = self.writes.take_empty();
            self.finish(done, out);
            let may_take_ready = self.rewrite.write.is_none() && self.raft.has_ready();
            let has_progressed = (may_take_ready && self.take_ready(now, out)) || self.emit_committed(now, out);
            if let Some(error) = self.raft.mut_store().take_failed() {
                self.fail(Fault::Disk(error), out);
            }
            if !has_progressed {
                break;
            }
        }
        if self.is_replay_paused() {
            // New entries would otherwise accumulate in memory until the replay reaches them.
            let committed = self.committed();
            self.raft.mut_store().cache.trim(committed, 0);
        }
        out.fetches.extend(self.raft.mut_store().take_wanted());
        if self.raft.mut_store().take_snapshot_wanted() && !self.failed {
            out.events.push(Event::SnapshotWanted);
        }
        self.publish_lease(now, out);
        self.dirty = false;
    }

    /// Heartbeats and their responses do not wait for the disk. Their `Ready` would, and Raft keeps a record of it until then.
    fn send_heartbeats_without_ready(&mut self, now: Duration, out: &mut Output) {
        let kind = if self.is_leader() { MessageType::MsgHeartbeat } else { MessageType::MsgHeartbeatResponse };
        let heartbeats = self.raft.raft.msgs.extract_if(.., |message| message.get_msg_type() == kind).collect();
        self.send(heartbeats, now, out);
    }

    /// Whether the application has yet to apply the last entries that were read from disk. No further ones are read until it has.
    fn is_replay_paused(&self) -> bool {
        self.applied() < self.replayed
    }

    /// Returns `false` if Raft had nothing but committed entries that are not to be read yet.
    fn take_ready(&mut self, now: Duration, out: &mut Output) -> bool {
        self.raft.mut_store().is_replay_paused = self.is_replay_paused();
        let mut ready = self.raft.ready();
        self.raft.mut_store().is_replay_paused = false;
        if is_empty(&ready) {
            // Raft forgets it when a later `Ready` is persisted.
            self.raft.advance_append_async(ready);
            return false;
        }
        self.send(ready.take_messages(), now, out);
        if ready.ss().is_some() || self.has_new_term_of_leader() {
            self.report_role(now, out);
        }
        let mut write = Write { ready: Some(ready.number()), ..Write::default() };
        let mut must_store = false;
        if let Some(hard) = ready.hs() {
            let known = &mut self.raft.mut_store().hard;
            must_store = (hard.term, hard.vote) != (known.term, known.vote);
            (known.term, known.vote, known.commit) = (hard.term, hard.vote, hard.commit);
        }
        if !ready.snapshot().is_empty() {
            self.take_snapshot(ready.snapshot(), &mut write);
            must_store = true;
        }
        if must_store {
            self.counts.terms_written += 1;
            write.operations.push(self.hard_state());
        }
        if let Some(first) = ready.entries().first() {
            self.superseded.truncate(first.index - 1);
            if let Some(inherited) = &mut self.inherited {
                inherited.last = inherited.last.min(first.index - 1);
                self.term_starts.retain(|start| start.index.0 < first.index);
            }
        }
        for entry in ready.take_entries() {
            self.append(&entry, &mut write);
        }
        // Raft returns a committed entry only when it is on the local disk, so its location is known.
        let read = self.raft.mut_store().take_locations();
        for entry in ready.take_committed_entries() {
            let cached = self.raft.raft.store().cache.get(entry.index).and_then(|cached| cached.location);
            if !read.is_empty() {
                self.replayed = entry.index;
            }
            let read = || read.iter().rev().find(|(index, _)| *index == entry.index).map(|(_, location)| *location);
            let location = cached.or_else(read).expect("a committed entry is on disk: in memory, or just read");
            self.pending.push_back((entry, location));
        }
        // A heartbeat response does not wait for the disk: it acknowledges no write, and the lease depends on it.
        let (answers, mut messages): (Vec<Message>, Vec<Message>) = ready
            .take_persisted_messages()
            .into_iter()
            .partition(|message| message.get_msg_type() == MessageType::MsgHeartbeatResponse);
        self.send(answers, now, out);
        messages.iter_mut().for_each(|message| self.add_promise(message, now));
        write.messages = messages;
        let log = self.log();
        self.writes.add(&log, write, now);
        self.raft.advance_append_async(ready);
        self.after_raft();
        true
    }

    pub(super) fn append(&mut self, entry: &RaftEntry, write: &mut Write) {
        let (term, kind, payload) = (entry.term, entry.get_entry_type(), cache::payload(entry));
        let cached = Cached { term, kind, payload: payload.clone(), write: self.writes.next_id(), location: None };
        self.raft.mut_store().append(entry.index, cached);
        let entry = Entry::with_tail(Index(entry.index), Term(term), cache::tag(kind), payload.bytes, payload.tail);
        write.operations.push(Operation::Append(entry));
    }

    fn take_snapshot(&mut self, snapshot: &raft::eraftpb::Snapshot, write: &mut Write) {
        let metadata = snapshot.get_metadata();
        let (index, term) = (metadata.index, metadata.term);
        let store = self.raft.mut_store();
        store.hard.configuration = Configuration::from_raft(metadata.get_conf_state());
        store.hard.configured_at = super::snapshots::configured_at(snapshot);
        store.restart(index, term);
        self.inherited = None;
        self.superseded.truncate(0);
        self.pending.clear();
        self.configuration_write = None;
        self.emitted = index;
        write.operations.push(Operation::SnapshotMark { index: Index(index), term: Term(term) });
        write.restored = Some((index, term));
    }

    /// The operation that stores the current hard state.
    pub(super) fn hard_state(&mut self) -> Operation {
        let hard = &self.raft.raft.store().hard;
        self.commit_written = hard.commit;
        Operation::HardState(hard.encode())
    }

    // ---- to the application -------------------------------------------------------------------------------------------

    /// Whether the leader was re-elected in a later term. Raft reports only a change of leader or role, but the
    /// forwarders must begin new sessions.
    fn has_new_term_of_leader(&self) -> bool {
        let raft = &self.raft.raft;
        raft.leader_id != raft::INVALID_ID
            && self.reported_leader.is_some_and(|(term, leader)| leader.is_some() && term != raft.term)
    }

    fn report_role(&mut self, now: Duration, out: &mut Output) {
        let raft = &self.raft.raft;
        let (term, leader) = (raft.term, MemberId::from_raw(raft.leader_id));
        if raft.state == StateRole::Leader {
            // The last entry is the new leader's empty one, whose commit also commits all earlier entries.
            self.lead_from = Some(raft.raft_log.last_index());
            (self.transferring, self.timeout_now_sent) = (false, false);
            (self.campaign_at, self.campaigns_left) = (None, 0);
            self.first_election = None;
            self.lease.clear();
            self.lease_term.set(Duration::ZERO);
            (self.lease_until, self.lease_term) = (Duration::ZERO, LeaseTerm::default());
            self.lead_at = Some(self.promised_until.max(self.voters_promised_until)).filter(|at| *at > now);
            self.reported_leader = None;
            // The lease is then valid by the time of `Event::Leading`.
            self.renew_lease_at = now;
            self.renew_lease(now, out);
            return;
        }
        if leader.is_some() {
            (self.campaign_at, self.campaigns_left) = (None, 0);
        }
        self.give_up_lease(now);
        (self.lead_from, self.lead_at) = (None, None);
        self.voters_promised_until = Duration::ZERO;
        self.leading = false;
        self.transferring = false;
        if self.reported_leader != Some((term, leader)) {
            self.reported_leader = Some((term, leader));
            out.events.push(Event::Following { term: Term(term), leader });
        }
    }

    /// Emits committed entries, up to a configuration change that is not on disk yet. Returns whether Raft's state changed.
    fn emit_committed(&mut self, now: Duration, out: &mut Output) -> bool {
        let mut changed = false;
        let mut entries = Vec::new();
        let before = self.emitted;
        while self.configuration_write.is_none() {
            let Some((entry, location)) = self.pending.pop_front() else { break };
            let index = entry.index;
            match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {}
                EntryType::EntryNormal => {
                    let (index, term) = (Index(index), Term(entry.term));
                    entries.push(Committed { index, term, payload: entry.data, tail: entry.context, location });
                }
                _ => match ConfigurationChange::decode(&entry.context) {
                    Ok(change) if self.reconfigure(index, &change, now, out) => {
                        // A restart does not replay an index that the application has stored, so the index waits for the write.
                        self.pending.push_front((entry, location));
                        changed = true;
                        break;
                    }
                    Ok(_) => {}
                    Err(_) => {
                        // Neither this entry nor a later one is emitted.
                        self.fail(Fault::Unreadable { index: Index(index) }, out);
                        break;
                    }
                },
            }
            self.emitted = index;
        }
        if self.emitted > before {
            out.events.push(Event::Committed { entries, up_to: Index(self.emitted) });
            let (emitted, known) = (self.emitted, self.lowest_match_index());
            self.raft.mut_store().cache.trim(emitted, known);
            self.uncommitted.release(emitted);
        }
        let leads = self.lead_at.is_none() && self.lead_from.is_some_and(|first| first <= self.emitted);
        if leads && self.is_leader() {
            self.lead_from = None;
            // Another leader may have replaced the proposals of an earlier term with fewer entries.
            self.uncommitted = Uncommitted::default();
            (self.leading, self.leading_since) = (true, now);
            out.events.push(Event::Leading { term: Term(self.term()), lease: self.lease_term.clone() });
        }
        changed
    }

    /// Applies a committed configuration change. It is stored before its index is emitted, so the application's
    /// state is never ahead of the stored configuration. Returns `false` if the configuration already contains the change.
    fn reconfigure(&mut self, index: u64, change: &ConfigurationChange, now: Duration, out: &mut Output) -> bool {
        if index <= self.raft.raft.store().hard.configured_at {
            return false;
        }
        match self.raft.apply_conf_change(&change.to_raft()) {
            Ok(state) => self.raft.mut_store().hard.configuration = Configuration::from_raft(&state),
            // The change is no longer valid, and all members skip it.
            Err(error) => tracing::warn!(group = %self.id, %error, "Raft membership change was not applied"),
        }
        self.raft.mut_store().hard.configured_at = index;
        if self.is_leader() && !self.raft.raft.promotable() {
            // The `raft` crate lets a leader outlast its vote, and panics when the next write of a removed leader completes.
            let term = self.term();
            self.raft.raft.become_follower(term, raft::INVALID_ID);
        }
        self.after_raft();
        out.events.push(Event::Members(self.configuration().clone()));
        let operations = vec![self.hard_state()];
        self.configuration_write = Some(self.writes.next_id());
        let log = self.log();
        self.writes.add(&log, Write { operations, ..Write::default() }, now);
        true
    }

    // ---- to the peers and back from the log ---------------------------------------------------------------------------

    pub(super) fn send(&mut self, messages: Vec<Message>, now: Duration, out: &mut Output) {
        self.counts.messages_sent += messages.len() as u64;
        for mut message in messages {
            match message.get_msg_type() {
                MessageType::MsgHeartbeat => {
                    // The response echoes this time, at which the lease starts.
                    message.context = self.stamp(now).encode().to_vec().into();
                }
                MessageType::MsgAppend => {
                    self.record_sent_append(&message);
                    self.batcher.send(message, now, &mut out.messages);
                    continue;
                }
                MessageType::MsgTimeoutNow => self.timeout_now_sent = true,
                _ => {}
            }
            out.messages.push(message);
        }
    }

    /// Reports completed writes to Raft, and sends the messages that waited for them.
    pub(super) fn finish(&mut self, done: Vec<Done>, out: &mut Output) {
        let mut ready = None;
        for done in done {
            let store = self.raft.mut_store();
            for (index, location) in &done.placed {
                store.cache.placed(*index, done.id, *location);
            }
            if self.configuration_write.is_some_and(|configuration_write| done.id >= configuration_write) {
                self.configuration_write = None;
            }
            self.rewrite.write.take_if(|rewrite| done.id >= *rewrite);
            // If a later write has replaced these entries, only its completion is reported. Raft would otherwise take
            // the new entries for durable.
            let last = done.placed.last().and_then(|(index, _)| store.cache.get(*index));
            let superseded = last.is_some_and(|cached| cached.write != done.id);
            if !superseded && done.ready.is_some() {
                ready = done.ready;
            }
            if self.failed {
                continue;
            }
            self.counts.messages_sent += done.messages.len() as u64;
            out.messages.extend(done.messages);
            if let Some((index, term)) = done.restored {
                self.counts.snapshots_installed += 1;
                let number = done.ready.expect("a snapshot comes with a turn of raft");
                self.raft.on_persist_ready(number);
                if index > self.applied() {
                    self.raft.advance_apply_to(index);
                }
                out.events.push(Event::Members(self.configuration().clone()));
                out.events.push(Event::SnapshotInstalled { index: Index(index), term: Term(term) });
            }
        }
        if let Some(number) = ready
            && !self.failed
        {
            self.raft.on_persist_ready(number);
        }
        self.after_raft();
    }
}

fn is_empty(ready: &Ready) -> bool {
    ready.committed_entries().is_empty()
        && ready.entries().is_empty()
        && ready.messages().is_empty()
        && ready.persisted_messages().is_empty()
        && ready.snapshot().is_empty()
        && ready.ss().is_none()
        && ready.hs().is_none()
}
