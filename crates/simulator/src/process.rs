//! A running node: production storage and consensus over a simulated disk, and the users of its groups.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use cluster::{
    AckMark, ClusterError, Config, Configuration, Event, Fault, GroupStart, MemberId, Node, Outputs, Removal,
    SnapshotId, Tombstone, has_tombstone,
};
use storage::{
    Completion, GroupId, Index, LogOptions, Placed, SegmentOptions, SimFs, StorageError, Store, StoreOptions, Ticket,
    Verify, Writer, Written,
};

use crate::{
    machine::{Batch, Machine},
    moves::MoveStep,
};

/// Applied entries between two snapshots of a group.
const SNAPSHOT_EVERY: u64 = 40;
/// Entries that the log keeps for followers that were away for a moment.
const KEPT: u64 = 25;
/// Pieces of snapshots are small, so that there are some.
const PIECE: usize = 900;

/// What the log's writer reported.
enum Report {
    Written(GroupId, Ticket, Vec<Placed>),
    Failed(GroupId, Ticket, StorageError),
}

#[derive(Default)]
struct Reports(Mutex<Vec<Report>>);

impl Completion for Reports {
    fn written(&self, written: Written<'_>) {
        let report = Report::Written(written.group, written.up_to, written.placed.to_vec());
        self.0.lock().expect("one thread").push(report);
    }

    fn failed(&self, group: GroupId, ticket: Ticket, error: &StorageError) {
        self.0.lock().expect("one thread").push(Report::Failed(group, ticket, error.clone()));
    }
}

/// Something that the checker has to know.
#[derive(Debug)]
pub(crate) enum Note {
    /// An entry was applied: of this batch, anew or again; the state's hash after it.
    Applied { group: GroupId, index: u64, term: u64, batch: Batch, hash: u64 },
    /// The state came by a snapshot.
    Installed { group: GroupId, index: u64, hash: u64 },
    /// Began to lead.
    Leading { group: GroupId, term: u64 },
    /// A batch is settled: an answer for its client.
    Confirmed { group: GroupId, client: u64, number: u64 },
    /// A move has advanced.
    Step(MoveStep),
}

/// A snapshot that comes in.
struct Incoming {
    snapshot: SnapshotId,
    bytes: Vec<u8>,
    /// What was held when it was accepted: the sender leaves it out.
    held: Machine,
}

/// A group's user.
#[derive(Default)]
struct Replica {
    machine: Machine,
    since_snapshot: u64,
    /// The frozen view, and how it was cut for each receiver.
    view: Option<(SnapshotId, Machine)>,
    streams: BTreeMap<MemberId, Bytes>,
    incoming: Option<Incoming>,
}

/// The state of a stopped group whose files still exist.
enum Closing {
    Writing(Tombstone),
    /// The disk was full.
    Refused(Tombstone),
    Written,
}

/// Why a process ended by itself.
#[derive(Debug)]
pub(crate) enum End {
    /// Its disk failed, or lost power under it.
    Disk,
    /// Its replica is not to be trusted any more: it has to come back as a new member.
    LostLog,
}

/// The process.
pub(crate) struct Process {
    store: Store,
    writer: Writer,
    reports: Arc<Reports>,
    pub(crate) node: Node,
    replicas: BTreeMap<GroupId, Replica>,
    closing: BTreeMap<GroupId, Closing>,
    pub(crate) notes: Vec<Note>,
    pub(crate) end: Option<End>,
}

fn options() -> StoreOptions {
    let log = LogOptions {
        file_bytes: 64 << 10,
        reserve_bytes: 16 << 10,
        reserve_files: 1,
        free_files: 1,
        frame_bytes: 4 << 10,
        chunk_bytes: 4 << 10,
        cache_bytes: 16 << 10,
        budget_bytes: 1 << 20,
        verify: Verify::All,
        ..LogOptions::default()
    };
    StoreOptions {
        log,
        segments: SegmentOptions { segment_bytes: 16 << 10, merge_files: 4, ..SegmentOptions::default() },
    }
}

/// The member that a disk makes its node.
pub(crate) fn identify(fs: &SimFs) -> Result<MemberId, StorageError> {
    let (store, ..) = Store::open(Arc::new(fs.clone()), Path::new("data"), options(), Arc::new(Reports::default()))?;
    Ok(MemberId::of(store.identity.node))
}

fn name(group: GroupId) -> String {
    format!("shard-{}", group.0)
}

