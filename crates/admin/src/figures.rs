//! How the nodes of the cluster do, in numbers: what each has and uses of its machine.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inboxes::{ConnectionHandle, Query, ShardInput};
use metadata::{Happened, Tally};
use node::Node;
use queue::{Figures, QueueId};
use rustc_hash::FxHashMap;
use serde_json::{Value, json};
use tls::TlsAcceptor;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use topology::QueueRecord;

use crate::json_rows::RowWriter;
use crate::request::{QueueSelection, Request};
use crate::{Admin, Row, build_info};

/// How long shards may take to tell their numbers: less than another node waits for them.
const SURVEY_PATIENCE: Duration = Duration::from_millis(500);
/// Up to so many queues are asked for by name: a page of a listing.
const FEW: usize = 1000;

impl Admin {
    /// Says what the node itself does not know of its process, such as where it listens. Other nodes are told, too.
    pub fn tell_facts(&self, facts: Row) {
        *self.shared.facts.lock() = facts;
    }

    /// Says which certificates this node has, each with what it is for.
    pub fn tell_certificates(&self, certificates: Vec<(String, Arc<TlsAcceptor>)>) {
        *self.shared.certificates.lock() = certificates;
    }

    /// The nodes of the cluster in numbers, this one first. Of those that do not answer there is the name.
    pub async fn node_figures(&mut self) -> Vec<Row> {
        let mut rows = self.with_others(vec![self.own_figures()], &Request::Figures).await;
        for node in self.nodes() {
            if !rows.iter().any(|row| row["name"] == node["name"]) {
                let is_running = node["running"] == true;
                rows.push(crate::row([
                    ("name", node["name"].clone()),
                    ("running", is_running.into()),
                    ("type", "disc".into()),
                ]));
            }
        }
        rows
    }

    /// The name by which this node is known to the others.
    #[must_use]
    pub fn own_name(&self) -> Option<String> {
        self.own_figures().get("name").and_then(Value::as_str).map(str::to_owned)
    }

    /// This node.
    pub(crate) fn own_figures(&self) -> Row {
        let (node, settings) = (&self.node, self.node.settings());
        let own_name = node.peers().own_record().name;
        let alarms = self.local_alarms();
        let mut connections = node.connections().all();
        connections.retain(|handle| handle.info.get().is_some());
        let of_vhosts = of_vhosts(node, &connections);
        let logins = |right, wrong| [node.counters().churn.get(right), node.counters().churn.get(wrong)];
        let limits = limits_of_process();
        let (process, files) = (platform::process_counters(), platform::open_file_count());
        let milliseconds = u64::try_from(node.uptime().as_millis()).unwrap_or(u64::MAX);
        let mut row = crate::row([
            ("name", (*own_name).into()),
            ("type", "disc".into()),
            ("running", true.into()),
            ("warrenmq_version", build_info::VERSION.into()),
            ("warrenmq_commit", build_info::commit().into()),
            ("being_drained", node.is_in_maintenance().into()),
            ("os_pid", std::process::id().to_string().into()),
            ("uptime", milliseconds.into()),
            ("processors", std::thread::available_parallelism().map_or(1, std::num::NonZero::get).into()),
            ("mem_used", runtime::memory::resident_bytes().unwrap_or(0).into()),
            ("mem_limit", settings.memory_high_watermark_bytes.bytes().into()),
            ("mem_alarm", alarms.contains(&"memory").into()),
            ("mem_of_messages", node.shards().memory().bytes().into()),
            ("disk_free", node.store().fs().free_bytes(node.store().dir()).unwrap_or(0).into()),
            ("disk_free_limit", settings.disk_free_limit_bytes.bytes().into()),
            ("disk_free_alarm", alarms.contains(&"disk").into()),
            ("db_dir", settings.data_dir.display().to_string().into()),
            ("fd_used", files.into()),
            ("fd_total", limits.0.into()),
            ("sockets_used", node.connections().count().into()),
            ("sockets_total", limits.0.into()),
            ("proc_used", process.threads.into()),
            ("proc_total", limits.1.into()),
            ("io_read_count", process.read_calls.into()),
            ("io_read_bytes", process.read_bytes.into()),
            ("io_write_count", process.write_calls.into()),
            ("io_write_bytes", process.written_bytes.into()),
            ("vhosts", of_vhosts.into()),
            (
                "logins",
                json!({"amqp091": logins(Happened::AmqpLogin, Happened::AmqpLoginFailed), "http": logins(Happened::HttpLogin, Happened::HttpLoginFailed)}),
            ),
            ("context_switches", process.context_switches.into()),
        ]);
        row.extend(node.counters().churn.to_json());
        row.extend(self.shared.facts.lock().clone());
        row
    }
}

