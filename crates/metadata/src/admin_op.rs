//! The changes of virtual hosts, users, permissions and runtime parameters, and how they are written.
//!
//! Policies, operator policies and limits are runtime parameters, as in RabbitMQ: a component, a name and a JSON value in a virtual host, or
//! in none. The change that carries one of these ([`Change`](crate::op::Change)) names the virtual host it is about; the empty name is none.
//!
//! | kind | | fields |
//! |---|---|---|
//! | 16 | put virtual host | flags (1 protected, 2 has a default queue type), description, default queue type, tags |
//! | 17 | delete virtual host | |
//! | 18 | put user | name, algorithm (0 no password, 1 SHA-256, 2 SHA-512, 3 MD5), base64 of salt and hash, tags |
//! | 19 | delete user | name |
//! | 20 | set permissions | user, configure, write, read |
//! | 21 | clear permissions | user |
//! | 22 | set topic permissions | user, exchange, write, read |
//! | 23 | clear topic permissions | user, flags (1 of one exchange), exchange |
//! | 24 | set parameter | component, name, JSON |
//! | 25 | clear parameter | component, name |
//! | 26 | pause or resume queue | name, flags (1 paused) |
//! | 27 | update queue | name, arguments, previous arguments |
//! | 29 | former dead letter route | queue, flags (1 at least once, 2 has a routing key), exchange, routing key if it has one |
//! | 31 | conditional change | the expected record as kind and fields, or 0; the change as kind and fields |
//!
//! Texts have four bytes of length in front; tags are four bytes of number, then texts.

use amqp::FieldTable;
use amqp::table::encode_table;
use bytes::BytesMut;
use topology::DeadLetterRoute;
use topology::auth::{HashAlgorithm, Password, PasswordHash, Tag};

use crate::op::{Input, OpError, flag};

const PROTECTED: u8 = 1;
const HAS_QUEUE_TYPE: u8 = 2;
const OF_ONE_EXCHANGE: u8 = 1;
const PAUSED: u8 = 1;
const AT_LEAST_ONCE: u8 = 1;
const HAS_ROUTING_KEY: u8 = 2;

/// Lowest kind of these changes.
pub(crate) const FIRST_KIND: u8 = 16;

/// The algorithms by their number, from 1.
const ALGORITHMS: [HashAlgorithm; 3] = [HashAlgorithm::Sha256, HashAlgorithm::Sha512, HashAlgorithm::Md5];

/// What is known of a virtual host beside what is in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VhostInfo {
    /// For people.
    pub description: Box<str>,
    /// Words for people and tools.
    pub tags: Vec<Box<str>>,
    /// The type of queues whose declares name none.
    pub default_queue_type: Option<Box<str>>,
    /// Cannot be deleted before this is taken back.
    pub protected: bool,
}

/// A change of who may do what, of a virtual host as a whole, of a runtime parameter, or of the settings of a queue.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminOp {
    /// Makes the virtual host, or replaces what is known of it.
    PutVhost(VhostInfo),
    /// Removes the virtual host with all that is in it, permissions and parameters included.
    DeleteVhost,
    /// Makes a user, or replaces its password and tags.
    PutUser {
        /// Its name.
        name: Box<str>,
        /// Its salted hash; `None`: cannot log in with a password.
        password: Option<PasswordHash>,
        /// Its tags.
        tags: Vec<Tag>,
    },
    /// Removes a user with its permissions and limits.
    DeleteUser {
        /// Its name.
        name: Box<str>,
    },
    /// Sets a user's three regular expressions in the virtual host.
    SetPermissions {
        /// The user.
        user: Box<str>,
        /// What it may create and delete.
        configure: Box<str>,
        /// What it may write to.
        write: Box<str>,
        /// What it may read from.
        read: Box<str>,
    },
    /// Takes the user's access to the virtual host away.
    ClearPermissions {
        /// The user.
        user: Box<str>,
    },
    /// Limits the routing keys of a user at an exchange.
    SetTopicPermissions {
        /// The user.
        user: Box<str>,
        /// The exchange.
        exchange: Box<str>,
        /// Keys it may publish with.
        write: Box<str>,
        /// Keys it may bind.
        read: Box<str>,
    },
    /// Takes these limits away, of one exchange or of all.
    ClearTopicPermissions {
        /// The user.
        user: Box<str>,
        /// The exchange; `None`: all.
        exchange: Option<Box<str>>,
    },
    /// Sets a runtime parameter.
    SetParameter {
        /// What it belongs to.
        component: Box<str>,
        /// Its name.
        name: Box<str>,
        /// Its value, as JSON.
        value: Box<str>,
    },
    /// Removes a runtime parameter.
    ClearParameter {
        /// What it belongs to.
        component: Box<str>,
        /// Its name.
        name: Box<str>,
    },
    /// Pauses or resumes a queue. It requires `FeatureLevel::WORK_QUEUES`.
    SetQueuePaused {
        /// The name of the queue.
        name: Box<str>,
        /// The new state.
        is_paused: bool,
    },
    /// See [`topology::Topology::update_queue`]. It requires `FeatureLevel::WORK_QUEUES`.
    UpdateQueue {
        /// The name of the queue.
        name: Box<str>,
        /// All arguments after the update.
        arguments: FieldTable,
        /// All arguments before the update.
        previous: FieldTable,
    },
    /// The route that a queue had before its dead letter exchange was removed. Only snapshots have it. It requires
    /// `FeatureLevel::FORMER_ROUTES`.
    FormerRoute {
        /// The name of the queue.
        name: Box<str>,
        /// The route.
        route: DeadLetterRoute,
    },
    /// A change that takes effect only if its user or virtual host is as the requester has read it. It requires
    /// `FeatureLevel::CONDITIONAL_CHANGES`.
    Conditional {
        /// The [record](crate::admin::record) that the requester has read. `None` if there was none.
        expected: Option<Box<Self>>,
        /// [`Self::PutUser`], [`Self::PutVhost`] or [`Self::DeleteVhost`].
        op: Box<Self>,
    },
}

