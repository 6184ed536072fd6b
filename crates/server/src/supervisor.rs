//! The process lifecycle. The process outlives its broker, which operators stop and start with `stop_app` and `start_app`. While the
//! broker is stopped, the node can be reset.
//!
//! Signals and the control socket are handled on the thread that calls [`run`]. Each broker has its own thread and runtime, which end
//! with it.

mod cli_listener;
mod former_cluster;
mod join;
mod reload;
mod repair;
mod stored;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use broker::{Caller, FormerCluster};
use tokio::sync::{Mutex, MutexGuard, RwLock, oneshot, watch};
use tokio::task::JoinHandle;

pub(crate) use self::reload::Reloader;
pub(crate) use self::repair::{TimeSuperseded, is_restartable};
use self::stored::{DataId, Stored};
use crate::config::{Config, ListenAddress};
use crate::ctl::{Control, Listener, Names};
use crate::listeners::{self, PortReservation};
use crate::node::{self, Removal};
use crate::node_settings;
use crate::phase::Phase;
use crate::shutdown::Shutdown;
use crate::start_errors::failure;

pub(crate) use former_cluster::{Claim, ClusterDissolved, cluster_dissolved, remove_marker};

/// The error if the broker's phase can no longer be observed.
const NO_PHASE: &str = "the broker's state is unavailable";
/// How long blocking work, such as writing a snapshot, may continue after its broker has stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the node tries to create its control socket, for example on a full disk.
const SOCKET_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The most repairs in one start: the identity, the Raft state, and one more in case the disk corrupts new data.
const MAX_REPAIRS: usize = 3;

/// Why a command is refused.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The broker has to be stopped first.
    Running,
    /// The node to join is this node.
    Itself(String),
    /// The node to join is unreachable: its name and the error.
    Unreachable(String, String),
    /// Any other reason.
    Because(String),
}

impl Refused {
    fn disconnected() -> Self {
        Self::Because("the client has disconnected".to_owned())
    }
}

impl From<anyhow::Error> for Refused {
    fn from(error: anyhow::Error) -> Self {
        Self::Because(format!("{error:#}"))
    }
}

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Done {
    /// The command changed the state.
    Now,
    /// The node was already in the requested state.
    Before,
}

/// The node, whether its broker runs or not.
#[derive(Debug)]
pub(crate) struct Supervisor {
    config: Config,
    names: Names,
    files: Vec<PathBuf>,
    reloader: Reloader,
    shutdown: Shutdown,
    phase: watch::Sender<Phase>,
    /// The first broker's plain and TLS addresses. Later brokers reuse them, including ephemeral ports, which stay reserved.
    listeners: OnceLock<([Vec<ListenAddress>; 2], Vec<PortReservation>)>,
    /// A broker of this process has run as a cluster member. `accept_damage` then no longer applies, because a member refuses it.
    was_member: AtomicBool,
    /// The node has failed to leave its provisional cluster. Each attempt closes the client connections, so this process makes no other.
    has_failed_to_leave: AtomicBool,
    /// Locked while a command runs.
    state: Mutex<State>,
    /// Read-locked while the node restarts its broker without a command.
    restarting: RwLock<()>,
    /// Locked during `join_cluster`, which can stop and start the broker. Locked before `state`.
    joining: Mutex<()>,
    /// The task that holds the inter-node port for the CLI while the broker is stopped. Locked after `state`.
    cli_listener: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
enum State {
    /// A broker is starting or serving clients. `before` describes the data of the previous broker, and is complete only if there was none.
    Running {
        stop: watch::Sender<bool>,
        /// Yields the summary that was taken after the last client, if the broker served any.
        ended: JoinHandle<anyhow::Result<Option<Stored>>>,
        before: Stored,
    },
    Stopped(Stored),
}

/// Sets the phase to `Stopped` when a broker ends for any reason.
struct End(watch::Sender<Phase>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.send_replace(Phase::Stopped);
    }
}

