//! The columns that the command line offers for clients, in their order and separated by
//! spaces. A node writes these rows in `clients.rs` and `sessions.rs` of the crate
//! `warren_operations`.

// LEGACY: the rows in `warren_operations::clients` have the lists below as their `COLUMNS`.
pub const CONSUMERS: &str = "queue_name channel_pid consumer_tag ack_required prefetch_count active \
    activity_status arguments";

pub const CONNECTIONS: &str = "pid name node host port peer_host peer_port user vhost state \
    flow_reason realm channels protocol protocol_title container_id auth_mechanism ssl ssl_protocol ssl_key_exchange \
    ssl_cipher ssl_hash peer_cert_subject peer_cert_issuer peer_cert_validity timeout frame_max channel_max \
    client_properties connected_at recv_oct recv_cnt send_oct send_cnt send_pend memory";

pub const CHANNELS: &str = "pid connection name number user realm vhost transactional confirm \
    consumer_count messages_unacknowledged messages_uncommitted acks_uncommitted messages_unconfirmed \
    prefetch_count global_prefetch_count";

pub const SESSIONS: &str = "connection channel_number handle_max next_incoming_id incoming_window \
    next_outgoing_id remote_incoming_window remote_outgoing_window outgoing_unsettled_deliveries incoming_links \
    outgoing_links";

pub const LINKS: &str = "connection channel_number handle link_name direction address \
    delivery_count credit";

pub fn names(columns: &str) -> Vec<String> {
    columns.split(' ').map(str::to_owned).collect()
}
