//! What stands before a run under load: queues and bindings, connections, consumers that are attached.

use std::sync::{Arc, PoisonError};

use amqp::methods::{basic, confirm, exchange, queue};
use amqp::{FieldTable, PropertiesBuilder};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::amqp10::{Receiver, Sender};
use crate::channels::Channels;
use crate::consumer::{Acks, Consumer, ConsumerPlan, QueueTrack};
use crate::drive::{Phase, drive};
use crate::error::Error;
use crate::link::{IntoClass as _, Link};
use crate::load::{Ended, Joined};
use crate::message::Template;
use crate::options::{Flag, LoadArgs, Protocol, QueueArgs};
use crate::publisher::{Messages, Published, Publisher, PublisherPlan, PublisherShared};

/// Connections that are opened at the same time.
const OPENING: usize = 32;

/// The queues of a run and who publishes to them.
pub(crate) struct Layout {
    pub(crate) queues: Vec<String>,
    tracks: Vec<Arc<QueueTrack>>,
    /// The exchange and routing key of each publisher, and the queue, if it is one.
    pub(crate) publishers: Vec<(String, String, Option<usize>)>,
}

impl Layout {
    pub(crate) fn new(args: &LoadArgs, run: u16) -> Self {
        let queues = args.queue_names(run);
        let tracks = queues.iter().map(|_| Arc::default()).collect();
        let count = args.producers * usize::from(args.producer_channel_count);
        let publishers = match args.exchange() {
            Some(exchange) if exchange.reaches_all() => {
                vec![(exchange.name, exchange.key.unwrap_or_default(), None); count]
            }
            exchange => {
                let exchange = exchange.map(|exchange| exchange.name).unwrap_or_default();
                let per_queue = |(index, name): (usize, &String)| {
                    std::iter::repeat_n((exchange.clone(), name.clone(), Some(index)), count)
                };
                queues.iter().enumerate().flat_map(per_queue).collect()
            }
        };
        Self { queues, tracks, publishers }
    }

    /// Publishers of a stream, and consumers that each get all of it: to what they check they are queues of their own.
    pub(crate) fn of_readers(stream: &str, producers: usize, consumers: usize) -> Self {
        Self {
            queues: vec![stream.to_owned(); consumers],
            tracks: (0..consumers).map(|_| Arc::default()).collect(),
            publishers: vec![(String::new(), stream.to_owned(), None); producers],
        }
    }

    /// One publisher and one subscriber for each topic.
    pub(crate) fn of_pairs(topics: &[String]) -> Self {
        Self {
            queues: topics.to_vec(),
            tracks: topics.iter().map(|_| Arc::default()).collect(),
            publishers: (0..).zip(topics).map(|(pair, topic)| (String::new(), topic.clone(), Some(pair))).collect(),
        }
    }

    /// What came out of the queue with this number.
    pub(crate) fn track(&self, queue: usize) -> Arc<QueueTrack> {
        Arc::clone(&self.tracks[queue])
    }

    /// Messages that must have come, as far as publishers are done, and those that did not.
    pub(crate) fn missing(&self, published: &[Option<Published>]) -> u64 {
        let mut missing = 0;
        for (number, outcome) in published.iter().enumerate() {
            let Some(outcome) = outcome else { continue };
            let tracks = match self.publishers[number].2 {
                Some(queue) => &self.tracks[queue..=queue],
                None => &self.tracks,
            };
            for track in tracks {
                let mut track = track.lock().unwrap_or_else(PoisonError::into_inner);
                missing += track.of(number as u16).missing(outcome.sent, &outcome.excused);
            }
        }
        missing
    }
}

/// Publishers that are ready to go: the number of the first one of a connection, those on it, and the connection.
pub(crate) type Publishers = Vec<(usize, Vec<Publisher>, Link)>;

