//! The subscriptions of a connection, and their form as binding arguments.

use amqp::{AMQPValue, FieldTable};
use mqtt::{Qos, RetainHandling, SubscriptionOptions, Version, search, topic};

const OPTIONS: &str = "x-mqtt-subscription-opts";
/// Up to this many wildcard filters are all compared with a topic name, which is faster than a search.
const MAX_SCANNED: usize = 16;

/// The queue of the session that a subscription with this QoS is bound to: 0 or 1.
pub(super) fn queue_index(qos: Qos) -> usize {
    usize::from(qos != Qos::AtMostOnce)
}

#[derive(Debug)]
struct Subscription {
    has_wildcard: bool,
    filter: Box<str>,
    options: SubscriptionOptions,
    /// This connection has moved it to the other queue, so its backlog is in both.
    is_moved: bool,
}

/// A shared subscription, which has a queue and a consumer of its own.
#[derive(Debug)]
pub(super) struct Shared {
    /// The filter with its `$share/GROUP/` prefix.
    pub(super) filter: Box<str>,
    pub(super) options: SubscriptionOptions,
    pub(super) consumer: u32,
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// Sorted by `has_wildcard` and then by filter.
    own: Vec<Subscription>,
    no_local: usize,
    /// The consumers of the session's two queues.
    pub(super) queue_consumers: [Option<u32>; 2],
    pub(super) shared: Vec<Shared>,
}

impl Subscriptions {
    fn position(&self, filter: &str) -> Result<usize, usize> {
        let key = (!topic::is_valid_name(filter), filter);
        self.own.binary_search_by(|it| (it.has_wildcard, &*it.filter).cmp(&key))
    }

    pub(super) fn get(&self, filter: &str) -> Option<SubscriptionOptions> {
        self.position(filter).ok().map(|index| self.own[index].options)
    }

    /// Adds the subscriptions of a resumed session. A later one replaces an earlier one with the same filter.
    pub(super) fn restore(&mut self, mut all: Vec<(String, SubscriptionOptions)>) {
        // In this order, each one is appended. Insertions would take quadratic time.
        all.sort_by_cached_key(|(filter, _)| (!topic::is_valid_name(filter), filter.clone()));
        for (filter, options) in all {
            self.set(&filter, Some(options));
        }
    }

    /// Adds or replaces a subscription that is not shared, or removes it if there are no options.
    pub(super) fn set(&mut self, filter: &str, options: Option<SubscriptionOptions>) {
        let previous = match (self.position(filter), options) {
            (Ok(index), Some(options)) => {
                let subscription = &mut self.own[index];
                subscription.is_moved |= queue_index(subscription.options.qos) != queue_index(options.qos);
                Some(std::mem::replace(&mut subscription.options, options))
            }
            (Ok(index), None) => Some(self.own.remove(index).options),
            (Err(index), Some(options)) => {
                // Most clients have one subscription.
                self.own.reserve_exact(usize::from(self.own.is_empty()));
                let has_wildcard = !topic::is_valid_name(filter);
                self.own.insert(index, Subscription { has_wildcard, filter: filter.into(), options, is_moved: false });
                None
            }
            (Err(_), None) => None,
        };
        self.no_local += usize::from(options.is_some_and(|options| options.no_local));
        self.no_local -= usize::from(previous.is_some_and(|options| options.no_local));
    }

    /// The options of the subscriptions that match a topic name and are bound to one of the session's queues.
    #[inline]
    pub(super) fn matching(&self, queue: usize, name: &str) -> impl Iterator<Item = SubscriptionOptions> {
        self.find(queue, name).map(|it| it.options)
    }

    /// The options of the subscriptions that may have left a message in `queue` before another QoS moved them to the other one.
    ///
    /// The exchange also routes a message here if a subscription matches its `loose_name`. In that case the other queue has its own copy,
    /// unless the subscription is known to have moved.
    pub(super) fn moved(
        &self,
        queue: usize,
        name: &str,
        loose_name: &str,
    ) -> impl Iterator<Item = SubscriptionOptions> {
        let is_routed_loosely = self.find(queue, loose_name).next().is_some();
        self.find(1 - queue, name).filter(move |it| it.is_moved || !is_routed_loosely).map(|it| it.options)
    }

