//! The state of a channel, for `list_channels` and the HTTP API.

/// A row of `list_channels`. The fields have RabbitMQ's column names where there is one.
#[derive(Clone, Debug)]
pub struct ChannelInfo {
    /// The channel's number on its connection.
    pub number: u16,
    /// Number of consumers.
    pub consumer_count: u32,
    /// Number of delivered messages that the client has not settled.
    pub messages_unacknowledged: u64,
    /// Number of publishes that were not confirmed yet.
    pub messages_unconfirmed: u64,
    /// Whether the channel is in confirm mode.
    pub confirm: bool,
    /// Number of messages and of settlements in the open transaction. `None`: not in transaction mode.
    pub transaction: Option<(u64, u64)>,
    /// Prefetch limit for each consumer that starts from now on; 0: none.
    pub prefetch_count: u16,
    /// Prefetch limit of all consumers together; 0: none.
    pub global_prefetch_count: u16,
    /// Number of received frames that are held until an earlier method is answered.
    pub held_frames: u64,
}
