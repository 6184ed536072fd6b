//! `export_stream`: requests a stream page by page and writes each page at once, so the stream can have any length.
//!
//! The offsets of a stream are contiguous. The command succeeds only if it has written every offset of the range in the first page.

use std::io::{self, Write as _};
use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};

use super::client::Node;
use super::exit;
use super::outcome::{Outcome, print};
use super::output::Call;

impl Call<'_> {
    /// Writes messages of a stream to standard output, each as a line of JSON.
    pub(super) fn export_stream(&self, node: &Node, response_timeout: Option<Duration>) -> Outcome {
        if self.line.has("local") {
            print("", "Warning: --local reads only this node's replica. The export can be incomplete.\n");
        }
        let mut options = json!(self.line.options);
        let left = self.line.option("count").and_then(|text| text.parse::<u64>().ok());
        let mut progress = Progress { left, ..Progress::default() };
        let mut has_gaps = false;
        loop {
            let page = match node.ask(self.command.name, &self.line.arguments, &options, response_timeout) {
                Ok(answer) => answer.value.unwrap_or_default(),
                Err(error) => {
                    progress.remaining().iter().for_each(report_missing);
                    return self.unanswered(node, error);
                }
            };
            match write(&page["messages"]) {
                // The reader has closed the pipe, as `head` does.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
                Err(error) => return Outcome::error(exit::UNAVAILABLE, &format!("cannot write the output: {error}")),
                Ok(()) => {}
            }
            let gaps = progress.add_page(&page);
            gaps.iter().for_each(report_missing);
            has_gaps |= !gaps.is_empty();
            let Some(next) = page["next"].as_u64() else { break };
            options["from"] = next.to_string().into();
            if let Some(left) = progress.left {
                options["count"] = left.to_string().into();
            }
            // The range keeps its end when messages arrive or an age moves on.
            options["to"] = json!(progress.last).to_string().into();
        }
        if has_gaps {
            let text = "the export is incomplete: the missing messages are corrupt, or retention deleted them during the export";
            return Outcome::error(exit::UNAVAILABLE, text);
        }
        Outcome::done("")
    }
}

/// The part of the range that has not been written yet.
#[derive(Default)]
struct Progress {
    /// The offset that must come next. A node of an earlier release does not report the start, so its first message sets this.
    expected: Option<u64>,
    /// The last offset of the range, from the first page.
    last: Option<u64>,
    /// How many more messages `--count` allows.
    left: Option<u64>,
}

impl Progress {
    /// Records a written page. Returns the offsets that it has skipped.
    fn add_page(&mut self, page: &Value) -> Vec<Range<u64>> {
        self.expected = self.expected.or(page["first"].as_u64());
        self.last = self.last.or(page["last"].as_u64());
        let mut gaps = Vec::new();
        for line in page["messages"].as_array().into_iter().flatten() {
            // A compressed batch is one line with several offsets. It can start before the range.
            let (offset, count) = (line["offset"].as_u64().unwrap_or(0), line["messages"].as_u64().unwrap_or(1));
            gaps.extend(self.expected.map(|expected| expected..offset).filter(|gap| !gap.is_empty()));
            self.expected = Some(offset.saturating_add(count));
            self.left = self.left.map(|left| left.saturating_sub(count));
        }
        if page["next"].is_null() {
            gaps.extend(self.remaining());
        }
        gaps
    }

    /// The offsets that are missing if the export ends now.
    fn remaining(&self) -> Option<Range<u64>> {
        let (start, end) = (self.expected?, self.last?.saturating_add(1));
        let end = end.min(start.saturating_add(self.left.unwrap_or(u64::MAX)));
        (start < end).then_some(start..end)
    }
}

fn report_missing(offsets: &Range<u64>) {
    print("", &format!("The export lacks offsets {} to {}.\n", offsets.start, offsets.end - 1));
}

fn write(messages: &Value) -> io::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    for message in messages.as_array().into_iter().flatten() {
        writeln!(out, "{message}")?;
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start and end of each gap in an export.
    fn gaps(count: Option<u64>, pages: &[Value]) -> Vec<(u64, u64)> {
        let mut progress = Progress { left: count, ..Progress::default() };
        pages.iter().flat_map(|page| progress.add_page(page)).map(|gap| (gap.start, gap.end)).collect()
    }

    #[test]
    fn messages_that_retention_deletes_between_pages_are_missing() {
        let start = json!({"messages": [{"offset": 5}], "first": 5, "next": 6, "last": 9});
        let later = json!({"messages": [{"offset": 9}], "first": 9, "last": 9});
        let beyond = json!({"messages": [], "first": 20, "last": 9});
        assert_eq!(gaps(None, &[start.clone(), later]), [(6, 9)]);
        assert_eq!(gaps(None, &[start.clone(), beyond.clone()]), [(6, 10)]);
        assert_eq!(gaps(Some(3), &[start, beyond]), [(6, 8)]);
    }

    #[test]
    fn batches_counts_empty_ranges_and_pages_of_earlier_releases_have_no_gaps() {
        for (count, page) in [
            (None, json!({"messages": [{"offset": 3, "messages": 6}, {"offset": 9}], "first": 5, "last": 9})),
            (Some(1), json!({"messages": [{"offset": 5}], "first": 5, "last": 9})),
            (None, json!({"messages": [], "first": 10, "last": 9})),
            (None, json!({"messages": [{"offset": 9}], "last": 9})),
        ] {
            assert!(gaps(count, std::slice::from_ref(&page)).is_empty(), "{page}");
        }
    }
}
