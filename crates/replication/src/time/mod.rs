//! Samples the clocks of the other nodes, and sets this node's cluster time.
//!
//! A node sends a clock request whenever it receives a status message, so it samples each peer once per second.

mod agreement;
mod clock_lead;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::{Configuration, MemberId};
use durable::METADATA;
use inboxes::FeatureLevel;
use parking_lot::Mutex;
use runtime::clock;
use storage::Snapshots;
use tokio::sync::SetOnce;

use self::agreement::{Bounds, MAX_LEADER_SKEW_MS, Samples, TimeAgreement};
pub use self::agreement::{CLOCK_TOLERANCE_MS, ClockStatus};
use self::clock_lead::StoredClockLead;
pub use self::clock_lead::recorded_clock_lead;
use crate::groups::Groups;
use crate::peers::Peers;
use crate::wire::{ClockReport, NodeMessage};

/// An older sample is ignored. Until then, the last sample of a failed voter postpones a step.
const MAX_SAMPLE_AGE_MS: u64 = 5000;
/// The most that the cluster time advances between two updates, which are at most a second apart. A longer gap is a pause of the process
/// or a jump of its monotonic clock, and only the other voters can tell which. It grows with the election timeout.
const MAX_UPDATE_GAP: Duration = Duration::from_secs(3);
/// Reported times are capped at the largest time that queues can store.
const MAX_TIME_MS: u64 = (1 << 48) - 1;
/// How often a starting node checks whether it has enough samples.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often it logs that it has not.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The last clock report of a peer.
#[derive(Debug)]
struct Sample {
    system: Bounds,
    confirmed: Option<Bounds>,
    is_outlier: bool,
    /// The monotonic time of the request. The peer has read its clock since then.
    sent_ms: u64,
    /// The monotonic time of its arrival.
    received_ms: u64,
}

impl Sample {
    fn new(report: ClockReport, received_ms: u64) -> Self {
        let ClockReport { sent_ms, system_ms, confirmed_ms, is_outlier } = report;
        // The peer read its clock at some moment between the request and the response.
        let bounds = |time_ms: u64| Bounds {
            earliest: time_ms.min(MAX_TIME_MS).saturating_sub(received_ms),
            latest: time_ms.min(MAX_TIME_MS).saturating_sub(sent_ms.min(received_ms)),
        };
        Self { system: bounds(system_ms), confirmed: confirmed_ms.map(bounds), is_outlier, sent_ms, received_ms }
    }

    /// The peer's clock, if it is one of so many voters. A sole voter counts with its confirmed time. The cluster may have more voters
    /// than this node knows of, and they may have outvoted that system clock.
    fn voter_clock(&self, voters: usize) -> Option<Bounds> {
        if voters == 1 { self.confirmed } else { Some(self.system) }
    }

    /// The longest time that can have passed since the peer read its clock.
    fn age_ms(&self, monotonic_ms: u64) -> u64 {
        monotonic_ms.saturating_sub(self.sent_ms)
    }
}

/// The samples and their result.
#[derive(Debug, Default)]
struct TimeState {
    agreement: TimeAgreement,
    samples: BTreeMap<MemberId, Sample>,
    /// The outliers that the consensus core knows of.
    outliers: BTreeSet<MemberId>,
    /// The monotonic time at which the cluster time stops without an update. A sole voter has none.
    stops_at_ms: Option<u64>,
    /// The monotonic time of the last update that came after such a stop. Samples that were requested before it are ignored.
    resumed_ms: u64,
    /// By peer, the offsets of its system clock and of the cluster time before that stop. Empty once the time is certain again.
    before_stop: BTreeMap<MemberId, (u64, u64)>,
}

impl TimeState {
    /// Stops counting an interval of the monotonic clock, until the samples show that it has passed.
    fn skip(&mut self, interval_ms: u64, monotonic_ms: u64) {
        let time = self.agreement.time().map_or(0, |time| time.earliest);
        for (member, sample) in std::mem::take(&mut self.samples) {
            self.before_stop.entry(member).or_insert((sample.system.earliest, time));
        }
        self.agreement.skip(interval_ms);
        self.resumed_ms = monotonic_ms;
    }

    /// How far a system clock with this offset is ahead of the cluster time, if that exceeds the tolerance for a leader.
    fn lead_ms(&self, system: u64) -> Option<u64> {
        system.checked_sub(self.agreement.time()?.earliest).filter(|lead_ms| *lead_ms > MAX_LEADER_SKEW_MS)
    }

