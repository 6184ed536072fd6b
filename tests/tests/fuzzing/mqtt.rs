//! Conversations in MQTT.

use warrenmq_tests::mqtt::{Connect, Publish, kind, number_property, packet, sized, string};

use crate::Target;
use crate::exchange::exchange;
use crate::values::{Generator, HEADERS};

/// The UNSUBACK of the last request, in MQTT 3 and in MQTT 5.0.
const ENDS: [&[u8]; 2] = [b"\xb0\x02\xee\xee", b"\xb0\x04\xee\xee"];

fn short(text: &str) -> Vec<u8> {
    string(&text[..text.floor_char_boundary(u16::MAX.into())])
}

fn topic(g: &mut Generator, levels: &[&str]) -> String {
    let topic = (0..=g.below(2)).map(|_| g.word(levels)).collect::<Vec<_>>().join("/");
    topic[..topic.floor_char_boundary(u16::MAX.into())].to_owned()
}

fn name(g: &mut Generator) -> String {
    topic(g, &["a", "a", "a.b", "*", "$x"])
}

fn filter(g: &mut Generator) -> Vec<u8> {
    short(&(g.pick(&["", "", "$share/g/"]).to_owned() + &topic(g, &["a", "+", "#", "a.b"])))
}

fn message_properties(g: &mut Generator) -> Vec<u8> {
    let mut properties = vec![
        vec![1, g.pick(&[0, 1])],
        number_property(2, g.number() as u32),
        [vec![3], short(&g.text())].concat(),
        [vec![8], short(&name(g))].concat(),
        [vec![9], short(&g.text())].concat(),
        vec![35, 0, g.pick(&[1, 2, 16])],
    ];
    properties.retain(|_| g.random.percent(30));
    properties
        .extend(g.table(HEADERS).iter().map(|(name, value)| [vec![38], short(name), short(&value.word())].concat()));
    properties.concat()
}

fn request(g: &mut Generator, version: u8) -> Vec<u8> {
    let id = g.pick(&[1_u16, 2, 3, 49_153]);
    let head = |properties: &[u8]| {
        [id.to_be_bytes().to_vec(), if version == 5 { sized(properties) } else { Vec::new() }].concat()
    };
    match g.below(10) {
        0..=2 => {
            let options = g.pick(&[0, 1, 2]) | if version == 5 { g.pick(&[0, 0, 4, 8, 16, 32]) } else { 0 };
            packet(0x82, &[head(g.pick(&[&[][..], &[11, 7]])), filter(g), vec![options]].concat())
        }
        3 => packet(0xA2, &[head(&[]), filter(g)].concat()),
        4 | 5 => packet(g.pick(&[kind::PUBACK, kind::PUBREC, kind::PUBREL, kind::PUBCOMP]), &id.to_be_bytes()),
        _ => {
            let message = Publish::new(&name(g), g.body(), g.pick(&[0, 1, 2]));
            Publish { id, retain: g.flag(), dup: g.flag(), properties: message_properties(g), ..message }.bytes(version)
        }
    }
}

pub(crate) fn run(g: &mut Generator, target: &Target<'_>) -> bool {
    let (version, client_id) = (g.pick(&[3, 4, 5, 5]), g.pick(&["c0", "c1", ""]));
    let will = g.flag().then(|| (name(g), g.pick(&[0, 1, u32::MAX])));
    let limits = g.pick(&[&[][..], &[33, 0, 1], &[34, 0, 2], &[39, 0, 0, 0, 40]]);
    let properties = [&number_property(17, g.number() as u32)[..], limits].concat();
    let mut packets = vec![Connect { version, clean: g.flag(), properties, will, ..Connect::clean(client_id) }.bytes()];
    for _ in 0..12 {
        let request = request(g, version);
        packets.push(g.corrupt(request));
    }
    packets.push(packet(0xA2, if version == 5 { b"\xee\xee\0\0\x01e" } else { b"\xee\xee\0\x01e" }));
    matches!(exchange(target.mqtt, &packets.concat(), &ENDS)[..], [kind::CONNACK, _, _, 0, ..])
}
