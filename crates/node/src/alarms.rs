//! Alarms: what this node or another one runs short of, and who has to know.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use durable::SharedBlocks;
use inboxes::{Connections, Event};
use parking_lot::Mutex;
use replication::Driver;
use serde_json::json;
use shards::Shards;
use tokio::sync::Semaphore;

use crate::settings::Settings;
use crate::transaction_memory::abort_threshold;

/// How often memory use and free space are looked at. A flood of 400 MB/s grows by 40 MB in that time.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The same when more than [`MEMORY_NEAR_PERCENT`] of the memory is in use: a fast publisher takes a tenth of a gigabyte in the time above.
/// It also applies while publishers are within one log file of the working space.
const CHECK_INTERVAL_NEAR: Duration = Duration::from_millis(20);
/// See [`CHECK_INTERVAL_NEAR`].
const MEMORY_NEAR_PERCENT: u64 = 75;
/// The alarm ends when memory use is below this share (in percent) of the limit: not at the limit itself, or it would flutter.
const MEMORY_ALARM_END_PERCENT: u64 = 95;
/// The allocator is purged when more than this share of the limit (in percent) is resident.
const PURGE_FROM_PERCENT: u64 = 60;
/// It is purged again when memory has grown by this fraction of the limit. Purged pages cost page faults when they are reused.
const PURGE_STEPS: u64 = 10;
/// The body cache has this fraction of its budget above the watermark, so that evictable bodies do not keep the alarm set.
const ALARM_BUDGET_DIVISOR: u64 = 8;
/// What all disconnected clients together may still publish during one alarm. One connection can have as much in flight when an alarm
/// is set.
const DISCONNECTED_ALLOWANCE_BYTES: u64 = 1 << 20;
/// Spooled output takes at most this multiple of the watermark.
const MAX_SPOOLED_WATERMARKS: u64 = 16;
/// The read-ahead of waiting stream consumers takes at most this fraction of the watermark, which leaves room for the body cache.
const READ_AHEAD_DIVISOR: u64 = 8;
/// Messages are in excess above this fraction of the watermark, or above one and a half times the body budget if that is more.
const EXCESS_DIVISOR: u64 = 4;
/// The wide routes that publishers keep take at most this fraction of the watermark.
const ROUTES_DIVISOR: u64 = 16;
/// Their limit under a high watermark. Each listing of channels copies them.
const MAX_ROUTE_BYTES: u64 = 64 << 20;
/// The extensions of all publish windows take at most this fraction of the watermark, and of the room on the fullest disk. Messages in
/// flight still arrive after an alarm is set.
const WINDOW_DIVISOR: u64 = 16;
/// Their limit on a large node. A Raft group accepts no more uncommitted bytes.
const MAX_WINDOW_BYTES: u64 = 64 << 20;
/// The most background reads for stream consumers at a time. That many keep a disk busy, and their results take about 16 MiB.
const MAX_STREAM_READS: usize = 32;
/// The disk must have room for this many log files besides the stored messages. The log needs two files, a quarter for its reserve and a
/// half for compaction. The rest is for publishes in flight. The log can then always continue, so dead-lettered and delayed messages
/// reach their consumers.
const WORKING_SPACE_FILES: u64 = 3;
/// What a node tells others that it is short of; they block publishers, too.
const MEMORY_SHORT: u8 = 1;
const DISK_SHORT: u8 = 2;
/// They know this only to say so: whose disk hangs holds up nobody's publishers but its own.
const DISK_HANGS: u8 = 4;
/// The log has no file to go on in: the node that leads its groups holds messages back, so that what makes the log shorter finds room.
const LOG_FULL: u8 = 8;
/// A disk hangs when a write with its sync takes longer than this. One that is only busy needs a second or two.
const HANGS_AFTER: Duration = Duration::from_secs(5);

/// What a node can be short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmResource {
    /// Memory below the high watermark.
    Memory,
    /// Free space on the disk.
    Disk,
}

