//! One execution of a scenario, and the steps that scenarios share.

use super::claims::Claims;
use crate::methods::queue_declare;
use crate::model::member::Endpoint;
use crate::random::Random;
use crate::{Wire, With};
use amq_protocol::protocol::confirm;
use amq_protocol::types::FieldTable;
use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;
use std::time::Duration;

/// The longest pause between two steps. Faults begin in the pauses, so that the next step meets them.
const MAX_PAUSE_MS: u64 = 400;

thread_local! {
    static IS_ATTEMPTING: Cell<bool> = const { Cell::new(false) };
}

/// Runs client code that may fail. Returns the message of its panic instead of printing it.
pub(in crate::model) fn attempt<T>(steps: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_ATTEMPTING.get() {
                print(info);
            }
        }));
    });
    let was_attempting = IS_ATTEMPTING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(steps));
    IS_ATTEMPTING.set(was_attempting);
    result.map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or_default().to_owned(),
    })
}

/// The context of a script.
pub(super) struct Round<'a> {
    /// A name that no other round uses.
    pub(super) name: String,
    /// The node that declares the round's queues, and therefore leads them at first.
    pub(super) home: &'a Endpoint,
    /// Another node, if there is one.
    pub(super) other: &'a Endpoint,
    pub(super) claims: &'a Claims,
    pub(super) random: Random,
}

impl<'a> Round<'a> {
    pub(super) fn new(name: String, endpoints: &'a [Endpoint], claims: &'a Claims, mut random: Random) -> Round<'a> {
        let count = endpoints.len() as u64;
        let home = random.below(count);
        let other = (home + 1 + random.below((count - 1).max(1))) % count;
        Round { name, home: &endpoints[home as usize], other: &endpoints[other as usize], claims, random }
    }

    pub(super) fn pause(&mut self) {
        std::thread::sleep(Duration::from_millis(self.random.below(MAX_PAUSE_MS)));
    }

    /// Connects to both nodes, and declares a queue with the round's name on the home node.
    pub(super) fn begin(&self, arguments: FieldTable) -> (Publisher, Publisher, String) {
        let (mut home, other) = (Publisher::open(self.home), Publisher::open(self.other));
        home.declare(&self.name, arguments);
        (home, other, self.name.clone())
    }
}

/// Opens a connection with one channel.
pub(super) fn connect(endpoint: &Endpoint) -> Wire {
    Wire::try_open(endpoint.amqp).expect("the node accepts a connection")
}

/// A connection whose channel is in confirm mode.
pub(super) struct Publisher {
    wire: Wire,
    published: u64,
}

impl Publisher {
    pub(super) fn open(endpoint: &Endpoint) -> Publisher {
        let mut wire = connect(endpoint);
        wire.call(confirm::Select::default());
        Publisher { wire, published: 0 }
    }

    pub(super) fn declare(&mut self, queue: &str, arguments: FieldTable) {
        self.call(queue_declare(queue).with(|method| (method.durable, method.arguments) = (true, arguments)));
    }

    /// Publishes messages with new bodies and waits for their confirms. Returns the bodies.
    pub(super) fn fill(&mut self, queue: &str, count: u64) -> Vec<String> {
        let numbers = self.published + 1..=self.published + count;
        self.published += count;
        let port = self.socket().local_addr().expect("a connected socket").port();
        let bodies: Vec<_> = numbers.clone().map(|number| format!("<{port}-{number}>")).collect();
        for body in &bodies {
            self.publish("", queue, body);
        }
        self.all_confirmed(numbers);
        bodies
    }
}

impl Deref for Publisher {
    type Target = Wire;

    fn deref(&self) -> &Wire {
        &self.wire
    }
}

impl DerefMut for Publisher {
    fn deref_mut(&mut self) -> &mut Wire {
        &mut self.wire
    }
}