/// The authentication attempts by protocol, from a row of [`Admin::node_figures`].
#[must_use]
pub fn auth_attempts(node: &Row) -> Vec<Row> {
    let of_protocol = |protocol: &str| {
        let count = |place: usize| node.get("logins").and_then(|logins| logins[protocol][place].as_u64()).unwrap_or(0);
        crate::row([
            ("protocol", protocol.into()),
            ("auth_attempts", (count(0) + count(1)).into()),
            ("auth_attempts_succeeded", count(0).into()),
            ("auth_attempts_failed", count(1).into()),
        ])
    };
    ["amqp091", "http"].map(of_protocol).into()
}

/// What the clients of a node do in each virtual host: those that are here, and those that have gone.
fn of_vhosts(node: &Node, connections: &[Arc<ConnectionHandle>]) -> Row {
    let mut all: HashMap<String, ([u64; 4], Tally)> = HashMap::new();
    for vhost in node.directory().vhosts() {
        let ([received, sent], tally) = vhost.traffic();
        all.insert(vhost.name().to_owned(), ([0, 0, received, sent], tally));
    }
    for handle in connections {
        let vhost = handle.info.get().and_then(|info| all.get_mut(&*info.vhost));
        let Some((numbers, tally)) = vhost else { continue };
        let bytes = |[bytes, _]: &[AtomicU64; 2]| bytes.load(Ordering::Relaxed);
        let here = [1, handle.channels.load(Ordering::Relaxed).into(), bytes(&handle.received), bytes(&handle.sent)];
        numbers.iter_mut().zip(here).for_each(|(sum, number)| *sum += number);
        tally.plus(&handle.tally.read());
    }
    let described = all.into_iter().map(|(name, ([connections, channels, received, sent], tally))| {
        let vhost = json!({
            "connections": connections, "channels": channels, "recv_oct": received, "send_oct": sent, "message_stats": tally.to_json(),
        });
        (name, vhost)
    });
    described.collect()
}

/// The number of values that every release reports for a queue.
const REQUIRED_QUEUE_VALUES: usize = 17;

/// The values of a queue in their inter-node order. New values are appended.
///
/// `others` holds the values that need a conversion: the queue ID, the consumer count, the head timestamp plus one, and the
/// head's enqueue time.
fn queue_values<'a>(figures: &'a mut Figures, others: &'a mut [u64; 4]) -> [&'a mut u64; 24] {
    let [queue, consumers, head_timestamp, head_enqueued_at_ms] = others;
    let Figures { counts, tally, .. } = figures;
    [
        queue,
        &mut counts.ready,
        &mut counts.unacked,
        &mut counts.delayed,
        consumers,
        &mut tally.published,
        &mut tally.delivered,
        &mut tally.delivered_no_ack,
        &mut tally.got,
        &mut tally.got_no_ack,
        &mut tally.got_nothing,
        &mut tally.redelivered,
        &mut tally.acknowledged,
        &mut figures.ready_bytes,
        &mut figures.unacked_bytes,
        &mut figures.memory_bytes,
        &mut tally.read,
        &mut figures.on_disk,
        &mut figures.bodies_in_memory,
        head_timestamp,
        &mut figures.dead_letters,
        &mut figures.dead_letter_bytes,
        &mut figures.requeued,
        head_enqueued_at_ms,
    ]
}

fn encode_queue((queue, mut figures): (QueueId, Figures)) -> Vec<u64> {
    // Earlier releases accept only numbers, so 0 means that there is no timestamp.
    let head_timestamp = figures.head_timestamp.map_or(0, |seconds| seconds.saturating_add(1));
    let mut others =
        [queue.0, figures.counts.consumers.into(), head_timestamp, figures.head_enqueued_at_ms.unwrap_or(0)];
    queue_values(&mut figures, &mut others).map(|value| *value).into()
}

/// Values that an earlier release omits are 0.
fn decode_queue(values: Vec<u64>) -> Option<(QueueId, Figures)> {
    let (mut figures, mut others) = (Figures::default(), [0; 4]);
    queue_values(&mut figures, &mut others).into_iter().zip(&values).for_each(|(field, value)| *field = *value);
    let [queue, consumers, head_timestamp, head_enqueued_at_ms] = others;
    figures.counts.consumers = consumers.try_into().ok()?;
    figures.head_timestamp = head_timestamp.checked_sub(1);
    figures.head_enqueued_at_ms = (head_enqueued_at_ms > 0).then_some(head_enqueued_at_ms);
    (values.len() >= REQUIRED_QUEUE_VALUES).then_some((QueueId(queue), figures))
}

impl Admin {
    /// The numbers of all queues, by their identity, from the leader that decides about them. Queues that nobody answers for in time are missing. They are
    /// asked for once: whoever looks again later has another [`Admin`].
    pub(crate) async fn queue_figures(&mut self) -> Arc<FxHashMap<QueueId, Figures>> {
        if let Some(figures) = &self.surveyed {
            return Arc::clone(figures);
        }
        let mut all: FxHashMap<QueueId, Figures> = self.own_queue_figures(None).await.into_iter().collect();
        all.extend(self.queue_figures_of_others(None).await);
        let all = Arc::new(all);
        self.surveyed = Some(Arc::clone(&all));
        all
    }