fn incoming_name(group: GroupId) -> String {
    format!("incoming-{}", group.0)
}

impl Process {
    /// Starts a node from its disk.
    pub(crate) fn start(
        fs: &SimFs,
        groups: u32,
        bootstrap: &Configuration,
        config: Config,
        now: Duration,
    ) -> Result<Process, ClusterError> {
        let reports = Arc::new(Reports::default());
        let completion = Arc::clone(&reports) as Arc<dyn Completion>;
        let (store, writer, _) = Store::open(Arc::new(fs.clone()), Path::new("data"), options(), completion)?;
        let me = MemberId::of(store.identity.node);
        let mut replicas = BTreeMap::new();
        let mut starts = Vec::new();
        for group in (0..groups).map(GroupId) {
            if has_tombstone(&store.log, group) {
                delete_files(&store, group)?;
                continue;
            }
            let machine = restore(&store, group)?;
            starts.push(group_start(group, Index(machine.applied), bootstrap.clone()));
            replicas.insert(group, Replica { machine, ..Replica::default() });
        }
        let node = Node::open(me, config, store.log.clone(), &starts, now)?;
        store.log.accounting_complete();
        Ok(Process { store, writer, reports, node, replicas, closing: BTreeMap::new(), notes: Vec::new(), end: None })
    }

    /// Stops a group whose leader has confirmed the removal, unless the confirmation is outdated.
    pub(crate) fn close(&mut self, group: GroupId, mark: AckMark, removal: Removal) {
        let Some(tombstone) = self.node.close_group(group, mark, removal) else { return };
        self.replicas.remove(&group);
        self.store.log.submit(tombstone.submission());
        self.closing.insert(group, Closing::Writing(tombstone));
        self.notes.push(Note::Step(MoveStep::Closed));
    }

    /// Continues to close a group, or opens it if it is closed and assigned to this node.
    pub(crate) fn manage(&mut self, group: GroupId, is_assigned: bool, now: Duration) {
        match self.closing.remove(&group) {
            Some(Closing::Refused(tombstone)) => {
                self.store.log.resume(group);
                self.store.log.submit(tombstone.submission());
                self.closing.insert(group, Closing::Writing(tombstone));
            }
            Some(Closing::Written) => self.end = delete_files(&self.store, group).err().map(|_| End::Disk),
            Some(writing) => _ = self.closing.insert(group, writing),
            None if is_assigned && !self.replicas.contains_key(&group) => {
                let start = group_start(group, Index(0), Configuration::default());
                self.node.open_group(&start, now).expect("a tombstone can be reopened");
                self.replicas.insert(group, Replica::default());
                self.notes.push(Note::Step(MoveStep::Reopened));
            }
            None => {}
        }
    }

    /// Whether only the tombstone of a group is left.
    pub(crate) fn is_deleted(&self, group: GroupId) -> bool {
        let is_closed = !self.replicas.contains_key(&group) && !self.closing.contains_key(&group);
        is_closed && has_tombstone(&self.store.log, group) && self.log_end(group) == 0
    }

    /// The configuration of a group on disk.
    pub(crate) fn stored_members(&self, group: GroupId) -> Option<Configuration> {
        cluster::stored_members(&self.store.log, group).expect("the hard state is readable")
    }

    /// The last entry of a group on disk.
    pub(crate) fn log_end(&self, group: GroupId) -> u64 {
        self.store.log.status(group).map_or(0, |status| status.last.0)
    }

    /// The log's writer takes a turn: whatever was submitted is on disk, or has failed.
    pub(crate) fn write(&mut self, now: Duration) {
        self.writer.turn();
        for report in std::mem::take(&mut *self.reports.0.lock().expect("one thread")) {
            match report {
                Report::Written(group, ..) if self.closing.contains_key(&group) => {
                    self.closing.insert(group, Closing::Written);
                    self.notes.push(Note::Step(MoveStep::TombstoneWritten));
                }
                Report::Failed(group, _, error) if self.closing.contains_key(&group) => {
                    match self.closing.remove(&group) {
                        Some(Closing::Writing(tombstone)) if error.is_full() => {
                            self.closing.insert(group, Closing::Refused(tombstone));
                        }
                        _ => self.end = Some(End::Disk),
                    }
                }
                Report::Written(group, up_to, placed) => self.node.written(group, up_to, &placed, now),
                Report::Failed(group, ticket, error) => self.node.write_failed(group, ticket, &error),
            }
        }
        if self.store.log.maintain().is_err_and(|error| !error.is_full()) {
            self.end = Some(End::Disk);
        }
    }