impl AdminOp {
    /// The change without its condition.
    #[must_use]
    pub fn unconditional(&self) -> &Self {
        if let Self::Conditional { op, .. } = self { op } else { self }
    }

    /// Whether it only takes away.
    pub(crate) fn is_removal(&self) -> bool {
        matches!(
            self.unconditional(),
            Self::DeleteVhost
                | Self::DeleteUser { .. }
                | Self::ClearPermissions { .. }
                | Self::ClearTopicPermissions { .. }
                | Self::ClearParameter { .. }
                | Self::SetQueuePaused { is_paused: false, .. }
        )
    }

    pub(crate) fn kind(&self) -> u8 {
        FIRST_KIND
            + match self {
                Self::PutVhost(_) => 0,
                Self::DeleteVhost => 1,
                Self::PutUser { .. } => 2,
                Self::DeleteUser { .. } => 3,
                Self::SetPermissions { .. } => 4,
                Self::ClearPermissions { .. } => 5,
                Self::SetTopicPermissions { .. } => 6,
                Self::ClearTopicPermissions { .. } => 7,
                Self::SetParameter { .. } => 8,
                Self::ClearParameter { .. } => 9,
                Self::SetQueuePaused { .. } => 10,
                Self::UpdateQueue { .. } => 11,
                Self::FormerRoute { .. } => 13,
                Self::Conditional { .. } => 15,
            }
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::PutVhost(info) => {
                let has_type = flag(info.default_queue_type.is_some(), HAS_QUEUE_TYPE);
                out.extend_from_slice(&[flag(info.protected, PROTECTED) | has_type]);
                put_texts(&[&info.description, info.default_queue_type.as_deref().unwrap_or_default()], out);
                put_list(info.tags.iter().map(AsRef::as_ref), out);
            }
            Self::DeleteVhost => {}
            Self::PutUser { name, password, tags } => {
                put_text(name, out);
                out.extend_from_slice(&[password.as_ref().map_or(0, algorithm_number)]);
                put_text(&password.as_ref().map(PasswordHash::to_base64).unwrap_or_default(), out);
                put_list(tags.iter().map(Tag::as_str), out);
            }
            Self::DeleteUser { name } => put_text(name, out),
            Self::SetPermissions { user, configure, write, read } => put_texts(&[user, configure, write, read], out),
            Self::ClearPermissions { user } => put_text(user, out),
            Self::SetTopicPermissions { user, exchange, write, read } => {
                put_texts(&[user, exchange, write, read], out);
            }
            Self::ClearTopicPermissions { user, exchange } => {
                put_text(user, out);
                out.extend_from_slice(&[flag(exchange.is_some(), OF_ONE_EXCHANGE)]);
                put_text(exchange.as_deref().unwrap_or_default(), out);
            }
            Self::SetParameter { component, name, value } => put_texts(&[component, name, value], out),
            Self::ClearParameter { component, name } => put_texts(&[component, name], out),
            Self::SetQueuePaused { name, is_paused } => {
                put_text(name, out);
                out.extend_from_slice(&[flag(*is_paused, PAUSED)]);
            }
            Self::UpdateQueue { name, arguments, previous } => {
                put_text(name, out);
                encode_table(arguments, out);
                encode_table(previous, out);
            }
            Self::FormerRoute { name, route: DeadLetterRoute { exchange, routing_key, is_at_least_once } } => {
                put_text(name, out);
                let has_key = flag(routing_key.is_some(), HAS_ROUTING_KEY);
                out.extend_from_slice(&[flag(*is_at_least_once, AT_LEAST_ONCE) | has_key]);
                std::iter::once(exchange).chain(routing_key).for_each(|text| put_text(text, out));
            }
            Self::Conditional { expected, op } => {
                for part in [expected.as_ref(), Some(op)] {
                    out.extend_from_slice(&[part.map_or(0, |part| part.kind())]);
                    part.into_iter().for_each(|part| part.encode(out));
                }
            }
        }
    }

    /// Reads the fields of a kind from [`FIRST_KIND`] on.
    pub(crate) fn decode(kind: u8, input: &mut Input<'_>) -> Result<Self, OpError> {
        Ok(match kind - FIRST_KIND {
            0 => {
                let flags = input.flags(PROTECTED | HAS_QUEUE_TYPE)?;
                let description = input.text()?;
                let queue_type = input.text()?;
                let default_queue_type = match (flags & HAS_QUEUE_TYPE != 0, queue_type.is_empty()) {
                    (true, _) => Some(queue_type),
                    (false, true) => None,
                    (false, false) => return Err(OpError::Length),
                };
                let protected = flags & PROTECTED != 0;
                Self::PutVhost(VhostInfo { description, tags: input.list()?, default_queue_type, protected })
            }
            1 => Self::DeleteVhost,
            2 => {
                let name = input.text()?;
                let number = input.u8()?;
                let hash = input.text()?;
                let password = decode_password(number, &hash)?;
                let tags = input.list()?.iter().map(|tag| Tag::from(tag.as_ref())).collect();
                Self::PutUser { name, password, tags }
            }
            3 => Self::DeleteUser { name: input.text()? },
            4 => Self::SetPermissions {
                user: input.text()?,
                configure: input.text()?,
                write: input.text()?,
                read: input.text()?,
            },
            5 => Self::ClearPermissions { user: input.text()? },
            6 => Self::SetTopicPermissions {
                user: input.text()?,
                exchange: input.text()?,
                write: input.text()?,
                read: input.text()?,
            },
            7 => {
                let user = input.text()?;
                let of_one = input.flags(OF_ONE_EXCHANGE)? != 0;
                let exchange = input.text()?;
                if !of_one && !exchange.is_empty() {
                    return Err(OpError::Length);
                }
                Self::ClearTopicPermissions { user, exchange: of_one.then_some(exchange) }
            }
            8 => Self::SetParameter { component: input.text()?, name: input.text()?, value: input.text()? },
            9 => Self::ClearParameter { component: input.text()?, name: input.text()? },
            10 => Self::SetQueuePaused { name: input.text()?, is_paused: input.flags(PAUSED)? != 0 },
            11 => Self::UpdateQueue { name: input.text()?, arguments: input.table()?, previous: input.table()? },
            13 => {
                let (name, flags) = (input.text()?, input.flags(AT_LEAST_ONCE | HAS_ROUTING_KEY)?);
                let exchange = input.text()?;
                let routing_key = (flags & HAS_ROUTING_KEY != 0).then(|| input.text()).transpose()?;
                let is_at_least_once = flags & AT_LEAST_ONCE != 0;
                Self::FormerRoute { name, route: DeadLetterRoute { exchange, routing_key, is_at_least_once } }
            }
            15 => {
                let expected = Self::decode_part(input)?;
                Self::Conditional { expected, op: Self::decode_part(input)?.ok_or(OpError::Length)? }
            }
            _ => return Err(OpError::Unknown { what: "change type", value: kind }),
        })
    }

    /// Reads a part of [`Self::Conditional`]. Only the first three kinds can occur, so conditions do not nest.
    fn decode_part(input: &mut Input<'_>) -> Result<Option<Box<Self>>, OpError> {
        match input.u8()? {
            0 => Ok(None),
            kind if (FIRST_KIND..FIRST_KIND + 3).contains(&kind) => Ok(Some(Box::new(Self::decode(kind, input)?))),
            value => Err(OpError::Unknown { what: "conditional change type", value }),
        }
    }
}

