//! Runs the commands for pauses, queue updates and message groups.

use broker::admin::{ActionError, Admin, DEFAULT_LISTED_GROUPS, to_row};
use serde_json::Value;

use super::answers::{Answer, Refusal, Request, listing, usage};
use super::message_answers::number;

const GROUP_COLUMNS: &[&str] = &["key", "messages_ready", "messages_unacknowledged"];

/// Runs a command.
///
/// # Errors
/// The arguments are invalid, or the operation failed.
pub(super) async fn answer(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let (vhost, queue) = (request.vhost(), request.argument(0)?);
    match request.command.as_str() {
        "list_message_groups" => {
            let found = admin.message_groups(vhost, queue, number(request, "count", DEFAULT_LISTED_GROUPS)?).await?;
            return Ok(listing(GROUP_COLUMNS, found.groups.iter().map(to_row).collect()));
        }
        "update_queue" => {
            let Value::Object(changes) = request.json(1)? else {
                return Err(usage("the arguments must be a JSON object"));
            };
            admin.update_queue(vhost, queue, &changes, None).await.map_err(|error| match error {
                ActionError::Impossible(error) => error.into(),
                ActionError::Refused(refusal) => Refusal { kind: "refused", text: refusal.to_string() },
            })?;
        }
        command => admin.set_queue_paused(vhost, queue, command == "pause_queue").await?,
    }
    Ok(Answer::Done)
}
