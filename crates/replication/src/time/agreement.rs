//! Derives the cluster time from the system clocks of the voters. `docs/internals/time.md` explains the rules.
//!
//! Every time in this module is an *offset*: a time in milliseconds since the Unix epoch, minus this node's monotonic clock. The
//! offset of a correct clock is constant, so samples of different ages are comparable.

/// Clocks agree if they differ by at most this many milliseconds. A forward step of this size is followed at once.
pub const CLOCK_TOLERANCE_MS: u64 = 1000;
/// A node whose clock differs from the majority by more than this many milliseconds transfers its leadership.
pub(super) const MAX_LEADER_SKEW_MS: u64 = 5000;
/// A larger forward step than the tolerance is followed after it has lasted for this long. The cluster time cannot step back.
const STEP_DELAY_MS: u64 = 10_000;
/// How long a starting node waits for the remaining voters while the clocks of the connected voters disagree.
const START_DELAY_MS: u64 = 3000;
/// A cluster time that is ahead loses one millisecond in this interval. That is twice the largest drift that NTP corrects.
const SLEW_INTERVAL_MS: u64 = 1000;
/// A node that is ahead of the other members too loses one millisecond in this interval. Linux slews the monotonic clock together with the
/// system clock, by up to a tenth.
const FAST_SLEW_INTERVAL_MS: u64 = 8;
/// The largest single correction. The cluster time stands still for that long, which delays the short timers of shards.
const MAX_SLEW_MS: u64 = 16;
/// A smaller lead is rounding or scheduling noise, and is not corrected.
const SLEW_THRESHOLD_MS: u64 = 20;
/// The fewest voters that outvote one wrong clock.
const OUTVOTING_VOTERS: usize = 3;

/// The range in which an offset lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) earliest: u64,
    pub(crate) latest: u64,
}

impl Bounds {
    pub(crate) fn exact(offset: u64) -> Self {
        Self { earliest: offset, latest: offset }
    }

    /// The time that `quorum` clocks have passed, and the time that `quorum` clocks have not passed. If a majority of the voters has
    /// correct clocks, the true time is between the two.
    fn of_quorum(clocks: &[Self], quorum: usize) -> Option<Self> {
        let (mut earliest, mut latest): (Vec<u64>, Vec<u64>) = clocks.iter().map(|it| (it.earliest, it.latest)).unzip();
        earliest.sort_unstable_by(|one, other| other.cmp(one));
        latest.sort_unstable();
        let rank = quorum.checked_sub(1)?;
        Some(Self { earliest: *earliest.get(rank)?, latest: *latest.get(rank)? })
    }

    fn is_narrow(self) -> bool {
        self.latest.saturating_sub(self.earliest) <= CLOCK_TOLERANCE_MS
    }

    fn clamp(self, offset: u64) -> u64 {
        offset.min(self.latest).max(self.earliest)
    }
}

/// The current samples of a node.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    /// This node's system clock.
    pub(crate) own: u64,
    /// The number of voters; 0 if it is unknown.
    pub(crate) voters: usize,
    /// The system clocks of the voters that have a sample, including this node if it is a voter.
    pub(crate) clocks: Vec<Bounds>,
    /// The time since the oldest of these samples was requested, in milliseconds.
    pub(crate) age_ms: u64,
    /// The confirmed cluster times of other members.
    pub(crate) confirmed: Vec<Bounds>,
    /// Those of them that are from voters.
    pub(crate) confirmed_by_voters: Vec<Bounds>,
    /// Whether this node is a voter.
    pub(crate) is_voter: bool,
    /// The connected members whose release does not report its clock.
    pub(crate) legacy_members: usize,
}

impl Samples {
    fn quorum(&self) -> usize {
        self.voters / 2 + 1
    }

    /// Whether a member's cluster time is more than `margin_ms` behind this one, and no majority of the voters shares this one.
    fn outvotes(&self, offset: u64, margin_ms: u64) -> bool {
        let is_behind = |other: &Bounds| offset.saturating_sub(other.latest) > margin_ms;
        let supporters = self.confirmed_by_voters.iter().filter(|other| !is_behind(other)).count();
        self.confirmed.iter().any(is_behind) && supporters + usize::from(self.is_voter) < self.quorum()
    }

