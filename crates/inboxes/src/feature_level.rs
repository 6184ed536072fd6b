//! The feature level: which messages and log entries a node can decode.

/// What a node can decode. Each level includes all lower levels.
///
/// A node closes the link on a message that it cannot decode, and stops at a log entry that it cannot decode. A new message, operation or
/// format is therefore used only when its receivers have the level that introduced it. A release that adds any of them adds one level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeatureLevel(pub u8);

impl FeatureLevel {
    /// The first release with clustering. Also assumed for a node whose level is unknown.
    pub const BASE: Self = Self(0);
    /// Streams, AMQP 1.0 messages and [`queue::Op::Pick`].
    pub const STREAMS: Self = Self(1);
    /// Annotations that consumers add to messages, and activity notifications for single active consumers.
    pub const ANNOTATIONS: Self = Self(2);
    /// Feature levels are announced as numbers. Covers all messages and operations that the same release added.
    pub const NEGOTIATED: Self = Self(3);
    /// [`queue::Op::Restore`], and stream records with restored chunks and publishing IDs.
    pub const RESTORE: Self = Self(4);
    /// Five voters by default, zones, chosen leaders, incremental catch-up, requests for queue messages, and hash exchanges that map
    /// keys as RabbitMQ does.
    pub const LARGE_CLUSTERS: Self = Self(5);
    /// MQTT sessions, wills and retained messages in the metadata.
    pub const MQTT: Self = Self(6);
    /// Queue arguments and policies with durations of 2^32 milliseconds or more.
    pub const LONG_DURATIONS: Self = Self(7);
    /// Clock requests and reports.
    pub const CLOCKS: Self = Self(8);
    /// Policies that skip the queue types that lack one of their keys. Also the arguments, policy values, patterns and shovel keys that
    /// RabbitMQ accepts and lower levels reject, the attempts in [`queue::Op::Restore`], and the retained cursors and alias bindings
    /// of MQTT sessions.
    pub const RELAXED_VALIDATION: Self = Self(9);
    /// Message groups, delivery rates, paused and updated queues, actions on delayed messages, and storage limits.
    pub const WORK_QUEUES: Self = Self(10);
    /// [`queue::Op::Identify`], and the users and QoS 2 exchanges of MQTT sessions.
    pub const EXACTLY_ONCE: Self = Self(10);
    /// Removal requests, for nodes that give up a replica of a shard.
    pub const OPTIONAL_REPLICAS: Self = Self(10);
    /// The leader's term in the request that starts a forwarding session.
    pub const SESSION_TERMS: Self = Self(10);
    /// The results of rejections, purges and deletions in the log of a shard.
    pub const BATCH_RESULTS: Self = Self(11);
    /// Stored shard records, added shards, epochs, standbys, shard status messages, and reads through a node without a replica.
    pub const PARTIAL_REPLICATION: Self = Self(12);
    /// The bulk close in [`queue::Op::Detach`].
    pub const BULK_CLOSE: Self = Self(13);
    /// The metadata change that recreates a queue and keeps its bindings.
    pub const RECREATED_QUEUES: Self = Self(14);
    /// The sender's links in its status message. Lower levels ignore them.
    pub const LINK_REPORTS: Self = Self(15);
    /// The mark of an MQTT session that lacks subscriptions after a merge.
    pub const INCOMPLETE_SESSIONS: Self = Self(16);
    /// The former dead letter routes of queues in a metadata snapshot.
    pub const FORMER_ROUTES: Self = Self(17);
    /// The metadata change that readmits a replaced member.
    pub const READMISSION: Self = Self(17);
    /// Exchange state with stamps, which is sent in acknowledged pieces.
    pub const EXCHANGE_STAMPS: Self = Self(18);
    /// Metadata progress and leases in the control class of an inter-node connection.
    pub const LEASE_PRIORITY: Self = Self(19);
    /// Fetch requests for the identities of shared messages.
    pub const SHARED_FETCH: Self = Self(20);
    /// The connections with a full delivery window in the request that starts a forwarding session.
    pub const FULL_WINDOWS: Self = Self(21);
    /// The sender's applied metadata index in forwarded changes.
    pub const FENCED_CHANGES: Self = Self(21);
    /// Conditional changes of users and virtual hosts in the metadata log.
    pub const CONDITIONAL_CHANGES: Self = Self(21);
    /// The node applies the queue argument `x-ignore-message-ttl`.
    pub const IGNORED_TTL: Self = Self(21);
    /// [`queue::Batch::logs_rejections`].
    pub const LOGGED_REJECTIONS: Self = Self(22);
    /// Reads of a remote stream that return the chunk headers too.
    pub const CHUNK_HEADERS: Self = Self(23);
    /// Deliveries that refer to the message of an earlier delivery.
    pub const REPEATED_MESSAGES: Self = Self(24);
    /// The level of this build.
    pub const CURRENT: Self = Self::REPEATED_MESSAGES;
}
