//! The main mode: declares queues, attaches consumers, lets publishers publish, waits until all that must come has come,
//! and says what did not.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::channels::Channels;
use crate::drive::{Phase, drive};
use crate::error::Error;
use crate::link::Link;
use crate::meters::histogram;
use crate::options::LoadArgs;
use crate::process::Watch;
use crate::progress::Progress;
use crate::publisher::{Published, Publisher, PublisherShared};
use crate::report::LoadReport;
use crate::setup::{Layout, attach_all, delete, prepare};

/// How often it is looked whether the run is over: what is measured is the time of the last delivery, not of the look.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How often the broker's memory is looked at.
const WATCH_EVERY: Duration = Duration::from_millis(200);
/// How long publishers without a time and a number of messages publish, in seconds.
const DEFAULT_TIME_S: f64 = 10.0;
/// How long connections may take to close at the end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Errors that are told; of the others only the number.
const TOLD_ERRORS: usize = 5;

/// How a task ended, as its set tells it.
pub(crate) type Joined = Result<Ended, tokio::task::JoinError>;

/// What tasks tell at their end.
pub(crate) enum Ended {
    /// Those of a connection, from this number on.
    Publishers(usize, Vec<Published>, Result<(), Error>),
    Consumer(Result<(), Error>),
}

/// What a run goes by, whatever its clients speak.
#[derive(Clone, Debug)]
pub(crate) struct Course {
    /// What the result calls it.
    pub(crate) mode: &'static str,
    pub(crate) label: String,
    /// Connections.
    pub(crate) publishing: usize,
    pub(crate) consuming: usize,
    pub(crate) confirms: bool,
    /// For how long is published, in seconds.
    pub(crate) time_s: Option<f64>,
    /// Messages of each publisher, and those after which a consumer stops.
    pub(crate) pmessages: Option<u64>,
    pub(crate) cmessages: Option<u64>,
    /// Consumers keep what they get.
    pub(crate) hold: bool,
    /// How long nothing may come before what is missing is given up, in seconds.
    pub(crate) drain_timeout_s: f64,
    /// Seconds between lines of progress.
    pub(crate) interval_s: f64,
}

impl Course {
    fn new(args: &LoadArgs, layout: &Layout) -> Self {
        Self {
            mode: "load",
            label: args.common.label.clone(),
            publishing: layout.publishers.len() / usize::from(args.producer_channel_count),
            consuming: layout.queues.len() * args.consumers,
            confirms: args.confirm.is_some(),
            time_s: args.amount.time,
            pmessages: args.amount.pmessages,
            cmessages: args.amount.cmessages,
            hold: args.hold,
            drain_timeout_s: args.amount.drain_timeout,
            interval_s: args.common.interval,
        }
    }
}

/// Runs the load.
///
/// # Errors
/// What keeps the run from starting. What goes wrong later is in the report.
pub(crate) async fn run(args: &LoadArgs) -> Result<LoadReport, Error> {
    let run = args.amount.run_id.unwrap_or_else(random_run);
    let layout = Layout::new(args, run);
    let link_options = args.common.link_options();
    let mut setup = Link::open(args.common.uri(0), &link_options).await?;
    setup.open_channel(1).await?;
    prepare(&mut setup, args, &layout.queues).await?;

    let shared = Arc::new(PublisherShared::start());
    let (phase, phases) = watch::channel(Phase::Attach);
    let mut tasks = JoinSet::new();
    // Consumers alone are at work as soon as they are attached, publishers when all are there.
    let consumes_only = layout.publishers.is_empty();
    let before = if consumes_only { Watch::start(&args.common.server_pid)? } else { None };
    let (publishers, early) = attach_all(args, &layout, run, &shared, &phases, &mut tasks).await?;
    for (first, publishers, mut link) in publishers {
        let mut phases = phases.clone();
        tasks.spawn(async move {
            let mut channels = Channels::new(publishers);
            let result = drive(&mut link, &mut channels, &mut phases).await;
            let result = match result {
                // All that was sent is worked off when the broker has answered.
                Ok(()) => link.close().await,
                error => error,
            };
            Ended::Publishers(first, channels.into_roles().into_iter().map(Publisher::outcome).collect(), result)
        });
    }
    let watch = if consumes_only { before } else { Watch::start(&args.common.server_pid)? };
    let course = Course::new(args, &layout);
    let mut report = Load::new(course, run, layout, shared, phase, tasks, watch).run(early).await;
    let is_ours = args.queue.is_none() && args.queue_pattern.is_none() && !args.predeclared;
    if (args.delete || is_ours)
        && let Err(error) = delete(&mut setup, args, &report.queues).await
    {
        report.errors.push(format!("deleting queues: {error}"));
    }
    let _ = setup.close().await;
    Ok(report)
}

