//! What all channels of a connection share: the client's session and its capabilities.

use bytes::Bytes;
use warren_codec::amqp091::{Method, Table, Value, put_method};
use warren_model::output::Sink as _;
use warren_session::session::publish::Message;
use warren_session::session::{Confirm, Session};

/// Protocol extensions that the client supports, from the client-properties in connection.start-ok.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capabilities {
    /// The client understands a basic.cancel from the broker.
    pub(crate) consumer_cancel_notify: bool,
    /// The client expects connection.close, not just a closed socket, after a failed login.
    pub(crate) authentication_failure_close: bool,
    /// The client understands connection.blocked and connection.unblocked.
    pub(crate) connection_blocked: bool,
}

impl Capabilities {
    pub(crate) fn from_client_properties(properties: &Table) -> Self {
        let Some(Value::Table(capabilities)) = properties.get("capabilities") else {
            return Self::default();
        };
        let has = |name| matches!(capabilities.get(name), Some(Value::Bool(true)));
        Self {
            consumer_cancel_notify: has("consumer_cancel_notify"),
            authentication_failure_close: has("authentication_failure_close"),
            connection_blocked: has("connection.blocked"),
        }
    }
}

/// The state that all channels of a connection share.
pub(crate) struct ConnectionContext {
    pub(crate) session: Session,
    /// The maximum size of a frame in bytes, in both directions.
    pub(crate) frame_max: u32,
    pub(crate) capabilities: Capabilities,
    /// Number of bytes in partly received messages, over all channels.
    pub(crate) partial_message_bytes: usize,
    /// A published message that waits for the authorization backend to decide on its permission,
    /// with its channel's number. No frame is handled meanwhile.
    pub(crate) suspended_publish: Option<(u16, Box<Message<'static>>)>,
    /// Buffer for the body parts of the current message, to save allocations.
    pub(crate) body_parts_buffer: Vec<Bytes>,
    /// A reusable buffer for the confirms that are about to be written.
    pub(crate) confirms_buffer: Vec<Confirm>,
}

impl ConnectionContext {
    pub(crate) fn new(session: Session) -> Self {
        Self {
            frame_max: session.limits().frame_max,
            session,
            capabilities: Capabilities::default(),
            partial_message_bytes: 0,
            suspended_publish: None,
            body_parts_buffer: Vec::new(),
            confirms_buffer: Vec::new(),
        }
    }

    /// Sends a method to the client on this channel.
    pub(crate) fn send_method(&mut self, channel: u16, method: &Method) {
        put_method(self.session.output_mut().buffer(), channel, method);
    }
}
