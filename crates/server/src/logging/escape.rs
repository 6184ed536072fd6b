//! Keeps each log event on one line. Client-supplied text, such as a user, queue or connection name, reaches the log in many places, so
//! the formatter escapes it and not the callers.

use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Whether a character can end a line, control a terminal or reverse the displayed order of text.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats the message and the fields of a plain text event, with unsafe characters escaped as in Rust: `\n`, `\u{1b}`.
#[derive(Debug)]
pub(super) struct TextFields;

impl<'w> FormatFields<'w> for TextFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        if !text.contains(is_unsafe) {
            return writer.write_str(&text);
        }
        text.chars().try_for_each(|c| {
            if is_unsafe(c) { write!(writer, "{}", c.escape_default()) } else { writer.write_char(c) }
        })
    }
}

/// Wraps the JSON formatter, which escapes only the ASCII control characters. The others can occur only inside strings.
#[derive(Debug)]
pub(super) struct JsonEvent<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for JsonEvent<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'w> FormatFields<'w> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut json = String::new();
        self.0.format_event(context, Writer::new(&mut json), event)?;
        json.chars().try_for_each(|c| match c != '\n' && is_unsafe(c) {
            true => write!(writer, "\\u{:04x}", u32::from(c)),
            false => writer.write_char(c),
        })
    }
}