    /// Adds a sample, unless it was requested before the time resumed.
    fn add_sample(&mut self, from: MemberId, sample: Sample) {
        if sample.sent_ms >= self.resumed_ms {
            self.samples.insert(from, sample);
        }
    }

    /// The confirmed cluster times of the selected peers. One from before a suspend would supersede this node's corrected time.
    fn confirmed_times(&self, is_selected: impl Fn(MemberId) -> bool) -> Vec<Bounds> {
        let of_members = self.samples.iter().filter(|(member, _)| is_selected(**member));
        let current = of_members.filter(|(_, sample)| !self.agreement.may_predate_suspend(sample.sent_ms));
        current.filter_map(|(_, sample)| sample.confirmed).collect()
    }

    /// Counts the part of a skipped interval that the clocks of a majority of the voters have counted, even if they show a wrong time.
    /// One peer is not enough, because nodes on the same host share a clock source.
    fn count_skipped(&mut self, voters: &[MemberId], me: MemberId) {
        let time_of = |voter: &MemberId| {
            if *voter == me {
                return Some(u64::MAX);
            }
            let (system, time) = *self.before_stop.get(voter)?;
            let jump_ms = system.saturating_sub(self.samples.get(voter)?.system.latest);
            Some(time.saturating_sub(jump_ms))
        };
        let mut times: Vec<u64> = voters.iter().filter_map(time_of).collect();
        times.sort_unstable_by(|one, other| other.cmp(one));
        if let Some(&time) = times.get(voters.len() / 2) {
            self.agreement.advance_to(time);
        }
    }
}

/// This node's part in the agreement on the cluster time.
pub struct ClusterTime {
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    /// Locked before the Raft groups.
    state: Mutex<TimeState>,
    /// See [`Self::superseded`].
    superseded: SetOnce<()>,
    stored_lead: Arc<StoredClockLead>,
}

impl ClusterTime {
    pub(crate) fn new(groups: Arc<Groups>, snapshots: Snapshots) -> Self {
        let (peers, stored_lead) = (Arc::clone(groups.peers()), Arc::new(StoredClockLead::load(snapshots)));
        let time = Self { peers, groups, state: Mutex::default(), superseded: SetOnce::new(), stored_lead };
        time.update_time();
        time
    }

    /// Whether this node has learned the cluster time. Until then it must not write a timestamp.
    pub fn has_time(&self) -> bool {
        self.state.lock().agreement.time().is_some()
    }

