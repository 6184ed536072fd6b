//! Addresses: what the source or target of a link stands for.
//!
//! Version 2, since RabbitMQ 4.0. Names are percent-encoded:
//!
//! | address | as a target | as a source |
//! |---|---|---|
//! | `/queues/:queue` | to this queue | from this queue |
//! | `/exchanges/:exchange/:routing-key` | to this exchange with this key | |
//! | `/exchanges/:exchange` | the same with an empty key | |
//! | none | each message says in its field `to` where it goes | |
//!
//! Version 1, of all versions before:
//!
//! | address | as a target | as a source |
//! |---|---|---|
//! | `/queue/:queue`, `:queue` | to this queue, which is declared | from this queue, which is declared |
//! | `/amq/queue/:queue` | to this queue, which must be there | the same |
//! | `/exchange/:exchange/:key` | to this exchange with this key | from a new queue that is bound so |
//! | `/exchange/:exchange`, `/queue` | to this exchange (the default one), with the subject of each message as its key | |
//! | `/topic/:key` | to `amq.topic` with this key | from a new queue that is bound so |

use std::borrow::Cow;

use text_input::percent;

/// Where messages go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The exchange.
    pub exchange: String,
    /// The routing key; `None`: that is the subject of each message.
    pub routing_key: Option<String>,
    /// The queue, where the address names one.
    pub queue: Option<Queue>,
}

/// A queue that an address names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    /// Its name.
    pub name: String,
    /// It is declared if it is not there.
    pub is_declared: bool,
}

/// Where messages come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// From a queue.
    Queue(Queue),
    /// From a new queue that is bound to this exchange with this key.
    Binding {
        /// The exchange.
        exchange: String,
        /// The binding key.
        key: String,
    },
}

/// Whether an address is one of version 2.
#[must_use]
pub fn is_version_2(address: &str) -> bool {
    address.starts_with("/queues/") || address.starts_with("/exchanges/")
}

/// A target of version 2. `None`: it is no address.
#[must_use]
pub fn target(address: &str) -> Option<Target> {
    if let Some(queue) = address.strip_prefix("/queues/") {
        let queue = decode(queue).filter(|queue| !queue.is_empty())?.into_owned();
        let target = Some(Queue { name: queue.clone(), is_declared: false });
        return Some(Target { exchange: String::new(), routing_key: Some(queue), queue: target });
    }
    let mut parts = address.strip_prefix("/exchanges/")?.split('/');
    let exchange = parts.next().filter(|name| !name.is_empty() && *name != "amq.default")?;
    let key = parts.next().unwrap_or_default();
    let is_whole = parts.next().is_none();
    let (exchange, key) = (decode(exchange)?.into_owned(), decode(key)?.into_owned());
    is_whole.then_some(Target { exchange, routing_key: Some(key), queue: None })
}

/// The queue that a source of version 2 names. `None`: it is no address.
#[must_use]
pub fn source_queue(address: &str) -> Option<Cow<'_, str>> {
    decode(address.strip_prefix("/queues/")?)
}

/// The address of a queue.
#[must_use]
pub fn of_queue(queue: &str) -> String {
    format!("/queues/{}", encode(queue))
}

/// What an address of version 1 names, before it is known which end of a link it is for.
enum Old {
    Queue(Option<Queue>),
    Exchange(String, Option<String>),
}

fn old(address: &str) -> Option<Old> {
    let queue = |name: &str, is_declared| {
        let name = percent::decode_lossy(name).into_owned();
        (!name.is_empty()).then_some(Old::Queue(Some(Queue { name, is_declared })))
    };
    let Some(path) = address.strip_prefix('/') else {
        return if address.contains('/') { None } else { queue(address, true) };
    };
    let parts: Vec<&str> = path.splitn(5, '/').collect();
    match *parts.as_slice() {
        ["queue"] => Some(Old::Queue(None)),
        ["queue", name] => queue(name, true),
        ["amq", "queue", name] => queue(name, false),
        ["topic", key] if !key.is_empty() => {
            Some(Old::Exchange("amq.topic".to_owned(), Some(percent::decode_lossy(key).into_owned())))
        }
        ["exchange", name] if !name.is_empty() => Some(Old::Exchange(percent::decode_lossy(name).into_owned(), None)),
        ["exchange", name, key] if !name.is_empty() => {
            Some(Old::Exchange(percent::decode_lossy(name).into_owned(), Some(percent::decode_lossy(key).into_owned())))
        }
        _ => None,
    }
}

