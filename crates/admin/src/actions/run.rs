//! The way of an action through a queue.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::Vhost;
use node::Node;
use queue::Sequence;
use runtime::clock;
use topology::ExchangeKind;
use topology::auth::{Access, Permission, Resource, User};

use super::mover::{Destination, Mover, Parcel};
use super::origin::Origin;
use super::{Action, Chosen, Deed, EXAMPLES, NewAction};
use crate::Admin;
use crate::administration::Administration;
use crate::browse::{Browse, Browsed};
use crate::message_filter::MessageFilter;

/// Messages that are taken at a time: so many at most go back if the node dies, or are in both places.
pub(super) const PAGE: usize = 500;
/// An action that cannot move so many messages ends: the next ones will not go either.
const MAX_FAILURES: u64 = 1000;
/// While publishers are held back, so are actions: it is looked so often whether that is over.
pub(super) const ALARM_PAUSE: Duration = Duration::from_millis(200);
/// How much of payloads a trial shows, in bytes.
pub(super) const SHOWN_BYTES: usize = 4096;

/// Which part of the queue comes next.
struct Walk {
    /// Ranges of sequences that are left, the last one first. A filter has one.
    ranges: Vec<(u64, u64)>,
    filter: MessageFilter,
    /// Each message was named.
    is_named: bool,
}

impl Walk {
    fn of_filter(filter: &MessageFilter) -> Self {
        Self { ranges: vec![(0, u64::MAX)], filter: filter.clone().of_ready(), is_named: false }
    }

    fn of_sequences(sequences: &[u64]) -> Self {
        let mut sequences = sequences.to_vec();
        sequences.sort_unstable();
        sequences.dedup();
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for sequence in sequences {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == sequence => *last = sequence,
                _ => ranges.push((sequence, sequence)),
            }
        }
        ranges.reverse();
        Self { ranges, filter: MessageFilter::default().of_ready(), is_named: true }
    }
}

/// Runs an action to its end.
///
/// # Errors
/// Why it ended early.
pub(super) async fn run(shared: Arc<Administration>, action: Arc<Action>) -> Result<(), String> {
    let node = Arc::clone(&shared.node);
    let mut walk = match &action.wanted.chosen {
        Chosen::Filter(filter) => Walk::of_filter(filter),
        Chosen::Sequences(sequences) => Walk::of_sequences(sequences),
        Chosen::Delayed(filter) => return super::delayed::run(&shared, &action, filter).await,
    };
    // What it is to publish to may have been declared on another node just now.
    node.wait_for_metadata().await.map_err(|exception| exception.text.to_string())?;
    let NewAction { vhost, queue, deed, is_trial, .. } = &action.wanted;
    let mut admin = Admin::new(&shared);
    let mut mover = Mover::new(&node, Arc::clone(&action.stop));
    let mut end = None;
    while let Some((first, last)) = walk.ranges.pop() {
        if action.stop.is_asked() {
            return Err("the action was stopped".to_owned());
        }
        if action.progress.lock().failed >= MAX_FAILURES {
            return Err(format!("{MAX_FAILURES} messages could not be moved"));
        }
        // A move continues at the storage limit, because it can bring messages to their consumers. A copy must not wait,
        // because all virtual hosts share the node's limit of running actions.
        if matches!(deed, Deed::Copy(..)) && !is_trial && admin.is_at_storage_limit(vhost) {
            return Err(format!("vhost '{vhost}' has reached its storage limit"));
        }
        if node.alarms().block_publishers() && !is_trial && *deed != Deed::Delete {
            walk.ranges.push((first, last));
            tokio::time::sleep(ALARM_PAUSE).await;
            continue;
        }
        // The permission may have been revoked, or the token may have expired, since the previous page.
        if let Some(user) = &action.wanted.user {
            let read = Access::Resource(Resource::Queue(queue), Permission::Read);
            session::authorize(&node, user, vhost, read).await.map_err(|refusal| refusal.text().to_owned())?;
        }
        let payload_bytes = match deed {
            _ if *is_trial => SHOWN_BYTES,
            Deed::Delete => 0,
            _ => usize::MAX,
        };
        let count = usize::try_from((last - first).saturating_add(1)).unwrap_or(PAGE).min(PAGE);
        let browse = Browse { from: first, count, payload_bytes, filter: walk.filter.clone() };
        let mut page = admin.read_page(vhost, queue, &browse).await.map_err(|error| error.to_string())?;
        // A later queue of the same name has other messages, and can belong to another user.
        if !admin.find_queue(vhost, queue).is_ok_and(|current| Some(current.id) == action.source) {
            return Err(deleted(queue));
        }
        action.wanted.check_generation(&page.generation)?;
        // Later messages are excluded. A move to the same queue would otherwise never end.
        let end = *end.get_or_insert(page.end);
        let now_ms = clock::now_ms();
        let is_meant = |message: &Browsed| message.sequence <= last && message.sequence < end;
        page.messages.retain(|message| is_meant(message) && message.expires_at_ms.is_none_or(|at| at > now_ms));
        if let Some(next) = page.next.filter(|&next| next <= last && next < end) {
            walk.ranges.push((next, last));
        }
        for &sequence in page.unreadable.iter().filter(|&&it| it <= last && it < end) {
            action.fail(
                sequence,
                "the message is corrupt or unreadable on the queue's leader; run 'rabbitmqctl scrub' there, and repeat the action",
            );
        }
        if walk.is_named {
            let found = |sequence| {
                page.messages.binary_search_by_key(&sequence, |message| message.sequence).is_ok()
                    || page.unreadable.binary_search(&sequence).is_ok()
            };
            // Others may be on the next page.
            let is_seen = |sequence: u64| page.next.is_none_or(|next| sequence < next);
            for sequence in (first..=last).take_while(|&it| is_seen(it)).filter(|&it| !found(it)) {
                action.fail(sequence, "the message is no longer in the queue, or was delivered to a consumer");
            }
        }
        action.progress.lock().matched += page.messages.len() as u64;
        if *is_trial {
            let mut progress = action.progress.lock();
            let missing = EXAMPLES.saturating_sub(progress.examples.len());
            progress.examples.extend(page.messages.iter().take(missing).map(Browsed::to_row));
        } else if !page.messages.is_empty() {
            carry_out(&node, &action, &mut mover, page.messages).await?;
        }
    }
    Ok(())
}