/// Opens all connections, attaches the consumers, and gives the publishers back, and consumers that are done already.
pub(crate) async fn attach_all(
    args: &LoadArgs,
    layout: &Layout,
    run: u16,
    shared: &Arc<PublisherShared>,
    phases: &watch::Receiver<Phase>,
    tasks: &mut JoinSet<Ended>,
) -> Result<(Publishers, Vec<Joined>), Error> {
    let connections = layout.queues.len() * args.consumers;
    let waiting = connections * usize::from(args.consumer_channel_count);
    let (attached, mut all_attached) = mpsc::channel(waiting.max(1));
    for (number, mut link) in open_links(args, connections, 1).await?.into_iter().enumerate() {
        let mut consumers = Vec::new();
        for channel in 1..=args.consumer_channel_count {
            if !link.is_amqp10 {
                link.open_channel(channel).await?;
            }
            if !link.is_amqp10 && args.qos > 0 && !args.autoack {
                let qos = basic::Qos { prefetch_count: args.qos, global: false };
                link.call(channel, basic::AMQPMethod::Qos(qos).into_class()).await?;
            }
            let plan = consumer_plan(args, layout, run, number, channel);
            let track = layout.track(number / args.consumers);
            let receiver = link.is_amqp10.then(|| Receiver::new(&plan.queue, args.qos, args.autoack));
            let consumer = Consumer::new(plan, Arc::clone(shared), track, attached.clone());
            consumers.push(match receiver {
                Some(receiver) => consumer.over(receiver),
                None => consumer,
            });
        }
        let mut phases = phases.clone();
        tasks.spawn(async move {
            Ended::Consumer(match drive(&mut link, &mut Channels::new(consumers), &mut phases).await {
                Ok(()) => link.close().await,
                error => error,
            })
        });
    }
    drop(attached);
    let early = wait_until_attached(waiting, &mut all_attached, tasks).await?;
    let channels = usize::from(args.producer_channel_count);
    let links = open_links(args, layout.publishers.len() / channels, connections + 1).await?;
    let mut all = Vec::with_capacity(links.len());
    for (connection, mut link) in links.into_iter().enumerate() {
        let mut publishers = Vec::with_capacity(channels);
        for channel in 1..=args.producer_channel_count {
            if !link.is_amqp10 {
                link.open_channel(channel).await?;
            }
            if !link.is_amqp10 && args.confirm.is_some() {
                let select = confirm::AMQPMethod::Select(confirm::Select { nowait: false });
                link.call(channel, select.into_class()).await?;
            }
            let number = connection * channels + usize::from(channel) - 1;
            publishers.push(publisher(args, layout, run, shared, number, channel, link.frame_max));
        }
        all.push((connection * channels, publishers, link));
    }
    Ok((all, early))
}

/// Waits until so many consumers have said that they are attached. Returns those that have ended already.
///
/// # Errors
/// What ended one before it was attached.
pub(crate) async fn wait_until_attached(
    mut waiting: usize,
    all_attached: &mut mpsc::Receiver<()>,
    tasks: &mut JoinSet<Ended>,
) -> Result<Vec<Joined>, Error> {
    let mut early = Vec::new();
    while waiting > 0 {
        tokio::select! {
            // None: who is not attached has ended, and its error is what comes next.
            Some(()) = all_attached.recv() => waiting -= 1,
            Some(ended) = tasks.join_next() => match ended {
                Ok(Ended::Consumer(Err(error))) => return Err(error),
                // One that had all it wanted before the others were there.
                ended => early.push(ended),
            },
            else => return Err(Error::Internal("a consumer exited before it subscribed")),
        }
    }
    Ok(early)
}

fn consumer_plan(args: &LoadArgs, layout: &Layout, run: u16, connection: usize, channel: u16) -> ConsumerPlan {
    ConsumerPlan {
        run,
        consumer: connection * usize::from(args.consumer_channel_count) + usize::from(channel) - 1,
        queue: layout.queues[connection / args.consumers].clone(),
        channel,
        acks: match (args.autoack, args.hold) {
            (true, _) => Acks::Auto,
            (_, true) => Acks::Hold,
            _ => Acks::Every(args.multi_ack_every),
        },
        limit: args.amount.cmessages,
        // Publishers of another process count from 0, too.
        publishers: if args.producers == 0 { usize::from(u16::MAX) } else { layout.publishers.len() },
    }
}

