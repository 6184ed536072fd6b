//! What an operator can set of the stream protocol, with RabbitMQ's defaults.

/// Settings of the stream protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamSettings {
    /// Where clients are told to connect; `None`: the node's host.
    pub advertised_host: Option<String>,
    /// The same, for clients with TLS.
    pub advertised_tls_host: Option<String>,
    /// On which port clients are told to connect; `None`: where the node listens.
    pub advertised_port: Option<u16>,
    /// The same, for clients with TLS.
    pub advertised_tls_port: Option<u16>,
    /// Largest frame in bytes.
    pub frame_max: u32,
    /// Largest frame of a client that has not opened a virtual host, in bytes.
    pub initial_frame_max: u32,
    /// Proposed heartbeat interval in seconds; 0 is off.
    pub heartbeat_secs: u32,
    /// Most connections; `None`: as many as there is room for.
    pub max_connections: Option<usize>,
    /// Most streams of a super stream.
    pub max_partitions: usize,
    /// Largest batch of messages that is published as one entry, in bytes without compression.
    pub max_uncompressed_batch_bytes: u32,
}

impl Default for StreamSettings {
    fn default() -> Self {
        Self {
            advertised_host: None,
            advertised_tls_host: None,
            advertised_port: None,
            advertised_tls_port: None,
            frame_max: 1 << 20,
            initial_frame_max: 8192,
            heartbeat_secs: 60,
            max_connections: None,
            max_partitions: 1000,
            max_uncompressed_batch_bytes: 64 << 20,
        }
    }
}