fn deleted(queue: &str) -> String {
    format!("queue '{queue}' was deleted")
}

/// Applies the action to one page of messages.
async fn carry_out(
    node: &Arc<Node>,
    action: &Action,
    mover: &mut Mover,
    mut messages: Vec<Browsed>,
) -> Result<(), String> {
    let NewAction { vhost, queue, deed, .. } = &action.wanted;
    let gone = || deleted(queue);
    let vhost = node.vhost(vhost).ok_or_else(gone)?;
    let record =
        vhost.read().find_queue(queue).filter(|record| Some(record.id) == action.source).cloned().ok_or_else(gone)?;
    let is_copy = matches!(deed, Deed::Copy(..));
    if !is_copy {
        let wanted: Vec<Sequence> = messages.iter().map(|message| Sequence(message.sequence)).collect();
        let picked = mover.pick(&record, &wanted).await?.ok_or_else(gone)?;
        messages.retain(|message| {
            let is_picked = picked.binary_search(&Sequence(message.sequence)).is_ok();
            if !is_picked {
                // A consumer got it first.
                action.progress.lock().matched -= 1;
            }
            is_picked
        });
    }
    let mut arrived: Vec<Sequence> = Vec::with_capacity(messages.len());
    if *deed == Deed::Delete {
        arrived.extend(messages.iter().map(|message| Sequence(message.sequence)));
    } else {
        let mut sent = Vec::with_capacity(messages.len());
        let mut parcels = Vec::with_capacity(messages.len());
        let origins: Vec<Option<Origin>> = match deed {
            Deed::Return => messages.iter().map(|message| Origin::of(&message.properties)).collect(),
            _ => vec![None; messages.len()],
        };
        let mut decisions = Decisions::new();
        for (message, origin) in messages.iter().zip(&origins) {
            let mut parcel = address(action, &vhost, message, origin.as_ref());
            if let (Ok(addressed), Some(user)) = (&parcel, &action.wanted.user) {
                parcel = authorize(node, user, &vhost, addressed, &mut decisions).await.and(parcel);
            }
            match parcel {
                Ok(parcel) => {
                    sent.push(message.sequence);
                    parcels.push(parcel);
                }
                Err(reason) => action.fail(message.sequence, reason),
            }
        }
        let outcomes = mover.publish(&vhost, &parcels).await?;
        for (sequence, outcome) in sent.into_iter().zip(outcomes) {
            match outcome {
                Ok(()) => arrived.push(Sequence(sequence)),
                Err(reason) => action.fail(sequence, reason),
            }
        }
    }
    mover.check_epoch(&record).await?;
    if !is_copy {
        mover.settle(&arrived).await?;
    }
    action.progress.lock().done += arrived.len() as u64;
    Ok(())
}

