//! The scenario of STOMP.

use super::round::Round;
use crate::stomp::Stomp;

/// A durable subscription keeps every message that has a receipt and is not acknowledged.
pub(super) fn durable_subscription(round: &mut Round<'_>) {
    let name = round.name.clone();
    let topic = format!("/topic/stomp.{name}");
    let [mut subscriber, mut publisher] =
        [round.home, round.other].map(|node| Stomp::connect(node.stomp).logged_in(""));
    let options = format!("x-queue-name:{name}\ndurable:true\nauto-delete:false\nack:client-individual");
    subscriber.call("SUBSCRIBE", &format!("id:s\ndestination:{topic}\n{options}"));
    publisher.publish(&topic, "acknowledged");
    round.pause();
    publisher.publish(&topic, "sent");
    round.claims.present(&[&name], vec!["sent".to_owned()]);
    publisher.call("BEGIN", "transaction:t").send("SEND", &format!("destination:{topic}\ntransaction:t"), "committed");
    round.pause();
    publisher.call("COMMIT", "transaction:t");
    round.claims.present(&[&name], vec!["committed".to_owned()]);
    let first = subscriber.message();
    assert_eq!(first.text(), "acknowledged");
    subscriber.send("ACK", &first.id(), "").disconnect();
}
