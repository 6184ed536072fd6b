//! `reload_config`: the node's response, and its text form.

use serde_json::{Value, json};

use super::answers::{Answer, Refusal};
use crate::supervisor::Supervisor;

/// Reloads the node's configuration.
///
/// # Errors
/// The configuration is invalid.
pub(super) async fn answer(supervisor: &Supervisor) -> Result<Answer, Refusal> {
    let report = supervisor.reload().await.map_err(|error| Refusal { kind: "data", text: format!("{error:#}") })?;
    Ok(Answer::Value(json!({
        "result": "ok",
        "applied": report.applied,
        "restart_required": report.restart_required,
        "warnings": report.warnings,
    })))
}

/// Formats the response of [`answer`].
pub(super) fn text(response: &Value) -> String {
    let items = |field: &str| response[field].as_array().into_iter().flatten().filter_map(Value::as_str);
    let list = |field: &str| match items(field).collect::<Vec<_>>() {
        names if names.is_empty() => "none".to_owned(),
        names => names.join(", "),
    };
    let warnings: String = items("warnings").map(|warning| format!("Warning: {warning}\n")).collect();
    format!("{warnings}Applied: {}\nRestart required: {}\n", list("applied"), list("restart_required"))
}