/// The alarms of this node and the others.
#[derive(Debug)]
pub struct Alarms {
    settings: Arc<Settings>,
    shards: Arc<Shards>,
    driver: Arc<Driver>,
    connections: Arc<Connections>,
    memory_alarm: AtomicBool,
    disk_alarm: AtomicBool,
    /// Does not block publishers.
    hanging_disk_alarm: AtomicBool,
    /// The result of [`Self::has_message_excess`] at the last check.
    had_message_excess: AtomicBool,
    /// [`MEMORY_SHORT`] and [`DISK_SHORT`], as far as an operator has raised them.
    forced: AtomicU8,
    /// Memory use passed the watermark and has not fallen back yet. The lock serializes memory checks.
    is_above_watermark: Mutex<bool>,
    /// Whether the memory and disk alarms were last announced as set. The lock serializes full checks.
    announced: Mutex<[bool; 2]>,
    /// The sum of all [`Reservation`]s of disk space for output.
    spooled_bytes: Arc<AtomicU64>,
    /// The sum of all [`Reservation`]s of disk space for input.
    spooled_input_bytes: Arc<AtomicU64>,
    spooled_blocks: Arc<SharedBlocks<Reservation>>,
    /// The sum of all [`Reservation`]s of read-ahead.
    read_ahead_bytes: Arc<AtomicU64>,
    /// The sum of all [`Reservation`]s of routes.
    route_bytes: Arc<AtomicU64>,
    /// The sum of all [`Reservation`]s that extend publish windows.
    window_bytes: Arc<AtomicU64>,
    /// Their limit at the last check.
    window_limit_bytes: AtomicU64,
    /// The round-trip time between the nodes at the last check.
    round_trip_ms: AtomicU64,
    retained_searches: Arc<()>,
    stream_reads: Arc<Semaphore>,
    stream_scans: Arc<Semaphore>,
    /// The sum of all [`Reservation`]s of memory that is about to be allocated.
    reserved_bytes: Arc<AtomicU64>,
    /// How much more may be reserved before memory use is measured again.
    headroom_bytes: AtomicU64,
    /// The lowest resident memory since the allocator was last purged.
    purged_bytes: AtomicU64,
    /// What disconnected clients have published during the current alarm.
    disconnected_bytes: AtomicU64,
    /// The sum of all [`crate::TransactionMemory`].
    pub(crate) transaction_bytes: Arc<AtomicU64>,
    /// Since when the memory alarm would have cleared without the open transactions.
    held_by_transactions_since: Mutex<Option<Instant>>,
    /// An open transaction with more bytes must be aborted. `u64::MAX` while transactions do not hold the alarm.
    pub(crate) transaction_abort_bytes: AtomicU64,
}

/// Memory that is about to be allocated, a stream consumer's read-ahead, routes, or disk space for spooled data. It counts against its limit
/// until this value is dropped.
#[derive(Debug)]
pub struct Reservation {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl Reservation {
    /// Adds `bytes` to `total`, unless the sum exceeds `limit`.
    fn within(limit: u64, total: &Arc<AtomicU64>, bytes: u64) -> Option<Self> {
        let sum = total.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = Self { bytes, total: Arc::clone(total) };
        (sum <= limit).then_some(reservation)
    }

    /// Releases the part above `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        let excess = self.bytes.saturating_sub(bytes);
        self.total.fetch_sub(excess, Ordering::Relaxed);
        self.bytes -= excess;
    }