fn publisher(
    args: &LoadArgs,
    layout: &Layout,
    run: u16,
    shared: &Arc<PublisherShared>,
    number: usize,
    channel: u16,
    frame_max: u32,
) -> Publisher {
    let (exchange, key, _) = &layout.publishers[number];
    let publish = basic::Publish {
        exchange: exchange.as_str().into(),
        routing_key: key.as_str().into(),
        mandatory: args.flag.contains(&Flag::Mandatory),
        immediate: false,
    };
    let mode = if args.flag.contains(&Flag::Persistent) { 2 } else { 1 };
    let mut properties = PropertiesBuilder::new().set_delivery_mode(mode);
    if args.priorities.is_some() {
        properties = properties.set_priority(0);
    }
    let seed = u64::from(run) << 16 | number as u64;
    let messages = match args.protocol {
        Protocol::Amqp091 => {
            let template =
                Template::new(channel, frame_max, publish, &properties.build(), args.amount.size.clone(), seed);
            Messages::Publishes(template.with_priorities(args.priorities))
        }
        Protocol::Amqp10 => {
            let flags = (mode == 2, args.confirm.is_none());
            Messages::Transfers(Box::new(Sender::new(
                (exchange, key),
                flags,
                frame_max,
                args.amount.size.clone(),
                seed,
            )))
        }
    };
    let plan = PublisherPlan {
        run,
        publisher: number as u16,
        limit: args.amount.pmessages,
        window: args.confirm.map(|window| window as usize),
        rate: args.amount.rate,
    };
    Publisher::new(plan, Arc::clone(shared), messages)
}

/// Opens so many connections, some at the same time.
async fn open_links(args: &LoadArgs, count: usize, first: usize) -> Result<Vec<Link>, Error> {
    let mut links: Vec<Link> = Vec::with_capacity(count);
    while links.len() < count {
        let mut opening = JoinSet::new();
        for number in links.len()..count.min(links.len() + OPENING) {
            let (uri, options) = (args.common.uri(first + number).clone(), args.common.link_options());
            let protocol = args.protocol;
            opening.spawn(async move {
                match protocol {
                    Protocol::Amqp091 => Link::open(&uri, &options).await,
                    Protocol::Amqp10 => Link::open_amqp10(&uri, &options).await,
                }
            });
        }
        for link in opening.join_all().await {
            links.push(link?);
        }
    }
    Ok(links)
}

/// Declares and binds.
pub(crate) async fn prepare(link: &mut Link, args: &LoadArgs, queues: &[String]) -> Result<(), Error> {
    let exchange = args.exchange().filter(|_| !args.predeclared);
    if let Some(exchange) = &exchange {
        let declare = exchange::Declare {
            exchange: exchange.name.as_str().into(),
            kind: exchange.kind.as_str().into(),
            passive: false,
            durable: args.queue_args.is_durable(),
            auto_delete: false,
            internal: false,
            nowait: false,
            arguments: FieldTable::default(),
        };
        link.call(1, exchange::AMQPMethod::Declare(declare).into_class()).await?;
    }
    for name in queues {
        if !args.predeclared {
            link.call(1, queue::AMQPMethod::Declare(declaration(&args.queue_args, name)).into_class()).await?;
        }
        if args.purge {
            let purge = queue::Purge { queue: name.as_str().into(), nowait: false };
            link.call(1, queue::AMQPMethod::Purge(purge).into_class()).await?;
        }
        if let Some(exchange) = &exchange {
            let bind = queue::Bind {
                queue: name.as_str().into(),
                exchange: exchange.name.as_str().into(),
                routing_key: exchange.key.as_ref().unwrap_or(name).as_str().into(),
                nowait: false,
                arguments: FieldTable::default(),
            };
            link.call(1, queue::AMQPMethod::Bind(bind).into_class()).await?;
        }
    }
    Ok(())
}

/// `queue.declare` as the options say.
pub(crate) fn declaration(args: &QueueArgs, name: &str) -> queue::Declare {
    queue::Declare {
        queue: name.into(),
        passive: false,
        durable: args.is_durable(),
        exclusive: false,
        auto_delete: args.auto_delete,
        nowait: false,
        arguments: args.arguments(),
    }
}

/// `queue.delete`, whatever is in it.
pub(crate) fn deletion(name: &str) -> queue::Delete {
    queue::Delete { queue: name.into(), if_unused: false, if_empty: false, nowait: false }
}

/// Deletes what was declared.
pub(crate) async fn delete(link: &mut Link, args: &LoadArgs, queues: &[String]) -> Result<(), Error> {
    for name in queues {
        link.call(1, queue::AMQPMethod::Delete(deletion(name)).into_class()).await?;
    }
    // One that was named may be somebody's.
    if let Some(exchange) = args.exchange().filter(|_| args.delete || args.exchange.is_none()) {
        let delete = exchange::Delete { exchange: exchange.name.as_str().into(), if_unused: false, nowait: false };
        link.call(1, exchange::AMQPMethod::Delete(delete).into_class()).await?;
    }
    Ok(())
}
