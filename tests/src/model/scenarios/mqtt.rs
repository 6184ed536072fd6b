//! The scenario of MQTT.

use super::round::Round;
use crate::mqtt::{Connect, Publish};

/// A persistent session keeps every message that was acknowledged to its publisher and not by its subscriber, also across a takeover.
pub(super) fn persistent_session(round: &mut Round<'_>) {
    let (name, topic) = (round.name.clone(), format!("mqtt/{}", round.name));
    let queue = format!("mqtt-subscription-{name}qos1");
    let connect = |connect: Connect, address| {
        let (client, code) = connect.attempt(address);
        assert_eq!(code, 0, "the connection is refused");
        client
    };
    let _replaced = connect(Connect::persistent(&name), round.home.mqtt).subscribed(&topic, 2);
    let mut publisher = connect(Connect::persistent(&format!("{name}-publisher")), round.other.mqtt);
    for qos in [1, 2] {
        round.pause();
        assert_eq!(publisher.publish(&Publish::new(&topic, format!("qos{qos}"), qos)), 0, "the message is refused");
        round.claims.present(&[&queue], vec![format!("qos{qos}")]);
    }
    let mut successor = connect(Connect::persistent(&name), round.other.mqtt);
    successor.peek();
    successor.disconnect();
}
