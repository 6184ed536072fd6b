//! What an operator can order of a node whether its broker runs or not; the rest is for the broker ([`super::answers`]).

use std::pin::pin;
use std::sync::Arc;

use broker::admin::{Actor, AuditRecord};
use tokio::sync::{Mutex, Semaphore};

use super::answers::{self, Answer, Refusal, Request};
use super::commands::{Reach, find};
use super::elsewhere::pass_on;
use super::names::Typed;
use super::server::end_process;
use super::tools::Tool;
use super::waiting::{self, interrupted, process};
use crate::phase::Phase;
use crate::supervisor::{Done, Refused, Supervisor};

/// The number of running commands of one class. It includes those whose clients have disconnected, because a command that has
/// started is not cancelled. More commands wait.
const MAX_RUNNING_COMMANDS: usize = 64;

impl From<Refused> for Refusal {
    fn from(refused: Refused) -> Self {
        let stop = "this command requires the 'rabbit' app to be stopped on the target node. Stop it with 'rabbitmqctl stop_app'.";
        let (kind, text) = match refused {
            Refused::Running => ("state", stop.to_owned()),
            Refused::Itself(name) => ("itself", format!("Error: cannot cluster node with itself: {name}")),
            Refused::Unreachable(name, reason) => (
                "unavailable",
                format!(
                    "Error: unable to perform an operation on node '{name}'. Please see diagnostics information and \
                     suggestions below.\n\n{reason}\n\nMost common reasons for this are:\n\n * Target node is not \
                     running or is unreachable: rabbit@host uses port 25672, and rabbit@host:port selects another \
                     port\n * Target node has no cluster.secret_file, or was not restarted after the secret was set"
                ),
            ),
            Refused::Because(text) => ("unavailable", text),
        };
        Self { kind, text }
    }
}

/// Runs a reset. One that fails after its start can have removed the node from its cluster, so its outcome is unknown.
async fn audited<T>(record: AuditRecord, reset: impl Future<Output = Result<T, Refused>>) -> Result<T, Refused> {
    let result = reset.await;
    match &result {
        Ok(_) => record.succeeded(),
        Err(Refused::Running) => record.discard(),
        Err(_) => drop(record),
    }
    result
}

/// The changes that need no majority, and that another node can forward.
const NODE_LOCAL_CHANGES: &str = "activate_free_disk_space_monitoring deactivate_free_disk_space_monitoring \
                                  force_gc reload_config \
                                  reset_node_auth_attempt_metrics resume_listeners rotate_logs set_disk_free_limit \
                                  set_log_level set_vm_memory_high_watermark suspend_listeners";

/// The permits of a command's class. Changes that wait for a majority must not block health checks, which can use `eval`, or
/// commands that affect only one node.
fn permits(command: &str, arguments: &[String]) -> &'static Semaphore {
    static QUERIES: Semaphore = Semaphore::const_new(MAX_RUNNING_COMMANDS);
    static CHANGES: Semaphore = Semaphore::const_new(MAX_RUNNING_COMMANDS);
    static EVALUATIONS: Semaphore = Semaphore::const_new(MAX_RUNNING_COMMANDS);
    static NODE_LOCAL: Semaphore = Semaphore::const_new(MAX_RUNNING_COMMANDS);
    match find(command, Tool::Ctl).filter(|command| command.may_change()).map(|command| command.reach) {
        None => &QUERIES,
        Some(_) if matches!(command, "eval" | "eval_file") => match arguments.first() {
            Some(source) if super::eval::changes_cluster(source) => &CHANGES,
            _ => &EVALUATIONS,
        },
        Some(Reach::Cluster) if !NODE_LOCAL_CHANGES.split(' ').any(|name| name == command) => &CHANGES,
        Some(_) => &NODE_LOCAL,
    }
}

fn client_disconnected() -> Refusal {
    Refusal { kind: "unavailable", text: "the client has disconnected".to_owned() }
}

fn failed(error: &anyhow::Error) -> Refusal {
    Refusal { kind: "unavailable", text: format!("{error:#}") }
}