/// A run under way.
pub(crate) struct Load {
    course: Course,
    run: u16,
    layout: Layout,
    shared: Arc<PublisherShared>,
    phase: watch::Sender<Phase>,
    tasks: JoinSet<Ended>,
    published: Vec<Option<Published>>,
    /// Connections.
    publishers_left: usize,
    consumers_left: usize,
    watch: Option<Watch>,
    errors: Vec<String>,
    more_errors: u64,
    confirm_times: Histogram<u64>,
    latencies: Histogram<u64>,
    started: Instant,
    progress: Progress,
}

impl Load {
    pub(crate) fn new(
        course: Course,
        run: u16,
        layout: Layout,
        shared: Arc<PublisherShared>,
        phase: watch::Sender<Phase>,
        tasks: JoinSet<Ended>,
        watch: Option<Watch>,
    ) -> Self {
        let started = Instant::now();
        let used = watch.as_ref().map(Watch::last);
        Self {
            run,
            published: vec![None; layout.publishers.len()],
            publishers_left: course.publishing,
            consumers_left: course.consuming,
            layout,
            shared,
            phase,
            tasks,
            watch,
            errors: Vec::new(),
            more_errors: 0,
            confirm_times: histogram(),
            latencies: histogram(),
            started,
            progress: Progress::start(&course, started, used),
            course,
        }
    }

    /// From the first publish to the figures; `early`: tasks that have ended before.
    pub(crate) async fn run(mut self, early: Vec<Joined>) -> LoadReport {
        early.into_iter().for_each(|ended| self.ended(ended));
        self.work().await;
        self.finish().await
    }

