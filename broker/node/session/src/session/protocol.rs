//! What a protocol implements, and how a shell drives a protocol with its session.
//!
//! The handling of everything that is waiting for a client at one time is a *turn*:
//!
//! ```text
//!   begin ── receive, act, act ... ── end_turn ── the shell performs effects and writes the output ── flush
//! ```

use bytes::BytesMut;
use warren_directory::statistics::{ClientGauges, SessionReport};

use super::describe::{ConnectionInfo, Details};
use super::events::Event;
use super::memory::Buffered;
use super::{BatchSender, Session};

/// What operators call a protocol.
#[derive(Debug, PartialEq, Eq)]
pub struct Name {
    /// In metrics: `amqp091`.
    pub label: &'static str,
    /// In the HTTP API: `AMQP 0-9-1`.
    pub title: &'static str,
    /// In `list_connections`, as an Erlang term: `{0,9,1}`.
    pub version: &'static str,
}

/// A pure translation between a client's bytes and its [`Session`], which it holds.
pub trait Protocol: std::any::Any {
    fn name(&self) -> &'static Name;

    fn session(&self) -> &Session;

    fn session_mut(&mut self) -> &mut Session;

    /// Turns frames into requests, as long as [`Session::takes_input`] says so. Leaves the rest in
    /// `input`, and returns the number of frames.
    fn on_input(&mut self, input: &mut BytesMut) -> u64;

    /// Tells the client of an event, in [`Session::output_mut`].
    fn on_event(&mut self, event: Event);

    /// Does what it has put off until the turn's end, such as handling held frames while
    /// [`Session::may_work`].
    fn finish_work(&mut self);

    /// Whether [`Protocol::finish_work`] has more to do at once.
    fn has_work(&self) -> bool;

    /// Whether a client that has logged in has yet to finish what it needs the cluster for at its
    /// start. Only so many clients wait at a time, and the rest of a wave stays in the listener's
    /// backlog.
    fn is_connecting(&self) -> bool {
        false
    }

    /// Whether it has read something that it must finish even if the client has hung up.
    fn holds_input(&self) -> bool {
        false
    }

    /// Whether operators see its channels, in listings and events.
    fn has_channels(&self) -> bool {
        false
    }

    /// After how many milliseconds it needs a turn even if nothing happens.
    fn poll_ms(&self) -> Option<u64>;

    /// The client's input that it keeps.
    fn buffered(&self) -> Buffered;

    /// What it adds to the connection's listing.
    fn details(&self) -> Details;

    /// What it adds to a channel's statistics: the number of consumers, and their prefetch limit.
    fn gauges(&self, channel: u16) -> ClientGauges;
}

/// A protocol that a port serves.
#[derive(Clone, Copy, Debug)]
pub struct Offer {
    pub name: &'static Name,
    /// What the first bytes of its clients begin with.
    pub prefixes: &'static [&'static [u8]],
    pub start: fn(Session) -> Box<dyn Protocol>,
}

impl Offer {
    /// A protocol that shares its port must not consume fewer bytes than this at first.
    pub const HEADER_LEN: usize = 8;

    /// The position of the protocol for a client whose input begins with `first`; `None` while that
    /// is too short to tell. The port's first protocol answers a header that none knows.
    pub fn choose(offers: &[Self], first: &[u8]) -> Option<usize> {
        let first = first.get(..Self::HEADER_LEN)?;
        let known = offers.iter().position(|offer| {
            offer
                .prefixes
                .iter()
                .any(|prefix| first.starts_with(prefix))
        });
        Some(known.unwrap_or(0))
    }
}

/// What a shell calls. Each method passes the session's resulting events to the protocol.
pub trait Drive: Protocol {
    /// Begins a turn, or continues it with the current time and metadata. A login that has expired
    /// ends first, and so does what a user may no longer hold.
    fn begin(&mut self, now_ms: u64) {
        self.session_mut().begin_turn(now_ms);
        if self.session().has_expired() {
            self.act(Session::expire);
        } else if self.session().is_review_due() {
            self.act(Session::begin_review);
        }
    }

    /// Tells the session something, such as [`Session::on_event`]. Returns whether that has caused
    /// events.
    fn act(&mut self, act: impl FnOnce(&mut Session)) -> bool {
        act(self.session_mut());
        let mut has_events = false;
        while let Some(event) = self.session_mut().next_event() {
            self.on_event(event);
            has_events = true;
        }
        self.session_mut().permissions.grants.end_step();
        has_events
    }

    /// Handles input from the socket, of which `read` bytes are new.
    fn receive(&mut self, input: &mut BytesMut, read: usize) {
        self.session_mut().on_received(read);
        let mut frames = self.on_input(input);
        while self.act(|_| {}) {
            frames += self.on_input(input);
        }
        self.session_mut().io.traffic.recv_cnt += frames;
    }

    /// Ends a turn: sends its batches to the queues, and enforces the limits on memory.
    fn end_turn(&mut self, sender: &mut impl BatchSender) {
        loop {
            self.finish_work();
            if self.act(|_| {}) {
                continue;
            }
            self.act(Session::finish_channels);
            // Sending the last copy of a large message lets the channels go on.
            self.flush(sender);
            if !(self.has_work() && self.session().may_work()) {
                break;
            }
        }
        let buffered = self.buffered();
        self.act(|session| {
            session.end_turn();
            session.count_memory(buffered);
        });
    }

    /// Sends what was added after the turn's end: writing deliveries may settle them or grant
    /// credit.
    fn flush(&mut self, sender: &mut impl BatchSender) {
        self.act(|session| session.flush(sender));
    }

    /// Whether the last turn has left work. The shell calls [`Drive::receive`] again after other
    /// clients' turns.
    fn has_unfinished_work(&self) -> bool {
        (self.has_work() && !self.session().is_amid_step()) || self.session().can_continue_input()
    }

    /// When [`Session::on_tick`] has to be called next.
    fn next_tick_ms(&self) -> Option<u64> {
        let session = self.session();
        let own = self.poll_ms().map(|poll_ms| session.now_ms + poll_ms);
        own.into_iter().chain(session.next_tick_ms()).min()
    }

    /// The counters since the last report. `None` if a report is not due yet or nothing has
    /// changed.
    fn take_report(&mut self) -> Option<SessionReport> {
        self.session_mut().is_report_due().then(|| {
            let gauges = self
                .session()
                .ledgers
                .by_number
                .keys()
                .map(|number| self.gauges(*number))
                .collect();
            SessionReport {
                protocol: self.name().label,
                ..self.session_mut().take_report(gauges)
            }
        })
    }

    /// The state of the connection and its channels, for listings.
    fn describe(&self) -> ConnectionInfo {
        self.session().describe(self.name(), self.details())
    }
}

impl<P: Protocol + ?Sized> Drive for P {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bytes_choose_the_protocol() {
        let offer = |prefixes| Offer {
            name: &Name {
                label: "",
                title: "",
                version: "",
            },
            prefixes,
            start: |_| unreachable!("none is started"),
        };
        let offers = [offer(&[b"first..."]), offer(&[b"second..", b"2nd....."])];
        let chosen = |first: &str| Offer::choose(&offers, first.as_bytes());
        assert_eq!(chosen("second."), None);
        assert_eq!(chosen("second.."), Some(1));
        assert_eq!(chosen("2nd..... and more"), Some(1));
        assert_eq!(chosen("first..."), Some(0));
        assert_eq!(chosen("unknown!"), Some(0));
    }
}
