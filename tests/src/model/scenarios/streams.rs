//! The scenario of the stream protocol.

use super::claims::{Claim, Contents};
use super::round::Round;
use crate::model::member::Endpoint;
use crate::random::fresh_seed;
use crate::stream::StreamClient;
use stream_protocol::request::{Call, OffsetSpec};

/// The name of the publisher, and of the consumer that stores an offset.
const REFERENCE: &str = "scenario";
/// The credit of the final reader. It exceeds the number of chunks in a round's stream.
const CREDIT: u16 = 1000;

fn connect(endpoint: &Endpoint) -> StreamClient {
    StreamClient::connect(endpoint.stream, "guest", "guest").expect("the node accepts a connection")
}

/// A named publisher repeats its messages through another node, and the stream keeps each once. An offset stays stored
/// once a later publish on its connection is confirmed; the protocol does not acknowledge the offset itself.
pub(super) fn deduplication_and_offsets(round: &mut Round<'_>) {
    let stream = round.name.clone();
    let messages = [(1, "1"), (2, "2"), (3, "3"), (4, "4")];
    let mut clients = [round.home, round.other].map(connect);
    clients[0].create(&stream);
    for (client, count) in clients.iter_mut().zip([2, 4]) {
        client.publisher(0, REFERENCE, &stream);
        round.pause();
        client.publish(0, &messages[..count]);
        for (_, body) in &messages[..count] {
            round.claims.add(Claim::Appended { stream: stream.clone(), body: (*body).to_owned() });
        }
    }
    round.pause();
    let (client, offset) = (&mut clients[round.random.below(2) as usize], 2);
    client.store_offset(REFERENCE, &stream, offset);
    client.publish(0, &[(5, "5")]);
    round.claims.add(Claim::Offset { stream, offset });
}

/// Reads a whole stream and its stored offset. A new message marks the end.
pub(super) fn read(endpoint: &Endpoint, stream: &str, contents: &mut Contents) {
    let (mut client, marker, mut bodies) = (connect(endpoint), fresh_seed().to_string(), Vec::new());
    client.publisher(0, "", stream);
    client.publish(0, &[(0, &marker)]);
    client.subscribe(0, stream, OffsetSpec::First, CREDIT, &[]);
    while bodies.last() != Some(&marker) {
        bodies.extend(client.chunk().into_iter().map(|(_, body)| body));
    }
    contents.bodies.insert(stream.to_owned(), bodies);
    let offset = client.number(&Call::QueryOffset { reference: REFERENCE, stream });
    contents.offsets.insert(stream.to_owned(), offset);
}