    /// The numbers of these queues. Few are asked for by themselves.
    pub(crate) async fn figures_of(&mut self, records: &[Arc<QueueRecord>]) -> Arc<FxHashMap<QueueId, Figures>> {
        if self.surveyed.is_some() || records.len() > FEW {
            return self.queue_figures().await;
        }
        let wanted: Arc<[QueueId]> = records.iter().map(|record| record.id).collect();
        let own = self.own_queue_figures(Some(Arc::clone(&wanted))).await;
        let mut found: FxHashMap<QueueId, Figures> = own.into_iter().collect();
        if found.len() < wanted.len() {
            let queues: Vec<u64> =
                wanted.iter().filter(|queue| !found.contains_key(queue)).map(|queue| queue.0).collect();
            found.extend(self.queue_figures_of_others(Some(queues)).await);
        }
        Arc::new(found)
    }

    async fn queue_figures_of_others(&mut self, queues: Option<Vec<u64>>) -> Vec<(QueueId, Figures)> {
        let mut all = Vec::new();
        self.each_of_others(&Request::QueueFigures(QueueSelection { queues }), |row| all.extend(decode_queue(row)))
            .await;
        all
    }

    /// Responds to another node with the statistics of the selected queues that this node leads.
    pub(crate) async fn tell_queue_figures(&self, selection: QueueSelection) -> Vec<u8> {
        let wanted = selection.queues.map(|queues| queues.into_iter().map(QueueId).collect());
        let mut rows = RowWriter::new();
        self.own_queue_figures(wanted).await.into_iter().for_each(|queue| rows.push(&encode_queue(queue)));
        rows.finish()
    }

    /// Forgets the attempts to log in to this node.
    pub fn forget_logins(&self) {
        self.node.counters().churn.forget_logins();
    }

    /// Those that are decided about here: of these, or of all.
    pub(crate) async fn own_queue_figures(&self, only: Option<Arc<[QueueId]>>) -> Vec<(QueueId, Figures)> {
        let ask = |shard| {
            let (answer, answered) = oneshot::channel();
            self.node.shards().mailbox(shard).send(ShardInput::Query(Query::Survey(only.clone(), answer)));
            answered
        };
        let asked: Vec<_> = self.node.shards().table().own_slots().map(ask).collect();
        let deadline = Instant::now() + SURVEY_PATIENCE;
        let mut all = Vec::new();
        for answered in asked {
            if let Ok(Ok(figures)) = timeout_at(deadline, answered).await {
                all.extend(figures);
            }
        }
        // What a stream has is in no queue.
        for (queue, figures) in all.iter_mut().filter(|(queue, _)| queue.is_stream()) {
            if let Some(status) = self.node.shards().stream_status(*queue) {
                figures.counts.ready = status.messages;
                (figures.ready_bytes, figures.on_disk) = (status.bytes, status.messages);
                figures.tally.published = status.next_offset;
            }
        }
        all
    }
}

/// The limits on open files and on threads. "Unlimited" is the largest signed number.
fn limits_of_process() -> (u64, u64) {
    let (files, threads) = platform::file_and_process_limits();
    (files.unwrap_or(u64::MAX >> 1), threads.unwrap_or(u64::MAX >> 1))
}

#[cfg(test)]
mod tests {
    use queue::{Counts, Tally};

    use super::*;

    #[test]
    fn queue_statistics_keep_their_inter_node_order() {
        let figures = Figures {
            counts: Counts { ready: 1, unacked: 2, delayed: 3, consumers: 4, ..Counts::default() },
            tally: Tally {
                published: 5,
                delivered: 6,
                delivered_no_ack: 7,
                got: 8,
                got_no_ack: 9,
                got_nothing: 10,
                redelivered: 11,
                acknowledged: 12,
                read: 16,
            },
            ready_bytes: 13,
            unacked_bytes: 14,
            memory_bytes: 15,
            on_disk: 17,
            bodies_in_memory: 18,
            head_timestamp: Some(18),
            head_enqueued_at_ms: Some(23),
            dead_letters: 20,
            dead_letter_bytes: 21,
            requeued: 22,
            message_groups: 0,
        };
        assert_eq!(encode_queue((QueueId(0), figures)), Vec::from_iter(0..24));
        assert_eq!(decode_queue((0..30).collect()), Some((QueueId(0), figures)), "a later release");
        let (_, earlier) = decode_queue((0..17).collect()).expect("an earlier release");
        assert_eq!((earlier.tally, earlier.on_disk, earlier.head_timestamp), (figures.tally, 0, None));
        assert_eq!(decode_queue((0..16).collect()), None);
    }
}
