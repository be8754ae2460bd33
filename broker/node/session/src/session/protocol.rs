//! What a protocol implements, and how a shell drives a protocol with its session. The *protocol*
//! is the code that translates between the client's wire protocol and the session. The *shell* is
//! the code that runs a session and does its IO. *Effects* are the actions with IO that the session
//! asks its shell for.
//!
//! The handling of everything that is waiting for a client at one time is a *turn*:
//!
//! ```text
//!   begin the turn ── input and events ── end the turn ── the shell performs effects and writes the output ── flush
//! ```

use bytes::BytesMut;
use warren_directory::statistics::{ClientGauges, SessionReport};

use super::describe::{ConnectionInfo, ProtocolDetails};
use super::events::Event;
use super::memory::ProtocolMemory;
use super::{BatchSender, Session};

/// The names under which a protocol is shown to operators.
#[derive(Debug, PartialEq, Eq)]
pub struct ProtocolName {
    /// The name in metrics, such as `amqp091`.
    pub label: &'static str,
    /// The name in the HTTP API, such as `AMQP 0-9-1`.
    pub title: &'static str,
    /// The version in `list_connections`, as an Erlang term such as `{0,9,1}`.
    pub version: &'static str,
}

/// A pure translation between a client's bytes and its [`Session`], which the protocol holds.
pub trait Protocol: std::any::Any {
    /// The protocol's name, with the version that this client speaks.
    fn name(&self) -> &'static ProtocolName;

    /// The client's session.
    fn session(&self) -> &Session;

    /// The client's session, to make requests or to write output.
    fn session_mut(&mut self) -> &mut Session;

    /// Executes the client's frames by calling [`read_frames`](super::read_frames). Frames that
    /// have to wait stay in `input`.
    fn on_input(&mut self, input: &mut BytesMut);

    /// Tells the client of an event, by writing to [`Session::output_mut`].
    fn on_event(&mut self, event: Event);

    /// Does what the protocol has put off until the current input and events were handled, such as
    /// executing frames that it has held back, for as long as [`Session::may_execute_frames`]
    /// allows.
    fn run_deferred_work(&mut self);

    /// Whether [`Protocol::run_deferred_work`] has more to do at once.
    fn has_deferred_work(&self) -> bool;

    /// Whether the protocol has begun something, such as a request, that later frames must not
    /// overtake. The session leaves those frames in the input and stops reading the socket until
    /// this returns false.
    ///
    /// A protocol with many channels is never busy. It holds the frames of a waiting channel
    /// itself, so that the other channels can go on.
    fn is_busy(&self) -> bool {
        false
    }

    /// Whether a client that has logged in still waits for the cluster before its connection is
    /// ready. A listener admits a limited number of such clients at a time, and leaves further ones
    /// in its backlog.
    fn is_connecting(&self) -> bool {
        false
    }

    /// Whether the protocol has read something that it must finish even if the client has hung up.
    fn has_input_to_finish(&self) -> bool {
        false
    }

    /// Whether operators see the connection's channels, in listings and events.
    fn has_channels(&self) -> bool {
        false
    }

    /// After how many milliseconds the protocol has to be run again even if nothing happens; `None`
    /// if it need not.
    fn poll_interval_ms(&self) -> Option<u64>;

    /// How much of the client's input the protocol keeps, for the node's memory budgets.
    fn memory_usage(&self) -> ProtocolMemory;

    /// What the protocol adds to the connection's listing.
    fn listing_details(&self) -> ProtocolDetails;

    /// What the protocol adds to a channel's statistics: the number of consumers, and their
    /// prefetch limit.
    fn channel_gauges(&self, channel: u16) -> ClientGauges;
}

/// Describes a protocol to a listener: how to recognize its clients, and how to create its state
/// for a connection.
#[derive(Clone, Copy, Debug)]
pub struct ListenerOffer {
    /// The protocol's name until a client has chosen a version.
    pub name: &'static ProtocolName,
    /// A client speaks this protocol if its first bytes begin with one of these prefixes.
    pub header_prefixes: &'static [&'static [u8]],
    /// Creates the protocol's state for a new client.
    pub create: fn(Session) -> Box<dyn Protocol>,
}

impl ListenerOffer {
    /// The number of bytes by which a port chooses among its protocols. A protocol that shares its
    /// port must consume no input until that many have arrived.
    pub const HEADER_LEN: usize = 8;

    /// Returns the index in `offers` of the protocol that a client speaks, or `None` while its
    /// `input` is too short to tell. If no protocol knows the header, the port's first protocol is
    /// chosen to answer it.
    pub fn detect(offers: &[Self], input: &[u8]) -> Option<usize> {
        let header = input.get(..Self::HEADER_LEN)?;
        let index = offers.iter().position(|offer| offer.matches_header(header));
        Some(index.unwrap_or(0))
    }

    fn matches_header(&self, header: &[u8]) -> bool {
        self.header_prefixes
            .iter()
            .any(|prefix| header.starts_with(prefix))
    }
}

