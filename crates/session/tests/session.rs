//! Drives a session of a real node without any wire protocol.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Instant;

use amqp::Name;
use inboxes::Event;
use node::{Node, Settings};
use queue::Outcome;
use warrenmq_session::{
    Confirm, Credentials, Delivered, Error, ErrorKind, OpenSpec, Output, PublishOptions, QueueSpec, Reply, Result,
    Session, SubscribeSpec, Tags, new_record,
};

const CHANNEL: u16 = 1;

struct Driver {
    session: Session,
    outputs: VecDeque<Output>,
    /// The next delivery or fetched message is handled as if the process had been paused.
    pauses: bool,
    _data: tempfile::TempDir,
}

impl Driver {
    /// An open session with one channel and the durable queue `q`.
    async fn start() -> Self {
        let data = tempfile::tempdir().expect("a directory");
        let settings = Settings { data_dir: data.path().into(), shards: 1, durable_shards: 1, ..Settings::default() };
        let node: Arc<Node> = Node::start(settings, tokio::sync::mpsc::channel(1).0, || ()).expect("the node starts");
        node.ready().await.expect("a single node has a quorum");
        let session = Session::new(&node, ([127, 0, 0, 1], 1).into(), None, Instant::now());
        let mut driver = Self { session, outputs: VecDeque::new(), pauses: false, _data: data };
        let guest = Credentials::Password { user: "guest", password: b"guest" };
        assert!(matches!(driver.call(|it| it.authenticate(guest)).await, Output::Authenticated(Ok(()))));
        let open = OpenSpec { vhost: "/".into(), ..OpenSpec::default() };
        assert!(matches!(driver.call(|it| it.open(&open)).await, Output::Opened(Ok(()))));
        driver.call(|it| it.open_channel(CHANNEL)).await;
        driver.call(|it| it.declare_queue(CHANNEL, durable_queue())).await;
        driver.session.enable_confirms(CHANNEL).expect("the channel is not transactional");
        driver
    }

    /// Makes a request and returns the next output.
    async fn call<T>(&mut self, mut request: impl FnMut(&mut Session) -> Result<T>) -> Output {
        loop {
            self.session.begin_input();
            match request(&mut self.session) {
                Ok(_) => return self.next().await,
                Err(Error::Refused(refusal)) => panic!("refused: {refusal}"),
                Err(Error::Retry(retry)) => self.session.wait(retry),
            }
            assert!(matches!(self.next().await, Output::Resumed));
        }
    }

    async fn next(&mut self) -> Output {
        let mut events = Vec::new();
        loop {
            self.session.flush();
            self.outputs.extend(std::iter::from_fn(|| self.session.next_output()));
            if let Some(output) = self.outputs.pop_front() {
                return output;
            }
            poll_fn(|context| self.session.handle().mailbox.poll_take(context, &mut events)).await;
            for event in events.drain(..) {
                let has_message = matches!(event, Event::Deliver(_) | Event::Reply { reply: queue::Reply::Get(_), .. });
                let delivery = self.session.event(event, has_message && std::mem::take(&mut self.pauses));
                self.outputs.extend(delivery.map(Output::Deliver));
                self.outputs.extend(std::iter::from_fn(|| self.session.next_output()));
            }
        }
    }

    async fn publish(&mut self, key: &str) -> Output {
        let mut record = new_record("", key, b"\0\0", b"body").expect("short names");
        self.call(|it| it.publish(CHANNEL, &mut record, PublishOptions { mandatory: true, ..Default::default() })).await
    }

    async fn first_delivery(&mut self, no_ack: bool) -> Delivered {
        let spec = || SubscribeSpec { queue: name("q"), no_ack, ..SubscribeSpec::default() };
        let reply = self.call(|it| it.subscribe(CHANNEL, spec())).await;
        assert!(matches!(reply, Output::Reply { reply: Ok(Reply::Subscribed { .. }), .. }), "{reply:?}");
        let Output::Deliver(delivery) = self.next().await else { panic!("no delivery") };
        delivery
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a short name")
}

fn durable_queue() -> QueueSpec {
    QueueSpec { name: name("q"), durable: true, ..QueueSpec::default() }
}

#[tokio::test]
async fn a_return_precedes_the_confirm_of_its_message() {
    let mut driver = Driver::start().await;
    assert!(matches!(driver.publish("missing").await, Output::Returned { channel: CHANNEL, .. }));
    let Output::Confirms { confirms, .. } = driver.next().await else { panic!("no confirm") };
    assert_eq!(confirms, [Confirm::Ack { tag: 1, multiple: false }]);
}

#[tokio::test]
async fn a_request_on_a_waiting_channel_is_retried_after_the_reply() {
    let mut driver = Driver::start().await;
    driver.session.purge_queue(CHANNEL, &name("q")).expect("the queue exists");
    let Err(Error::Retry(retry)) = driver.session.declare_queue(CHANNEL, durable_queue()) else { panic!("no retry") };
    driver.session.wait(retry);
    assert!(!driver.session.wants_input());
    assert!(matches!(driver.next().await, Output::Reply { reply: Ok(Reply::QueuePurged { messages: 0 }), .. }));
    assert!(matches!(driver.next().await, Output::Resumed));
    assert!(driver.session.wants_input());
}

#[tokio::test]
async fn refusals_have_kinds() {
    let Driver { mut session, .. } = Driver::start().await;
    let kind = |result: Result| if let Err(Error::Refused(refusal)) = result { Some(refusal.kind()) } else { None };
    assert_eq!(kind(session.purge_queue(CHANNEL, &name("missing"))), Some(ErrorKind::NotFound));
    let reserved = QueueSpec { name: name("amq.q"), ..durable_queue() };
    assert_eq!(kind(session.declare_queue(CHANNEL, reserved)), Some(ErrorKind::AccessRefused));
    let different = QueueSpec { auto_delete: true, ..durable_queue() };
    assert_eq!(kind(session.declare_queue(CHANNEL, different)), Some(ErrorKind::PreconditionFailed));
    let unknown_tag = session.settle(CHANNEL, Tags::One(1), Outcome::Ack);
    assert_eq!(unknown_tag.map_err(|refusal| refusal.kind()), Err(ErrorKind::PreconditionFailed));
}

#[tokio::test]
async fn after_a_pause_a_delivery_is_requeued_unless_it_has_left_its_queue() {
    for no_ack in [false, true] {
        let mut driver = Driver::start().await;
        driver.publish("q").await;
        driver.pauses = true;
        let delivery = driver.first_delivery(no_ack).await;
        assert_eq!((delivery.tag, delivery.redelivered), (1, !no_ack));
    }
}

#[tokio::test]
async fn after_a_pause_a_fetch_is_repeated() {
    let mut driver = Driver::start().await;
    driver.publish("q").await;
    driver.pauses = true;
    let Output::Reply { reply: Ok(Reply::Got(Some(got))), .. } =
        driver.call(|it| it.get(CHANNEL, &name("q"), false)).await
    else {
        panic!("no message")
    };
    assert_eq!((got.delivery.tag, got.delivery.redelivered), (1, true));
}
