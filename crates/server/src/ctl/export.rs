//! `export_stream`: asks for one page after the other, and writes each as it comes, so that a stream may be of any length.

use std::io::{self, Write as _};
use std::time::Duration;

use serde_json::{Value, json};

use super::client::Node;
use super::exit;
use super::outcome::{Outcome, print};
use super::output::Call;

impl Call<'_> {
    /// Writes messages of a stream to standard output, each as a line of JSON.
    pub(super) fn export_stream(&self, node: &Node, patience: Option<Duration>) -> Outcome {
        if self.line.has("local") {
            print("", "Warning: --local reads only this node's replica. The export can be incomplete.\n");
        }
        let mut options = json!(self.line.options);
        let mut left = self.line.option("count").and_then(|text| text.parse::<u64>().ok());
        loop {
            let page = match node.ask(self.command.name, &self.line.arguments, &options, patience) {
                Ok(answer) => answer.value.unwrap_or_default(),
                Err(error) => return self.unanswered(node, error),
            };
            match write(&page["messages"]) {
                // A reader that went away wants nothing more.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Outcome::done(""),
                Err(error) => return Outcome::error(exit::UNAVAILABLE, &format!("cannot write the output: {error}")),
                Ok(written) => left = left.map(|left| left.saturating_sub(written)),
            }
            let Some(next) = page["next"].as_u64() else { return Outcome::done("") };
            options["from"] = next.to_string().into();
            if let Some(left) = left {
                options["count"] = left.to_string().into();
            }
            // What comes while this goes on is not waited for, and an age does not move on.
            options["to"] = page["last"].to_string().into();
        }
    }
}

/// Writes a page. Returns how many messages that were.
fn write(messages: &Value) -> io::Result<u64> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut written = 0;
    for message in messages.as_array().into_iter().flatten() {
        writeln!(out, "{message}")?;
        written += message["messages"].as_u64().unwrap_or(1);
    }
    out.flush()?;
    Ok(written)
}
