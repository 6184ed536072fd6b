//! What a node answers about shovels and federation.

use broker::admin::{Admin, Row};
use serde_json::Value;

use super::answers::{Answer, Refusal, Request, unknown};

/// The columns of `shovel_status` with the fields of the API that are in them.
const COLUMNS: &[(&str, &str)] = &[
    ("name", "name"),
    ("vhost", "vhost"),
    ("type", "type"),
    ("state", "state"),
    ("source", "src_uri"),
    ("source_queue", "src_queue"),
    ("destination", "dest_uri"),
    ("destination_queue", "dest_queue"),
    ("termination_reason", "reason"),
    ("last_changed", "timestamp"),
    ("node", "node"),
];

/// The columns of `federation_status`.
const LINK_COLUMNS: &[&str] = &[
    "exchange",
    "upstream_exchange",
    "queue",
    "upstream_queue",
    "type",
    "vhost",
    "upstream",
    "id",
    "status",
    "error",
    "uri",
    "timestamp",
    "node",
];

/// Answers a request about them.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(admin: &mut Admin, request: &Request) -> Result<Answer, Refusal> {
    let vhost = request.vhost();
    match request.command.as_str() {
        "shovel_status" => {
            let rows = admin.shovels().await.into_iter().map(|row| {
                let field = |&(column, field): &(&str, &str)| {
                    (column.to_owned(), row.get(field).cloned().unwrap_or_else(|| Value::from("")))
                };
                COLUMNS.iter().map(field).collect::<Row>()
            });
            let columns = COLUMNS.iter().map(|(column, _)| (*column).to_owned()).collect();
            return Ok(Answer::Listing(columns, rows.collect(), admin.silent_nodes().to_vec()));
        }
        "federation_status" => {
            let mut rows = admin.federation_links().await;
            rows.retain(|row| !request.has("only-down") || row["status"] != "running");
            for row in &mut rows {
                for column in LINK_COLUMNS {
                    row.entry(*column).or_insert_with(|| "".into());
                }
            }
            let columns = LINK_COLUMNS.iter().map(|column| (*column).to_owned()).collect();
            return Ok(Answer::Listing(columns, rows, admin.silent_nodes().to_vec()));
        }
        "restart_federation_link" => {
            let id = request.argument(0)?;
            if !admin.restart_federation_link(id).await? {
                return Err(Refusal { kind: "not_found", text: "Link with the given ID was not found".to_owned() });
            }
        }
        "restart_shovel" => {
            let name = request.argument(0)?;
            if !admin.restart_shovel(vhost, name).await? {
                let text = format!(
                    "Shovel with the given name was not found on the target node and / or virtual host '{vhost}'"
                );
                return Err(Refusal { kind: "not_found", text });
            }
        }
        "delete_shovel" => admin.delete_shovel(vhost, request.argument(0)?, request.has("force")).await?,
        other => return Err(unknown(other)),
    }
    Ok(Answer::Done)
}
