//! Looks at everything that is counted, every few seconds, so that there are rates and charts.
//!
//! What costs little is looked at all the time: queues, and bytes of connections. Channels and exchanges take a question to each connection, and other nodes a question to
//! each of them: while nobody asks the API for anything, that is done once a minute. A look that takes long is followed by a longer pause, so that very many queues cost
//! no more than few.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use admin::{Admin, CHURN, QUEUE_STATS, Row};
use history::Number;
use serde_json::Value;

use crate::call::Site;
use crate::resources::nodes::{GAUGES, RATED};
use crate::samples::{note_data, note_messages, now_ms};

/// How often everything is looked at.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same at least, however long a look takes, and while nobody is interested.
const LONGEST_INTERVAL: Duration = Duration::from_secs(60);
/// A pause is so many times as long as the look before: half a percent of one core.
const PAUSE_FACTOR: u32 = 200;
/// After so many milliseconds without a question nobody wants to know.
const ASKED_WITHIN_MS: u64 = 600_000;
/// The name of what all queues together read and write. No virtual host has such a name, as those of queues have a line break within.
pub(crate) const DISK: &str = "\ndisk";

/// What of [`QUEUE_STATS`] that is, with its places there.
pub(crate) const DISK_STATS: [(&str, usize); 2] = [(QUEUE_STATS[4], 4), (QUEUE_STATS[5], 5)];

/// Runs for as long as the API does.
pub(crate) async fn run(site: Arc<Site>) {
    let mut pause = INTERVAL;
    let mut thorough = Instant::now();
    loop {
        tokio::time::sleep(pause).await;
        if site.settings.disable_stats {
            return;
        }
        let asked_at_ms = site.asked_at_ms.load(Ordering::Relaxed);
        let is_watched = asked_at_ms != 0 && asked_at_ms + ASKED_WITHIN_MS > now_ms();
        let is_thorough = is_watched || thorough.elapsed() >= LONGEST_INTERVAL;
        let begun = Instant::now();
        if is_thorough {
            thorough = begun;
        }
        let mut admin = Admin::in_a_hurry(&site.administration);
        if is_thorough || !admin.has_other_nodes() {
            look(&site, &mut admin, is_thorough).await;
        }
        pause = (begun.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, LONGEST_INTERVAL);
    }
}

/// The numbers of an object, in the order of their names.
pub(crate) fn numbers(object: &Value) -> Vec<u64> {
    object
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.values())
        .map(|number| number.as_u64().unwrap_or(0))
        .collect()
}

fn add(sum: &mut Vec<u64>, numbers: &[u64]) {
    sum.resize(sum.len().max(numbers.len()), 0);
    sum.iter_mut().zip(numbers).for_each(|(sum, number)| *sum += number);
}

/// By what name the numbers of a queue are kept.
pub(crate) fn queue_subject(vhost: &str, queue: &str) -> String {
    format!("{vhost}\n{queue}")
}

/// By what name rates of an exchange are kept: that of no queue.
pub(crate) fn exchange_subject(vhost: &str, exchange: &str) -> String {
    format!("{vhost}\n\n{exchange}")
}

/// Notes the numbers of all that has a rate. The empty name is that of everything together.
async fn look(site: &Site, admin: &mut Admin, is_thorough: bool) {
    let number = |row: &Row, name: &str| row.get(name).and_then(Value::as_u64).unwrap_or(0);
    let text = |row: &Row, name: &str| row.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    // First the task that takes a while to answer: between the notes of one look there is no waiting.
    let (mut exchanges, mut connections, mut channels) = (BTreeMap::new(), Vec::new(), Vec::new());
    let nodes = if is_thorough {
        exchanges = admin.published().await;
        connections = if admin.has_other_nodes() { admin.connections().await } else { Vec::new() };
        channels = admin.channels().await;
        admin.node_figures().await
    } else {
        vec![admin.own_node()]
    };
    let look = site.samples.look(now_ms());
    let (mut lengths, mut disk, mut name) = (BTreeMap::<String, [u64; 3]>::new(), [0; 2], String::new());
    admin
        .look_at_queues(None, |vhost, queue| {
            name.clear();
            name.extend([vhost, "\n", queue.name]);
            note_messages(&look, &name, queue.lengths, &queue.stats, Number::Many);
            disk.iter_mut().zip(DISK_STATS).for_each(|(sum, (_, place))| *sum += queue.stats[place]);
            if !lengths.contains_key(vhost) {
                lengths.insert(vhost.to_owned(), [0; 3]);
            }
            let of_vhost = lengths.get_mut(vhost).expect("the entry was inserted above");
            of_vhost.iter_mut().zip(queue.lengths).for_each(|(sum, number)| *sum += number);
        })
        .await;
    let mut all = [0; 3];
    lengths.values().for_each(|of_vhost| all.iter_mut().zip(of_vhost).for_each(|(sum, number)| *sum += number));
    lengths.insert(String::new(), all);
    note_messages(&look, DISK, [0; 3], &disk, Number::Few);

    let mut churn = vec![0; CHURN.len()];
    let (mut rates, mut traffic) = (BTreeMap::<String, Vec<u64>>::new(), BTreeMap::<String, Vec<u64>>::new());
    for node in &nodes {
        let of_node = CHURN.map(|field| number(node, field));
        add(&mut churn, &of_node);
        let figures = RATED.map(|field| number(node, field));
        note_data(&look, &text(node, "name"), &[&figures[..], &of_node].concat(), GAUGES, Number::Few);
        for (vhost, done) in node.get("vhosts").and_then(Value::as_object).into_iter().flatten() {
            let counted = numbers(&done["message_stats"]);
            add(rates.entry(String::new()).or_default(), &counted);
            add(rates.entry(vhost.clone()).or_default(), &counted);
            let bytes = ["recv_oct", "send_oct"].map(|field| done[field].as_u64().unwrap_or(0));
            add(traffic.entry(vhost.clone()).or_default(), &bytes);
        }
    }
    note_data(&look, "", &churn, 0, Number::Few);
    for (name, counted) in &rates {
        note_messages(&look, name, lengths.get(name).copied().unwrap_or_default(), counted, Number::Few);
    }
    traffic.iter().for_each(|(vhost, bytes)| note_data(&look, &format!("{vhost}\n"), bytes, 0, Number::Few));
    for ((vhost, exchange), published) in exchanges {
        let subject = exchange_subject(&vhost, &exchange);
        note_messages(&look, &subject, [0; 3], &numbers(&published.into()), Number::Many);
    }
    for row in &connections {
        let bytes = ["recv_oct", "send_oct"].map(|field| number(row, field));
        note_data(&look, &text(row, "name"), &bytes, 0, Number::Many);
    }
    admin.look_at_connections(|name, bytes| note_data(&look, name, &bytes, 0, Number::Many));
    for row in &channels {
        let stats = row.get("message_stats").map(numbers).unwrap_or_default();
        note_messages(&look, &text(row, "name"), [0; 3], &stats, Number::Many);
    }
    look.end();
}