    /// The bounds of all known clocks. They replace those of a majority during a rolling upgrade.
    fn legacy_bounds(&self) -> Option<Bounds> {
        let widen = |all: Bounds, clock: &Bounds| Bounds {
            earliest: all.earliest.min(clock.earliest),
            latest: all.latest.max(clock.latest),
        };
        (self.legacy_members > 0).then(|| self.clocks.iter().fold(Bounds::exact(self.own), widen))
    }
}

/// How a node's clocks differ from those of the majority, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockStatus {
    /// The distance of the system clock from the majority.
    pub skew_ms: u64,
    /// The difference between the voters' clocks, if no majority has agreed on the time since this node started.
    pub uncertainty_ms: u64,
    /// How far this node's cluster time is ahead of the system clocks of the majority.
    pub lead_ms: u64,
    /// The node should not lead: its system clock or its cluster time is far from that of the majority.
    pub is_outlier: bool,
}

/// A forward step of the majority's clocks.
#[derive(Clone, Copy, Debug)]
struct Step {
    /// The monotonic time at which it was first seen.
    since_ms: u64,
    /// The time after the step.
    target: u64,
    /// The lowest target since it was first seen. Only this part of the step has lasted.
    lowest: u64,
}

/// One node's cluster time.
#[derive(Debug, Default)]
pub(crate) struct TimeAgreement {
    /// The cluster time, and the latest time that it can be. `None` until enough clocks are known.
    time: Option<Bounds>,
    /// A majority has agreed on the time. Other nodes may adopt it.
    is_confirmed: bool,
    /// The number of voters when a majority last answered.
    voters: usize,
    /// The monotonic time since which the first samples have disagreed.
    disagrees_since_ms: Option<u64>,
    /// A forward step of the majority that the time has not followed yet.
    step: Option<Step>,
    /// This node's system clock at the last update.
    own: u64,
    /// The monotonic time at which that clock was last seen to step forwards. The host may have been suspended, which the monotonic
    /// clock does not count.
    own_step_ms: u64,
    /// The cluster time, if that step was a suspend. Set until a majority has answered requests from after the step.
    resumed: Option<u64>,
    /// The monotonic time of the last backward correction.
    slewed_at_ms: u64,
    is_slewing_fast: bool,
    status: ClockStatus,
}

impl TimeAgreement {
    /// The upper bound includes a pending step, so that new messages do not age by it.
    pub(crate) fn time(&self) -> Option<Bounds> {
        let target = self.step.map_or(0, |step| step.target);
        self.time.map(|time| Bounds { latest: time.latest.max(target), ..time })
    }

    /// The size of a forward step that the time has not followed yet.
    pub(crate) fn pending_step_ms(&self) -> Option<u64> {
        Some(self.step?.target.saturating_sub(self.time?.earliest))
    }