/// The authorization results of one page, by exchange and topic routing key. They avoid one backend request per message.
type Decisions = HashMap<(String, Option<String>), Result<(), String>>;

/// Checks that the user could publish to the destination as a client. A queue is reached through the default exchange.
async fn authorize(
    node: &Node,
    user: &User,
    vhost: &Vhost,
    parcel: &Parcel<'_>,
    decisions: &mut Decisions,
) -> Result<(), String> {
    let (exchange, keys) = match &parcel.to {
        Destination::Exchange(exchange, keys) => (exchange.as_str(), keys.as_slice()),
        // The consumer sees the exchange and routing key from `x-death`, which a publisher can have set.
        Destination::Queue(_) => ("", std::slice::from_ref(&parcel.routing_key)),
    };
    let is_topic =
        vhost.read().find_exchange(&parcel.exchange).is_some_and(|found| found.routes_as == ExchangeKind::Topic);
    let mut checks = vec![(exchange, None)];
    checks.extend(keys.iter().filter(|_| is_topic).map(|key| (parcel.exchange.as_str(), Some(key.clone()))));
    for (exchange, key) in checks {
        let entry = (exchange.to_owned(), key);
        if let Some(known) = decisions.get(&entry) {
            known.clone()?;
            continue;
        }
        let access = match &entry.1 {
            None => Access::Resource(Resource::Exchange(exchange), Permission::Write),
            Some(routing_key) => Access::Topic { exchange, routing_key, permission: Permission::Write },
        };
        let decision = session::authorize(node, user, vhost.name(), access).await;
        decisions.entry(entry).or_insert(decision.map_err(|refusal| refusal.text().to_owned())).clone()?;
    }
    Ok(())
}

/// Where a message goes, and what it says of that when it arrives.
fn address<'a>(
    action: &Action,
    vhost: &Vhost,
    message: &'a Browsed,
    origin: Option<&'a Origin>,
) -> Result<Parcel<'a>, String> {
    let (properties, body) = (&*message.properties, &*message.payload);
    let (exchange, keys, to) = match &action.wanted.deed {
        Deed::Move(exchange, key) | Deed::Copy(exchange, key) => {
            let key = key.clone().unwrap_or_else(|| message.routing_key.clone());
            (exchange.clone(), vec![key], None)
        }
        Deed::Delete | Deed::Reschedule(_) => unreachable!("this action has no destination"),
        Deed::Return => {
            let origin = origin.ok_or("the message was not dead-lettered: it has no x-death header")?;
            if origin.queue == action.wanted.queue {
                return Err("the message was dead-lettered from this same queue".to_owned());
            }
            let record = vhost.read().find_queue(&origin.queue).cloned();
            match record {
                Some(record) => (String::new(), vec![origin.queue.clone()], Some((record, origin))),
                None if vhost.read().find_exchange(&origin.exchange).is_some() && !origin.exchange.is_empty() => {
                    (origin.exchange.clone(), origin.routing_keys.clone(), None)
                }
                None => return Err(format!("the original queue '{}' no longer exists", origin.queue)),
            }
        }
    };
    Ok(match to {
        // It says again what it said when it came there first.
        Some((record, origin)) => Parcel {
            to: Destination::Queue(record),
            exchange: origin.exchange.clone(),
            routing_key: origin.routing_keys.first().unwrap_or(&origin.queue).clone(),
            properties,
            body,
        },
        None => {
            let routing_key = keys.first().cloned().unwrap_or_default();
            Parcel { to: Destination::Exchange(exchange.clone(), keys), exchange, routing_key, properties, body }
        }
    })
}