/// A target of version 1. `None`: it is no address.
#[must_use]
pub fn old_target(address: &str) -> Option<Target> {
    Some(match old(address)? {
        Old::Queue(queue) => {
            Target { exchange: String::new(), routing_key: queue.as_ref().map(|queue| queue.name.clone()), queue }
        }
        Old::Exchange(exchange, key) => {
            Target { exchange, routing_key: key.filter(|key| !key.is_empty()), queue: None }
        }
    })
}

/// A source of version 1. `None`: it is no address.
#[must_use]
pub fn old_source(address: &str) -> Option<Source> {
    match old(address)? {
        Old::Queue(queue) => queue.map(Source::Queue),
        Old::Exchange(exchange, key) => Some(Source::Binding { exchange, key: key.unwrap_or_default() }),
    }
}

/// Percent-encodes a path segment.
#[must_use]
pub fn encode(segment: &str) -> String {
    percent::encode(segment, &percent::RESERVED)
}

/// Decodes a path segment. Returns `None` if it has a character that must be percent-encoded, or is not UTF-8.
#[must_use]
pub fn decode(segment: &str) -> Option<Cow<'_, str>> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"%-._~!$&'()*+,;=:@".contains(&byte);
    percent::decode(segment).filter(|_| segment.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(name: &str, is_declared: bool) -> Option<Queue> {
        Some(Queue { name: name.to_owned(), is_declared })
    }

    fn to(exchange: &str, key: Option<&str>, queue: Option<Queue>) -> Option<Target> {
        Some(Target { exchange: exchange.to_owned(), routing_key: key.map(str::to_owned), queue })
    }

    #[test]
    fn targets_of_version_2() {
        assert_eq!(target("/queues/a%2Fb%20c"), to("", Some("a/b c"), queue("a/b c", false)));
        assert_eq!(target("/exchanges/amq.topic/a.b"), to("amq.topic", Some("a.b"), None));
        assert_eq!(target("/exchanges/x"), to("x", Some(""), None));
        assert_eq!(target("/exchanges/x/%E2%82%AC"), to("x", Some("€"), None));
        for bad in [
            "/queues/",
            "/queues/a b",
            "/queues/a/b",
            "/queues/%4",
            "/queues/%zz",
            "/queues/%ff",
            "/exchanges/",
            "/exchanges//k",
            "/exchanges/amq.default/q",
            "/exchanges/x/a/b",
            "q",
            "",
        ] {
            assert_eq!(target(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_name_comes_back_from_its_address() {
        for name in ["q", "a/b c", "%41", "€", "a+b", ""] {
            assert_eq!(source_queue(&of_queue(name)).as_deref(), Some(name));
        }
        assert_eq!(of_queue("a b/ä"), "/queues/a%20b%2F%C3%A4");
        assert_eq!(source_queue("/exchanges/x"), None);
    }

    #[test]
    fn addresses_of_version_1() {
        assert_eq!(old_target("q"), to("", Some("q"), queue("q", true)));
        assert_eq!(old_target("/queue/q%2F1"), to("", Some("q/1"), queue("q/1", true)));
        assert_eq!(old_target("/amq/queue/q"), to("", Some("q"), queue("q", false)));
        assert_eq!(old_target("/queue"), to("", None, None));
        assert_eq!(old_target("/exchange/x"), to("x", None, None));
        assert_eq!(old_target("/exchange/x/k"), to("x", Some("k"), None));
        assert_eq!(old_target("/topic/a.b"), to("amq.topic", Some("a.b"), None));
        assert_eq!(old_source("/queue/q"), queue("q", true).map(Source::Queue));
        let binding = Source::Binding { exchange: "amq.topic".to_owned(), key: "a.#".to_owned() };
        assert_eq!(old_source("/topic/a.#"), Some(binding));
        for bad in ["", "/", "a/b", "/other/q", "/queue/", "/exchange/", "/topic/", "/exchange/x/a/b", "/amq/q"] {
            assert_eq!((old_target(bad), old_source(bad)), (None, None), "{bad}");
        }
        assert_eq!(old_source("/queue"), None);
    }

    proptest::proptest! {
        #[test]
        fn every_name_has_an_address(name: String) {
            let address = of_queue(&name);
            proptest::prop_assert_eq!(source_queue(&address), Some(name.into()));
        }

        #[test]
        fn any_text_is_read_without_panic(text: String) {
            let _ = (target(&text), source_queue(&text), old_target(&text), old_source(&text));
        }
    }
}
