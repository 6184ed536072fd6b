//! Listing the messages that wait in a delayed exchange.
//!
//! A waiting message moves only to the end of its internal queue, or to the queue of a shorter range. A scan from the longest range to
//! the shortest, each up to its current end, therefore misses none.

mod filter;
mod scan;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use amqp::Properties;
use tokio::time::Instant;
use topology::QueueRecord;

pub use self::filter::DelayedFilter;
pub(crate) use self::scan::{ScanRequest, Waiting};
use crate::browse::{MAX_EXAMINED, MAX_PAGE_BYTES, MAX_PAGE_MESSAGES, PAGE_PATIENCE};
use crate::parameters::check_work_queues;
use crate::{Admin, AdminError, Row};

/// How long a listing waits for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A position in the scan of a delayed exchange. The default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DelayedCursor {
    /// The number of internal queues that have been scanned.
    queues: usize,
    sequence: u64,
}

impl fmt::Display for DelayedCursor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.queues, self.sequence)
    }
}

impl FromStr for DelayedCursor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |(queues, sequence): (&str, &str)| {
            Some(Self { queues: queues.parse().ok()?, sequence: sequence.parse().ok()? })
        };
        text.split_once('-').and_then(parse).ok_or_else(|| invalid_cursor(text))
    }
}

fn invalid_cursor(cursor: impl fmt::Display) -> String {
    format!("from: expected the value of 'next' in an earlier response, got {cursor}")
}

/// A request for a page of delayed messages.
#[derive(Clone, Debug)]
pub struct DelayedBrowse {
    /// Where the page starts.
    pub from: DelayedCursor,
    /// The number of messages, at most [`MAX_PAGE_MESSAGES`].
    pub count: usize,
    /// Payloads are truncated to this length.
    pub payload_bytes: usize,
    /// Selects the messages.
    pub filter: DelayedFilter,
}

/// A page of delayed messages.
#[derive(Debug, Default)]
pub struct DelayedPage {
    /// The messages, with the fields of [`crate::Browsed`] and with `due` in place of `sequence`.
    pub messages: Vec<Row>,
    /// The size of their properties and truncated payloads.
    pub bytes: usize,
    /// Where the next page starts; `None` at the end.
    pub next: Option<DelayedCursor>,
    /// The number of messages that were read.
    pub examined: u64,
}

impl Waiting {
    /// The message as its consumers will receive it, without the details of its internal queue.
    pub(crate) fn to_row(&self) -> Row {
        let mut message = self.message.clone();
        (message.state, message.redelivered, message.expires_at_ms) = ("delayed", false, None);
        let properties = Properties::from_raw_trusted(&self.message.properties);
        if properties.headers().is_some_and(|headers| headers.get("BCC").is_some()) {
            message.properties = shards::without_bcc(properties).into();
        }
        let mut row = message.to_row();
        row.remove("sequence");
        row.insert("due".to_owned(), self.due_ms.into());
        row
    }
}

impl Admin {
    /// A page of the messages that wait in a delayed exchange.
    ///
    /// # Errors
    /// The exchange does not exist, has another type or has no leader, or a member of the cluster must be upgraded first.
    pub async fn browse_delayed(
        &self,
        vhost: &str,
        exchange: &str,
        browse: &DelayedBrowse,
    ) -> Result<DelayedPage, AdminError> {
        let queues = self.delay_queues(vhost, exchange)?;
        if browse.from.queues >= queues.len() {
            return Err(AdminError::Invalid(invalid_cursor(browse.from)));
        }
        let (count, deadline) = (browse.count.min(MAX_PAGE_MESSAGES), Instant::now() + PAGE_PATIENCE);
        let mut page = DelayedPage { next: Some(browse.from), ..DelayedPage::default() };
        while let Some(cursor) = page.next {
            let record = &queues[queues.len() - 1 - cursor.queues];
            let request = ScanRequest {
                queue: record.id.0,
                sequences: cursor.sequence..u64::MAX,
                count: count.saturating_sub(page.messages.len()),
                payload_bytes: browse.payload_bytes,
                filter: browse.filter.to_json(),
            };
            let step = self.scan_delayed(record, request, LEADER_TIMEOUT).await?;
            page.examined += step.examined;
            page.bytes += step.messages.iter().map(Waiting::bytes).sum::<usize>();
            page.messages.extend(step.messages.iter().map(Waiting::to_row));
            page.next = match step.next {
                Some(sequence) => Some(DelayedCursor { sequence, ..cursor }),
                None => {
                    Some(DelayedCursor { queues: cursor.queues + 1, sequence: 0 }).filter(|it| it.queues < queues.len())
                }
            };
            // A full page passes the empty queues, so that the last page has no `next`.
            let is_full = page.messages.len() >= count && step.next.is_some();
            if is_full || page.bytes >= MAX_PAGE_BYTES || page.examined >= MAX_EXAMINED || Instant::now() >= deadline {
                break;
            }
        }
        if !page.messages.is_empty() {
            self.audit("messages.browse", vhost, exchange).with("messages", page.messages.len()).succeeded();
        }
        Ok(page)
    }

    /// The internal queues of a delayed exchange, from the shortest range to the longest.
    pub(crate) fn delay_queues(&self, vhost: &str, exchange: &str) -> Result<Arc<[Arc<QueueRecord>]>, AdminError> {
        let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        if !self.has_exchange(vhost, exchange) {
            return Err(AdminError::NotFound(format!("no exchange '{exchange}' in vhost '{vhost}'")));
        }
        check_work_queues(&self.node, "the management of delayed messages")?;
        let queues = found.read().delays_of(exchange).cloned();
        queues.ok_or_else(|| {
            AdminError::Invalid(format!("exchange '{exchange}' stores no messages: its type is not x-delayed-message, or it must be declared again after a recovery"))
        })
    }
}
