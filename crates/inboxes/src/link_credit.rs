//! How many messages a client of AMQP 1.0 takes on a link: given by the client, looked at by the shard before each delivery.

use std::sync::atomic::{AtomicU64, Ordering};

/// The credit of a link: up to which count of messages it goes, and how many were handed out. Both wrap around, as on the wire. They are one number, so that giving up
/// what is left and taking a part of it do not get in each other's way.
#[derive(Debug, Default)]
pub struct LinkCredit(AtomicU64);

fn split(both: u64) -> (u32, u32) {
    let low = u32::try_from(both & u64::from(u32::MAX)).expect("32 bits");
    (u32::try_from(both >> 32).expect("32 bits"), low)
}

fn join(limit: u32, used: u32) -> u64 {
    u64::from(limit) << 32 | u64::from(used)
}

/// What is left. A client may take credit back: then the limit is behind the count.
fn left(limit: u32, used: u32) -> u32 {
    let left = limit.wrapping_sub(used);
    if left > u32::MAX / 2 { 0 } else { left }
}

impl LinkCredit {
    fn change(&self, change: impl Fn(u32, u32) -> Option<(u32, u32)>) -> Option<(u32, u32)> {
        let change = |both| {
            let (limit, used) = split(both);
            change(limit, used).map(|(limit, used)| join(limit, used))
        };
        self.0.try_update(Ordering::SeqCst, Ordering::SeqCst, change).ok().map(split)
    }

    /// The client takes messages up to this count. The caller resumes the consumer then.
    pub fn set_limit(&self, limit: u32) {
        self.change(|_, used| Some((limit, used)));
    }

    /// Uses credit for one message, if there is some.
    pub fn take(&self) -> bool {
        self.change(|limit, used| (left(limit, used) > 0).then(|| (limit, used.wrapping_add(1)))).is_some()
    }

    /// The message does not go out after all.
    pub fn give_back(&self) {
        self.change(|limit, used| Some((limit, used.wrapping_sub(1))));
    }

    /// Gives up what is left, and answers how much that was.
    pub fn give_up(&self) -> u32 {
        let before = self.change(|limit, used| (left(limit, used) > 0).then_some((limit, limit)));
        before.map_or(0, |(limit, used)| left(limit, used))
    }

    /// What is left.
    pub fn left(&self) -> u32 {
        let (limit, used) = split(self.0.load(Ordering::SeqCst));
        left(limit, used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_gets_as_many_messages_as_it_wants_whatever_the_counts_are() {
        let credit = LinkCredit::default();
        assert!(!credit.take(), "nobody asked for any");
        for used in [0, u32::MAX - 1] {
            credit.0.store(join(used, used), Ordering::SeqCst);
            credit.set_limit(used.wrapping_add(3));
            assert!(credit.take() && credit.take());
            credit.give_back();
            assert_eq!((credit.left(), credit.give_up(), credit.give_up()), (2, 2, 0));
            assert!(!credit.take());
        }
        credit.set_limit(0);
        assert_eq!(credit.left(), 0, "credit that was taken back is none");
    }
}