    /// Its size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Alarms {
    /// None is on.
    pub(crate) fn new(
        settings: Arc<Settings>,
        shards: Arc<Shards>,
        driver: Arc<Driver>,
        connections: Arc<Connections>,
    ) -> Self {
        let [memory_alarm, disk_alarm, hanging_disk_alarm] = [false; 3].map(AtomicBool::new);
        Self {
            settings,
            shards,
            driver,
            connections,
            memory_alarm,
            disk_alarm,
            hanging_disk_alarm,
            had_message_excess: AtomicBool::new(false),
            forced: AtomicU8::new(0),
            is_above_watermark: Mutex::new(false),
            announced: Mutex::new([false; 2]),
            spooled_bytes: Arc::default(),
            spooled_input_bytes: Arc::default(),
            spooled_blocks: Arc::default(),
            read_ahead_bytes: Arc::default(),
            route_bytes: Arc::default(),
            window_bytes: Arc::default(),
            window_limit_bytes: AtomicU64::new(0),
            round_trip_ms: AtomicU64::new(0),
            retained_searches: Arc::default(),
            stream_reads: Arc::new(Semaphore::new(MAX_STREAM_READS)),
            stream_scans: Arc::new(Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from))),
            reserved_bytes: Arc::default(),
            headroom_bytes: AtomicU64::new(0),
            purged_bytes: AtomicU64::new(0),
            disconnected_bytes: AtomicU64::new(0),
            transaction_bytes: Arc::default(),
            held_by_transactions_since: Mutex::new(None),
            transaction_abort_bytes: AtomicU64::new(u64::MAX),
        }
    }

    /// Whether memory, and disk space, are short, and whether a disk does not answer.
    pub fn all(&self) -> [(&'static str, bool); 3] {
        [("memory", &self.memory_alarm), ("disk", &self.disk_alarm), ("frozen disk", &self.hanging_disk_alarm)]
            .map(|(name, alarm)| (name, alarm.load(Ordering::Relaxed)))
    }

    /// The same, without those of other nodes.
    pub fn local(&self) -> [(&'static str, bool); 3] {
        [("memory", MEMORY_SHORT), ("disk", DISK_SHORT), ("frozen disk", DISK_HANGS)]
            .map(|(name, alarm)| (name, self.driver.own_alarms() & alarm != 0))
    }

    /// Whether publishers are to be blocked.
    #[inline]
    pub fn block_publishers(&self) -> bool {
        self.memory_alarm.load(Ordering::Relaxed) || self.disk_alarm.load(Ordering::Relaxed)
    }

    /// Whether the disk alarm is on: the only one that blocks publishers of the stream protocol.
    #[inline]
    pub fn is_disk_short(&self) -> bool {
        self.disk_alarm.load(Ordering::Relaxed)
    }

    /// Whether the memory alarm is set.
    #[must_use]
    pub fn is_memory_short(&self) -> bool {
        self.memory_alarm.load(Ordering::Relaxed)
    }

    /// Whether messages outside of transactions take more memory than eviction can account for. Large output then moves to disk.
    #[must_use]
    pub fn has_message_excess(&self) -> bool {
        let (watermark, budget) = (self.settings.memory_high_watermark_bytes.bytes(), self.settings.body_budget());
        let bytes = self.shards.memory().bytes().saturating_sub(self.transaction_bytes.load(Ordering::Relaxed));
        bytes > (watermark / EXCESS_DIVISOR).max(budget + budget / 2)
    }

    /// Whether the remaining input of a disconnected client may pass the current alarm. A full log would hold it back, together with the
    /// release of the client's deliveries.
    #[must_use]
    pub fn admit_disconnected(&self) -> bool {
        self.disconnected_bytes.load(Ordering::Relaxed) < DISCONNECTED_ALLOWANCE_BYTES
            && !self.shards.store().is_full()
            && !self.is_log_of_others_full()
    }

    /// Whether the log of another node is full and must hold back new messages.
    fn is_log_of_others_full(&self) -> bool {
        self.shards.peers().alarms_of_others() & LOG_FULL != 0 || !self.blocking_removed_nodes().is_empty()
    }

    /// The names of the removed nodes with a full log, if a majority still needs one of them. Their other alarms block no publisher.
    #[must_use]
    pub fn blocking_removed_nodes(&self) -> Vec<String> {
        let (peers, full) = (self.shards.peers(), self.shards.peers().leaving_with_alarm(LOG_FULL));
        let is_needed = self.shards.membership().needs_any_of(&full);
        full.into_iter().filter(|_| is_needed).map(|node| peers.any_name(node).unwrap_or_default()).collect()
    }

    /// Counts what a disconnected client has published.
    pub fn count_disconnected(&self, bytes: u64) {
        self.disconnected_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Raises an alarm of this node whatever there is of the resource, or takes that back; for tests of what clients do then. Returns when it counts.
    pub fn force(&self, resource: AlarmResource, is_on: bool) {
        let alarm = match resource {
            AlarmResource::Memory => MEMORY_SHORT,
            AlarmResource::Disk => DISK_SHORT,
        };
        match is_on {
            true => self.forced.fetch_or(alarm, Ordering::SeqCst),
            false => self.forced.fetch_and(!alarm, Ordering::SeqCst),
        };
        self.check();
    }

    /// Counts memory that a publish is about to allocate. Sets the alarm at once if that passes the watermark.
    pub fn reserve(&self, bytes: u64) -> Reservation {
        self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        let take = |headroom: u64| headroom.checked_sub(bytes);
        if self.headroom_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
            self.check_memory();
        }
        Reservation { bytes, total: Arc::clone(&self.reserved_bytes) }
    }

    /// Measures resident memory. The allocator keeps freed pages for some seconds, and eviction frees many. They are returned to the
    /// system before they can raise the alarm.
    fn resident_bytes(&self, limit: u64) -> u64 {
        let measure = || runtime::memory::resident_bytes().unwrap_or(0);
        let (resident, step) = (measure(), limit / PURGE_STEPS);
        let lowest = self.purged_bytes.fetch_min(resident, Ordering::Relaxed).min(resident);
        let threshold = (lowest + step).max(limit / 100 * PURGE_FROM_PERCENT);
        // Freed pages must neither raise nor prolong the alarm, however little memory has grown.
        if resident <= threshold.min(limit / 100 * MEMORY_ALARM_END_PERCENT) {
            return resident;
        }
        runtime::memory::purge_allocator();
        let resident = measure();
        self.purged_bytes.store(resident, Ordering::Relaxed);
        resident
    }

    /// Sets or clears the memory alarm. Returns whether this node is short of memory, and whether it is near the watermark.
    fn check_memory(&self) -> (bool, bool) {
        let mut is_above = self.is_above_watermark.lock();
        let limit = self.settings.memory_high_watermark_bytes.bytes();
        let allocated = self.resident_bytes(limit).max(self.shards.memory().bytes());
        let used = allocated + self.reserved_bytes.load(Ordering::Relaxed);
        self.headroom_bytes.store(limit.saturating_sub(used), Ordering::Relaxed);
        if used > limit {
            *is_above = true;
        } else if used < limit / 100 * MEMORY_ALARM_END_PERCENT {
            *is_above = false;
        }
        let other_bytes = used.saturating_sub(self.transaction_bytes.load(Ordering::Relaxed));
        self.check_transactions(*is_above && other_bytes < limit / 100 * MEMORY_ALARM_END_PERCENT);
        let is_short = *is_above || self.is_forced(MEMORY_SHORT);
        let others = self.shards.peers().alarms_of_others();
        self.set_alarm(&self.memory_alarm, is_short || others & MEMORY_SHORT != 0, "memory", limit);
        (is_short, used > limit / 100 * MEMORY_NEAR_PERCENT)
    }

    /// Tells the connections to abort their transactions if these have held the memory alarm for too long.
    fn check_transactions(&self, hold_alarm: bool) {
        let mut since = self.held_by_transactions_since.lock();
        *since = hold_alarm.then(|| since.unwrap_or_else(Instant::now));
        let threshold = since.map_or(u64::MAX, |since| abort_threshold(since.elapsed()));
        if self.transaction_abort_bytes.swap(threshold, Ordering::Relaxed) > threshold {
            tracing::warn!(above_bytes = threshold, "open transactions keep the memory alarm set; aborting them");
            self.connections.tell_all(|| Event::Alarm);
        }
    }

    /// Reserves a quarter of the memory that is free below half of the watermark, up to `max_bytes`. Such reservations alone
    /// cannot reach the watermark.
    pub fn reserve_spare(&self, max_bytes: u64) -> Reservation {
        let half = self.settings.memory_high_watermark_bytes.bytes() / 2;
        self.reserve((self.headroom_bytes.load(Ordering::Relaxed).saturating_sub(half) / 4).min(max_bytes))
    }

    /// Reserves disk space for output that a client does not read. Such output takes at most half of the space above the disk free limit,
    /// so it cannot raise the disk alarm by itself.
    pub fn reserve_spool_space(&self, bytes: u64) -> Option<Reservation> {
        let room = self.disk_room_after(bytes)?;
        let limit = room.min(self.settings.memory_high_watermark_bytes.bytes().saturating_mul(MAX_SPOOLED_WATERMARKS));
        Reservation::within(limit, &self.spooled_bytes, bytes)
    }

    /// Reserves disk space for unhandled input, which takes at most half of the space above the disk free limit. A disk alarm that such
    /// input has raised would never clear, because it blocks the clients whose input must be handled first.
    pub fn reserve_input_space(&self, bytes: u64) -> Option<Reservation> {
        Reservation::within(self.disk_room_after(bytes)?, &self.spooled_input_bytes, bytes)
    }

    /// The space that remains after a write of `bytes` until the disk alarm is set.
    fn disk_room_after(&self, bytes: u64) -> Option<u64> {
        let free = self.shards.store().fs().free_bytes(self.shards.store().dir()).ok()?;
        let above_limit = free.saturating_sub(self.settings.disk_free_limit_bytes.bytes());
        Some(above_limit.min(self.room_above_working_space(free)).saturating_sub(bytes))
    }

    /// The bytes that can be stored before the log lacks its working space. Dead space in the log counts as free, because compaction
    /// returns it. The result is `u64::MAX` without a disk free limit, and for a backlog of less than half a log file. That keeps disks
    /// usable that are smaller than the working space.
    #[must_use]
    pub fn room_above_working_space(&self, free_bytes: u64) -> u64 {
        self.enforced_working_space().map_or(u64::MAX, |space| space.room(free_bytes))
    }

    /// The working space, unless one of the exemptions of [`Self::room_above_working_space`] applies.
    fn enforced_working_space(&self) -> Option<WorkingSpace> {
        let has_backlog = self.shards.store().message_bytes() >= u64::from(self.settings.log_file_bytes) / 2;
        (self.settings.disk_free_limit_bytes.bytes() > 0 && has_backlog).then(|| self.working_space())
    }

    fn working_space(&self) -> WorkingSpace {
        let (log, file_bytes) = (self.shards.store().log().usage(), u64::from(self.settings.log_file_bytes));
        // The size of the files in transit is an upper bound. They must neither set nor clear the alarm.
        let transit_bytes = if self.driver.own_alarms() & DISK_SHORT == 0 { log.transit_bytes } else { 0 };
        let dead_bytes = (log.disk_bytes + transit_bytes).saturating_sub(log.live_bytes);
        WorkingSpace { required_bytes: file_bytes * WORKING_SPACE_FILES, dead_bytes }
    }

    /// The disk space that shard moves may use without setting the alarm. The margins cover what arrives until the planner has the
    /// next report. A failing disk has no room.
    fn room_for_moves(&self, free_bytes: u64, limit_bytes: u64) -> u64 {
        if self.shards.integrity().catch_up_error().is_some() {
            return 0;
        }
        let (above_limit, file_bytes) =
            (free_bytes.saturating_sub(limit_bytes), u64::from(self.settings.log_file_bytes));
        let with_working_space = above_limit.min(self.working_space().room(free_bytes)).saturating_sub(file_bytes);
        // A backlog of less than half a log file needs no working space, so a small disk can receive small shards.
        let small_backlog = (file_bytes / 2).saturating_sub(self.shards.store().message_bytes()) / 2;
        with_working_space.max(small_backlog.min(above_limit.saturating_sub(file_bytes / 2)))
    }

    /// The blocks of spooled output that connections share.
    pub fn spooled_blocks(&self) -> &Arc<SharedBlocks<Reservation>> {
        &self.spooled_blocks
    }

    /// Counts the data that a waiting stream consumer has read ahead. After `None`, the consumer must free it.
    pub fn reserve_read_ahead(&self, bytes: u64) -> Option<Reservation> {
        let limit = self.settings.memory_high_watermark_bytes.bytes() / READ_AHEAD_DIVISOR;
        Reservation::within(limit, &self.read_ahead_bytes, bytes)
    }

    /// Counts the wide routes that a publisher keeps between its turns. After `None`, the publisher must free them.
    pub fn reserve_routes(&self, bytes: u64) -> Option<Reservation> {
        let limit = self.settings.memory_high_watermark_bytes.bytes() / ROUTES_DIVISOR;
        Reservation::within(limit.min(MAX_ROUTE_BYTES), &self.route_bytes, bytes)
    }

    /// Lets a publisher have `bytes` more in flight. It returns `None` if memory or disk space is short.
    pub fn reserve_window(&self, bytes: u64) -> Option<Reservation> {
        Reservation::within(self.window_limit_bytes.load(Ordering::Relaxed), &self.window_bytes, bytes)
    }

    /// The round-trip time between the nodes, in milliseconds.
    pub fn round_trip_ms(&self) -> u64 {
        self.round_trip_ms.load(Ordering::Relaxed)
    }

    /// Updates the inputs of the publish windows.
    fn check_windows(&self, is_memory_near: bool) {
        let peers = self.shards.peers();
        let rooms = peers.room_for_moves(self.settings.disk_free_limit_bytes.bytes());
        // The last report of a node that is down no longer applies.
        let connected = peers.connected_without_standbys();
        let stores = |member| member == peers.me() || connected.contains(&member);
        let rooms = rooms.into_iter().filter(|(member, _)| stores(*member)).map(|(_, room)| room);
        let room = rooms.fold(self.settings.memory_high_watermark_bytes.bytes(), u64::min);
        let is_short = is_memory_near || self.block_publishers();
        let limit = if is_short { 0 } else { MAX_WINDOW_BYTES.min(room / WINDOW_DIVISOR) };
        self.window_limit_bytes.store(limit, Ordering::Relaxed);
        self.round_trip_ms.store(peers.round_trip_ms(), Ordering::Relaxed);
    }

    /// Each MQTT connection with a long search for retained messages holds a clone, so that the searches can divide their CPU time.
    pub fn retained_searches(&self) -> &Arc<()> {
        &self.retained_searches
    }

    /// The permits for the background reads of stream consumers. They bound the read-ahead that is not reserved yet.
    pub fn stream_reads(&self) -> &Arc<Semaphore> {
        &self.stream_reads
    }

    /// The additional permits for background reads with a filter. Such reads are CPU-bound, so there is one permit per core.
    pub fn stream_scans(&self) -> &Arc<Semaphore> {
        &self.stream_scans
    }

    /// Sets and clears all alarms by the current limits, and reports them to the other nodes. Returns when the next check is due.
    pub fn check(&self) -> Duration {
        let mut announced = self.announced.lock();
        let (memory_is_short, is_near) = self.check_memory();
        let divisor = if *self.is_above_watermark.lock() { ALARM_BUDGET_DIVISOR } else { 1 };
        self.shards.body_cache().set_budget(self.settings.body_budget() / divisor);
        self.shards.body_cache().set_group_budget(self.settings.group_budget());
        if is_near {
            self.shards.shrink_queues();
        }
        let has_excess = self.has_message_excess();
        if !self.had_message_excess.swap(has_excess, Ordering::Relaxed) && has_excess {
            // The connections of stalled clients have no turn otherwise.
            self.connections.tell_all(|| Event::Alarm);
        }
        let (disk_is_short, is_disk_near) = self.check_disk();
        self.check_windows(is_near);
        if !self.block_publishers() {
            self.disconnected_bytes.store(0, Ordering::Relaxed);
        }
        self.shards.body_cache().set_disk_short(disk_is_short);
        self.shards.store().log().set_disk_alarm(self.settings.disk_free_limit_bytes.bytes(), disk_is_short);
        self.shards.body_cache().set_cluster_alarms(self.memory_alarm.load(Ordering::Relaxed), self.is_disk_short());
        self.shards.set_disk_alarm(self.is_disk_short());
        let others = self.shards.peers().alarms_of_replicas();
        let disk_hangs = self.check_answers(others);
        self.shards.watch_tasks();
        self.shards.peers().record_disk_alarms(DISK_HANGS, disk_hangs);
        for ((known, now), source) in announced.iter_mut().zip([memory_is_short, disk_is_short]).zip(["memory", "disk"])
        {
            if std::mem::replace(known, now) != now {
                let key = if now { "alarm.set" } else { "alarm.cleared" };
                self.shards
                    .directory()
                    .events()
                    .tell(key, || json!({"source": source, "node": self.settings.node_name}));
            }
        }
        self.shards.set_log_of_others_full(self.is_log_of_others_full());
        self.shards.set_clocks_disagree(self.driver.time().clock_status().uncertainty_ms > 0);
        if others & (LOG_FULL | DISK_HANGS) != 0 {
            self.shards.groups().note_blocked_peers(LOG_FULL, DISK_HANGS);
        }
        if others & LOG_FULL != 0 {
            self.shards.groups().watch_full_logs(self.shards.store().is_full(), LOG_FULL);
        }
        let alarms = [
            (memory_is_short, MEMORY_SHORT),
            (disk_is_short, DISK_SHORT),
            (disk_hangs, DISK_HANGS),
            (self.shards.store().is_full(), LOG_FULL),
        ];
        self.driver.set_alarms(alarms.into_iter().map(|(is_on, bit)| u8::from(is_on) * bit).sum());
        if is_near || is_disk_near { CHECK_INTERVAL_NEAR } else { CHECK_INTERVAL }
    }

    fn is_forced(&self, alarm: u8) -> bool {
        self.forced.load(Ordering::SeqCst) & alarm != 0
    }

    /// Why publishers are blocked, in RabbitMQ's words; `None` when they are not.
    pub fn reason(&self) -> Option<&'static str> {
        match (self.memory_alarm.load(Ordering::Relaxed), self.disk_alarm.load(Ordering::Relaxed)) {
            (false, false) => None,
            (true, false) => Some("low on memory"),
            (false, true) => Some("low on disk"),
            (true, true) => Some("low on memory & low on disk"),
        }
    }

    /// Sets or clears the disk alarm. Returns whether this node is short of disk space, and whether publishers are near the working space.
    fn check_disk(&self) -> (bool, bool) {
        let limit = self.settings.disk_free_limit_bytes.bytes();
        self.shards.integrity().set_disk_free_limit(limit);
        let free = self.shards.store().fs().free_bytes(self.shards.store().dir()).unwrap_or(u64::MAX);
        self.driver.set_free_bytes(free);
        self.shards.peers().set_own_room_bytes(self.room_for_moves(free, limit));
        let others = self.shards.peers().alarms_of_others();
        let room = self.room_above_working_space(free);
        self.shards
            .store()
            .streams()
            .set_alarm_threshold(limit.max(self.enforced_working_space().map_or(0, WorkingSpace::threshold)));
        let is_short = free < limit || room == 0 || self.shards.store().is_full() || self.is_forced(DISK_SHORT);
        let is_on = is_short || others & DISK_SHORT != 0 || !self.blocking_removed_nodes().is_empty();
        self.set_alarm(&self.disk_alarm, is_on, "disk", limit);
        (is_short, !is_short && room < u64::from(self.settings.log_file_bytes))
    }

    /// Looks whether the log's disk answers. `others`: the alarms of other nodes. Returns whether it hangs here.
    fn check_answers(&self, others: u8) -> bool {
        let hangs = self.shards.store().log().time_at_disk() > HANGS_AFTER;
        let is_on = hangs || others & DISK_HANGS != 0;
        if self.hanging_disk_alarm.swap(is_on, Ordering::AcqRel) != is_on {
            match is_on {
                true => tracing::warn!(local = hangs, "frozen disk alarm set; a disk is not completing its syncs"),
                false => tracing::info!("frozen disk alarm cleared"),
            }
        }
        hangs
    }

    /// Raises or clears an alarm, and has all connections look when it changed.
    fn set_alarm(&self, alarm: &AtomicBool, on: bool, resource: &str, limit_bytes: u64) {
        if alarm.swap(on, Ordering::AcqRel) == on {
            return;
        }
        if on {
            tracing::warn!(limit_bytes, "{resource} resource limit alarm set; publishers are blocked");
        } else {
            tracing::info!(limit_bytes, "{resource} resource limit alarm cleared");
        }
        self.connections.tell_all(|| Event::Alarm);
    }
}