/// Runs the node until a shutdown is requested. Calls `announce` with the listener addresses once clients are served.
///
/// # Errors
/// Why the node cannot start, or had to stop.
pub(crate) async fn run(
    config: Config,
    files: Vec<PathBuf>,
    reloader: Reloader,
    mut shutdown: Shutdown,
    announce: impl FnOnce(&str),
) -> anyhow::Result<()> {
    let (state, phase) = (Mutex::new(State::Stopped(Stored::default())), watch::Sender::default());
    let listeners = OnceLock::new();
    // The start reports invalid settings.
    let names = node_settings::settings(&config)
        .map_or_else(|_| Names::one(&config.node_name), |settings| Names::of(&settings));
    let supervisor = Arc::new(Supervisor {
        config,
        names,
        files,
        reloader,
        shutdown: shutdown.clone(),
        phase,
        listeners,
        was_member: AtomicBool::new(false),
        has_failed_to_leave: AtomicBool::new(false),
        state,
        restarting: RwLock::default(),
        joining: Mutex::default(),
        cli_listener: Mutex::default(),
    });
    supervisor.reload_on_hangup()?;
    let life = async {
        broker::complete_emptying(&supervisor.config.data_dir).context("the node cannot start")?;
        supervisor.give_up_wiped_identity().await?;
        if broker::is_leaving(&supervisor.config.data_dir) {
            supervisor.end_reset().await;
            supervisor.prepare_empty_start().await?;
        } else {
            supervisor.look_for_former_cluster().await?;
        }
        tokio::try_join!(supervisor.start(), supervisor.open_socket())?;
        // An operator may have stopped it before, and start it again.
        let addresses = supervisor.serving().await;
        announce(&listeners::describe(&addresses));
        tokio::select! {
            failed = supervisor.supervise() => failed,
            failed = supervisor.grow_when_asked() => failed,
        }
    };
    let ended = tokio::select! {
        () = shutdown.requested() => Ok(()),
        failed = life => failed.map(|never| match never {}),
    };
    // A broker that is still reading its data has confirmed nothing, so it needs no graceful shutdown.
    if !supervisor.phase().is_early() {
        supervisor.stop().await?;
    }
    ended
}

impl Supervisor {
    /// The node's names.
    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    /// Its configuration.
    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// The broker's phase.
    pub(crate) fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    /// Completes a reset that was interrupted. The data is kept, because it can have become the last copy since the command.
    async fn end_reset(&self) {
        match self.leave(std::future::pending()).await.and_then(|_| self.retire("reset")) {
            Ok(_) => tracing::warn!("completed an interrupted reset; the node starts with no data"),
            Err(error) => tracing::error!(
                "cannot complete an interrupted reset, because the node cannot leave its cluster: {error:#}"
            ),
        }
    }

    /// Forgets a completed reset and cancels an interrupted one, because the node serves clients again.
    fn cancel_reset(&self) {
        let dir = &self.config.data_dir;
        // The marker exists only at the first start after a reset.
        let _ = broker::mark_left_cluster(dir, false);
        if broker::is_leaving(dir) {
            match broker::cancel_leaving(dir) {
                Ok(()) => tracing::warn!("cancelled an interrupted reset, because the node serves clients again"),
                Err(error) => tracing::error!(%error, "cannot cancel an interrupted reset; the next start resumes it"),
            }
        }
    }

    /// Opens the control socket once this process has locked the data directory that contains it.
    async fn open_socket(self: &Arc<Self>) -> anyhow::Result<()> {
        let mut phase = self.phase.subscribe();
        let is_claimed = |phase: &Phase| !matches!(phase, Phase::Stopped | Phase::Beginning);
        phase.wait_for(is_claimed).await.context(NO_PHASE)?;
        let (supervisor, mut bound) = (Arc::clone(self), Control::bind(&self.config.data_dir));
        if let Err(error) = &bound {
            tracing::error!(%error, "cannot create the control socket; `warrenmq ctl` cannot reach this node until a retry succeeds");
        }
        if self.config.cluster.secret_file.is_some() || self.config.cluster.is_own_secret_shared {
            tokio::spawn(crate::ctl::serve_remote(Arc::clone(self), broker::CommandConnection::listen()));
        }
        // The node serves clients without it.
        tokio::spawn(async move {
            loop {
                if let Ok(control) = bound {
                    return control.serve(supervisor).await;
                }
                tokio::time::sleep(SOCKET_RETRY_INTERVAL).await;
                bound = Control::bind(&supervisor.config.data_dir);
            }
        });
        Ok(())
    }

