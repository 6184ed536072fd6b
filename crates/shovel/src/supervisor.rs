//! Keeps running what is assigned to a node: shovels and links, as they are defined now.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::definition::{Definition, STOPPED, texts};
use crate::error::Error;
use crate::federation::{self, Upstream};
use crate::host::{Assigned, Host, Job, Link};
use crate::pinning::{Conflict, RemoteShovels, has_temporary_source};
use crate::run::{Key, run};
use crate::status::{State, Status};
use crate::transfer::{Outcome, stopped};
use crate::uri::without_secrets;

/// How often it is looked who is to run what, whether somebody says that it changed or not: nodes of a cluster come and go.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the preferred node of a shovel with a temporary source checks for an older instance.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a shovel may take to stop: until confirms have come, and both connections are closed.
const STOP_PATIENCE: Duration = Duration::from_secs(15);

/// Something that runs, or tries to.
struct Running {
    assigned: Assigned,
    status: Arc<Status>,
    stop: watch::Sender<bool>,
    /// It stops because nobody wants it any more, on whatever node.
    is_gone: Arc<AtomicBool>,
    task: JoinHandle<()>,
    conflict: Conflict,
}

#[derive(Default)]
struct All {
    running: BTreeMap<Key, Running>,
    /// Tasks that were told to stop. The next one of the same key begins when they have.
    ending: BTreeMap<Key, JoinHandle<()>>,
}

/// The shovels and links of a node.
pub struct Shovels {
    host: Arc<dyn Host>,
    /// `None`: the node stops.
    all: Mutex<Option<All>>,
}

impl std::fmt::Debug for Shovels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Shovels")
    }
}

impl Key {
    fn of(assigned: &Assigned) -> Self {
        let link = match &assigned.job {
            Job::Shovel(_) | Job::Static(_) => String::new(),
            Job::Link(link) => format!("{} {} {}", link.kind.word(), link.upstream, name_there(link)),
        };
        Self { vhost: assigned.vhost.clone(), name: assigned.name.clone(), link }
    }

    /// What tools call a link: eight digits that stay the same.
    fn id(&self) -> String {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        format!("{:08x}", hasher.finish() >> 32)
    }
}

/// The name of the exchange or queue at the upstream.
fn name_there(link: &Link) -> &str {
    link.value.get(link.kind.word()).and_then(Value::as_str).unwrap_or(&link.name)
}

/// The status of a shovel or link that its definition keeps from connecting.
fn stop_reason(job: &Job) -> Option<&'static str> {
    match job {
        Job::Shovel(value) if value[STOPPED] == true => Some("stopped by its definition; restart_shovel starts it"),
        Job::Link(link) if link.value[STOPPED] == true => {
            Some("stopped by its upstream's definition; restart_federation_link starts it")
        }
        _ => None,
    }
}

impl Shovels {
    /// None runs yet.
    #[must_use]
    pub fn new(host: Arc<dyn Host>) -> Self {
        Self { host, all: Mutex::new(Some(All::default())) }
    }

    /// Starts and stops shovels as their definitions change, until [`Self::stop`].
    pub async fn keep(&self) {
        let mut compare_at = Instant::now();
        loop {
            let mut assigned = self.host.assigned();
            let is_due = Instant::now() >= compare_at;
            if assigned.iter().any(|one| self.depends_on_other_nodes(one, is_due)) {
                let remote = RemoteShovels::new(&self.host.remote_shovels().await);
                compare_at = Instant::now() + COMPARE_INTERVAL;
                // A definition can have been deleted or stopped during the request.
                assigned = self.host.assigned();
                self.pin(&mut assigned, &remote);
            }
            if !self.adjust(assigned) {
                return;
            }
            let _ = timeout(LOOK_INTERVAL, self.host.changed()).await;
        }
    }

    /// Whether the placement would start or stop a shovel with a temporary source on this node, or its periodic comparison `is_due`.
    fn depends_on_other_nodes(&self, one: &Assigned, is_due: bool) -> bool {
        let runs_here = || self.all.lock().as_ref().is_some_and(|all| all.running.contains_key(&Key::of(one)));
        has_temporary_source(one) && (one.is_here && is_due || one.is_here != runs_here())
    }

    /// Leaves each such shovel where it has been connected for the longest time.
    fn pin(&self, assigned: &mut [Assigned], remote: &RemoteShovels) {
        let may_keep = self.host.may_keep_shovels();
        let mut all = self.all.lock();
        for one in assigned.iter_mut().filter(|one| has_temporary_source(one) && (one.is_here || may_keep)) {
            let key = Key::of(one);
            let own = all.as_mut().and_then(|all| all.running.get_mut(&key)).filter(|own| own.assigned.job == one.job);
            let connected_at = own.as_ref().and_then(|own| own.status.connected_at());
            let runs_here = remote.runs_here(&key, one.is_here, connected_at.as_deref());
            one.is_here = match own.filter(|_| connected_at.is_some()) {
                Some(own) => !own.conflict.update(!runs_here, Instant::now()),
                None => runs_here,
            };
        }
    }

