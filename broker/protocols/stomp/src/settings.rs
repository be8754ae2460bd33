//! What the configuration says about STOMP clients.

/// A node's settings for STOMP clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The virtual host of a client that names none.
    pub vhost: String,
    /// The exchange behind `/topic/`.
    pub topic_exchange: String,
    /// Whether a routing key or queue name in a destination may contain slashes that are not
    /// escaped.
    pub keep_slashes: bool,
    /// Whether a NACK without the header `requeue` requeues.
    pub nack_requeue: bool,
    /// Whether a client without `login` logs in with the name in its certificate.
    pub cert_login: bool,
    /// Whether a client may begin without CONNECT.
    pub implicit_connect: bool,
    /// Whether the header `server` is left out of CONNECTED.
    pub hide_server_info: bool,
    /// The size limit for a frame before the login.
    pub connect_size_max: usize,
    /// The size limit for all later frames.
    pub frame_size_max: usize,
    /// Whether frames are always sent as binary WebSocket messages. Otherwise those that are UTF-8
    /// are text.
    pub websocket_binary: bool,
    /// Whether the credentials in a WebSocket's HTTP request take precedence over those in CONNECT.
    pub websocket_http_login: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            vhost: "/".to_owned(),
            topic_exchange: "amq.topic".to_owned(),
            keep_slashes: false,
            nack_requeue: true,
            cert_login: false,
            implicit_connect: false,
            hide_server_info: false,
            connect_size_max: 64 << 10,
            frame_size_max: 4 << 20,
            websocket_binary: false,
            websocket_http_login: false,
        }
    }
}
