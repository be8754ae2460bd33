//! A session's phases, its timers and its end.
//!
//! A session ends in three steps: its queues apply what they were sent, they are told that it has
//! ended, and its exclusive queues are deleted.
//!
//! The *shell* is the code that runs a session and does its IO. The *protocol* is the code that
//! translates between the client's wire protocol and the session. A *tick* is a call of the
//! session's timer handler. During a migration, a virtual host moves in from another broker, and
//! the *switch* is the pause in which this cluster takes it over.

use warren_cluster::GroupId;

use super::activity::Activity;
use super::events::Event;
use super::grants::Grants;
use super::{Effect, Refusal, Session};

/// What a client is told when its node stops or drains.
pub(super) const SHUTDOWN_TEXT: &str = "broker forced connection closure with reason 'shutdown'";

/// Maximum wait for each step of a session's end.
pub const LINGER_MS: u64 = 10_000;
/// Interval for checking timeouts while an answer of a queue is outstanding.
pub const TICK_MS: u64 = 300;
/// How soon a batch is sent again after the mailbox or peer link was full.
const RETRY_MS: u64 = 10;
/// After a refused login or malformed input, the connection stays open this long, to slow down
/// password guessing.
const REFUSED_MS: u64 = 3_000;
/// Maximum wait for the client to answer a close, and to read the last output.
const CLOSE_MS: u64 = 10_000;
/// How often the shell checks whether a client that is blocked, or waits for its login, has hung
/// up.
const HANG_UP_POLL_MS: u64 = 1_000;
/// The shortest interval in which heartbeats are checked.
const HEARTBEAT_POLL_MS_MIN: u64 = 250;

/// The stage of a client's connection, from its handshake to its close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Waits for [`Session::log_in`].
    Starting,
    /// The backends check who the client is. Further input waits.
    CheckingLogin,
    /// Waits for [`Session::tune`].
    Tuning,
    /// Waits for [`Session::open`].
    Opening,
    /// Waits for the other nodes' connection counts, because a limit applies. Further input waits.
    CheckingLimits,
    /// The vhost's migration from another broker is in its final switch to this cluster. Further
    /// input waits.
    Switching,
    /// The vhost is still on the broker that it is migrated from, and the shell is logging the
    /// client in there. Further input waits.
    Dialing,
    /// The vhost is still on the broker that it is migrated from, and the shell passes all bytes on
    /// between that broker and the client.
    Relayed,
    /// The virtual host is open, and the client can use channels.
    Running,
    /// The client was told that the broker closes the connection, and has to answer.
    Closing,
    /// Input is discarded and nothing is sent until the socket is closed.
    Refused,
    /// The client has asked to close the connection, and is answered once the session has ended.
    Answering,
    /// The connection is closed, except that the rest of the output is still written.
    Closed {
        /// Whether the output ends with the answer to the client's close.
        by_client: bool,
    },
    /// The socket is closed.
    Lost,
}

impl Phase {
    /// Whether the client's input has to wait in this phase, so that the protocol must not process
    /// it.
    #[inline]
    pub(super) fn holds_input(self) -> bool {
        matches!(
            self,
            Self::CheckingLogin
                | Self::CheckingLimits
                | Self::Switching
                | Self::Dialing
                | Self::Relayed
        )
    }

    /// Whether, in this phase, the protocol must send the client an error when the broker closes
    /// the connection with [`End::Fault`].
    pub fn is_told_of_faults(self) -> bool {
        matches!(
            self,
            Self::Tuning
                | Self::Opening
                | Self::CheckingLimits
                | Self::Switching
                | Self::Dialing
                | Self::Running
        )
    }

    /// The connection's state as listings show it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting | Self::CheckingLogin => "starting",
            Self::Tuning => "tuning",
            Self::Opening | Self::CheckingLimits | Self::Switching | Self::Dialing => "opening",
            Self::Relayed => "relayed",
            Self::Running => "running",
            Self::Closing | Self::Refused | Self::Answering => "closing",
            Self::Closed { .. } | Self::Lost => "closed",
        }
    }
}