    /// Returns `false` when the node stops.
    fn adjust(&self, assigned: Vec<Assigned>) -> bool {
        // A restored policy can federate an existing exchange before its bindings are restored, and the link would drop its backlog.
        // This check must follow the list, so that it notices each restore that has set such a policy.
        let defers_links = self.host.is_restoring_definitions();
        let mut all = self.all.lock();
        let Some(All { running, ending }) = all.as_mut() else { return false };
        let mut wanted: BTreeMap<Key, Assigned> = assigned.into_iter().map(|one| (Key::of(&one), one)).collect();
        let stopping = running.extract_if(.., |key, one| wanted.get(key) != Some(&one.assigned));
        for (key, one) in stopping {
            one.is_gone.store(!wanted.contains_key(&key), Relaxed);
            let _ = one.stop.send(true);
            ending.insert(key, one.task);
        }
        ending.retain(|_, task| !task.is_finished());
        let is_deferred = |job: &Job| defers_links && matches!(job, Job::Link(_));
        wanted.retain(|key, one| one.is_here && !running.contains_key(key) && !is_deferred(&one.job));
        for (key, one) in wanted {
            let before = ending.remove(&key);
            running.insert(key.clone(), self.start(key, one, before));
        }
        true
    }

    fn start(&self, key: Key, assigned: Assigned, before: Option<JoinHandle<()>>) -> Running {
        let (stop, mut stopped) = watch::channel(false);
        let (status, is_gone) = (Arc::new(Status::new()), Arc::new(AtomicBool::new(false)));
        let (host, job, of_task) = (Arc::clone(&self.host), assigned.job.clone(), Arc::clone(&status));
        let ends_for_good = Arc::clone(&is_gone);
        let task = tokio::spawn(async move {
            // Two at once would take the messages of each other's place.
            if let Some(mut before) = before
                && timeout(STOP_PATIENCE, &mut before).await.is_err()
            {
                before.abort();
            }
            // A stopped link has declared nothing. What its upstream has can belong to another cluster, and must not be deleted.
            if let Some(reason) = stop_reason(&job) {
                return of_task.set(State::Terminated(reason.to_owned()));
            }
            keep_running(&host, &key, &job, &of_task, &mut stopped).await;
            if let (Job::Link(link), true) = (&job, ends_for_good.load(Relaxed))
                && let Ok(Err(error)) = timeout(STOP_PATIENCE, federation::clean_up(&host, link)).await
            {
                let (name, upstream) = (&link.name, &link.upstream);
                tracing::warn!(
                    name,
                    upstream,
                    "cannot delete a federation link's queue and exchanges on its upstream: {error}"
                );
            }
        });
        Running { assigned, status, stop, is_gone, task, conflict: Conflict::default() }
    }

    fn rows(&self, row: impl Fn(&Key, &Running) -> Option<Map<String, Value>>) -> Vec<Map<String, Value>> {
        let all = self.all.lock();
        all.iter().flat_map(|all| &all.running).filter_map(|(key, one)| row(key, one)).collect()
    }

    /// How this node's shovels are, in the words of RabbitMQ's API; without the name of the node.
    #[must_use]
    pub fn status(&self) -> Vec<Map<String, Value>> {
        self.rows(|key, one| {
            let value = match &one.assigned.job {
                Job::Shovel(value) => value,
                Job::Static(shovel) => &shovel.value,
                Job::Link(_) => return None,
            };
            let mut row = one.status.to_json(&ends(value));
            row.insert("name".to_owned(), key.name.as_str().into());
            row.insert("type".to_owned(), if key.vhost.is_some() { "dynamic" } else { "static" }.into());
            if let Some(vhost) = &key.vhost {
                row.insert("vhost".to_owned(), vhost.as_str().into());
            }
            Some(row)
        })
    }

    /// The same of links.
    #[must_use]
    pub fn links(&self) -> Vec<Map<String, Value>> {
        self.rows(|key, one| {
            let Job::Link(link) = &one.assigned.job else { return None };
            let (kind, uri) = (link.kind.word(), texts(link.value.get("uri")).first().map(|uri| without_secrets(uri)));
            let mut row = Map::new();
            for (name, value) in [
                (kind, json!(link.name)),
                (&format!("upstream_{kind}"), json!(name_there(link))),
                ("type", json!(kind)),
                ("vhost", json!(link.vhost)),
                ("upstream", json!(link.upstream)),
                ("id", json!(key.id())),
                ("uri", json!(uri)),
            ] {
                row.insert(name.to_owned(), value);
            }
            row.extend(one.status.of_link());
            Some(row)
        })
    }

