//! What the replies to a scenario imply about the final state, and the verification of it.

use super::round::{attempt, connect};
use super::{RETRY_INTERVAL, streams};
use crate::Wire;
use crate::model::history::{Rule, Violation};
use crate::model::member::Endpoint;
use amq_protocol::protocol::basic;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A statement about the state after the last fault.
#[derive(Debug)]
pub(super) enum Claim {
    /// At least one of the queues has the message.
    Present { queues: Vec<String>, body: String },
    /// The queue does not have the message.
    Absent { queue: String, body: String },
    /// The stream has the message exactly once.
    Appended { stream: String, body: String },
    /// The stream has this stored offset.
    Offset { stream: String, offset: u64 },
}

/// What the verification has read so far.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The message bodies of each queue and stream.
    pub(super) bodies: BTreeMap<String, Vec<String>>,
    pub(super) offsets: BTreeMap<String, u64>,
}

impl Contents {
    fn copies(&self, queue: &str, body: &str) -> usize {
        self.bodies.get(queue).map_or(0, |bodies| bodies.iter().filter(|other| *other == body).count())
    }

    /// The rule that these contents break, if they contradict the claim.
    fn contradiction(&self, claim: &Claim) -> Option<Rule> {
        match claim {
            Claim::Present { queues, body } => {
                queues.iter().all(|queue| self.copies(queue, body) == 0).then_some(Rule::Lost)
            }
            Claim::Absent { queue, body } => (self.copies(queue, body) > 0).then_some(Rule::Unexpected),
            Claim::Appended { stream, body } => match self.copies(stream, body) {
                0 => Some(Rule::Lost),
                1 => None,
                _ => Some(Rule::Duplicate),
            },
            Claim::Offset { stream, offset } => (self.offsets.get(stream) != Some(offset)).then_some(Rule::Lost),
        }
    }

    /// Reads the queues and streams that the claims name. Messages are removed from queues.
    fn read(&mut self, endpoints: &[Endpoint], claims: &[&Claim]) {
        let (mut queues, mut streams) = (BTreeSet::new(), BTreeSet::new());
        for claim in claims {
            match claim {
                Claim::Present { queues: names, .. } => queues.extend(names),
                Claim::Absent { queue, .. } => _ = queues.insert(queue),
                Claim::Appended { stream, .. } | Claim::Offset { stream, .. } => _ = streams.insert(stream),
            }
        }
        // A failure, such as a missing queue, leaves the claims about that queue unproven.
        let mut wire = None;
        for queue in queues {
            let bodies = self.bodies.entry(queue.clone()).or_default();
            let read = |wire: Option<Wire>| drain(wire.unwrap_or_else(|| connect(&endpoints[0])), queue, bodies);
            wire = attempt(|| { read }(wire.take())).ok();
        }
        for stream in streams {
            // A subscription needs a node with a replica.
            for endpoint in endpoints {
                let result = attempt(|| streams::read(endpoint, stream, self));
                if !result.is_err_and(|error| error.contains("StreamNotAvailable")) {
                    break;
                }
            }
        }
    }
}

fn drain(mut wire: Wire, queue: &str, bodies: &mut Vec<String>) -> Wire {
    while let Some(message) = wire.get(queue) {
        // Claims omit the spaces with which large messages are padded.
        bodies.push(message.text().split(' ').next().unwrap_or_default().to_owned());
        wire.send(basic::Ack { delivery_tag: message.method.delivery_tag, multiple: false });
    }
    wire
}

/// The claims of all rounds, and the violations that rounds saw directly.
#[derive(Default)]
pub(super) struct Claims(Mutex<(Vec<Claim>, Vec<Violation>)>);

impl Claims {
    fn lock(&self) -> MutexGuard<'_, (Vec<Claim>, Vec<Violation>)> {
        self.0.lock().expect("no thread panics with the lock")
    }

    pub(super) fn add(&self, claim: Claim) {
        self.lock().0.push(claim);
    }

    /// Claims that each message is in at least one of the queues.
    pub(super) fn present(&self, queues: &[&str], bodies: impl IntoIterator<Item = String>) {
        let queues: Vec<String> = queues.iter().map(|&queue| queue.to_owned()).collect();
        bodies.into_iter().for_each(|body| self.add(Claim::Present { queues: queues.clone(), body }));
    }

    /// Claims that no message is in the queue.
    pub(super) fn absent(&self, queue: &str, bodies: impl IntoIterator<Item = String>) {
        bodies.into_iter().for_each(|body| self.add(Claim::Absent { queue: queue.to_owned(), body }));
    }

    pub(super) fn report(&self, rule: Rule, text: String) {
        self.lock().1.push(Violation { rule, text });
    }

    /// Returns the number of claims and all violations. A message can be in transit between two queues, or held by a
    /// connection that has just closed, so missing messages are looked for until the timeout. The first node is preferred.
    pub(super) fn verify(&self, endpoints: &[Endpoint], timeout: Duration) -> (usize, Vec<Violation>) {
        let (claims, mut violations) = std::mem::take(&mut *self.lock());
        let (mut contents, mut unproven) = (Contents::default(), Vec::from_iter(&claims));
        let mut deadline = None;
        loop {
            contents.read(endpoints, &unproven);
            unproven.retain(|claim| contents.contradiction(claim) == Some(Rule::Lost));
            if unproven.is_empty() || Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + timeout) {
                break;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        let violation = |claim| Some(Violation { rule: contents.contradiction(claim)?, text: format!("{claim:?}") });
        violations.extend(claims.iter().filter_map(violation));
        (claims.len(), violations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_contradict_the_claims_that_they_do_not_satisfy() {
        let mut contents = Contents::default();
        contents.bodies.insert("q".into(), ["once", "twice", "twice"].map(String::from).into());
        contents.offsets.insert("q".into(), 2);
        let present = |body: &str| Claim::Present { queues: vec!["other".into(), "q".into()], body: body.into() };
        let absent = |body: &str| Claim::Absent { queue: "q".into(), body: body.into() };
        let appended = |body: &str| Claim::Appended { stream: "q".into(), body: body.into() };
        let offset = |offset| Claim::Offset { stream: "q".into(), offset };
        for (claim, expected) in [
            (present("twice"), None),
            (present("never"), Some(Rule::Lost)),
            (absent("never"), None),
            (absent("once"), Some(Rule::Unexpected)),
            (appended("once"), None),
            (appended("twice"), Some(Rule::Duplicate)),
            (appended("never"), Some(Rule::Lost)),
            (offset(2), None),
            (offset(3), Some(Rule::Lost)),
        ] {
            assert_eq!(contents.contradiction(&claim), expected, "{claim:?}");
        }
    }
}