/// How a connection ends.
#[derive(Clone, Copy, Debug)]
pub enum End<'a> {
    /// The broker closes the connection because of a fault. A client that has logged in is told,
    /// and has to answer.
    Fault,
    /// The client closes the connection, with this text. [`Event::CloseAnswerDue`] follows.
    ByClient(&'a str),
    /// All further input is discarded, and the socket is closed after a delay.
    Refuse,
    /// All further input is discarded. After a delay, [`Event::CloseAnswerDue`] comes, and the
    /// socket is closed once the protocol's answer is written.
    AnswerLate,
    /// After [`Event::LoginRefused`]: the protocol has told the client, and reads its answer.
    AwaitAnswer,
    /// The socket is closed once the output is written.
    AfterOutput,
    /// The socket is closed without writing the rest of the output.
    HangUp,
}

/// The steps in which a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The end has not begun.
    No,
    /// Waits until the queues have applied what they were sent and the proposed metadata changes
    /// have an outcome.
    Draining {
        until_ms: u64,
    },
    /// Waits until the exclusive queues are deleted.
    Deleting {
        until_ms: u64,
    },
    Done,
}

impl Session {
    #[inline]
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Begins to end the session. [`Event::Ended`] follows, unless it is ending already.
    pub fn end(&mut self, how: End<'_>) {
        match how {
            End::Fault => {
                if matches!(self.phase, Phase::Starting | Phase::CheckingLogin) {
                    self.enter_end(Phase::Refused, Some(REFUSED_MS));
                } else if self.phase.is_told_of_faults() {
                    self.enter_end(Phase::Closing, Some(CLOSE_MS));
                }
            }
            End::ByClient(text) => {
                tracing::info!(
                    peer = %self.endpoints.peer,
                    user = %self.user,
                    vhost = %self.vhost,
                    reply_text = %text,
                    "connection closed by its client"
                );
                self.enter_end(Phase::Answering, None);
            }
            End::Refuse => self.enter_end(Phase::Refused, Some(REFUSED_MS)),
            End::AnswerLate => {
                self.enter_end(Phase::Refused, Some(REFUSED_MS));
                self.login.is_answered_late = true;
            }
            End::AwaitAnswer => self.enter_end(Phase::Closing, Some(REFUSED_MS)),
            End::AfterOutput => self.enter_end(Phase::Closed { by_client: false }, Some(CLOSE_MS)),
            End::HangUp => {
                self.io.output.clear();
                self.enter_end(Phase::Lost, None);
            }
        }
    }

    /// Closes the connection because of this error. A client that has logged in is told through its
    /// protocol, unless it is relayed to another broker.
    pub(super) fn fail(&mut self, refusal: Refusal) {
        match self.phase {
            Phase::Starting | Phase::CheckingLogin => self.end(End::AfterOutput),
            Phase::Relayed => self.relay_end = Some(refusal.text),
            _ => self.events.push_back(Event::Close(refusal)),
        }
    }

    /// Ends the session because the client has closed the socket, or the socket has failed.
    pub fn on_lost(&mut self) {
        if self.phase == Phase::Running {
            let peer = self.endpoints.peer;
            let user = &self.user;
            let vhost = &self.vhost;
            tracing::warn!(%peer, %user, %vhost, "connection lost: its client did not close it");
        }
        self.end(End::HangUp);
    }

    /// Enters one of the closing phases, after which the socket is closed within `within_ms`. The
    /// first call also drops all channels and consumers, and begins to wait for the queues. Each
    /// queue releases the session's messages and consumers later, when it is told that the session
    /// has ended.
    fn enter_end(&mut self, phase: Phase, within_ms: Option<u64>) {
        let was_open = self.phase == Phase::Running;
        self.phase = phase;
        self.deadline_ms = within_ms.map(|within_ms| self.now_ms + within_ms);
        if self.ending != Ending::No {
            return;
        }

        let until_ms = self.now_ms + LINGER_MS;
        self.ending = Ending::Draining { until_ms };
        self.queues.await_settlements(self.now_ms);

        for consumer in std::mem::take(&mut self.consumers).values_mut() {
            self.note_consumer_end(consumer);
        }
        self.memory.consumers = 0;
        for ledger in std::mem::take(&mut self.ledgers).by_number.into_values() {
            self.note(|| Activity::ChannelClosed(ledger.channel.number));
            self.tally.end_channel(ledger.tally);
        }
        if was_open {
            self.note(|| Activity::Closed);
        }

        // The session no longer waits for anything, and no longer counts for any limit.
        self.operations.clear();
        self.counted = None;
        self.login.expires_ms = None;
        self.renewal = None;
        self.permissions.grants = Grants::default();
        self.io.awaits_lease = false;

        self.events.push_front(Event::Ended);
    }