/// The disk space that the log of a node with a backlog needs for compaction.
#[derive(Clone, Copy)]
struct WorkingSpace {
    required_bytes: u64,
    /// The space in the log that compaction can free.
    dead_bytes: u64,
}

impl WorkingSpace {
    /// The bytes that can be stored before the log lacks its working space.
    fn room(self, free_bytes: u64) -> u64 {
        free_bytes.saturating_add(self.dead_bytes).saturating_sub(self.required_bytes)
    }

    /// The free disk space at which no room is left. It can exceed the current free space.
    fn threshold(self) -> u64 {
        self.required_bytes.saturating_sub(self.dead_bytes)
    }
}

/// Raises and clears the alarms.
pub(crate) async fn watch(alarms: Arc<Alarms>) {
    loop {
        tokio::time::sleep(alarms.check()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::WorkingSpace;

    #[test]
    fn the_working_space_threshold_includes_an_existing_deficit() {
        let space = WorkingSpace { required_bytes: 192, dead_bytes: 12 };
        assert_eq!(space.threshold(), 180);
        assert_eq!([100, 180, 181].map(|free_bytes| space.room(free_bytes)), [0, 0, 1]);
        assert_eq!(WorkingSpace { dead_bytes: 200, ..space }.threshold(), 0);
    }
}