fn algorithm_number(hash: &PasswordHash) -> u8 {
    let at = ALGORITHMS.iter().position(|known| *known == hash.algorithm()).expect("all algorithms have a number");
    u8::try_from(at + 1).expect("the algorithm count is small")
}

fn decode_password(number: u8, hash: &str) -> Result<Option<PasswordHash>, OpError> {
    let Some(place) = usize::from(number).checked_sub(1) else {
        return if hash.is_empty() { Ok(None) } else { Err(OpError::Password) };
    };
    let unknown = OpError::Unknown { what: "hash algorithm", value: number };
    let algorithm = ALGORITHMS.get(place).copied().ok_or(unknown)?;
    let decoded = PasswordHash::new(Password::Hash { base64: hash, algorithm }).map_err(|_| OpError::Password)?;
    decoded.map(Some).ok_or(OpError::Password)
}

fn put_text(text: &str, out: &mut BytesMut) {
    let length = u32::try_from(text.len()).expect("texts are bounded before they become changes");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

fn put_texts(texts: &[&str], out: &mut BytesMut) {
    texts.iter().for_each(|text| put_text(text, out));
}

fn put_list<'a>(texts: impl ExactSizeIterator<Item = &'a str>, out: &mut BytesMut) {
    let number = u32::try_from(texts.len()).expect("lists are bounded before they become changes");
    out.extend_from_slice(&number.to_le_bytes());
    texts.for_each(|text| put_text(text, out));
}