    /// Whether the queues have applied all commands, and all proposed metadata changes have an
    /// outcome.
    pub fn is_drained(&self) -> bool {
        self.queues.is_all_applied() && self.submitted == 0 && !self.has_deferred_publishes()
    }

    /// Takes the next step of the session's end if the previous step is done or has taken too long.
    pub(super) fn continue_ending(&mut self) {
        match self.ending {
            Ending::Draining { until_ms } if self.is_drained() || self.now_ms >= until_ms => {
                self.leave_queues();
            }
            Ending::Deleting { until_ms } if self.now_ms >= until_ms => self.on_exclusive_deleted(),
            _ => {}
        }
    }

    /// Tells the queues that the session has ended, and begins to delete its exclusive queues.
    fn leave_queues(&mut self) {
        if !self.is_drained() {
            tracing::warn!(
                peer = %self.endpoints.peer,
                "a connection ended before its queues had applied everything"
            );
        }
        self.history_reads.clear();

        let mut groups: Vec<GroupId> = self.queues.groups().collect();
        groups.sort_unstable();
        if !groups.is_empty() {
            self.effects.push(Effect::EndSession(groups));
        }

        let until_ms = self.now_ms + LINGER_MS;
        self.ending = Ending::Deleting { until_ms };
        if self.owns_exclusive {
            self.effects.push(Effect::EndExclusive);
        } else {
            self.on_exclusive_deleted();
        }
    }

    /// Completes the session's end, once its exclusive queues are deleted or the wait for that is
    /// over. A client that has closed the connection is answered now.
    pub(super) fn on_exclusive_deleted(&mut self) {
        let Ending::Deleting { .. } = self.ending else {
            return;
        };
        self.ending = Ending::Done;
        if self.phase == Phase::Answering {
            self.events.push_back(Event::CloseAnswerDue);
            self.enter_end(Phase::Closed { by_client: true }, Some(CLOSE_MS));
        }
    }

    /// Whether the shell can stop: everything is written and the session has ended.
    pub fn is_over(&self) -> bool {
        let is_written = matches!(self.phase, Phase::Closed { .. }) && self.io.output.is_empty();
        self.ending == Ending::Done && (is_written || self.phase == Phase::Lost)
    }

    /// Whether the shell must check for a client that has hung up, although it does not read the
    /// socket at present.
    pub fn watches_for_hang_up(&self) -> bool {
        self.is_blocked() || self.phase == Phase::CheckingLogin
    }

    /// Handles timeouts and heartbeats, and sends lost batches again.
    pub fn on_tick(&mut self) {
        let now_ms = self.now_ms;
        self.with_notices(|session, notices| {
            session
                .queues
                .tick(now_ms, session.limits.publish_timeout_ms, notices);
            session.time_out_history_reads(notices);
        });
        self.time_out_requesters();
        if self.io.awaits_lease && !self.must_await_lease() {
            self.io.awaits_lease = false;
            self.repeat_undecided();
        }

        let active_ms = self.last_alive_ms().max(self.io.written_ms);
        if now_ms >= active_ms + TICK_MS {
            self.shrink();
        }

        if self
            .deadline_ms
            .is_some_and(|deadline_ms| now_ms >= deadline_ms)
        {
            self.on_deadline();
        } else if self.phase == Phase::Switching {
            self.try_open(&self.vhost.clone());
        } else if self.phase == Phase::Running {
            self.ping_if_late();
            self.check_heartbeats();
        }
    }

    /// Ends a connection whose handshake or close has not finished in time, or whose delay after a
    /// refusal is over.
    fn on_deadline(&mut self) {
        if self.ending == Ending::No {
            let peer = self.endpoints.peer;
            tracing::warn!(%peer, state = self.phase.name(), "handshake timed out");
        }
        let is_answer_due = std::mem::take(&mut self.login.is_answered_late);
        if is_answer_due && self.phase == Phase::Refused {
            self.events.push_back(Event::CloseAnswerDue);
            self.end(End::AfterOutput);
        } else {
            self.end(End::HangUp);
        }
    }

