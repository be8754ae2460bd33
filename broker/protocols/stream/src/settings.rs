//! What the configuration says about the stream protocol's clients.

use warren_model::message::bundle::DECOMPRESSED_BYTES_MAX;

/// The name of the listener without TLS.
pub(crate) const PLAIN_LISTENER_NAME: &str = "stream";
/// The name of the listener with TLS.
pub(crate) const TLS_LISTENER_NAME: &str = "stream/ssl";

/// A host and a port at which clients can reach a node.
pub type HostAndPort = (String, u16);

/// A node's settings for the stream protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The size limit for frames that Tune offers; 0: only the size of a message is limited.
    pub frame_max: u32,
    /// The size limit for frames until the virtual host is open.
    pub initial_frame_max: u32,
    /// The heartbeat interval that Tune offers, in seconds; 0: none.
    pub heartbeat_s: u16,
    /// The maximum number of partitions of a new super stream.
    pub partitions_max: usize,
    /// The limit for the uncompressed size of a sub-entry, which is a batch of messages under one
    /// publishing id.
    pub sub_entry_bytes_max: usize,
    /// The address that this node advertises to clients without TLS.
    pub advertised_plain: HostAndPort,
    /// The address that this node advertises to clients with TLS.
    pub advertised_tls: HostAndPort,
}

impl Settings {
    /// The address that this node advertises to a client, depending on whether the client uses TLS.
    pub(crate) fn advertised_address(&self, is_encrypted: bool) -> &HostAndPort {
        if is_encrypted {
            &self.advertised_tls
        } else {
            &self.advertised_plain
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            frame_max: 1 << 20,
            initial_frame_max: 8 << 10,
            heartbeat_s: 60,
            partitions_max: 1_000,
            sub_entry_bytes_max: DECOMPRESSED_BYTES_MAX,
            advertised_plain: HostAndPort::default(),
            advertised_tls: HostAndPort::default(),
        }
    }
}