    /// Whether other nodes may rely on the time. After [`Self::skip`] or a suspend, it can be too early until a majority has answered.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed && self.resumed.is_none() && self.time.is_some_and(|time| time.earliest == time.latest)
    }

    /// Whether a sample that was requested at this monotonic time may be from before a suspend, and therefore too early by its length.
    pub(crate) fn may_predate_suspend(&self, sent_ms: u64) -> bool {
        sent_ms < self.own_step_ms
    }

    pub(crate) fn status(&self) -> ClockStatus {
        self.status
    }

    /// Whether a member uses an earlier time, and neither the system clocks nor the cluster times of a majority support this node's.
    /// That member has started without hearing this node. Its timestamps would expire early here.
    pub(crate) fn is_superseded(&self, samples: &Samples) -> bool {
        let Some(time) = self.time.filter(|_| self.status.lead_ms > MAX_LEADER_SKEW_MS) else { return false };
        samples.outvotes(time.earliest, MAX_LEADER_SKEW_MS)
    }

    /// Whether the time is being slowed down to that of the other members, which needs frequent updates.
    pub(crate) fn is_slewing_fast(&self) -> bool {
        self.is_slewing_fast
    }

    /// Does not count an interval of the monotonic clock. If it has really passed, the time follows another member, or else the system
    /// clocks as after a step. The upper bound includes it until a majority has answered.
    pub(crate) fn skip(&mut self, interval_ms: u64) {
        if let Some(time) = &mut self.time {
            time.earliest = time.earliest.saturating_sub(interval_ms);
        }
        self.step = None;
    }

    /// Counts a skipped interval up to this time.
    pub(crate) fn advance_to(&mut self, offset: u64) {
        if let Some(time) = &mut self.time {
            time.earliest = offset.min(time.latest).max(time.earliest);
        }
    }

    /// Adjusts the time to the current samples.
    pub(crate) fn update(&mut self, monotonic_ms: u64, samples: &Samples) {
        let majority = Bounds::of_quorum(&samples.clocks, samples.quorum());
        self.note_own_step(monotonic_ms, samples.own);
        self.is_slewing_fast = false;
        if !self.is_confirmed {
            self.confirm(samples, majority);
        }
        // A cluster may have grown from one node whose clock was behind. More voters correct that at once.
        if let Some(majority) = majority
            && std::mem::replace(&mut self.voters, samples.voters) < samples.voters.min(OUTVOTING_VOTERS)
            && let Some(time) = self.time.as_mut().filter(|_| self.is_confirmed)
        {
            *time = Bounds::exact(time.earliest.max(majority.earliest));
        }
        let bounds = majority.or_else(|| samples.legacy_bounds().filter(|_| !self.is_confirmed));
        if let Some(bounds) = bounds
            && let Some(offset) = self.time.map(|it| it.earliest).or_else(|| self.start(monotonic_ms, samples, bounds))
        {
            let offset = self.follow(monotonic_ms, offset, samples, bounds);
            let is_certain = self.is_confirmed || bounds.is_narrow();
            let latest = if is_certain { offset } else { bounds.latest.max(offset) };
            self.time = Some(Bounds { earliest: offset, latest });
        } else {
            self.step = None;
        }
        if majority.is_some() && monotonic_ms >= self.own_step_ms + samples.age_ms {
            self.resumed = None;
        }
        self.status = self.time.map(|time| status_of(time, self.is_confirmed, samples, bounds)).unwrap_or_default();
    }

    fn note_own_step(&mut self, monotonic_ms: u64, own: u64) {
        let step_ms = own.saturating_sub(std::mem::replace(&mut self.own, own));
        if let Some(time) = self.time.filter(|_| self.is_confirmed && step_ms > CLOCK_TOLERANCE_MS) {
            let before = self.resumed.unwrap_or(0).max(time.latest);
            (self.own_step_ms, self.resumed) = (monotonic_ms, Some(before.saturating_add(step_ms)));
        }
    }

    /// Adopts the confirmed time of another member, or the time on which a majority of the system clocks agrees.
    fn confirm(&mut self, samples: &Samples, majority: Option<Bounds>) {
        let adopted = samples.confirmed.iter().map(|time| time.earliest).min();
        let adopted = adopted.map(|offset| offset.max(majority.map_or(0, |bounds| bounds.earliest)));
        let agreed = majority.filter(|bounds| bounds.is_narrow()).map(|bounds| bounds.clamp(samples.own));
        let Some(target) = adopted.or(agreed) else { return };
        let offset = self.time.map_or(target, |time| time.earliest.max(target));
        self.time = Some(Bounds::exact(offset));
        self.is_confirmed = offset - target <= CLOCK_TOLERANCE_MS;
    }

    /// The first time of a node whose voters do not agree. Returns `None` while another voter may still connect and decide.
    fn start(&mut self, monotonic_ms: u64, samples: &Samples, bounds: Bounds) -> Option<u64> {
        let is_complete = samples.clocks.len() + samples.legacy_members >= samples.voters;
        let since_ms = *self.disagrees_since_ms.get_or_insert(monotonic_ms);
        (is_complete || monotonic_ms >= since_ms + START_DELAY_MS).then_some(bounds.earliest)
    }

    /// Moves the time towards the bounds. A time within the bounds stays as it is.
    fn follow(&mut self, monotonic_ms: u64, offset: u64, samples: &Samples, bounds: Bounds) -> u64 {
        // A step that another member has already taken needs no delay. This node may have been suspended.
        let taken = samples.confirmed.iter().map(|time| time.earliest).max().unwrap_or(0);
        // A skipped interval or a suspend that another member has counted has passed, even if the system clocks are behind.
        let before_skip = self.time.map_or(0, |time| time.latest);
        let resumed = self.resumed.unwrap_or(0);
        let offset = offset.max(taken.min(bounds.earliest.max(before_skip).max(resumed)));
        // A pause can stop both clocks of this node. A smaller difference is ignored, because following it would undo the slew.
        let of_majority = Bounds::of_quorum(&samples.confirmed_by_voters, samples.quorum()).map(|it| it.earliest);
        let offset = of_majority.filter(|time| time.saturating_sub(offset) > CLOCK_TOLERANCE_MS).unwrap_or(offset);
        let target = bounds.earliest;
        let step = self.step.map(|step| Step { target, lowest: step.lowest.min(target), ..step });
        // A delayed sample, or the last one of a failed voter, does not show that the step has lasted.
        let lasting = step.filter(|step| monotonic_ms >= step.since_ms + STEP_DELAY_MS + samples.age_ms);
        let offset = lasting.map_or(offset, |step| offset.max(step.lowest));
        let is_step = |to: u64| to.saturating_sub(offset) > CLOCK_TOLERANCE_MS;
        let new_step = Step { since_ms: monotonic_ms, target, lowest: target };
        self.step = is_step(target).then(|| step.filter(|step| is_step(step.lowest)).unwrap_or(new_step));
        if self.step.is_some() {
            return offset;
        }
        let is_ahead = offset.saturating_sub(bounds.latest) > SLEW_THRESHOLD_MS;
        self.is_slewing_fast = is_ahead && samples.outvotes(offset, SLEW_THRESHOLD_MS);
        let (interval_ms, max_ms) =
            if self.is_slewing_fast { (FAST_SLEW_INTERVAL_MS, MAX_SLEW_MS) } else { (SLEW_INTERVAL_MS, 1) };
        let elapsed_ms = monotonic_ms.saturating_sub(self.slewed_at_ms);
        if is_ahead && elapsed_ms >= interval_ms {
            self.slewed_at_ms = monotonic_ms - elapsed_ms % interval_ms;
            return offset - max_ms.min(elapsed_ms / interval_ms);
        }
        offset.max(target)
    }
}