    /// Tells the protocol if the client has missed two heartbeats, or has to be sent one.
    fn check_heartbeats(&mut self) {
        let heartbeat_ms = self.io.heartbeat_ms;
        if heartbeat_ms > 0 && self.now_ms >= self.last_alive_ms() + 2 * heartbeat_ms {
            tracing::warn!(peer = %self.endpoints.peer, "missed heartbeats from the client");
            self.events.push_back(Event::Silent);
            return;
        }

        if self.io.client_heartbeat_ms == 0 {
            return;
        }
        let mut interval_ms = self.io.client_heartbeat_ms / 2;
        if self.is_blocked() {
            // A blocked client that has hung up with data still unsent is only noticed when it is
            // written to.
            interval_ms = interval_ms.min(HANG_UP_POLL_MS);
        }
        if self.now_ms >= self.io.sent_ms + interval_ms && self.io.output.is_empty() {
            // The heartbeat precedes this tick's timeouts, one of which may close the connection.
            self.events.push_front(Event::HeartbeatDue);
            self.io.sent_ms = self.now_ms;
        }
    }

    /// When [`Session::on_tick`] has to be called next: the earliest of all the session's timers.
    pub(super) fn next_tick_ms(&self) -> Option<u64> {
        let after = |applies: bool, delay_ms: u64| applies.then_some(self.now_ms + delay_ms);
        let ending_ms = match self.ending {
            Ending::Draining { until_ms } | Ending::Deleting { until_ms } => Some(until_ms),
            Ending::No | Ending::Done => None,
        };
        let polls_metadata = self.awaits_metadata() || self.phase == Phase::Switching;
        // Other connections change the node's use of memory without telling this one.
        let polls_memory =
            self.unread_bytes() > 0 || self.memory.buffers.exceeded_limit().is_some();

        let timers = [
            self.deadline_ms,
            ending_ms,
            self.requester_deadline_ms,
            after(self.queues.has_unsent(), RETRY_MS),
            after(self.queues.needs_tick(), self.queue_tick_interval_ms()),
            self.heartbeat_check_ms(self.io.heartbeat_ms),
            self.heartbeat_check_ms(self.io.client_heartbeat_ms),
            self.heartbeat_timeout_ms(),
            self.expiry_check_ms(),
            self.next_review_ms(),
            after(self.watches_for_hang_up(), HANG_UP_POLL_MS),
            polls_metadata.then(|| self.now_ms + self.metadata_poll_ms()),
            after(polls_memory, TICK_MS),
            self.tally.pace.next_check_ms(),
            self.memory.back_pressure.next_update_ms(),
            self.replies_in_transit.next_update_ms(self.now_ms),
        ];
        timers.into_iter().flatten().min()
    }

    /// How often timeouts are checked while an answer of a queue is outstanding.
    fn queue_tick_interval_ms(&self) -> u64 {
        if self.permissions.device.is_none() {
            return TICK_MS;
        }
        // Clients with a client id, as in MQTT, back off while they wait. There can be so many that
        // their ticks alone could keep the node from answering them.
        match self.queues.silent_ticks {
            0 => TICK_MS,
            1 => 4 * TICK_MS,
            _ => 16 * TICK_MS,
        }
    }

    /// When heartbeats with this interval are checked next; `None` if they are off.
    fn heartbeat_check_ms(&self, interval_ms: u64) -> Option<u64> {
        if self.phase != Phase::Running || interval_ms == 0 {
            return None;
        }
        Some(self.now_ms + (interval_ms / 4).max(HEARTBEAT_POLL_MS_MIN))
    }

    /// When the client will have missed two heartbeats; `None` if it need not send any.
    fn heartbeat_timeout_ms(&self) -> Option<u64> {
        if self.phase != Phase::Running || self.io.heartbeat_ms == 0 {
            return None;
        }
        Some(self.last_alive_ms() + 2 * self.io.heartbeat_ms)
    }
}