    /// Stops a shovel and starts it again. Returns whether it is here.
    pub fn restart(&self, vhost: &str, name: &str) -> bool {
        self.restart_one(|key| key.link.is_empty() && key.vhost.as_deref() == Some(vhost) && key.name == name)
    }

    /// The same of a link, by its id.
    pub fn restart_link(&self, id: &str) -> bool {
        self.restart_one(|key| !key.link.is_empty() && key.id() == id)
    }

    fn restart_one(&self, is_meant: impl Fn(&Key) -> bool) -> bool {
        let mut all = self.all.lock();
        let Some(All { running, .. }) = all.as_mut() else { return false };
        let Some((key, one)) = running.extract_if(.., |key, _| is_meant(key)).next() else { return false };
        let _ = one.stop.send(true);
        running.insert(key.clone(), self.start(key, one.assigned, Some(one.task)));
        true
    }

    /// Stops all, in order: what was confirmed is settled, so that nothing comes twice.
    pub async fn stop(&self) {
        let All { running, ending } = self.all.lock().take().unwrap_or_default();
        for one in running.values() {
            let _ = one.stop.send(true);
        }
        for mut task in running.into_values().map(|one| one.task).chain(ending.into_values()) {
            if timeout(STOP_PATIENCE, &mut task).await.is_err() {
                task.abort();
            }
        }
    }
}

/// What is to be done, once it is understood.
enum Work<'a> {
    Shovel(Box<Definition>),
    Link(&'a Link, Upstream),
}

impl<'a> Work<'a> {
    fn parse(key: &Key, job: &'a Job) -> Result<Self, String> {
        match job {
            Job::Shovel(value) => Definition::parse(&key.name, value).map(|it| Self::Shovel(it.into())),
            Job::Static(shovel) => Definition::of_static(shovel).map(|it| Self::Shovel(it.into())),
            Job::Link(link) => Upstream::of(link).map(|upstream| Self::Link(link, upstream)),
        }
    }

    /// What it is called in the log, and after how long it tries again.
    fn about(&self) -> (&'static str, Duration) {
        match self {
            Self::Shovel(shovel) => ("shovel", shovel.reconnect_delay),
            Self::Link(_, upstream) => ("federation link", upstream.reconnect_delay),
        }
    }

    async fn run(
        &self,
        host: &Arc<dyn Host>,
        key: &Key,
        status: &Status,
        stop: &mut watch::Receiver<bool>,
    ) -> Result<Outcome, Error> {
        match self {
            Self::Shovel(shovel) => run(host, key, shovel, status, stop).await,
            Self::Link(link, upstream) => federation::run(host, link, upstream, status, stop).await,
        }
    }
}

/// Runs a shovel or a link again and again, until it has done its work or is to stop.
async fn keep_running(host: &Arc<dyn Host>, key: &Key, job: &Job, status: &Status, stop: &mut watch::Receiver<bool>) {
    let work = match Work::parse(key, job) {
        Ok(work) => work,
        Err(reason) => return status.set(State::Terminated(reason)),
    };
    let (what, reconnect_delay) = work.about();
    loop {
        status.set(State::Starting);
        let mut to_stop = stop.clone();
        let outcome = tokio::select! {
            outcome = work.run(host, key, status, stop) => outcome,
            // It does not get as far as to stop by itself when a broker does not answer.
            () = after_patience(&mut to_stop) => return,
        };
        match outcome {
            Ok(Outcome::Stopped) => return,
            Ok(Outcome::Finished) => {
                tracing::info!(shovel = key.name, vhost = key.vhost, "shovel transfer is completed");
                if let Some(vhost) = &key.vhost {
                    host.delete(vhost, &key.name).await;
                }
                return;
            }
            Err(error) => {
                tracing::error!(name = key.name, vhost = key.vhost, "{what} failed: {error}");
                status.set(State::Terminated(error.to_string()));
            }
        }
        if reconnect_delay.is_zero() || timeout(reconnect_delay, stopped(stop)).await.is_ok() {
            return;
        }
    }
}

/// Returns some time after a shovel was told to stop.
async fn after_patience(stop: &mut watch::Receiver<bool>) {
    stopped(stop).await;
    tokio::time::sleep(STOP_PATIENCE - Duration::from_secs(1)).await;
}

/// What is known of source and destination from the definition.
fn ends(value: &Value) -> Map<String, Value> {
    let keys = [
        "src-queue",
        "src-exchange",
        "src-exchange-key",
        "dest-queue",
        "dest-exchange",
        "dest-exchange-key",
        "src-address",
        "dest-address",
    ];
    let known = keys.into_iter().filter_map(|key| Some((key.replace('-', "_"), value.get(key)?.clone())));
    let of_amqp10 = ["src-protocol", "dest-protocol"].into_iter().filter(|key| value[key] == "amqp10");
    known.chain(of_amqp10.map(|key| (key.replace('-', "_"), value[key].clone()))).collect()
}
