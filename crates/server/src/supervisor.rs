//! The life of the process: it outlives its broker, which operators stop and start (`stop_app`, `start_app`). While it is stopped the node can
//! be emptied (`reset`) and join a cluster (`join_cluster`).
//!
//! Signals and the control socket live on the thread that calls [`run`]. Each broker has a thread and a runtime of its own, which end with
//! it, so nothing of it is left when the next one starts.

mod former_cluster;
mod reload;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use broker::{Broker, Caller, FormerCluster, JoinError};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

pub(crate) use self::reload::Reloader;
use crate::config::{Config, ListenAddress, node_address};
use crate::ctl::{Control, Listener, Names};
use crate::listeners;
use crate::node;
use crate::node_settings;
use crate::phase::Phase;
use crate::shutdown::Shutdown;

/// How long what a broker has left on threads may take after its end: a state that is being written.
const END_PATIENCE: Duration = Duration::from_secs(10);

/// Why an order of an operator is refused.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The broker has to be stopped first.
    Running,
    /// There is nothing to join: this is the node itself.
    Itself(String),
    /// No server answers there.
    Unreachable(String, String),
    /// For this reason.
    Because(String),
}

/// What became of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Done {
    /// It was carried out.
    Now,
    /// It was so already.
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
    /// Where clients found the first broker, without and with TLS: they look for the next one there, too.
    listeners: OnceLock<[Vec<ListenAddress>; 2]>,
    /// Locked while an order is carried out: one at a time.
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    /// There is a broker, whether or not it can serve clients yet. `before`: what the one before had left.
    Running {
        stop: watch::Sender<bool>,
        ended: JoinHandle<anyhow::Result<()>>,
        before: Left,
    },
    Stopped(Left),
}

/// What a broker that was stopped has left on disk.
#[derive(Debug, Default)]
struct Left {
    /// The other nodes of its cluster.
    others: Vec<String>,
    durable_queues: usize,
}

/// Tells that there is no broker any more, however it ended.
struct End(watch::Sender<Phase>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.send_replace(Phase::Stopped);
    }
}

/// Runs the node until it is told to stop. `announce` hears where it listens, once clients are served.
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
    let (state, phase) = (Mutex::new(State::Stopped(Left::default())), watch::Sender::default());
    let listeners = OnceLock::new();
    // What makes no sense in the settings is told by the start.
    let names = node_settings::settings(&config)
        .map_or_else(|_| Names::one(&config.node_name), |settings| Names::of(&settings));
    let supervisor =
        Arc::new(Supervisor { config, names, files, reloader, shutdown: shutdown.clone(), phase, listeners, state });
    supervisor.reload_on_hangup()?;
    let life = async {
        if broker::is_leaving(&supervisor.config.data_dir) {
            supervisor.end_reset().await;
        } else {
            supervisor.look_for_former_cluster().await?;
        }
        tokio::try_join!(supervisor.start(), supervisor.open_socket())?;
        // An operator may have stopped it before, and start it again.
        let addresses = supervisor.serving().await;
        announce(&listeners::describe(&addresses));
        tokio::select! {
            reason = supervisor.dismissed() => Ok(reason),
            grown = supervisor.grow_when_asked() => grown.map(|never| match never {}),
        }
    };
    let ended = tokio::select! {
        () = shutdown.requested() => Ok(()),
        reason = life => reason.and_then(|reason| Err(anyhow::anyhow!(reason))),
    };
    // One that reads its data has promised nothing since its start: it need not end in order, which would take as long as the reading.
    if !supervisor.phase().is_early() {
        supervisor.stop().await?;
    }
    ended
}

impl Supervisor {
    /// What the node is called.
    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    /// Its configuration.
    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// How far the broker is.
    pub(crate) fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    /// Completes a reset that was interrupted.
    async fn end_reset(&self) {
        match self.leave().await {
            Ok(()) => tracing::warn!("the reset of this node was interrupted, and is done now: it begins anew"),
            Err(error) => tracing::error!("this node was being reset, and cannot leave its cluster yet: {error:#}"),
        }
    }

    /// Lets operators in as soon as the data directory is this node's: who has the directory has the socket in it.
    async fn open_socket(self: &Arc<Self>) -> anyhow::Result<()> {
        let mut phase = self.phase.subscribe();
        let is_claimed = |phase: &Phase| !matches!(phase, Phase::Stopped | Phase::Beginning);
        phase.wait_for(is_claimed).await.context("nobody tells how far the broker is")?;
        match Control::bind(&self.config.data_dir) {
            Ok(control) => _ = tokio::spawn(control.serve(Arc::clone(self))),
            // Clients are served all the same.
            Err(error) => tracing::error!(%error, "no control socket: `warrenmq ctl` cannot reach this node"),
        }
        Ok(())
    }