    /// Returns when clients are served, with the addresses.
    async fn serving(&self) -> Vec<String> {
        let mut phases = self.phase.subscribe();
        loop {
            if let Some(app) = phases.borrow_and_update().app() {
                // The other listeners are logged.
                let is_meant = |listener: &Listener| listener.is_for_clients && listener.protocol.starts_with("amqp");
                let of_clients = app.facts.listeners().into_iter().filter(is_meant);
                let named = |listener: Listener| {
                    if listener.tls.is_some() { format!("{} (TLS)", listener.address) } else { listener.address }
                };
                return of_clients.map(named).collect();
            }
            if phases.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the reason when a serving broker is removed from its cluster or fails. Before that phase, the start reports it.
    async fn dismissed(&self) -> anyhow::Error {
        let mut phases = self.phase.subscribe();
        loop {
            let app = phases.borrow_and_update().app().cloned();
            let reason = async {
                match &app {
                    Some(app) => tokio::select! {
                        reason = app.broker.node().dismissed() => anyhow::anyhow!(reason),
                        error = failure(&app.broker) => error,
                        claim = self.claimed(&app.broker) => claim.into(),
                        () = app.broker.node().time().superseded() => TimeSuperseded.into(),
                    },
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                reason = reason => return reason,
                _ = phases.changed() => {}
            }
        }
    }

    /// Listens for peers on behalf of a single node. When one authenticates, the broker restarts in cluster mode with all its data.
    ///
    /// # Errors
    /// The broker cannot be restarted.
    async fn grow_when_asked(&self) -> anyhow::Result<std::convert::Infallible> {
        let mut config = self.config.clone();
        if config.cluster.secret_file.is_some() || config.cluster.own_secret_file.is_none() {
            return std::future::pending().await;
        }
        config.cluster.use_own_secret();
        let mut own = node_settings::settings(&config)?.cluster.context("the cluster settings are missing")?;
        own.listen = config.cluster.standby;
        let mut phases = self.phase.subscribe();
        loop {
            let is_serving = |phase: &Phase| phase.app().is_some();
            phases.wait_for(is_serving).await.context(NO_PHASE)?;
            if broker::has_grown(&config.data_dir) {
                phases.wait_for(|phase| !is_serving(phase)).await.context(NO_PHASE)?;
                continue;
            }
            let report_listener = async {
                if let (Some(app), Some(address)) = (self.phase().app(), own.listen.filter(|at| at.port() != 0)) {
                    app.report_inter_node_listener(address);
                }
                std::future::pending().await
            };
            let membership = self.phase().app().map(|app| Arc::clone(app.broker.node().membership()));
            let provisional = membership.filter(|_| self.was_founded_on_empty_disk());
            let asked = tokio::select! {
                // The first poll binds the port. If that fails, the listener is not reported.
                biased;
                asked = broker::asked_to_join(&own, provisional) => asked,
                never = report_listener => never,
                _ = phases.wait_for(|phase| !is_serving(phase)) => continue,
            };
            match asked {
                Ok(Caller::FormerCluster(former)) if former.is_member && self.was_founded_on_empty_disk() => {
                    self.restart_after(Claim(former).into()).await?;
                }
                Ok(Caller::Newcomer(node) | Caller::FormerCluster(FormerCluster { node, .. })) => {
                    tracing::info!(
                        node,
                        "another node is joining; restarting in cluster mode, which closes all client connections"
                    );
                    self.grow().await?;
                }
                Err(error) => {
                    tracing::info!("no other node can join this one: {error}");
                    return std::future::pending().await;
                }
            }
        }
    }

    async fn grow(&self) -> anyhow::Result<()> {
        let _restarting = self.restarting.read().await;
        if self.stop().await? == Done::Before {
            // An operator has stopped the broker.
            return Ok(());
        }
        let data_dir = &self.config.data_dir;
        broker::mark_grown(data_dir, true)?;
        let Err(error) = self.start().await else { return Ok(()) };
        tracing::error!("cannot restart in cluster mode; continuing as a single node: {error:#}");
        broker::mark_grown(data_dir, false)?;
        if self.start().await.is_err() {
            // It is a cluster already.
            broker::mark_grown(data_dir, true)?;
            return Err(error);
        }
        Ok(())
    }

    /// The configuration, adjusted for a single node that has become a cluster.
    fn effective_config(&self) -> Config {
        let mut config = self.config.clone();
        if broker::has_grown(&config.data_dir) {
            config.cluster.use_own_secret();
        }
        config.accept_damage &= !self.was_member.load(Ordering::Relaxed);
        config
    }

    /// Starts the broker, and waits until clients are served, or the broker or the process is told to stop. A cluster member
    /// first repairs corruption that prevents the start.
    ///
    /// # Errors
    /// Why it cannot start.
    pub(crate) async fn start(&self) -> anyhow::Result<Done> {
        for _ in 0..MAX_REPAIRS {
            match self.start_once().await {
                Err(error) => self.repair(error).await?,
                started => return started,
            }
        }
        self.start_once().await
    }

    /// Makes a stopped node that has lost its log and its snapshots start as a new member.
    async fn give_up_wiped_identity(&self) -> anyhow::Result<()> {
        let state = self.state.lock().await;
        if matches!(*state, State::Running { .. }) {
            return Ok(());
        }
        let (dir, cluster) = (&self.config.data_dir, self.effective_config().cluster);
        let may_have_peers = cluster.secret_file.is_some() || cluster.is_own_secret_shared;
        let kept = broker::give_up_wiped_identity(dir, may_have_peers)
            .with_context(|| format!("cannot replace the node identity in {}", dir.display()))?;
        if let Some(kept) = kept {
            tracing::warn!(
                directory = %kept.display(),
                "the write-ahead log and the snapshots are missing; moved the remaining data, and starting as a new member"
            );
        }
        Ok(())
    }

    async fn start_once(&self) -> anyhow::Result<Done> {
        self.give_up_wiped_identity().await?;
        if let Some(reason) = broker::dismissal(&self.config.data_dir) {
            anyhow::bail!(reason);
        }
        let done = self.launch().await;
        let mut phase = self.phase.subscribe();
        let is_decided = |phase: &Phase| matches!(phase, Phase::Serving(_) | Phase::Stopped);
        if let Ok(phase) = phase.wait_for(is_decided).await
            && let Some(app) = phase.app()
        {
            self.listeners
                .get_or_init(|| ([app.listeners.clone(), app.tls_listeners.clone()], app.port_reservations.clone()));
            self.cancel_reset();
            if done == Done::Now {
                self.reloader.apply_to_new_broker(app);
            }
            return Ok(done);
        }
        // The broker has ended. Collect its error.
        self.stop().await
    }

    /// Starts a broker unless one is running.
    async fn launch(&self) -> Done {
        let mut state = self.state.lock().await;
        let State::Stopped(before) = &mut *state else { return Done::Before };
        before.validate(&self.config.data_dir);
        let before = Stored { is_complete: before.data == DataId::Unused, ..std::mem::take(before) };
        self.close_cli_listener().await;
        let (stop, shutdown) = self.shutdown.with_order();
        let (mut config, files) = (self.effective_config(), self.files.clone());
        crate::refresh_plugins(&mut config);
        if let Some(([plain, with_tls], _)) = self.listeners.get() {
            config.listeners.clone_from(plain);
            config.tls.listeners.clone_from(with_tls);
        }
        self.phase.send_replace(Phase::Beginning);
        let end = End(self.phase.clone());
        let ended = spawn_with_runtime(move |workers| {
            let phase = end.0.clone();
            let _end = end;
            // This thread would otherwise be idle, so it accepts client connections.
            let entrance = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let entrance = entrance.context("cannot start the runtime")?;
            let handle = entrance.handle().clone();
            let node = workers.spawn(async move {
                let mut last = None;
                let summarize = async |broker| last = Some(Stored::by(&broker).await);
                node::run(&config, &files, &phase, shutdown, &handle, summarize).await.map(|()| last)
            });
            let result = entrance.block_on(node);
            entrance.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
            result.context("the broker panicked")?
        });
        *state = State::Running { stop, ended, before };
        Done::Now
    }

    /// Stops the broker gracefully: closes client connections, transfers leadership and flushes the log.
    ///
    /// # Errors
    /// The broker failed.
    pub(crate) async fn stop(&self) -> anyhow::Result<Done> {
        let mut state = self.state.lock().await;
        let State::Running { stop, ended, before } = &mut *state else { return Ok(Done::Before) };
        let mut phase = self.phase.subscribe();
        // The summary is known once the broker has read its data. If that failed, the previous summary applies unless the data has changed.
        let broker = phase.wait_for(|phase| !phase.is_early()).await.ok().and_then(|phase| phase.broker().cloned());
        let has_new_summary = broker.is_some();
        let mut stored = match broker {
            Some(broker) => {
                let mut shutdown = self.shutdown.clone();
                let stored = tokio::select! {
                    biased;
                    // The broker is stopping by itself, and its queues may no longer respond.
                    () = shutdown.requested() => Stored::without_counts(&broker),
                    stored = Stored::by(&broker) => stored,
                };
                Stored { is_complete: stored.is_complete || before.is_complete, ..stored }
            }
            None => std::mem::take(before),
        };
        self.phase.send_replace(Phase::Stopped);
        stop.send_replace(true);
        let ended = ended.await;
        if has_new_summary {
            stored.data = DataId::of(&self.config.data_dir);
        }
        // Clients could add data until their connections closed, and other nodes could join.
        if let Ok(Ok(Some(last))) = &ended {
            if stored.others.is_empty() {
                stored.others.clone_from(&last.others);
            }
            stored.durable_queues = stored.durable_queues.max(last.durable_queues);
            stored.has_messages |= last.has_messages;
        }
        self.was_member.fetch_or(stored.is_complete && !stored.others.is_empty(), Ordering::Relaxed);
        *state = State::Stopped(stored);
        ended.context("the broker panicked")??;
        Ok(Done::Now)
    }

    /// Waits until no other command has the state or waits for it. With a place in the lock's queue, the caller would wait for later
    /// commands again when it takes the lock.
    pub(crate) async fn wait_for_other_commands(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(10);
        while self.state.try_lock().is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Locks the state for a command that can delete data. The node counts as running between two brokers of a repair or a restart.
    /// A command that waits for another one ends when its client has `disconnected`.
    async fn lock_unless_starting(
        &self,
        disconnected: impl Future<Output = ()>,
    ) -> Result<MutexGuard<'_, State>, Refused> {
        if self.phase().is_early() {
            return Err(Refused::Running);
        }
        let mut state = tokio::select! {
            biased;
            () = disconnected => return Err(Refused::disconnected()),
            state = self.state.lock() => state,
        };
        if self.restarting.try_write().is_err() {
            return Err(Refused::Running);
        }
        if let State::Stopped(stored) = &mut *state {
            stored.validate(&self.config.data_dir);
        }
        Ok(state)
    }

    /// Removes the node from its cluster and deletes its data. Returns a notice if the data was kept. The removal does not begin after
    /// the command's client has `disconnected`.
    ///
    /// # Errors
    /// The broker is running, a handover is pending, a majority of the cluster is unavailable, or the data cannot be deleted.
    pub(crate) async fn reset(&self, disconnected: impl Future<Output = ()>) -> Result<Option<String>, Refused> {
        let mut disconnected = std::pin::pin!(disconnected);
        let mut state = self.lock_unless_starting(&mut disconnected).await?;
        let State::Stopped(stored) = &mut *state else { return Err(Refused::Running) };
        self.check_no_pending_handover()?;
        if self.has_pending_recovery()? {
            let notice = self.retire("reset")?;
            *state = State::Stopped(Stored::EMPTY);
            return Ok(Some(notice));
        }
        self.complete_summary(stored).await?;
        let notice = if stored.others.is_empty() {
            // After a failover drill, an operator takes this data for a copy. Its shovels and links can have taken messages from other brokers.
            if stored.is_recovered && stored.check_disposable().is_err() {
                Some(self.retire("reset")?)
            } else {
                self.erase().map(|()| None)?
            }
        } else {
            // Each error names its own remedy. `force_reset` is none: this node can have the only copy of a queue, or a needed vote.
            match self.leave(disconnected).await.context("this node cannot leave its cluster")? {
                Removal::Replicated => self.erase().map(|()| None)?,
                Removal::Unreplicated => Some(self.retire("reset")?),
                Removal::Unverified(reasons) => Some(format!("{reasons} {}", self.retire("reset")?)),
            }
        };
        *state = State::Stopped(Stored::EMPTY);
        Ok(notice)
    }

    /// Empties the node without contacting its cluster. The data may be the last copy, so it is moved to a subdirectory unless
    /// `delete_data` is set. Returns a notice that names the subdirectory.
    ///
    /// # Errors
    /// The broker is running, a handover is pending, or the data cannot be moved or deleted.
    pub(crate) async fn force_reset(
        &self,
        delete_data: bool,
        disconnected: impl Future<Output = ()>,
    ) -> Result<Option<String>, Refused> {
        let mut state = self.lock_unless_starting(disconnected).await?;
        let State::Stopped(stored) = &*state else { return Err(Refused::Running) };
        self.check_no_pending_handover()?;
        let notice = if delete_data || stored.is_complete && stored.check_disposable().is_ok() {
            self.erase()?;
            None
        } else {
            Some(self.retire("force_reset")?)
        };
        *state = State::Stopped(Stored::EMPTY);
        Ok(notice)
    }

    /// After a reset, the node would merge the backup into another cluster, or its volume would be deleted.
    fn check_no_pending_handover(&self) -> Result<(), Refused> {
        if let Some(file) = broker::retired_files(&self.config.data_dir, broker::HANDOVER).first() {
            return Err(Refused::Because(format!(
                "{} has messages that the cluster lacks, so nothing was changed. Run start_app and wait for `handed over` in the \
                 log, or move that file away and restore it with `--if-exists merge`",
                file.display()
            )));
        }
        Ok(())
    }

    /// Whether the next broker completes a recovery, which dismisses the other members. Only a normal start checks that they still
    /// lack a majority, so no command may start a broker for its own use.
    fn has_pending_recovery(&self) -> anyhow::Result<bool> {
        Ok(broker::recovery::is_pending(&node_settings::settings(&self.effective_config())?))
    }

    /// Removes the node from its cluster. The caller empties the data directory.
    async fn leave(&self, cancelled: impl Future<Output = ()>) -> anyhow::Result<Removal> {
        self.close_cli_listener().await;
        let (config, shutdown) = (self.effective_config(), self.shutdown.clone());
        let (cancel, is_cancelled) = oneshot::channel::<()>();
        let mut ended = spawn_with_runtime(move |runtime| {
            runtime.block_on(node::leave_cluster(&config, shutdown, async { _ = is_cancelled.await }))
        });
        let ended = tokio::select! {
            ended = &mut ended => ended,
            () = cancelled => {
                drop(cancel);
                ended.await
            }
        };
        let removal = ended.context("the broker panicked")??;
        if let Err(error) = broker::mark_left_cluster(&self.config.data_dir, true) {
            tracing::warn!(%error, "cannot record that this node has left its cluster");
        }
        Ok(removal)
    }

    /// Moves the node's data to a subdirectory, and returns a notice that names it.
    fn retire(&self, command: &str) -> anyhow::Result<String> {
        let dir = &self.config.data_dir;
        remove_marker(dir);
        let kept = broker::retire(dir).with_context(|| format!("cannot move the data in {}", dir.display()))?;
        tracing::warn!(directory = %kept.display(), "{command} moved this node's data to a subdirectory");
        Ok(format!(
            "The node's data was moved to {}, because it may be the last copy. Delete that directory when you no longer need it.",
            kept.display()
        ))
    }

    fn erase(&self) -> anyhow::Result<()> {
        let dir = &self.config.data_dir;
        remove_marker(dir);
        broker::erase(dir).with_context(|| format!("cannot empty {}", dir.display()))
    }
}

/// Runs a function on its own thread and runtime, and then shuts the runtime down.
fn spawn_with_runtime<T: Send + 'static>(
    run: impl FnOnce(&tokio::runtime::Runtime) -> anyhow::Result<T> + Send + 'static,
) -> JoinHandle<anyhow::Result<T>> {
    tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .on_thread_start(runtime::background::register_runtime_thread)
            .enable_all()
            .build()
            .context("cannot start the runtime")?;
        let result = run(&runtime);
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
        result
    })
}