    /// Advances the timers. Groups without a leader then release the oldest log file, as the log keeper asks them to.
    pub(crate) fn tick(&mut self, now: Duration) {
        let log = &self.store.log;
        let oldest = log.most_retentive_groups().filter(|(_, file)| *file < log.end().0);
        for group in oldest.into_iter().flat_map(|(groups, _)| groups) {
            let view = self.node.view(group).filter(|view| view.leader.is_none());
            let Some((view, replica)) = view.zip(self.replicas.get(&group)) else { continue };
            self.node.rewrite_uncommitted(group, now);
            if view.compacted < view.applied && replica.machine.applied == view.applied.0 {
                match self.store.snapshots.store(&name(group), &[replica.machine.encode(&[])]) {
                    Ok(_) => _ = self.node.compact(group, view.applied, now),
                    Err(error) if error.is_full() => {}
                    Err(_) => self.end = Some(End::Disk),
                }
            }
        }
        self.node.tick(now);
    }

    /// Works off all that has come up. Returns what is to be sent.
    pub(crate) fn turn(&mut self, now: Duration) -> Outputs {
        let mut all = Outputs::default();
        loop {
            let outputs = self.node.turn(now);
            let idle = outputs.events.is_empty() && outputs.fetches.is_empty();
            all.sends.extend(outputs.sends);
            all.user.extend(outputs.user);
            for (group, fetch) in outputs.fetches {
                let entries = self.store.log.entries(group, fetch.from, fetch.max_bytes);
                self.node.fetched(group, fetch.from, entries);
            }
            for (group, event) in outputs.events {
                if self.event(group, event, now).is_err() {
                    self.end = Some(End::Disk);
                }
            }
            if idle || self.end.is_some() {
                return all;
            }
        }
    }

    fn event(&mut self, group: GroupId, event: Event, now: Duration) -> Result<(), StorageError> {
        let replica = self.replicas.get_mut(&group).expect("a closed group has no events");
        match event {
            Event::Committed { entries, up_to } => {
                for entry in entries {
                    let batch = Batch::decode(&entry.payload);
                    // Whoever keeps the place finds the payload there.
                    match self.store.log.read(entry.location) {
                        Ok(read) => assert_eq!(read, entry.payload, "at {:?}", entry.location),
                        Err(error @ StorageError::Io { .. }) => return Err(error),
                        Err(error) => panic!("the place of entry {} cannot be read: {error}", entry.index),
                    }
                    replica.machine.apply(entry.index.0, &batch);
                    let hash = replica.machine.hash();
                    let (index, term) = (entry.index.0, entry.term.0);
                    if self.node.view(group).is_some_and(|view| view.leading) {
                        let (client, number) = (batch.client, batch.number);
                        self.notes.push(Note::Confirmed { group, client, number });
                    }
                    self.notes.push(Note::Applied { group, index, term, batch, hash });
                    replica.since_snapshot += 1;
                }
                replica.machine.skip_to(up_to.0);
                self.node.applied(group, up_to);
                if replica.since_snapshot >= SNAPSHOT_EVERY {
                    replica.since_snapshot = 0;
                    match self.store.snapshots.store(&name(group), &[replica.machine.encode(&[])]) {
                        Ok(_) => _ = self.node.compact(group, Index(replica.machine.applied.saturating_sub(KEPT)), now),
                        // The log keeps its entries.
                        Err(error) if error.is_full() => {}
                        Err(error) => return Err(error),
                    }
                }
            }
            Event::Leading { term, .. } => self.notes.push(Note::Leading { group, term: term.0 }),
            Event::SnapshotWanted => {
                let view = replica.machine.clone();
                let offered = self.node.offer_snapshot(group, Index(view.applied), now);
                replica.view = offered.map(|snapshot| (snapshot, view));
                replica.streams.clear();
            }
            Event::SnapshotReleased { .. } => (replica.view, replica.streams) = (None, BTreeMap::new()),
            Event::PieceWanted { to, snapshot, offset, max_bytes, have } => {
                let Some((_, view)) = replica.view.as_ref().filter(|(id, _)| *id == snapshot) else { return Ok(()) };
                if let Some(have) = have {
                    replica.streams.insert(to, view.encode(&have));
                }
                let Some(stream) = replica.streams.get(&to) else { return Ok(()) };
                let from = stream.len().min(offset as usize);
                let piece = stream.slice(from..stream.len().min(from + max_bytes.min(PIECE)));
                let last = from + piece.len() == stream.len();
                self.node.snapshot_piece(group, to, snapshot, offset, piece, last);
            }
            Event::SnapshotOffered { snapshot } => {
                replica.incoming = Some(Incoming { snapshot, bytes: Vec::new(), held: replica.machine.clone() });
                self.node.accept_snapshot(group, snapshot, 0, replica.machine.have(), now);
            }
            Event::SnapshotPiece { snapshot, offset, bytes, last } => {
                let incoming = replica.incoming.as_mut().filter(|incoming| incoming.snapshot == snapshot);
                let incoming = incoming.expect("a piece of what was accepted");
                assert_eq!(incoming.bytes.len() as u64, offset, "pieces come in order");
                incoming.bytes.extend_from_slice(&bytes);
                let stored = incoming.bytes.len() as u64;
                if last {
                    let machine = Machine::decode(&incoming.bytes, &incoming.held).expect("a whole state was sent");
                    assert_eq!(machine.applied, snapshot.index.0);
                    self.store.snapshots.store(&incoming_name(group), &[machine.encode(&[])])?;
                }
                self.node.snapshot_stored(group, snapshot, stored, now);
            }
            Event::SnapshotInstalled { index, .. } => {
                replica.incoming = None;
                replica.machine = promote(&self.store, group, index.0)?.expect("it was stored before");
                let hash = replica.machine.hash();
                self.notes.push(Note::Installed { group, index: index.0, hash });
                self.notes.push(Note::Step(MoveStep::SnapshotInstalled));
            }
            Event::SnapshotDropped { .. } => {
                replica.incoming = None;
                self.store.snapshots.remove(&incoming_name(group))?;
            }
            Event::Failed(Fault::LostLog { .. }) => self.end = Some(End::LostLog),
            Event::Failed(Fault::Disk(_)) => self.end = Some(End::Disk),
            Event::Failed(fault) => panic!("{fault:?}"),
            _ => {}
        }
        Ok(())
    }