fn status_of(time: Bounds, is_confirmed: bool, samples: &Samples, bounds: Option<Bounds>) -> ClockStatus {
    let width_ms = time.latest - time.earliest;
    // The bounds of a confirmed time differ only by a skipped interval. That is no disagreement, so new messages wait as for a step.
    let uncertainty_ms = if is_confirmed { 0 } else { width_ms };
    let reference = bounds.map_or(time.earliest, |bounds| bounds.clamp(time.earliest));
    // Without an agreement it is unknown which clock is wrong.
    let skew_ms = if width_ms > 0 { 0 } else { samples.own.abs_diff(reference) };
    let others = Bounds::of_quorum(&samples.confirmed, samples.quorum());
    let is_ahead_of_others = others.is_some_and(|it| time.earliest.saturating_sub(it.latest) > MAX_LEADER_SKEW_MS);
    ClockStatus {
        skew_ms,
        uncertainty_ms,
        lead_ms: time.earliest.saturating_sub(reference),
        is_outlier: skew_ms > MAX_LEADER_SKEW_MS || is_ahead_of_others,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRUE: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;
    const AHEAD: u64 = TRUE + HOUR;
    const BEHIND: u64 = TRUE - HOUR;

    /// The samples of a voter whose own clock is the first one.
    fn samples(voters: usize, clocks: &[u64]) -> Samples {
        Samples { own: clocks[0], voters, clocks: exact(clocks), ..Samples::default() }
    }

    fn exact(offsets: &[u64]) -> Vec<Bounds> {
        offsets.iter().copied().map(Bounds::exact).collect()
    }

    fn started(samples: &Samples) -> TimeAgreement {
        let mut agreement = TimeAgreement::default();
        agreement.update(0, samples);
        agreement
    }

    /// Updates once per second, and returns the time after the last update.
    fn run(agreement: &mut TimeAgreement, seconds: std::ops::RangeInclusive<u64>, samples: &Samples) -> Option<Bounds> {
        seconds.for_each(|second| agreement.update(second * 1000, samples));
        agreement.time()
    }

    #[test]
    fn a_starting_node_takes_the_time_of_the_majority() {
        for wrong in [AHEAD, BEHIND] {
            for clocks in [&[wrong, TRUE, TRUE][..], &[wrong, TRUE, TRUE, TRUE], &[wrong, wrong, TRUE, TRUE, TRUE]] {
                let agreement = started(&samples(clocks.len(), clocks));
                assert_eq!(agreement.time(), Some(Bounds::exact(TRUE)), "{clocks:?}");
                assert_eq!((agreement.status().skew_ms, agreement.status().is_outlier), (HOUR, true));
            }
            assert_eq!(started(&samples(3, &[TRUE, wrong, TRUE])).status(), ClockStatus::default());
        }
    }

    #[test]
    fn a_node_has_no_time_before_it_has_heard_a_majority() {
        for (voters, clocks) in [(3, &[TRUE][..]), (2, &[TRUE]), (5, &[TRUE, TRUE])] {
            assert_eq!(run(&mut TimeAgreement::default(), 0..=60, &samples(voters, clocks)), None);
        }
    }

    #[test]
    fn a_minority_never_moves_the_time_of_a_running_node() {
        for wrong in [AHEAD, BEHIND] {
            for (voters, clocks) in
                [(3, &[wrong, TRUE, TRUE][..]), (3, &[wrong, TRUE]), (3, &[wrong]), (2, &[TRUE, wrong])]
            {
                let mut agreement = started(&samples(voters, &[TRUE, TRUE]));
                assert_eq!(run(&mut agreement, 1..=600, &samples(voters, clocks)), Some(Bounds::exact(TRUE)));
                assert_eq!(agreement.status().is_outlier, clocks[0] == wrong);
            }
        }
    }

    #[test]
    fn a_confirmed_time_decides_between_two_clocks() {
        for wrong in [AHEAD, BEHIND] {
            let agreement = started(&Samples { confirmed: exact(&[TRUE]), ..samples(3, &[wrong, TRUE]) });
            assert_eq!((agreement.time(), agreement.is_confirmed()), (Some(Bounds::exact(TRUE)), true));
        }
    }

    #[test]
    fn two_clocks_that_disagree_bound_the_time_until_a_third_decides() {
        for wrong in [AHEAD, BEHIND] {
            let (mut agreement, two) = (TimeAgreement::default(), samples(3, &[wrong, TRUE]));
            assert_eq!(run(&mut agreement, 0..=2, &two), None, "the third voter may still connect");
            let bounds = Bounds { earliest: wrong.min(TRUE), latest: wrong.max(TRUE) };
            assert_eq!(run(&mut agreement, 3..=60, &two), Some(bounds));
            assert_eq!(agreement.status(), ClockStatus { uncertainty_ms: HOUR, ..ClockStatus::default() });
            assert!(!agreement.is_confirmed());
            assert_eq!(run(&mut agreement, 61..=61, &samples(3, &[wrong, TRUE, TRUE])), Some(Bounds::exact(TRUE)));
        }
    }

    #[test]
    fn a_step_of_the_majority_is_followed_only_if_it_lasts() {
        let mut agreement = started(&samples(1, &[TRUE]));
        assert_eq!(run(&mut agreement, 1..=9, &samples(1, &[AHEAD])), Some(Bounds { earliest: TRUE, latest: AHEAD }));
        assert_eq!(run(&mut agreement, 10..=10, &samples(1, &[TRUE + 5])), Some(Bounds::exact(TRUE + 5)));
        assert_eq!(
            run(&mut agreement, 11..=20, &samples(1, &[AHEAD])),
            Some(Bounds { earliest: TRUE + 5, latest: AHEAD })
        );
        assert_eq!(run(&mut agreement, 21..=21, &samples(1, &[AHEAD])), Some(Bounds::exact(AHEAD)));
        assert_eq!(run(&mut agreement, 22..=31, &samples(1, &[TRUE])), Some(Bounds::exact(AHEAD - 10)));
        assert_eq!(agreement.status().lead_ms, HOUR - 10);
    }

    #[test]
    fn old_samples_do_not_prolong_a_step() {
        let mut agreement = started(&samples(3, &[TRUE; 3]));
        let pending = run(&mut agreement, 1..=7, &samples(3, &[AHEAD, AHEAD, TRUE]));
        for second in 8..=12 {
            let stale = Samples { age_ms: (second - 7) * 1000, ..samples(3, &[AHEAD, AHEAD, TRUE]) };
            assert_eq!(run(&mut agreement, second..=second, &stale), pending);
        }
        assert_eq!(run(&mut agreement, 13..=13, &samples(3, &[AHEAD, TRUE])), Some(Bounds::exact(TRUE)));
    }

    #[test]
    fn a_second_step_has_its_own_delay() {
        let (mut agreement, corrected) = (started(&samples(1, &[TRUE])), TRUE + 3000);
        run(&mut agreement, 1..=9, &samples(1, &[corrected]));
        let pending = Some(Bounds { earliest: corrected, latest: AHEAD });
        assert_eq!(run(&mut agreement, 10..=20, &samples(1, &[AHEAD])), pending);
        assert_eq!(run(&mut agreement, 21..=21, &samples(1, &[AHEAD])), Some(Bounds::exact(AHEAD)));
    }

    #[test]
    fn voters_that_return_do_not_shorten_the_delay_of_a_step() {
        let mut agreement = started(&samples(3, &[TRUE; 3]));
        let five = samples(5, &[AHEAD, AHEAD, AHEAD, TRUE, TRUE]);
        assert_eq!(run(&mut agreement, 1..=9, &five), Some(Bounds { earliest: TRUE, latest: AHEAD }));
    }

    #[test]
    fn a_node_that_was_suspended_catches_up_at_once() {
        let mut agreement = started(&samples(3, &[TRUE, TRUE]));
        let resumed = Samples { confirmed: exact(&[AHEAD, AHEAD]), ..samples(3, &[TRUE, AHEAD, AHEAD]) };
        assert_eq!(run(&mut agreement, 1..=1, &resumed), Some(Bounds::exact(AHEAD)));
    }

    #[test]
    fn a_paused_node_returns_to_the_time_of_the_others_although_system_clocks_are_behind() {
        for clocks in [[BEHIND, BEHIND], [TRUE, BEHIND]] {
            let mut agreement = started(&samples(3, &[TRUE, TRUE]));
            agreement.skip(60_000);
            run(&mut agreement, 63..=63, &samples(3, &clocks[..1]));
            assert!(!agreement.is_confirmed(), "this time would supersede that of the other nodes");
            let resumed = Samples { confirmed: exact(&[TRUE]), ..samples(3, &clocks) };
            // A time that is ahead of the system clocks loses one millisecond.
            let expected = if clocks[0] == BEHIND { TRUE - 1 } else { TRUE };
            assert_eq!(run(&mut agreement, 64..=64, &resumed), Some(Bounds::exact(expected)), "{clocks:?}");
            assert!(agreement.is_confirmed());
        }
    }

    #[test]
    fn a_suspended_node_returns_to_the_time_of_the_others_although_system_clocks_are_behind() {
        const GAP: u64 = 60_000;
        // The step of the node's own clock counts only as far as the time of the other member has advanced.
        for (own, passed_ms) in [(TRUE, GAP), (BEHIND, GAP), (TRUE, 0)] {
            let mut agreement = started(&samples(3, &[TRUE, TRUE]));
            let before = Samples { confirmed: exact(&[TRUE]), ..samples(3, &[own, BEHIND]) };
            agreement.update(0, &before);
            agreement.update(1, &Samples { own: own + GAP, clocks: exact(&[own + GAP, BEHIND]), age_ms: 1, ..before });
            assert!(!agreement.is_confirmed(), "this time would supersede that of the other nodes");
            let clocks = [own + GAP, BEHIND + passed_ms];
            agreement.update(2, &Samples { confirmed: exact(&[TRUE + passed_ms]), ..samples(3, &clocks) });
            assert_eq!((agreement.time(), agreement.is_confirmed()), (Some(Bounds::exact(TRUE + passed_ms)), true));
        }
    }

    /// Shard leaders would log messages with the upper bound, which postpones all later expiries in their queues.
    #[test]
    fn a_skipped_interval_is_not_a_disagreement_of_the_clocks() {
        let mut agreement = started(&samples(3, &[TRUE, TRUE]));
        agreement.skip(HOUR);
        let time = run(&mut agreement, 3603..=3603, &samples(3, &[TRUE]));
        assert_eq!(time, Some(Bounds { earliest: BEHIND, latest: TRUE }));
        assert_eq!(agreement.status(), ClockStatus::default());
    }

    #[test]
    fn a_cluster_that_grows_corrects_the_time_of_its_first_node_at_once() {
        let mut agreement = started(&samples(1, &[BEHIND]));
        assert_eq!(run(&mut agreement, 1..=1, &samples(3, &[BEHIND, TRUE, TRUE])), Some(Bounds::exact(TRUE)));
    }

    #[test]
    fn a_time_that_is_ahead_is_superseded_only_by_a_member_that_agrees_with_the_majority() {
        for (clocks, other, is_superseded) in
            [([TRUE; 3], TRUE, true), ([TRUE; 3], AHEAD, false), ([AHEAD, AHEAD, TRUE], TRUE, false)]
        {
            let mut agreement = started(&samples(1, &[AHEAD]));
            let samples = Samples { confirmed: exact(&[other]), ..samples(3, &clocks) };
            run(&mut agreement, 1..=1, &samples);
            assert_eq!(agreement.is_superseded(&samples), is_superseded, "{clocks:?} {other}");
        }
    }

    #[test]
    fn a_node_whose_clocks_have_stopped_follows_a_majority_that_is_ahead_of_the_system_clocks() {
        let with_voters = |clocks: &[u64], times: &[u64]| Samples {
            confirmed: exact(times),
            confirmed_by_voters: exact(times),
            is_voter: true,
            ..samples(3, clocks)
        };
        for pause_ms in [60_000, 2 * HOUR] {
            let mut running = started(&samples(3, &[AHEAD; 3]));
            let seen = with_voters(&[TRUE, TRUE, TRUE - pause_ms], &[AHEAD, AHEAD - pause_ms]);
            running.update(1, &seen);
            assert!(!running.is_superseded(&seen));

            let mut paused = started(&samples(3, &[AHEAD; 3]));
            let clocks = [TRUE, TRUE + pause_ms, TRUE + pause_ms];
            paused.update(1, &with_voters(&clocks, &[AHEAD + pause_ms; 2]));
            assert_eq!(paused.time(), Some(Bounds::exact(AHEAD + pause_ms)));
        }
    }

    #[test]
    fn a_node_whose_monotonic_clock_is_slewed_stays_with_the_others() {
        for running in [2, 3] {
            let mut agreement = started(&samples(3, &[TRUE; 3]));
            for monotonic_ms in (100..600_000).step_by(100) {
                // The monotonic clock gains a tenth, so the offsets of the correct clocks fall.
                let correct = TRUE - monotonic_ms / 10;
                let others = exact(&[correct, correct][..running - 1]);
                let samples = Samples {
                    confirmed: others.clone(),
                    confirmed_by_voters: others,
                    is_voter: true,
                    ..samples(3, &[BEHIND, correct, correct][..running])
                };
                agreement.update(monotonic_ms, &samples);
                let time = agreement.time().expect("the node has started").earliest;
                assert!(time.abs_diff(correct) < 100, "{} ms at {monotonic_ms}", time.abs_diff(correct));
            }
        }
    }

    #[test]
    fn a_non_voter_does_not_support_a_time_that_is_ahead() {
        let confirmed = exact(&[AHEAD, TRUE]);
        for (is_voter, voter_times) in [(true, &[TRUE][..]), (false, &[AHEAD, TRUE])] {
            let (mut agreement, confirmed_by_voters) = (started(&samples(3, &[AHEAD; 3])), exact(voter_times));
            let seen =
                Samples { confirmed: confirmed.clone(), confirmed_by_voters, is_voter, ..samples(3, &[TRUE; 3]) };
            agreement.update(1, &seen);
            assert!(agreement.is_superseded(&seen));
        }
    }

    #[test]
    fn a_slow_response_does_not_move_the_time() {
        let mut agreement = started(&samples(3, &[TRUE, TRUE]));
        let slow = Bounds { earliest: TRUE - 4000, latest: TRUE + 4000 };
        let samples =
            Samples { own: TRUE, voters: 3, clocks: vec![Bounds::exact(TRUE), slow, slow], ..Samples::default() };
        assert_eq!(run(&mut agreement, 1..=60, &samples), Some(Bounds::exact(TRUE)));
        assert_eq!(agreement.status(), ClockStatus::default());
    }

    #[test]
    fn the_first_upgraded_node_uses_its_own_clock_and_does_not_pass_it_on() {
        let mut agreement = started(&Samples { legacy_members: 2, ..samples(3, &[AHEAD]) });
        assert_eq!((agreement.time(), agreement.is_confirmed()), (Some(Bounds::exact(AHEAD)), false));
        let upgraded = Samples { confirmed: exact(&[TRUE, TRUE]), ..samples(3, &[TRUE, TRUE, TRUE]) };
        run(&mut agreement, 1..=1, &upgraded);
        assert!(agreement.status().is_outlier && !agreement.is_confirmed());
    }
}