/// The methods with which a shell runs a protocol and its session. Before each method returns, it
/// passes all events that the session has produced to the protocol.
pub trait DriveSession: Protocol {
    /// Prepares the session to handle input and events, with the current time and metadata. It may
    /// be called again within a turn. Closes the connection if its login has expired, and otherwise
    /// checks the user's permissions again if that is due.
    fn begin_turn(&mut self, now_ms: u64) {
        self.session_mut().begin_turn(now_ms);
        if self.session().has_token_expired() {
            self.with_session(Session::on_token_expired);
        } else if self.session().is_review_due() {
            self.with_session(Session::begin_permission_review);
        }
    }

    /// Calls a method of the session, such as [`Session::on_event`], and passes the resulting
    /// events to the protocol.
    fn with_session(&mut self, action: impl FnOnce(&mut Session)) {
        action(self.session_mut());
        dispatch_events(self);
    }

    /// Has the protocol execute the frames in `input`, of which `new_bytes` were just read from the
    /// socket.
    fn process_input(&mut self, input: &mut BytesMut, new_bytes: usize) {
        self.session_mut().on_received(new_bytes);

        // The protocol stops at each frame that causes events, and continues after them.
        loop {
            self.on_input(input);
            let event_count = dispatch_events(self);
            if event_count == 0 {
                break;
            }
        }
    }

    /// Finishes the handling of the current input and events: lets the protocol complete its work,
    /// sends the session's batches to the queues, and enforces the limits on memory.
    fn end_turn(&mut self, sender: &mut impl BatchSender) {
        loop {
            self.run_deferred_work();
            let event_count = dispatch_events(self);
            if event_count > 0 {
                continue;
            }

            self.with_session(Session::update_dirty_channels);
            // Sending the last copy of a large message lets the channels go on.
            self.flush(sender);
            let can_continue = self.has_deferred_work() && self.session().may_execute_frames();
            if !can_continue {
                break;
            }
        }

        let buffered = self.memory_usage();
        self.with_session(|session| {
            session.end_turn();
            session.enforce_memory_budgets(buffered);
        });
    }

    /// Sends the session's waiting batches to the queues. The shell calls this after it has written
    /// the output, because writing deliveries may settle them or grant credit.
    fn flush(&mut self, sender: &mut impl BatchSender) {
        self.with_session(|session| session.flush(sender));
    }

    /// Whether the session has left work that can be done now. If so, the shell calls
    /// [`DriveSession::process_input`] again after it has served other clients.
    fn has_unfinished_work(&self) -> bool {
        let can_protocol_work = self.has_deferred_work() && !self.session().has_unfinished_frame();
        can_protocol_work || self.session().can_continue_input()
    }

    /// When [`Session::on_tick`] has to be called next, on the session's clock.
    fn next_tick_at_ms(&self) -> Option<u64> {
        let session = self.session();
        let protocol_ms = self
            .poll_interval_ms()
            .map(|poll_ms| session.now_ms + poll_ms);
        let session_ms = session.next_tick_at_ms();
        [protocol_ms, session_ms].into_iter().flatten().min()
    }

    /// Takes the counters since the last report, for the node's statistics. `None` if a report is
    /// not due yet or nothing has changed.
    fn take_statistics_report(&mut self) -> Option<SessionReport> {
        if !self.session_mut().is_statistics_report_due() {
            return None;
        }

        let channel_numbers = self.session().ledgers.by_channel_number.keys();
        let gauges = channel_numbers
            .map(|number| self.channel_gauges(*number))
            .collect();
        Some(SessionReport {
            protocol: self.name().label,
            ..self.session_mut().take_statistics_report(gauges)
        })
    }

    /// The state of the connection and its channels, for listings.
    fn describe(&self) -> ConnectionInfo {
        self.session().describe(self.name(), self.listing_details())
    }
}

impl<P: Protocol + ?Sized> DriveSession for P {}

/// Passes the session's events to the protocol until none is left, and returns their number. That
/// includes the events of a pending [`Session::connect`], which the session handles itself.
fn dispatch_events<P: Protocol + ?Sized>(protocol: &mut P) -> usize {
    let mut event_count = 0;
    loop {
        let session = protocol.session_mut();
        let Some(event) = session.next_event() else {
            break;
        };
        event_count += 1;

        if session.pending_connect.is_none() {
            protocol.on_event(event);
        } else if let Some(event) = session.continue_connect(event) {
            protocol.on_event(event);
        }
    }

    let session = protocol.session_mut();
    session.permissions.backend_cache.end_client_action();

    // The protocol may have stopped being busy. This function runs after everything that can cause
    // that, so checking here ensures that no waiting frame is forgotten.
    if session.io.next_frame.awaits_protocol && !protocol.is_busy() {
        protocol.session_mut().io.next_frame.awaits_protocol = false;
    }
    event_count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_choose_the_protocol() {
        let offer = |header_prefixes| ListenerOffer {
            name: &ProtocolName {
                label: "",
                title: "",
                version: "",
            },
            header_prefixes,
            create: |_| unreachable!("none is started"),
        };
        let offers = [offer(&[b"first..."]), offer(&[b"second..", b"2nd....."])];
        let chosen = |first: &str| ListenerOffer::detect(&offers, first.as_bytes());
        assert_eq!(chosen("second."), None);
        assert_eq!(chosen("second.."), Some(1));
        assert_eq!(chosen("2nd..... and more"), Some(1));
        assert_eq!(chosen("first..."), Some(0));
        assert_eq!(chosen("unknown!"), Some(0));
    }
}
