//! What the configuration says about the stream protocol's clients.

use warren_model::message::bundle::PLAIN_BYTES_MAX;

/// The names of the listeners without and with TLS.
pub(crate) const LISTENERS: [&str; 2] = ["stream", "stream/ssl"];

/// A node's settings for the stream protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The size limit for frames that Tune offers; 0: only the size of a message is limited.
    pub frame_max: u32,
    /// The size limit for frames until the virtual host is open.
    pub initial_frame_max: u32,
    /// The heartbeat interval that Tune offers, in seconds; 0: none.
    pub heartbeat_s: u16,
    /// The most partitions of a new super stream.
    pub partitions_max: usize,
    /// The size limit for a sub-entry without its compression.
    pub sub_entry_bytes_max: usize,
    /// The host and the port that this node advertises, without and with TLS.
    pub advertised: [(String, u16); 2],
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            frame_max: 1 << 20,
            initial_frame_max: 8 << 10,
            heartbeat_s: 60,
            partitions_max: 1_000,
            sub_entry_bytes_max: PLAIN_BYTES_MAX,
            advertised: Default::default(),
        }
    }
}
