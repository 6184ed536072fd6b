//! `warrenmq perf mqtt`: pairs of an MQTT 3.1.1 publisher and a subscriber, each pair with its own topic.

mod wire;

use std::sync::Arc;

use clap::Args;
use mqtt::Qos;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

pub(crate) use self::wire::{Incoming, MqttPublishes, acknowledge, next};
use crate::consumer::{Acks, Consumer, ConsumerPlan};
use crate::drive::{Phase, drive};
use crate::error::Error;
use crate::link::Link;
use crate::load::{Course, Ended, Load, random_run};
use crate::options::{AmountArgs, CommonArgs};
use crate::process::Watch;
use crate::publisher::{Messages, Publisher, PublisherPlan, PublisherShared};
use crate::report::LoadReport;
use crate::setup::{Layout, wait_until_attached};

/// The options of `warrenmq perf mqtt`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("uris", |arg| arg
    .default_value("mqtt://127.0.0.1:1883")
    .help("Broker URI: mqtt://USER:PASSWORD@HOST:PORT/VHOST or HOST:PORT. mqtts:// uses TLS without certificate \
         verification. Comma-separated URIs are used round-robin")))]
#[command(mut_arg("heartbeat", |arg| arg.hide(true)), mut_arg("framemax", |arg| arg.hide(true)))]
pub(crate) struct MqttArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// Topics, each with one publisher and one subscriber
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pairs: u16,
    /// Quality of service: 0 or 1
    #[arg(long, value_name = "QOS", default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=1))]
    qos: u8,
    /// Maximum unacknowledged QoS 1 messages per publisher
    #[arg(long, short = 'c', value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    confirm: u16,
    /// Subscribe with persistent sessions, which are ended after the run
    #[arg(long)]
    persistent: bool,
    #[command(flatten)]
    amount: AmountArgs,
}

/// Runs the load.
///
/// # Errors
/// The run cannot start. Later errors are in the report.
pub(crate) async fn run(args: &MqttArgs) -> Result<LoadReport, Error> {
    let (run, pairs) = (args.amount.run_id.unwrap_or_else(random_run), usize::from(args.pairs));
    let qos = if args.qos == 0 { Qos::AtMostOnce } else { Qos::AtLeastOnce };
    let topics: Vec<String> = (0..pairs).map(|pair| format!("perf/{run}/{pair}")).collect();
    let (layout, shared) = (Layout::of_pairs(&topics), Arc::new(PublisherShared::start()));
    let options = args.common.link_options();
    let subscriber_id = |pair| format!("perf-{run}-s{pair}");
    let (phase, phases) = watch::channel(Phase::Attach);
    let (attached, mut all_attached) = mpsc::channel(pairs);
    let mut tasks = JoinSet::new();
    for (pair, topic) in topics.iter().enumerate() {
        let mut link = Link::open_mqtt(args.common.uri(pair), &options, &subscriber_id(pair), !args.persistent).await?;
        wire::subscribe(&mut link.output, topic, qos);
        let (queue, limit) = (topic.clone(), args.amount.cmessages);
        let plan = ConsumerPlan { run, consumer: pair, queue, channel: 0, acks: Acks::Auto, limit, publishers: pairs };
        let mut consumer = Consumer::new(plan, Arc::clone(&shared), layout.track(pair), attached.clone()).over_mqtt();
        let mut phases = phases.clone();
        tasks.spawn(async move {
            let result = drive(&mut link, &mut consumer, &mut phases).await;
            Ended::Consumer(if result.is_ok() { link.close_mqtt().await } else { result })
        });
    }
    drop(attached);
    let early = wait_until_attached(pairs, &mut all_attached, &mut tasks).await?;
    for (pair, topic) in topics.iter().enumerate() {
        let client_id = format!("perf-{run}-p{pair}");
        let mut link = Link::open_mqtt(args.common.uri(pairs + pair), &options, &client_id, true).await?;
        let publishes = MqttPublishes::new(topic, qos, args.amount.size.clone(), u64::from(run) << 16 | pair as u64);
        let window = (qos != Qos::AtMostOnce).then_some(args.confirm.into());
        let plan =
            PublisherPlan { run, publisher: pair as u16, limit: args.amount.pmessages, window, rate: args.amount.rate };
        let mut publisher = Publisher::new(plan, Arc::clone(&shared), Messages::Mqtt(Box::new(publishes)));
        let mut phases = phases.clone();
        tasks.spawn(async move {
            let result = drive(&mut link, &mut publisher, &mut phases).await;
            let result = if result.is_ok() { link.close_mqtt().await } else { result };
            Ended::Publishers(pair, vec![publisher.outcome()], result)
        });
    }
    let watch = Watch::start(&args.common.server_pid)?;
    let mut report = Load::new(course(args), run, layout, shared, phase, tasks, watch).run(early).await;
    for pair in (0..pairs).filter(|_| args.persistent) {
        let ended = async {
            Link::open_mqtt(args.common.uri(pair), &options, &subscriber_id(pair), true).await?.close_mqtt().await
        };
        report.errors.extend(ended.await.err().map(|error| format!("ending a session: {error}")));
    }
    Ok(report)
}

fn course(args: &MqttArgs) -> Course {
    Course {
        mode: "mqtt",
        label: args.common.label.clone(),
        publishing: args.pairs.into(),
        consuming: args.pairs.into(),
        confirms: args.qos > 0,
        time_s: args.amount.time,
        pmessages: args.amount.pmessages,
        cmessages: args.amount.cmessages,
        hold: false,
        drain_timeout_s: args.amount.drain_timeout,
        interval_s: args.common.interval,
    }
}
