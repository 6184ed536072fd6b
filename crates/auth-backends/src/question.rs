//! What backends are asked about users that are logged in.

use std::net::IpAddr;

/// A right on a queue or an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Permission {
    /// To declare and delete it.
    Configure,
    /// To publish to it, or bind to it.
    Write,
    /// To get messages from it, or bind it to something.
    Read,
}

impl Permission {
    /// Its name in RabbitMQ's guides.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// What a permission is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ResourceKind {
    /// A queue.
    Queue,
    /// An exchange. The default one is called `amq.default`.
    Exchange,
}

impl ResourceKind {
    /// Its name in RabbitMQ's guides.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Exchange => "exchange",
        }
    }
}

/// A question about a user.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Question {
    /// May it open the virtual host?
    Vhost {
        /// Its name.
        vhost: String,
        /// Where the user comes from.
        peer: IpAddr,
    },
    /// May it do that to a queue or an exchange?
    Resource {
        /// The virtual host.
        vhost: String,
        /// Which of the two.
        kind: ResourceKind,
        /// Its name.
        name: String,
        /// What it wants to do.
        permission: Permission,
    },
    /// May it publish with (write) or bind (read) a routing key at an exchange of type topic?
    Topic {
        /// The virtual host.
        vhost: String,
        /// The exchange's name.
        exchange: String,
        /// The routing key.
        routing_key: String,
        /// Write or read.
        permission: Permission,
    },
}

/// A backend's response to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Access is granted.
    Allowed,
    /// Access is denied. The reason is present only if the client may see it.
    Denied(Option<Box<str>>),
}

impl From<bool> for Verdict {
    fn from(is_allowed: bool) -> Self {
        if is_allowed { Self::Allowed } else { Self::Denied(None) }
    }
}