    /// From the first publish until nothing more is to be expected.
    async fn work(&mut self) {
        self.started = if self.layout.publishers.is_empty() { self.shared.clock.started() } else { Instant::now() };
        self.progress = Progress::start(&self.course, self.started, self.watch.as_ref().map(Watch::last));
        self.phase.send_replace(Phase::Publish);
        let limit_s = self.course.time_s.or((self.course.pmessages.is_none()).then_some(DEFAULT_TIME_S));
        // Consumers alone take what is there: until nothing comes, unless a time is given.
        let limit_s = if self.layout.publishers.is_empty() { self.course.time_s } else { limit_s };
        let stop_at = limit_s.map(|s| self.started + Duration::from_secs_f64(s));
        let drain_timeout = Duration::from_secs_f64(self.course.drain_timeout_s);
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut last_watch, mut last_received, mut last_progress) = (self.started, 0, self.started);
        let mut interrupted = false;
        while self.publishers_left + self.consumers_left > 0 {
            tokio::select! {
                Some(ended) = self.tasks.join_next() => self.ended(ended),
                _ = tokio::signal::ctrl_c(), if !interrupted => {
                    interrupted = true;
                    self.phase.send_replace(Phase::Finish);
                }
                _ = look.tick() => {}
            }
            let now = Instant::now();
            if stop_at.is_some_and(|at| now >= at) || !self.errors.is_empty() {
                self.phase.send_if_modified(|phase| {
                    let modified = *phase < Phase::Finish;
                    *phase = (*phase).max(Phase::Finish);
                    modified
                });
            }
            if now - last_watch >= WATCH_EVERY {
                last_watch = now;
                self.watch.iter_mut().for_each(Watch::look);
            }
            self.tell(now);
            let received = self.shared.sums.received.load(Relaxed) + self.shared.sums.confirmed.load(Relaxed);
            if received != last_received || (self.publishers_left > 0 && *self.phase.borrow() < Phase::Finish) {
                (last_received, last_progress) = (received, now);
            }
            if self.is_over(stop_at, now)
                || (interrupted && self.publishers_left == 0)
                || now - last_progress >= drain_timeout
            {
                break;
            }
        }
    }

    /// Whether all has come that must.
    fn is_over(&self, stop_at: Option<Instant>, now: Instant) -> bool {
        if self.publishers_left > 0 {
            return false;
        }
        if self.layout.publishers.is_empty() {
            return stop_at.is_some_and(|at| now >= at);
        }
        if self.course.hold || self.consumers_left == 0 {
            return true;
        }
        self.course.cmessages.is_none() && self.layout.missing(&self.published) == 0
    }

    fn ended(&mut self, ended: Joined) {
        let result = match ended {
            Ok(Ended::Publishers(first, outcomes, result)) => {
                self.publishers_left -= 1;
                self.published[first..].iter_mut().zip(outcomes).for_each(|(place, outcome)| *place = Some(outcome));
                result.map_err(|error| format!("publisher {first}: {error}"))
            }
            Ok(Ended::Consumer(result)) => {
                self.consumers_left -= 1;
                result.map_err(|error| format!("consumer: {error}"))
            }
            Err(error) => {
                // A panic: nobody knows which counts it took with it, so the run ends.
                (self.publishers_left, self.consumers_left) = (0, 0);
                Err(format!("task failed: {error}"))
            }
        };
        if let Err(error) = result {
            if self.errors.len() < TOLD_ERRORS {
                self.errors.push(error);
            } else {
                self.more_errors += 1;
            }
        }
    }

    /// Stops what still runs, and gathers the figures.
    async fn finish(mut self) -> LoadReport {
        let (messages, payload) = {
            let sums = &self.shared.sums;
            let (received, published) = (sums.received.load(Relaxed), sums.published.load(Relaxed));
            // Without consumers what counts is what was taken in.
            let messages = if received > 0 { received } else { published };
            (messages, sums.published_bytes.load(Relaxed).max(sums.received_bytes.load(Relaxed)))
        };
        let server = self.watch.as_mut().map(|watch| watch.report(messages, payload));
        let server = match server {
            Some(Ok(server)) => Some(server),
            Some(Err(error)) => {
                self.errors.push(error.to_string());
                None
            }
            None => None,
        };
        self.phase.send_replace(Phase::Stop);
        let deadline = tokio::time::Instant::now() + CLOSE_TIMEOUT;
        while self.publishers_left + self.consumers_left > 0 {
            match tokio::time::timeout_at(deadline, self.tasks.join_next()).await {
                Ok(Some(ended)) => self.ended(ended),
                Ok(None) => break,
                Err(_) => {
                    self.errors.push(format!("connections did not close within {} s", CLOSE_TIMEOUT.as_secs()));
                    break;
                }
            }
        }
        self.tasks.abort_all();
        self.gather();
        if self.more_errors > 0 {
            self.errors.push(format!("and {} more", self.more_errors));
        }
        // Only who consumes all can say that something is lost.
        let counts_losses = self.course.consuming > 0 && !self.course.hold && self.course.cmessages.is_none();
        let lost = (counts_losses && !self.published.is_empty()).then(|| self.layout.missing(&self.published));
        LoadReport {
            mode: self.course.mode,
            label: self.course.label,
            run: self.run,
            queues: self.layout.queues,
            publishers: self.layout.publishers.len(),
            confirms: self.course.confirms,
            published: self.published.into_iter().flatten().collect(),
            lost,
            started_us: self.started.duration_since(self.shared.clock.started()).as_micros() as u64,
            shared: self.shared,
            confirm_times: self.confirm_times,
            latencies: self.latencies,
            series: self.progress.series(),
            server,
            errors: self.errors,
        }
    }

    /// Moves times from the shared histograms into the run's; answers those of the interval.
    fn gather(&mut self) -> (Histogram<u64>, Histogram<u64>) {
        let (confirms, latencies) = (self.shared.confirm_times.take(), self.shared.latencies.take());
        // Equal bounds, so nothing can be out of range.
        let _ = self.confirm_times.add(&confirms);
        let _ = self.latencies.add(&latencies);
        (confirms, latencies)
    }

    /// Ends an interval, when it is time.
    fn tell(&mut self, now: Instant) {
        if self.progress.is_due(now) {
            let (confirms, latencies) = self.gather();
            let used = self.watch.as_ref().map(Watch::last);
            self.progress.add(now, &self.shared.sums, &latencies, &confirms, used);
        }
    }
}

/// A number that differs from run to run: time and process.
pub(crate) fn random_run() -> u16 {
    use std::hash::{BuildHasher as _, Hasher as _};
    std::collections::hash_map::RandomState::new().build_hasher().finish() as u16
}