impl Input<'_> {
    /// A text with four bytes of length in front.
    fn text(&mut self) -> Result<Box<str>, OpError> {
        let length = self.u32()?;
        crate::op::text(self.take(length as usize)?)
    }

    /// A list of texts. Grows with what is read, whatever number stands in front.
    fn list(&mut self) -> Result<Vec<Box<str>>, OpError> {
        let number = self.u32()?;
        let mut texts = Vec::new();
        for _ in 0..number {
            texts.push(self.text()?);
        }
        Ok(texts)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text() -> impl Strategy<Value = Box<str>> {
        "[a-zä.*^]{0,20}".prop_map(String::into_boxed_str)
    }

    fn password() -> impl Strategy<Value = Option<PasswordHash>> {
        prop_oneof![
            Just(None),
            "[a-z]{1,8}".prop_map(|plain| PasswordHash::new(Password::Plain(&plain)).expect("random bytes")),
        ]
    }

    /// Any change of these kinds.
    pub(crate) fn admin_op() -> impl Strategy<Value = AdminOp> {
        let list = || proptest::collection::vec(text(), 0..3);
        prop_oneof![
            (text(), list(), proptest::option::of(text()), any::<bool>()).prop_map(
                |(description, tags, default_queue_type, protected)| {
                    AdminOp::PutVhost(VhostInfo { description, tags, default_queue_type, protected })
                }
            ),
            Just(AdminOp::DeleteVhost),
            proptest::option::of(text()).prop_map(|name| AdminOp::Conditional {
                expected: name.map(|name| Box::new(AdminOp::PutUser { name, password: None, tags: Vec::new() })),
                op: Box::new(AdminOp::DeleteVhost),
            }),
            (text(), password(), list()).prop_map(|(name, password, tags)| AdminOp::PutUser {
                name,
                password,
                tags: tags.iter().map(|tag| Tag::from(tag.as_ref())).collect()
            }),
            text().prop_map(|name| AdminOp::DeleteUser { name }),
            (text(), text(), text(), text()).prop_map(|(user, configure, write, read)| AdminOp::SetPermissions {
                user,
                configure,
                write,
                read
            }),
            text().prop_map(|user| AdminOp::ClearPermissions { user }),
            (text(), text(), text(), text()).prop_map(|(user, exchange, write, read)| AdminOp::SetTopicPermissions {
                user,
                exchange,
                write,
                read
            }),
            (text(), proptest::option::of(text()))
                .prop_map(|(user, exchange)| AdminOp::ClearTopicPermissions { user, exchange }),
            (text(), text(), text()).prop_map(|(component, name, value)| AdminOp::SetParameter {
                component,
                name,
                value
            }),
            (text(), text()).prop_map(|(component, name)| AdminOp::ClearParameter { component, name }),
            (text(), text(), proptest::option::of(text()), any::<bool>()).prop_map(
                |(name, exchange, routing_key, is_at_least_once)| {
                    AdminOp::FormerRoute { name, route: DeadLetterRoute { exchange, routing_key, is_at_least_once } }
                }
            ),
        ]
    }
}