    /// A client's batch: proposed if this node leads, refused if not (`None`), or confirmed at once if it was applied
    /// before.
    pub(crate) fn submit(&mut self, group: GroupId, batch: &Batch) -> Option<bool> {
        let view = self.node.view(group)?;
        if !view.leading {
            return None;
        }
        if self.replicas[&group].machine.last_of(batch.client) >= batch.number {
            return Some(true);
        }
        self.node.allow_append_batching(group, true);
        self.node.propose(group, batch.encode()).ok().map(|_| false)
    }

    /// `None` if the group is closed.
    pub(crate) fn machine(&self, group: GroupId) -> Option<&Machine> {
        self.replicas.get(&group).map(|replica| &replica.machine)
    }
}

fn group_start(group: GroupId, applied: Index, bootstrap: Configuration) -> GroupStart {
    GroupStart { group, applied, bootstrap: Some(bootstrap), accept_damage: false, force_sole_voter: false }
}

fn delete_files(store: &Store, group: GroupId) -> Result<(), StorageError> {
    store.snapshots.remove(&name(group))?;
    store.snapshots.remove(&incoming_name(group))
}

/// The state of a group on disk. One that came in and was taken over by the log, but not by us yet, is taken over now.
fn restore(store: &Store, group: GroupId) -> Result<Machine, StorageError> {
    let own = match store.snapshots.load(&name(group))? {
        Some(loaded) => Machine::decode(&loaded.contents, &Machine::new()).expect("a whole state was stored"),
        None => Machine::new(),
    };
    let compacted = store.log.status(group).map_or(0, |status| status.compacted.0.0);
    // 1 is where a new group begins.
    if own.applied < compacted && compacted > 1 {
        return Ok(promote(store, group, compacted)?.unwrap_or(own));
    }
    Ok(own)
}

fn promote(store: &Store, group: GroupId, index: u64) -> Result<Option<Machine>, StorageError> {
    let Some(loaded) = store.snapshots.load(&incoming_name(group))? else { return Ok(None) };
    let machine = Machine::decode(&loaded.contents, &Machine::new()).expect("a whole state was stored");
    if machine.applied != index {
        return Ok(None);
    }
    store.snapshots.store(&name(group), &[machine.encode(&[])])?;
    store.snapshots.remove(&incoming_name(group))?;
    Ok(Some(machine))
}