/// Runs `start_app`. A start can wait for a majority indefinitely, so a repeated command only waits for the first one, and ends
/// with its client.
async fn start_app(supervisor: &Supervisor, disconnected: impl Future<Output = ()>) -> Result<Answer, Refusal> {
    static STARTING: Mutex<()> = Mutex::const_new(());
    let first = STARTING.try_lock();
    if first.is_ok() || matches!(supervisor.phase(), Phase::Stopped) {
        tokio::select! {
            biased;
            () = disconnected => return Err(client_disconnected()),
            () = supervisor.wait_for_other_commands() => {}
        }
        supervisor.prepare_empty_start().await.map_err(|error| failed(&error))?;
        supervisor.start().await.map_err(|error| failed(&error))?;
    } else {
        tokio::select! {
            _ = STARTING.lock() => {}
            () = disconnected => return Err(client_disconnected()),
        }
    }
    let text = "the broker was stopped before it could serve clients".to_owned();
    supervisor.phase().app().map(|_| Answer::Done).ok_or(Refusal { kind: "unavailable", text })
}

/// Answers a request. A command does not start if its client has disconnected.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(
    supervisor: &Arc<Supervisor>,
    request: Request,
    actor: Actor,
    disconnected: impl Future<Output = ()>,
) -> Result<Answer, Refusal> {
    let mut disconnected = pin!(disconnected);
    let admitted = async {
        let permit = permits(&request.command, &request.arguments).acquire().await;
        // This lets the runtime notice a connection that was closed while the command waited.
        tokio::task::yield_now().await;
        permit
    };
    let _permit = tokio::select! {
        biased;
        () = &mut disconnected => return Err(client_disconnected()),
        permit = admitted => permit,
    };
    if let Some(node) = request.node.as_deref().filter(|node| !supervisor.names().mean(node, Typed::Here)) {
        return tokio::select! {
            biased;
            () = disconnected => Err(client_disconnected()),
            answered = pass_on(supervisor.phase().app().cloned(), node, &request, &actor) => answered,
        };
    }
    let audit = |action| actor.record(action, "", &supervisor.config().node_name);
    let with_notice = |notice: Option<String>| notice.map_or(Answer::Done, |text| Answer::Value(text.into()));
    match request.command.as_str() {
        "stop_app" => supervisor.stop().await.map(|_| Answer::Done).map_err(|error| failed(&error)),
        "start_app" => start_app(supervisor, disconnected).await,
        "reset" => Ok(with_notice(audited(audit("node.reset"), supervisor.reset(disconnected)).await?)),
        "force_reset" => Ok(with_notice(
            audited(audit("node.force_reset"), supervisor.force_reset(request.has("force"), disconnected)).await?,
        )),
        "join_cluster" => Ok(match supervisor.join(request.argument(0)?, disconnected).await? {
            Done::Now => {
                audit("node.join").with("seed", request.argument(0)?).succeeded();
                Answer::Done
            }
            Done::Before => Answer::Value("The node is already a member of this cluster".into()),
        }),
        "reload_config" => super::reload::answer(supervisor).await,
        "stop" | "shutdown" => {
            end_process();
            Ok(Answer::Value(process()))
        }
        _ => match supervisor.phase() {
            Phase::Serving(app) => {
                let runtime = app.runtime.clone();
                let admin = app.broker.admin().acting_as(actor);
                let withdraw_requests = admin.on_disconnect();
                let mut answered = runtime.spawn(async move { answers::answer(&app, admin, &request).await });
                tokio::select! {
                    answered = &mut answered => return answered.unwrap_or_else(|_| Err(interrupted())),
                    () = disconnected => withdraw_requests(),
                }
                answered.await.unwrap_or_else(|_| Err(interrupted()))
            }
            phase => {
                if matches!(request.command.as_str(), "eval" | "eval_file") {
                    let is_booting = !matches!(phase, Phase::Stopped);
                    if let Some(answer) =
                        super::eval::answer_without_broker(supervisor.config(), is_booting, &request).await?
                    {
                        return Ok(answer);
                    }
                }
                let supervisor = Arc::clone(supervisor);
                // Signals are heard on this thread.
                let answered =
                    tokio::task::spawn_blocking(move || waiting::answer(supervisor.config(), &phase, &request));
                answered.await.unwrap_or_else(|_| Err(interrupted()))
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_changes_share_no_permits_with_eval_and_node_local_commands() {
        for command in NODE_LOCAL_CHANGES.split(' ').chain(["eval", "eval_file", "stop_app", "ping"]) {
            assert!(find(command, Tool::Ctl).is_some(), "{command} is not a command");
            assert!(!std::ptr::eq(permits(command, &[]), permits("add_vhost", &[])), "{command}");
        }
    }
}