    /// Waits for [`Self::has_time`].
    pub async fn wait_for_time(&self) {
        let mut warn_at = self.peers.now() + WARNING_INTERVAL;
        loop {
            self.update_time();
            if self.has_time() {
                return;
            }
            if self.peers.now() >= warn_at {
                warn_at += WARNING_INTERVAL;
                tracing::warn!("still waiting for the clocks of a majority of the cluster's nodes");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns when this node's time is ahead of that of another member and of the majority's clocks. The time cannot step back, so
    /// the broker must restart.
    pub async fn superseded(&self) {
        self.superseded.wait().await;
    }

    /// How this node's clocks differ from those of the majority.
    pub fn clock_status(&self) -> ClockStatus {
        self.state.lock().agreement.status()
    }

    /// How far the system clock of a member is ahead of the cluster time. `None` if that is unknown, or within the tolerance for a leader.
    pub fn clock_lead(&self, member: MemberId) -> Option<Duration> {
        let state = self.state.lock();
        let system = match member == self.peers.me() {
            true => clock::system_ms().saturating_sub(clock::monotonic_ms()),
            false => state.samples.get(&member)?.system.earliest,
        };
        state.lead_ms(system).map(Duration::from_millis)
    }

    pub(crate) fn request_clock(&self, member: MemberId) {
        if self.peers.peer_supports(member, FeatureLevel::CLOCKS) {
            self.peers.send(member, &NodeMessage::ClockRequest { sent_ms: clock::monotonic_ms() });
        }
    }

    pub(crate) fn report_clock(&self, member: MemberId, sent_ms: u64) {
        // After a pause, the request can arrive before any update has noticed that the cluster time has stopped.
        self.update_time();
        // A copy from before the other members has agreed on its time without them.
        let is_member = self.groups.view(METADATA).is_some_and(|view| view.configuration.contains(member));
        let is_joining = self.peers.list().iter().any(|it| it.member == member && it.has_announced() && !it.has_data);
        let report = {
            let agreement = &self.state.lock().agreement;
            let confirmed_ms = ((is_member || is_joining) && agreement.is_confirmed()).then(clock::now_ms);
            ClockReport {
                sent_ms,
                system_ms: clock::system_ms(),
                confirmed_ms,
                is_outlier: agreement.status().is_outlier,
            }
        };
        self.peers.send(member, &NodeMessage::ClockReport(report));
    }

    pub(crate) fn clock_reported(&self, from: MemberId, report: ClockReport) {
        // A stop of the cluster time must be noticed first, while the samples are from before it.
        self.update_time();
        let sample = Sample::new(report, clock::monotonic_ms());
        let round_trip_ms = sample.age_ms(sample.received_ms);
        let sent_at = self.peers.now().saturating_sub(Duration::from_millis(round_trip_ms));
        let election_timeout = self.peers.election_timeout();
        let is_distant = self.peers.update(from, |peer| {
            peer.round_trips.add(round_trip_ms);
            peer.responsive_at = sent_at;
            peer.round_trips.is_too_long_for_lease(election_timeout)
        });
        self.state.lock().add_sample(from, sample);
        self.update_time();
        if is_distant {
            self.groups.with_node(|node, now| node.note_distant_peer(from, now));
        }
    }

    /// Continues a fast correction of the cluster time. Call it at every tick.
    pub(crate) fn continue_slew(&self) {
        let is_slewing = self.state.lock().agreement.is_slewing_fast();
        if is_slewing {
            self.update_time();
        }
    }

    /// Sets the cluster time from the current samples, and tells the consensus core which nodes should not lead.
    pub(crate) fn update_time(&self) {
        let configuration = match self.peers.has_links() {
            true => self.groups.view(METADATA).map(|view| view.configuration).unwrap_or_default(),
            false => Configuration::of_voters([self.peers.me()]),
        };
        let is_legacy =
            |member| configuration.contains(member) && !self.peers.peer_supports(member, FeatureLevel::CLOCKS);
        let legacy_members =
            self.peers.list().iter().filter(|peer| peer.has_announced() && is_legacy(peer.member)).count();

        let mut state = self.state.lock();
        let (system_ms, monotonic_ms) = (clock::system_ms(), clock::monotonic_ms());
        if let Some(stopped_ms @ 1..) = state.stops_at_ms.map(|at| monotonic_ms.saturating_sub(at)) {
            state.skip(stopped_ms, monotonic_ms);
        }
        state.samples.retain(|_, sample| monotonic_ms <= sample.received_ms + MAX_SAMPLE_AGE_MS);
        if !state.before_stop.is_empty() {
            state.count_skipped(&configuration.voters, self.peers.me());
        }
        let own = system_ms.saturating_sub(monotonic_ms);
        let clock_of = |voter: &MemberId| match *voter == self.peers.me() {
            true => Some(Bounds::exact(own)),
            false => state.samples.get(voter).and_then(|sample| sample.voter_clock(configuration.voters.len())),
        };
        let of_voters = configuration.voters.iter().filter_map(|voter| state.samples.get(voter));
        let samples = Samples {
            own,
            voters: configuration.voters.len(),
            clocks: configuration.voters.iter().filter_map(clock_of).collect(),
            age_ms: of_voters.map(|sample| sample.age_ms(monotonic_ms)).max().unwrap_or(0),
            confirmed: state.confirmed_times(|member| configuration.contains(member)),
            confirmed_by_voters: state.confirmed_times(|member| configuration.voters.contains(&member)),
            is_voter: configuration.voters.contains(&self.peers.me()),
            legacy_members,
        };
        let (before, was_stepping) = (state.agreement.status(), state.agreement.pending_step_ms().is_some());
        clock::set_floor(if state.agreement.time().is_some() { clock::now_ms() } else { 0 });
        state.agreement.update(monotonic_ms, &samples);
        if state.agreement.is_superseded(&samples) {
            let _ = self.superseded.set(());
        }
        let time = state.agreement.time().unwrap_or(Bounds::exact(0));
        if time.earliest == time.latest {
            state.before_stop.clear();
        }
        clock::set_offsets(time.earliest, time.latest);
        let is_checked = samples.voters > 1 && samples.legacy_members == 0 && state.agreement.time().is_some();
        let max_gap_ms = self.peers.timeouts().scale(MAX_UPDATE_GAP).as_millis();
        state.stops_at_ms =
            is_checked.then_some(monotonic_ms.saturating_add(u64::try_from(max_gap_ms).unwrap_or(u64::MAX)));
        clock::set_ceiling(state.stops_at_ms.map_or(u64::MAX, |at| at.saturating_add(time.earliest)));
        clock::set_sole_voter(samples.voters == 1 && samples.is_voter);
        if let Some(step_ms) = state.agreement.pending_step_ms().filter(|_| !was_stepping) {
            tracing::warn!(step_ms, "system clocks have stepped forwards; the cluster time follows in 10 seconds");
        }
        // The clock is not outvoted if the cluster time is about to follow it.
        if state.agreement.time().is_some() && state.agreement.pending_step_ms().is_none() {
            self.stored_lead.update(state.lead_ms(own));
        }
        log_change(before, state.agreement.status());
        self.update_outliers(&mut state);
    }

    fn update_outliers(&self, state: &mut TimeState) {
        let peers = state.samples.iter().filter(|(_, sample)| sample.is_outlier).map(|(member, _)| *member);
        let all = peers.chain(state.agreement.status().is_outlier.then_some(self.peers.me()));
        // A node of an earlier release would transfer the leadership back.
        let outliers: BTreeSet<MemberId> = all.filter(|_| self.peers.all_support(FeatureLevel::CLOCKS)).collect();
        if outliers != state.outliers
            && self.groups.with_node(|node, now| node.set_clock_outliers(outliers.clone(), now)).is_some()
        {
            state.outliers = outliers;
        }
    }
}

fn log_change(before: ClockStatus, status: ClockStatus) {
    let ClockStatus { skew_ms, uncertainty_ms, lead_ms, is_outlier } = status;
    if is_outlier && !before.is_outlier {
        tracing::warn!(skew_ms, lead_ms, "the clock of this node differs from the majority; transferring leadership");
    } else if uncertainty_ms > 0 && before.uncertainty_ms == 0 {
        tracing::warn!(uncertainty_ms, "no majority of the nodes agrees on the time; messages expire late");
    } else if !is_outlier && uncertainty_ms == 0 && (before.is_outlier || before.uncertainty_ms > 0) {
        tracing::info!("the clock of this node agrees with the majority");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUE: u64 = 1_700_000_000_000;
    const AHEAD: u64 = TRUE + 3_600_000;

    fn member(id: u64) -> MemberId {
        MemberId::from_raw(id).expect("not zero")
    }

    fn sample(sent_ms: u64, system_ms: u64) -> Sample {
        Sample::new(ClockReport { sent_ms, system_ms, confirmed_ms: None, is_outlier: false }, sent_ms)
    }

    /// Updates the time from two of three voters whose clocks have the same offset, and returns its lower bound.
    fn update(agreement: &mut TimeAgreement, offset: u64, sent_ms: u64, received_ms: u64) -> u64 {
        let report = ClockReport { sent_ms, system_ms: offset + sent_ms, confirmed_ms: None, is_outlier: false };
        let sample = Sample::new(report, received_ms);
        let clocks = vec![Bounds::exact(TRUE), sample.system, sample.system];
        let samples =
            Samples { own: TRUE, voters: 3, clocks, age_ms: sample.age_ms(received_ms), ..Samples::default() };
        agreement.update(received_ms, &samples);
        agreement.time().expect("a majority has agreed").earliest
    }

    #[test]
    fn a_node_that_knows_one_voter_adopts_its_cluster_time_instead_of_its_system_clock() {
        for confirmed_ms in [Some(TRUE), None] {
            let sample = Sample::new(ClockReport { sent_ms: 0, system_ms: AHEAD, confirmed_ms, is_outlier: true }, 0);
            let (clocks, confirmed) = (Vec::from_iter(sample.voter_clock(1)), Vec::from_iter(sample.confirmed));
            let mut agreement = TimeAgreement::default();
            agreement.update(0, &Samples { own: TRUE, voters: 1, clocks, confirmed, ..Samples::default() });
            assert_eq!(agreement.time(), confirmed_ms.map(Bounds::exact));
        }
    }

    #[test]
    fn a_gap_in_the_monotonic_clock_counts_only_if_the_other_voters_have_seen_it() {
        const GAP: u64 = AHEAD - TRUE;
        for offset_of_others in [TRUE - GAP, TRUE] {
            let mut agreement = TimeAgreement::default();
            assert_eq!(update(&mut agreement, TRUE, 0, 0), TRUE);
            agreement.skip(GAP);
            agreement.update(GAP, &Samples { own: TRUE, voters: 3, ..Samples::default() });
            assert_eq!(agreement.time(), Some(Bounds { earliest: TRUE - GAP, latest: TRUE }));
            update(&mut agreement, offset_of_others, GAP, GAP);
            assert_eq!(update(&mut agreement, offset_of_others, GAP + 11_000, GAP + 11_000), offset_of_others);
        }
    }

    #[test]
    fn a_wrong_clock_of_a_peer_still_tells_a_pause_from_a_jump() {
        const GAP: u64 = 60_000;
        const SLOW: u64 = TRUE - 3_600_000;
        let voters @ [me, peer, _] = [1, 2, 3].map(member);
        for passed_ms in [0, GAP / 2, GAP] {
            let mut state = TimeState::default();
            update(&mut state.agreement, TRUE, 0, 0);
            state.add_sample(peer, sample(0, SLOW));
            state.skip(GAP, GAP);
            state.add_sample(peer, sample(GAP - 1, SLOW + GAP));
            assert!(state.samples.is_empty(), "it was requested before the time resumed");
            state.add_sample(peer, sample(GAP, SLOW + passed_ms));
            state.count_skipped(&voters, me);
            assert_eq!(state.agreement.time().map(|time| GAP + time.earliest), Some(TRUE + passed_ms));
        }
    }

    #[test]
    fn a_sample_from_before_a_suspend_does_not_supersede_the_time() {
        const GAP: u64 = 60_000;
        let [second, third] = [2, 3].map(member);
        let report =
            |sent_ms, offset| Sample { confirmed: Some(Bounds::exact(offset)), ..sample(sent_ms, offset + sent_ms) };
        let update_to = |state: &mut TimeState, monotonic_ms, offsets: [u64; 5]| {
            let (clocks, confirmed) = (offsets.map(Bounds::exact).to_vec(), state.confirmed_times(|_| true));
            let samples =
                Samples { own: offsets[0], voters: 5, clocks, age_ms: monotonic_ms, confirmed, ..Samples::default() };
            state.agreement.update(monotonic_ms, &samples);
            assert!(!state.agreement.is_superseded(&samples));
        };
        let mut state = TimeState::default();
        state.add_sample(third, report(0, TRUE));
        update_to(&mut state, 0, [TRUE; 5]);
        update_to(&mut state, 1, [TRUE + GAP, TRUE, TRUE, TRUE, TRUE]);
        state.add_sample(second, report(2, TRUE + GAP));
        update_to(&mut state, 2, [TRUE + GAP, TRUE + GAP, TRUE, TRUE, TRUE]);
        assert_eq!(state.agreement.time(), Some(Bounds::exact(TRUE + GAP)));
    }

    #[test]
    fn a_jump_that_a_minority_of_the_voters_shares_does_not_count() {
        const GAP: u64 = AHEAD - TRUE;
        let voters @ [me, second, third, ..] = [1, 2, 3, 4, 5].map(member);
        let standby = member(6);
        for (peers, passed_ms) in [([second, standby], 0), ([second, third], GAP)] {
            let mut state = TimeState::default();
            update(&mut state.agreement, TRUE, 0, 0);
            for peer in peers {
                state.add_sample(peer, sample(0, TRUE));
            }
            state.skip(GAP, GAP);
            for peer in peers {
                state.add_sample(peer, sample(GAP, AHEAD));
            }
            state.count_skipped(&voters, me);
            assert_eq!(state.agreement.time().map(|time| GAP + time.earliest), Some(TRUE + passed_ms));
        }
    }

    #[test]
    fn a_delayed_report_does_not_show_that_a_step_has_lasted() {
        let mut agreement = TimeAgreement::default();
        assert_eq!(update(&mut agreement, TRUE, 0, 0), TRUE);
        assert_eq!(update(&mut agreement, AHEAD, 1000, 1000), TRUE);
        assert_eq!(update(&mut agreement, AHEAD, 8000, 12_000), TRUE, "the step may have ended after seven seconds");
        assert!(update(&mut agreement, AHEAD, 13_000, 13_000) >= AHEAD - 4000, "a current report confirms the step");
    }
}
