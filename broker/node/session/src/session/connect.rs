//! Runs all steps from the login to the open channel, for protocols that use one channel and whose
//! clients cannot be relayed to another broker during a migration.
//!
//! ```text
//!   log in ── tune ── the vhost is not moving in ── open it ── open the channel ── Event::Connected
//! ```
//!
//! The protocol calls [`Session::connect`] once, and the session itself handles the events of the
//! steps in between.
//!
//! The two AMQP protocols call [`Session::log_in`], [`Session::set_heartbeats`] and
//! [`Session::open_vhost`] instead. They exchange frames with the client between those steps, their
//! clients open channels themselves, and a migration does not refuse them here.

use warren_machines::auth::{ClaimedIdentity, IdentifiedClient};

use super::{Event, Reason, Refusal, Session};

/// What a client asks for when it connects.
pub struct ConnectRequest {
    /// `None` if the protocol has called [`Session::log_in`] and [`Session::set_heartbeats`]
    /// already.
    pub login: Option<ClientLogin>,
    /// The name of the virtual host to open.
    pub vhost: String,
    /// The number under which listings show the session's only channel. That channel has confirms.
    pub channel_number: u16,
    /// The words for the protocol's clients, such as `STOMP clients`, in the error text with which
    /// they are refused during a migration.
    pub clients_label: &'static str,
}

/// Who a client claims to be, and the heartbeats that it has agreed on.
pub struct ClientLogin {
    /// The credentials to check.
    pub identity: ClaimedIdentity,
    /// Set if the client has a client id, as in MQTT. Logins and topic permissions may depend on
    /// that id.
    pub device: Option<IdentifiedClient>,
    /// The interval in which the broker expects to hear from the client; 0: never.
    pub incoming_heartbeat_ms: u64,
    /// The interval in which the client expects to hear from the broker; 0: never.
    pub outgoing_heartbeat_ms: u64,
}

/// What the remaining steps of a [`ConnectRequest`] need.
pub(super) struct PendingConnect {
    vhost: String,
    channel_number: u16,
    clients_label: &'static str,
    /// The intervals of the [`ClientLogin`], which take effect once the login has succeeded.
    incoming_heartbeat_ms: u64,
    outgoing_heartbeat_ms: u64,
}

impl Session {
    /// Logs the client in, and opens its virtual host and its only channel.
    ///
    /// [`Event::Connected`] follows, unless the login fails as described at [`Session::log_in`], or
    /// the session ends first.
    ///
    /// # Panics
    ///
    /// Without a login in the request, unless the phase is [`Opening`](super::Phase::Opening).
    pub fn connect(&mut self, request: ConnectRequest) {
        let mut pending = Box::new(PendingConnect {
            vhost: request.vhost,
            channel_number: request.channel_number,
            clients_label: request.clients_label,
            incoming_heartbeat_ms: 0,
            outgoing_heartbeat_ms: 0,
        });
        let Some(login) = request.login else {
            self.open_unless_migrating(pending);
            return;
        };

        pending.incoming_heartbeat_ms = login.incoming_heartbeat_ms;
        pending.outgoing_heartbeat_ms = login.outgoing_heartbeat_ms;
        self.pending_connect = Some(pending);
        if let Some(device) = login.device {
            self.identify_client(device);
        }
        self.log_in(Ok(login.identity));
    }

    /// Takes the next step of a pending [`Session::connect`], if `event` is the result of the
    /// previous step. Returns the event to pass to the protocol, if there is one.
    #[cold]
    pub(super) fn continue_connect(&mut self, event: Event) -> Option<Event> {
        let Some(pending) = self.pending_connect.take() else {
            return Some(event);
        };
        match event {
            Event::LoggedIn { .. } => {
                self.set_heartbeats(pending.incoming_heartbeat_ms, pending.outgoing_heartbeat_ms);
                self.open_unless_migrating(pending);
                None
            }
            Event::VhostOpened(Ok(())) => match self.open_channel(pending.channel_number, true) {
                Ok(_) => {
                    self.pending_connect = Some(pending);
                    None
                }
                Err(refusal) => Some(Event::Connected(Err(refusal))),
            },
            Event::VhostOpened(Err(refusal)) | Event::RequestAnswered(_, Err(refusal)) => {
                Some(Event::Connected(Err(refusal)))
            }
            Event::RequestAnswered(channel, Ok(_)) => Some(Event::Connected(Ok(channel))),
            // No step may follow the session's end, which a refused login also causes.
            Event::Ended => Some(event),
            _ => {
                self.pending_connect = Some(pending);
                Some(event)
            }
        }
    }

    /// Opens the virtual host, or refuses the client if the virtual host is still being migrated
    /// from another broker.
    fn open_unless_migrating(&mut self, pending: Box<PendingConnect>) {
        let vhost = &pending.vhost;
        if self.catalog().migration_stage(vhost).is_served_here() {
            self.open_vhost(vhost);
            self.pending_connect = Some(pending);
            return;
        }

        let text = format!(
            "vhost '{vhost}' is moving in from another broker, and {} are not relayed",
            pending.clients_label
        );
        // Protocols report this reason as "unavailable", so that the client tries again later.
        let refusal = Refusal::new(Reason::InternalError, text);
        self.pending_events
            .push_back(Event::Connected(Err(refusal)));
    }
}
