//! Answers, which wait until all nodes that serve clients know of the change too (see [`super::leases`]): who has an answer
//! finds the queue on any node that it connects to next, and so do those that it tells.

use std::collections::VecDeque;

use amqp::Exception;
use inboxes::ReplyTo;
use metadata::Applied;
use storage::Index;

struct Waiting {
    index: Index,
    reply_to: ReplyTo,
    result: Result<Applied, Exception>,
}

#[derive(Default)]
pub(super) struct Answers {
    waiting: VecDeque<Waiting>,
    /// The entries up to this one are known to all. A node that nobody relies on may hear of that before it has applied them itself.
    known: Index,
}

impl Answers {
    /// An answer to give when the entry is known to all. One that says that nothing had to be changed waits too: what was there already may be
    /// news to others.
    pub(super) fn add(&mut self, index: Index, reply_to: Option<ReplyTo>, result: Result<Applied, Exception>) {
        let Some(reply_to) = reply_to else { return };
        if self.is_known(index) {
            reply_to.answer(result);
        } else {
            self.waiting.push_back(Waiting { index, reply_to, result });
        }
    }

    /// Whether all nodes that serve clients have applied this entry.
    pub(super) fn is_known(&self, index: Index) -> bool {
        index <= self.known
    }

    /// The entries up to this one are known to all.
    pub(super) fn give(&mut self, known: Index) {
        self.known = self.known.max(known);
        while let Some(due) = self.waiting.pop_front_if(|first| first.index <= self.known) {
            due.reply_to.answer(due.result);
        }
    }
}

#[cfg(test)]
mod tests {
    use queue::Token;

    use super::*;
    use inboxes::ConnectionHandle;
    use topology::ConnectionId;

    /// The leader said so once, and the answer waited until something else was changed.
    #[test]
    fn what_is_known_to_all_before_it_is_applied_here_is_answered_at_once() {
        let mut answers = Answers::default();
        let add = |answers: &mut Answers, index, applied| {
            let reply_to = ReplyTo { handle: ConnectionHandle::new(ConnectionId(1)), token: Token(1) };
            answers.add(Index(index), Some(reply_to), Ok(applied));
            answers.waiting.len()
        };
        answers.give(Index(7));
        assert_eq!(add(&mut answers, 7, Applied::Changed), 0);
        assert_eq!(add(&mut answers, 8, Applied::Changed), 1);
        assert_eq!(add(&mut answers, 8, Applied::Unchanged), 2);
        answers.give(Index(6));
        assert_eq!(answers.waiting.len(), 2);
        answers.give(Index(8));
        assert_eq!(answers.waiting.len(), 0);
    }
}
