//! How many messages left their queues as dead letters, and why.

use std::sync::atomic::{AtomicU64, Ordering};

use queue::Reason;
use topology::QueueKind;

/// Dead letters of one type of queue under one strategy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetters {
    /// The type of the queues that they left.
    pub kind: QueueKind,
    /// They were kept until a queue had them.
    pub is_at_least_once: bool,
    /// A consumer refused them.
    pub rejected: u64,
    /// Their time to live was over.
    pub expired: u64,
    /// Their queue was too long.
    pub max_len: u64,
    /// They came back too often.
    pub delivery_limit: u64,
}

/// The kinds of queues that messages leave so.
const KINDS: [QueueKind; 2] = [QueueKind::Classic, QueueKind::Quorum];
const REASONS: [Reason; 4] = [Reason::Rejected, Reason::Expired, Reason::MaxLen, Reason::DeliveryLimit];

/// The same, while it is counted: by kind, strategy and reason.
#[derive(Debug, Default)]
pub struct DeadLetterCounts([[[AtomicU64; REASONS.len()]; 2]; KINDS.len()]);

impl DeadLetterCounts {
    pub(crate) fn count(&self, kind: QueueKind, is_at_least_once: bool, reason: Reason) {
        let kind = KINDS.iter().position(|known| *known == kind);
        let reason = REASONS.iter().position(|known| *known == reason);
        if let (Some(kind), Some(reason)) = (kind, reason) {
            self.0[kind][usize::from(is_at_least_once)][reason].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The numbers until now.
    pub fn read(&self) -> Vec<DeadLetters> {
        let of_kind = |(kind, by_strategy): (QueueKind, &[[AtomicU64; REASONS.len()]; 2])| {
            [false, true].map(|is_at_least_once| {
                let counts = &by_strategy[usize::from(is_at_least_once)];
                let [rejected, expired, max_len, delivery_limit] =
                    std::array::from_fn(|reason| counts[reason].load(Ordering::Relaxed));
                DeadLetters { kind, is_at_least_once, rejected, expired, max_len, delivery_limit }
            })
        };
        KINDS.into_iter().zip(&self.0).flat_map(of_kind).collect()
    }
}
