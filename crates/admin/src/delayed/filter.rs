//! The conditions that select delayed messages.

use queue::{Message, Standing};
use serde_json::{Map, Value};

use crate::MessageFilter;

/// The conditions of a queue that a delayed exchange has under the prefix `due_`.
const TIMES: [&str; 2] = ["after", "before"];

/// A [`MessageFilter`] whose times refer to the due time. The default matches every message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DelayedFilter(MessageFilter);

impl DelayedFilter {
    /// The names of the conditions.
    pub const FIELDS: [&str; 8] =
        ["text", "routing_key", "exchange", "message_id", "correlation_id", "header", "due_after", "due_before"];

    /// Parses the conditions.
    ///
    /// # Errors
    /// An unknown name or an invalid value.
    pub fn read(fields: &Map<String, Value>) -> Result<Self, String> {
        if let Some(unknown) = fields.keys().find(|name| !Self::FIELDS.contains(&name.as_str())) {
            return Err(format!("unknown condition '{unknown}'; expected one of {}", Self::FIELDS.join(", ")));
        }
        let renamed = fields.iter().map(|(name, value)| (name.trim_start_matches("due_").to_owned(), value.clone()));
        let is_about_time = |error: &str| TIMES.iter().any(|name| error.starts_with(name));
        MessageFilter::read(&renamed.collect())
            .map(Self)
            .map_err(|error| if is_about_time(&error) { format!("due_{error}") } else { error })
    }

    /// The inverse of [`Self::read`].
    pub(crate) fn to_json(&self) -> Value {
        let fields = self.0.to_json();
        let field = |name: &'static str| Some((name, fields.get(name.trim_start_matches("due_"))?.clone()));
        Self::FIELDS.into_iter().filter_map(field).collect()
    }

    pub(super) fn matches(&self, due_ms: u64, message: &Message) -> bool {
        self.0.matches(Standing::Ready, due_ms, message)
    }
}
