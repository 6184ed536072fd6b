//! Messages between two brokers: sent on, and not yet settled at the source.
//!
//! The destination numbers what is published on a channel from 1, and the source what it delivers. A shovel publishes each delivery, in order, so the two numbers are
//! the same, and a confirm by the one broker becomes an acknowledgement at the other.

use std::collections::VecDeque;

use amqp::encode;
use bytes::BytesMut;

use crate::error::Error;

/// What is known of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The destination has not said anything.
    Open,
    /// It has confirmed it, and the source does not know.
    Confirmed,
    /// The source knows.
    Settled,
}

/// The messages, by number.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// Messages before the line: all settled.
    before: u64,
    line: VecDeque<State>,
    open: u64,
    /// Confirmed one by one, maybe while older ones are open.
    singly: Vec<u64>,
    refused: Vec<u64>,
}

impl Window {
    /// The number that the next message has.
    #[inline]
    pub(crate) fn next(&self) -> u64 {
        self.before + self.line.len() as u64 + 1
    }

    /// The next message was sent on.
    #[inline]
    pub(crate) fn sent(&mut self) {
        self.line.push_back(State::Open);
        self.open += 1;
    }

    /// The last message was not sent on after all: nobody confirms it.
    pub(crate) fn pass_over(&mut self) {
        if let Some(last) = self.line.back_mut().filter(|last| **last == State::Open) {
            *last = State::Confirmed;
            self.open -= 1;
        }
    }

    /// Messages that the destination has not confirmed.
    pub(crate) fn open(&self) -> u64 {
        self.open
    }

    /// The destination has confirmed a message, or all up to it; or refused it. Returns how many.
    ///
    /// # Errors
    /// It never got them.
    pub(crate) fn confirm(&mut self, number: u64, is_multiple: bool, is_refused: bool) -> Result<u64, Error> {
        let last = if number == 0 && is_multiple { self.next() - 1 } else { number };
        if last >= self.next() {
            return Err(Error::Protocol(format!("unexpected confirm for {number}, which was never published")));
        }
        let Some(end) = last.checked_sub(self.before).and_then(|end| usize::try_from(end).ok()).filter(|&end| end > 0)
        else {
            return Ok(0);
        };
        let before = self.open;
        let start = if is_multiple { 0 } else { end - 1 };
        for index in start..end {
            if self.line[index] == State::Open {
                self.open -= 1;
                self.line[index] = if is_refused { State::Settled } else { State::Confirmed };
                let number = self.before + index as u64 + 1;
                if is_refused {
                    self.refused.push(number);
                } else if !is_multiple {
                    self.singly.push(number);
                }
            }
        }
        Ok(before - self.open)
    }

    /// Forgets the messages before the first one that is open. Returns the last of them that the source does not know of.
    pub(crate) fn forget(&mut self) -> Option<u64> {
        let mut last = None;
        while let Some(state) = self.line.front().copied().filter(|&state| state != State::Open) {
            self.line.pop_front();
            self.before += 1;
            if state == State::Confirmed {
                last = Some(self.before);
            }
        }
        last
    }

    /// Tells the source what is new, in as few words as possible.
    pub(crate) fn settle(&mut self, out: &mut BytesMut, channel: u16) {
        for number in self.refused.drain(..) {
            encode::nack(out, channel, number, false, true);
        }
        if let Some(last) = self.forget() {
            encode::ack(out, channel, last, true);
        }
        for number in self.singly.drain(..) {
            let Some(place) = number.checked_sub(self.before + 1) else { continue };
            let state = usize::try_from(place).ok().and_then(|place| self.line.get_mut(place));
            if let Some(state) = state.filter(|state| **state == State::Confirmed) {
                *state = State::Settled;
                encode::ack(out, channel, number, false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use amqp::{FrameDecoder, Method};

    use super::*;

    fn window(messages: u64) -> Window {
        let mut window = Window::default();
        (0..messages).for_each(|_| window.sent());
        window
    }

    /// What the source is told: number, whether with all before it, whether it is to go back.
    fn told(window: &mut Window) -> Vec<(u64, bool, bool)> {
        let mut out = BytesMut::new();
        window.settle(&mut out, 1);
        let (mut rest, mut told) = (&out[..], Vec::new());
        while let Some((frame, bytes)) = FrameDecoder::new(0).decode(rest).expect("frames") {
            told.push(match Method::decode(frame.payload).expect("methods") {
                Method::Ack { delivery_tag, multiple } => (delivery_tag, multiple, false),
                Method::Nack { delivery_tag, multiple, requeue } => (delivery_tag, multiple, requeue),
                other => panic!("{other:?}"),
            });
            rest = &rest[bytes..];
        }
        told
    }

    #[test]
    fn many_confirms_become_one_acknowledgement() {
        let mut window = window(10);
        for number in [1, 3, 2] {
            assert_eq!(window.confirm(number, false, false).expect("published"), 1);
        }
        assert_eq!(window.confirm(6, true, false).expect("published"), 3);
        assert_eq!((told(&mut window), window.open()), (vec![(6, true, false)], 4));
        assert_eq!(told(&mut window), [], "nothing twice");
    }

    #[test]
    fn a_message_that_takes_long_holds_up_no_other() {
        let mut window = window(4);
        window.confirm(2, false, false).expect("published");
        window.confirm(4, false, false).expect("published");
        assert_eq!(told(&mut window), [(2, false, false), (4, false, false)]);
        window.confirm(1, false, false).expect("published");
        assert_eq!(told(&mut window), [(1, true, false)]);
        window.confirm(3, false, false).expect("published");
        assert_eq!((told(&mut window), window.next()), (vec![(3, true, false)], 5));
    }

    #[test]
    fn what_is_refused_goes_back_and_is_never_acknowledged() {
        let mut window = window(3);
        window.confirm(3, false, true).expect("published");
        window.confirm(2, true, false).expect("published");
        assert_eq!(told(&mut window), [(3, false, true), (2, true, false)]);
        assert_eq!(window.open(), 0);
    }

    #[test]
    fn what_is_not_sent_on_is_acknowledged_with_the_others() {
        let mut window = window(2);
        window.pass_over();
        assert_eq!((told(&mut window), window.open()), (vec![], 1), "the first is open");
        window.confirm(1, false, false).expect("published");
        assert_eq!(told(&mut window), [(2, true, false)]);
    }

    #[test]
    fn a_confirm_of_nothing_is_an_error_and_a_second_one_is_not() {
        let mut window = window(2);
        assert!(window.confirm(3, false, false).is_err());
        assert_eq!(window.confirm(0, true, false).expect("all"), 2);
        told(&mut window);
        assert_eq!(window.confirm(1, false, false).expect("again"), 0);
    }
}