    /// Returns when clients are served, with the addresses.
    async fn serving(&self) -> Vec<String> {
        let mut phases = self.phase.subscribe();
        loop {
            if let Some(app) = phases.borrow_and_update().app() {
                // The log says where the others are.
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

    /// Returns when the broker has no part in its cluster any more, or cannot do it, with the reason. Before it serves clients its start says so.
    async fn dismissed(&self) -> String {
        let mut phases = self.phase.subscribe();
        loop {
            let app = phases.borrow_and_update().app().cloned();
            let reason = async {
                match &app {
                    Some(app) => tokio::select! {
                        reason = app.broker.node().dismissed() => reason,
                        reason = app.broker.node().has_failed() => reason,
                        reason = self.claimed(&app.broker) => reason,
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

    /// While the node is alone, others that know its secret can reach it. With the first of them it becomes a cluster of one, with all that it has, which
    /// they join. Its clients are told to come again for that moment.
    ///
    /// # Errors
    /// It does not start any more.
    async fn grow_when_asked(&self) -> anyhow::Result<std::convert::Infallible> {
        let mut config = self.config.clone();
        if config.cluster.secret_file.is_some() || config.cluster.own_secret_file.is_none() {
            return std::future::pending().await;
        }
        config.cluster.use_own_secret();
        let mut own = node_settings::settings(&config)?.cluster.context("it has a secret")?;
        own.listen = config.cluster.standby;
        let mut phases = self.phase.subscribe();
        loop {
            let is_serving = |phase: &Phase| phase.app().is_some();
            phases.wait_for(is_serving).await.context("nobody tells how far the broker is")?;
            if broker::has_grown(&config.data_dir) {
                phases.wait_for(|phase| !is_serving(phase)).await.context("nobody tells how far the broker is")?;
                continue;
            }
            let asked = tokio::select! {
                asked = broker::asked_to_join(&own) => asked,
                _ = phases.wait_for(|phase| !is_serving(phase)) => continue,
            };
            match asked {
                Ok(Caller::FormerCluster(former)) if self.was_founded_on_empty_disk() => {
                    anyhow::bail!(self.split_brain(&former));
                }
                Ok(Caller::Newcomer(node) | Caller::FormerCluster(FormerCluster { node, .. })) => {
                    tracing::info!(
                        node,
                        "another node knows the secret of this one: clients are told to come again, and it becomes a cluster"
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
        if self.stop().await? == Done::Before {
            // An operator was quicker.
            return Ok(());
        }
        let data_dir = &self.config.data_dir;
        broker::mark_grown(data_dir, true)?;
        let Err(error) = self.start().await else { return Ok(()) };
        tracing::error!("this node stays alone: {error:#}");
        broker::mark_grown(data_dir, false)?;
        if self.start().await.is_err() {
            // It is a cluster already.
            broker::mark_grown(data_dir, true)?;
            return Err(error);
        }
        Ok(())
    }

    /// The configuration that counts at present.
    fn effective_config(&self) -> Config {
        let mut config = self.config.clone();
        if broker::has_grown(&config.data_dir) {
            config.cluster.use_own_secret();
        }
        config
    }

    /// Starts the broker, and waits until clients are served, or the broker or the process is told to stop.
    ///
    /// # Errors
    /// Why it cannot start.
    pub(crate) async fn start(&self) -> anyhow::Result<Done> {
        let done = self.launch().await;
        let mut phase = self.phase.subscribe();
        let is_decided = |phase: &Phase| matches!(phase, Phase::Serving(_) | Phase::Stopped);
        if let Ok(phase) = phase.wait_for(is_decided).await
            && let Some(app) = phase.app()
        {
            self.listeners.get_or_init(|| [app.listeners.clone(), app.tls_listeners.clone()]);
            if done == Done::Now {
                self.reloader.apply_to_new_broker(app);
            }
            return Ok(done);
        }
        // It has ended, and says why.
        self.stop().await
    }

    /// Has a broker begin, if there is none.
    async fn launch(&self) -> Done {
        let mut state = self.state.lock().await;
        let State::Stopped(before) = &mut *state else { return Done::Before };
        let before = std::mem::take(before);
        let (stop, shutdown) = self.shutdown.with_order();
        let (mut config, files) = (self.effective_config(), self.files.clone());
        if let Some([plain, with_tls]) = self.listeners.get() {
            config.listeners.clone_from(plain);
            config.tls.listeners.clone_from(with_tls);
        }
        self.phase.send_replace(Phase::Beginning);
        let end = End(self.phase.clone());
        let ended = on_its_own(move |workers| {
            let phase = end.0.clone();
            let _end = end;
            // This thread has nothing to do but to wait, so it lets clients in.
            let entrance = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let entrance = entrance.context("cannot start the runtime")?;
            let handle = entrance.handle().clone();
            let node = workers.spawn(async move { node::run(&config, &files, &phase, shutdown, &handle).await });
            let result = entrance.block_on(node);
            entrance.shutdown_timeout(END_PATIENCE);
            result.context("the broker has panicked")?
        });
        *state = State::Running { stop, ended, before };
        Done::Now
    }

    /// Stops the broker: clients are told, others take over what it leads, and all is on disk.
    ///
    /// # Errors
    /// It did not end in order.
    pub(crate) async fn stop(&self) -> anyhow::Result<Done> {
        let mut state = self.state.lock().await;
        let State::Running { stop, ended, before } = &mut *state else { return Ok(Done::Before) };
        let mut phase = self.phase.subscribe();
        // What it leaves is known when it has read its data. One that could not do so leaves what was there.
        let left = phase.wait_for(|phase| !phase.is_early()).await;
        let left = left.ok().and_then(|phase| phase.broker().map(Left::by));
        let left = left.unwrap_or_else(|| std::mem::take(before));
        self.phase.send_replace(Phase::Stopped);
        stop.send_replace(true);
        let ended = ended.await;
        *state = State::Stopped(left);
        ended.context("the broker has panicked")??;
        Ok(Done::Now)
    }

    /// Empties the data directory. The node leaves its cluster before; `by_force`: it does not, and the others keep its place.
    ///
    /// # Errors
    /// The broker runs, the cluster cannot be left, or the disk refuses.
    pub(crate) async fn reset(&self, by_force: bool) -> Result<(), Refused> {
        let mut state = self.state.lock().await;
        let State::Stopped(left) = &*state else { return Err(Refused::Running) };
        if !left.others.is_empty() && !by_force {
            self.leave().await.map_err(|error| {
                Refused::Because(format!(
                    "this node cannot leave its cluster: {error:#}. Start the other nodes ({}), or use force_reset, and then \
                     forget_cluster_node on one of them",
                    left.others.join(", ")
                ))
            })?;
        } else {
            self.erase().map_err(|error| Refused::Because(format!("{error:#}")))?;
        }
        *state = State::Stopped(Left::default());
        Ok(())
    }

    /// Takes the node out of its cluster, and empties its data directory.
    async fn leave(&self) -> anyhow::Result<()> {
        let config = self.effective_config();
        let ended = on_its_own(move |runtime| runtime.block_on(node::leave_cluster(&config)));
        ended.await.context("the broker has panicked")??;
        self.erase()
    }

    fn erase(&self) -> anyhow::Result<()> {
        let dir = &self.config.data_dir;
        self.remove_marker();
        broker::erase(dir).with_context(|| format!("cannot empty {}", dir.display()))
    }

    /// Has the node join the cluster that another is in, from its next start on.
    ///
    /// # Errors
    /// The broker runs, or has something that would be lost; the other node cannot be asked.
    pub(crate) async fn join(&self, target: &str) -> Result<Done, Refused> {
        let state = self.state.lock().await;
        let State::Stopped(left) = &*state else { return Err(Refused::Running) };
        let mut config = self.config.clone();
        config.cluster.use_own_secret();
        let settings = node_settings::settings(&config).map_err(|error| Refused::Because(format!("{error:#}")))?;
        let Some(own) = &settings.cluster else {
            let text = "this node has no secret to share with others: set cluster.secret_file, the same on all nodes, and start it again";
            return Err(Refused::Because(text.to_owned()));
        };
        let address = node_address(target, &own.peers);
        if target == self.config.node_name || target == own.name || address == own.address {
            return Err(Refused::Itself(target.to_owned()));
        }
        if left.others.iter().any(|other| other == target) {
            return Ok(Done::Before);
        }
        if !left.others.is_empty() {
            let text = format!("this node is in a cluster with {}: reset takes it out", left.others.join(", "));
            return Err(Refused::Because(text));
        }
        if left.durable_queues > 0 {
            return Err(Refused::Because(format!(
                "this node has {} durable queues, which it cannot bring along. Keep what they are with export_definitions and import it in the \
                 cluster, move their messages with a client, then reset this node. Or have the other nodes join this one",
                left.durable_queues
            )));
        }
        // As with RabbitMQ: what every new node begins with is the cluster's from now on.
        broker::join_cluster(&settings, &address).await.map_err(|error| match error {
            JoinError::Unreachable { address, reason } => {
                Refused::Unreachable(target.to_owned(), format!("{address}: {reason}"))
            }
            JoinError::Secret { .. } if self.config.cluster.secret_file.is_none() => {
                let file = own.secret_file.display();
                Refused::Because(format!("{error}. This node's is in {file}: copy that of the other node to it"))
            }
            other => Refused::Because(other.to_string()),
        })?;
        if self.config.cluster.secret_file.is_none() {
            let marked = broker::mark_grown(&self.config.data_dir, true);
            marked.map_err(|error| Refused::Because(format!("{}: {error}", self.config.data_dir.display())))?;
        }
        Ok(Done::Now)
    }
}

impl Left {
    fn by(broker: &Arc<Broker>) -> Self {
        let admin = broker.admin();
        Self { others: admin.other_members(), durable_queues: admin.durable_queue_count() }
    }
}

/// Runs something on a thread and a runtime of its own, and ends all that it has left there.
fn on_its_own(
    run: impl FnOnce(&tokio::runtime::Runtime) -> anyhow::Result<()> + Send + 'static,
) -> JoinHandle<anyhow::Result<()>> {
    tokio::task::spawn_blocking(move || {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().enable_all().build().context("cannot start the runtime")?;
        let result = run(&runtime);
        runtime.shutdown_timeout(END_PATIENCE);
        result
    })
}
