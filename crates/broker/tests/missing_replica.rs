//! A node without a replica of a stream refuses to read it, instead of reporting an empty stream.
//!
//! These tests unregister the replica of a single node, which is the first step of closing it. The node simulator tests the
//! other steps.

use std::net::SocketAddr;
use std::sync::Arc;

use stream_protocol::Code;
use stream_protocol::request::{Call, OffsetSpec};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use topology::ShardId;
use warrenmq_broker::admin::{self, AdminError, Browse, Stretch};
use warrenmq_broker::{Acceptor, Broker, ListenerProtocol, Settings, Transport};
use warrenmq_tests::Wire;
use warrenmq_tests::methods::{consume, qos};
use warrenmq_tests::stream::StreamClient;

const STREAM: &str = "events";
const READER: &str = "reader";

/// A node with one durable shard. Its stream has two messages and a stored offset.
struct Fixture {
    client: StreamClient,
    broker: Arc<Broker>,
    runtime: Runtime,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
        let data_dir = directory.path().into();
        let settings = Settings { data_dir, durable_shards: 1, log_file_bytes: 1 << 20, ..Settings::default() };
        let broker = runtime.block_on(async { Broker::start(settings) }).expect("the node starts");
        runtime.block_on(broker.ready()).expect("the node is ready");
        let (streaming, workers) = (Arc::clone(broker.streaming()), runtime.handle().clone());
        let address = listen(&runtime, move |socket, peer| streaming.accept(&workers, socket, peer, None));
        let mut client = StreamClient::connect(address, "guest", "guest").expect("the client logs in");
        client.create(STREAM);
        client.publisher(0, "", STREAM);
        client.publish(0, &[(1, "first")]);
        client.store_offset(READER, STREAM, 0);
        // This confirm follows the commit of the offset.
        client.publish(0, &[(2, "second")]);
        Self { client, broker, runtime, _directory: directory }
    }

    fn unregister_replica(&self) {
        self.broker.node().shards().table().set_replica(ShardId(0), None);
    }
}

fn listen(runtime: &Runtime, accept: impl Fn(TcpStream, SocketAddr) + Send + 'static) -> SocketAddr {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let address = listener.local_addr().expect("the listener is bound");
    runtime.spawn(async move {
        while let Ok((socket, peer)) = listener.accept().await {
            accept(socket, peer);
        }
    });
    address
}

#[test]
fn an_amqp_consumer_is_told_to_use_another_node() {
    let node = Fixture::start();
    let acceptor = Arc::new(Acceptor::new(Arc::clone(node.broker.node()), node.runtime.handle().clone()));
    let address = listen(&node.runtime, move |socket, peer| {
        acceptor.accept(&ListenerProtocol::Amqp, Transport::Tcp(socket), peer);
    });
    let mut client = Wire::try_open(address).expect("the client logs in");
    client.call(qos(1));
    client.call(consume(STREAM, "before"));
    node.unregister_replica();
    let text = "PRECONDITION_FAILED - queue 'events' in vhost '/' has no replica on this node; connect to another node";
    client.send(consume(STREAM, "after")).fails_with(406, text, (60, 20));
}

#[test]
fn stream_protocol_reads_report_that_the_stream_is_not_available() {
    let mut node = Fixture::start();
    let assert_reads = |client: &mut StreamClient, subscription: u8, expected: Code| {
        for call in [
            Call::QueryOffset { reference: READER, stream: STREAM },
            Call::QueryPublisherSequence { reference: "writer", stream: STREAM },
            Call::StreamStats { stream: STREAM },
        ] {
            assert_eq!(client.code(&call), expected, "{call:?}");
        }
        let response = client.0.subscribe(subscription, STREAM, OffsetSpec::Next, 1, &[]).expect("a response");
        assert_eq!(response.code, Ok(expected));
    };
    assert_reads(&mut node.client, 0, Code::Ok);
    node.unregister_replica();
    assert_reads(&mut node.client, 1, Code::StreamNotAvailable);
}

#[test]
fn administrative_reads_name_the_stream() {
    let node = Fixture::start();
    let errors = async || {
        let stretch = Stretch { from: admin::OffsetSpec::First, to: None, count: None };
        let mut admin = node.broker.admin();
        vec![
            admin.browse("/", STREAM, &Browse { count: 1, ..Browse::default() }).await.err(),
            admin.stream_page("/", STREAM, stretch).await.err(),
            admin.stream_offsets("/", STREAM).err(),
            admin.stream_tracking("/", STREAM).err(),
            admin.first_timestamp_ms("/", STREAM).await.err(),
            admin.reset_offset("/", STREAM, READER).await.err(),
        ]
    };
    assert_eq!(node.runtime.block_on(errors()), vec![None; 6]);
    node.unregister_replica();
    let error = AdminError::Unavailable("stream 'events' has no replica on this node; use another node".into());
    assert_eq!(node.runtime.block_on(errors()), vec![Some(error); 6]);
}

#[test]
fn the_stream_status_does_not_list_the_node() {
    let node = Fixture::start();
    let replicas = async || node.broker.admin().stream_copies("/", STREAM).await.expect("the stream exists").len();
    assert_eq!(node.runtime.block_on(replicas()), 1);
    node.unregister_replica();
    assert_eq!(node.runtime.block_on(replicas()), 0);
}