    /// The filters and options of the subscriptions that are or were bound to one of the session's queues.
    fn of_queue(&self, queue: usize) -> impl Iterator<Item = (&str, SubscriptionOptions)> {
        self.own
            .iter()
            .filter(move |it| it.is_moved || queue_index(it.options.qos) == queue)
            .map(|it| (&*it.filter, it.options))
    }

    /// The filters and options of the subscriptions that a consumer's messages can belong to.
    pub(super) fn of_consumer(&self, consumer: u32) -> impl Iterator<Item = (&str, SubscriptionOptions)> {
        let queue = self.queue_consumers.iter().position(|it| *it == Some(consumer));
        let shared = self.shared.iter().filter(move |shared| shared.consumer == consumer);
        let shared = shared.filter_map(|shared| Some((topic::plain_filter(&shared.filter)?, shared.options)));
        queue.into_iter().flat_map(|queue| self.of_queue(queue)).chain(shared)
    }

    #[inline]
    fn find(&self, queue: usize, name: &str) -> impl Iterator<Item = &Subscription> {
        let (exact, wildcards) = self.own.split_at(self.own.partition_point(|it| !it.has_wildcard));
        let exact = exact.binary_search_by(|it| (*it.filter).cmp(name)).ok().map(|index| &exact[index]);
        let (scanned, searched) = match wildcards.len() {
            ..=MAX_SCANNED => (wildcards, Vec::new()),
            _ => (&[][..], search::matching_filters(wildcards, |it| &it.filter, name)),
        };
        let scanned = scanned.iter().filter(move |it| topic::matches(&it.filter, name));
        let all = exact.into_iter().chain(scanned).chain(searched.into_iter().map(|position| &wildcards[position]));
        all.filter(move |it| queue_index(it.options.qos) == queue)
    }

    #[inline]
    pub(super) fn has_no_local(&self) -> bool {
        self.no_local > 0
    }

    pub(super) fn has_queues(&self) -> bool {
        self.queue_consumers.iter().any(Option::is_some)
    }

    pub(super) fn consumers(&self) -> impl Iterator<Item = u32> {
        self.queue_consumers.iter().flatten().copied().chain(self.shared.iter().map(|shared| shared.consumer))
    }
}

/// The arguments of a subscription's binding, in RabbitMQ's form. For MQTT 3, the queue already implies QoS 0 or 1.
pub(super) fn binding_arguments(version: Version, key: &str, options: SubscriptionOptions) -> FieldTable {
    let mut arguments = FieldTable::default();
    if version != Version::V5 && options.qos != Qos::ExactlyOnce {
        return arguments;
    }
    let mut table = FieldTable::default();
    table.insert("qos".into(), AMQPValue::ShortShortUInt(options.qos as u8));
    table.insert("no-local".into(), AMQPValue::Boolean(options.no_local));
    table.insert("retain-as-published".into(), AMQPValue::Boolean(options.retain_as_published));
    table.insert("retain-handling".into(), AMQPValue::ShortShortUInt(options.retain_handling as u8));
    if options.id != 0 {
        table.insert("id".into(), AMQPValue::LongUInt(options.id));
    }
    arguments.insert("x-binding-key".into(), AMQPValue::LongString(key.into()));
    arguments.insert(OPTIONS.into(), AMQPValue::FieldTable(table));
    arguments
}

/// The options of a binding to one of the session's queues. Operators and imported definitions can supply any arguments.
pub(super) fn binding_options(queue: usize, arguments: &FieldTable) -> SubscriptionOptions {
    const MAX_ID: u32 = (1 << 28) - 1;
    let field = |name: &str| match arguments.inner().get(OPTIONS)? {
        AMQPValue::FieldTable(table) => table.inner().get(name),
        _ => None,
    };
    let number = |name| field(name).and_then(topology::integer);
    let flag = |name| field(name) == Some(&AMQPValue::Boolean(true));
    SubscriptionOptions {
        qos: match (queue, number("qos")) {
            (0, _) => Qos::AtMostOnce,
            (_, Some(2)) => Qos::ExactlyOnce,
            _ => Qos::AtLeastOnce,
        },
        no_local: flag("no-local"),
        retain_as_published: flag("retain-as-published"),
        // It only matters at SUBSCRIBE.
        retain_handling: RetainHandling::Never,
        id: number("id").and_then(|id| u32::try_from(id).ok()).filter(|id| *id <= MAX_ID).unwrap_or(0),
    }
}
