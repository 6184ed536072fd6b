//! What an operator can order of a node whether its broker runs or not; the rest is for the broker ([`super::answers`]).

use std::sync::Arc;

use broker::admin::{Actor, AuditRecord};

use super::answers::{self, Answer, Refusal, Request};
use super::elsewhere::pass_on;
use super::names::Typed;
use super::server::end_process;
use super::waiting::{self, not_running, process};
use crate::phase::Phase;
use crate::supervisor::{Done, Refused, Supervisor};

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

/// Answers a request.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(
    supervisor: &Arc<Supervisor>,
    request: Request,
    actor: Actor,
    disconnected: impl Future<Output = ()>,
) -> Result<Answer, Refusal> {
    if let Some(node) = request.node.as_deref().filter(|node| !supervisor.names().mean(node, Typed::Here)) {
        return pass_on(supervisor.phase().app().cloned(), node, &request, &actor).await;
    }
    let failed = |error: anyhow::Error| Refusal { kind: "unavailable", text: format!("{error:#}") };
    let audit = |action| actor.record(action, "", &supervisor.config().node_name);
    let with_notice = |notice: Option<String>| notice.map_or(Answer::Done, |text| Answer::Value(text.into()));
    match request.command.as_str() {
        "stop_app" => supervisor.stop().await.map(|_| Answer::Done).map_err(failed),
        "start_app" => {
            supervisor.start().await.map_err(failed)?;
            let stopped = "the broker was stopped before it could serve clients".to_owned();
            let is_there = supervisor.phase().app().is_some();
            is_there.then_some(Answer::Done).ok_or(Refusal { kind: "unavailable", text: stopped })
        }
        "reset" => Ok(with_notice(audited(audit("node.reset"), supervisor.reset()).await?)),
        "force_reset" => {
            Ok(with_notice(audited(audit("node.force_reset"), supervisor.force_reset(request.has("force"))).await?))
        }
        "join_cluster" => Ok(match supervisor.join(request.argument(0)?).await? {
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
                    answered = &mut answered => return answered.unwrap_or_else(|_| Err(not_running())),
                    () = disconnected => withdraw_requests(),
                }
                answered.await.unwrap_or_else(|_| Err(not_running()))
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
                answered.await.unwrap_or_else(|_| Err(not_running()))
            }
        },
    }
}
