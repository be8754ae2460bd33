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
use warren_proto::record::SessionEnd;

use super::activity::Activity;
use super::events::Event;
use super::permission_cache::PermissionCache;
use super::{Effect, Reason, Refusal, Session};

/// What a client is told when its node stops or drains.
pub(super) const SHUTDOWN_TEXT: &str = "broker forced connection closure with reason 'shutdown'";

/// The maximum wait for each stage of a session's shutdown, such as draining its commands.
pub const SHUTDOWN_STAGE_TIMEOUT_MS: u64 = 10_000;
/// Interval for checking timeouts while an answer of a queue is outstanding.
pub const TICK_INTERVAL_MS: u64 = 300;
/// How soon a batch is sent again after the mailbox or peer link was full.
const SEND_RETRY_DELAY_MS: u64 = 10;
/// After a refused login or malformed input, the connection stays open this long, to slow down
/// password guessing.
const REFUSAL_CLOSE_DELAY_MS: u64 = 3_000;
/// Maximum wait for the client to answer a close, and to read the last output.
const CLOSE_TIMEOUT_MS: u64 = 10_000;
/// How long after a forced close a client may go on sending before it counts as not reading: a round
/// trip between continents.
const FORCED_CLOSE_GRACE_MS: u64 = 250;
/// How often the shell checks whether a client that is blocked, or waits for its login, has hung
/// up.
const HANG_UP_POLL_INTERVAL_MS: u64 = 1_000;
/// The shortest interval in which heartbeats are checked.
const HEARTBEAT_CHECK_INTERVAL_MS_MIN: u64 = 250;

/// The stage of a client's connection, from its handshake to its close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Waits for [`Session::log_in`].
    Starting,
    /// The backends check who the client is. Further input waits.
    CheckingLogin,
    /// Waits for [`Session::set_heartbeats`].
    Tuning,
    /// Waits for [`Session::open_vhost`].
    Opening,
    /// Waits for the other nodes' connection counts, because a limit applies. Further input waits.
    CheckingLimits,
    /// The vhost's migration from another broker is in its final switch to this cluster. Further
    /// input waits.
    AwaitingMigrationSwitch,
    /// The vhost is still on the broker that it is migrated from, and the shell is logging the
    /// client in there. Further input waits.
    DialingOldBroker,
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
    ClosingByClient,
    /// The connection is closed, except that the rest of the output is still written.
    Closed {
        /// Whether the output ends with the answer to the client's close.
        by_client: bool,
    },
    /// The socket is closed.
    Disconnected,
}

impl Phase {
    /// Whether the client's input has to wait in this phase, so that the protocol must not process
    /// it.
    #[inline]
    pub(super) fn pauses_input(self) -> bool {
        matches!(
            self,
            Self::CheckingLogin
                | Self::CheckingLimits
                | Self::AwaitingMigrationSwitch
                | Self::DialingOldBroker
                | Self::Relayed
        )
    }

    /// Whether, in this phase, the protocol must send the client an error when the broker closes
    /// the connection with [`CloseMode::WithError`].
    pub fn reports_errors_to_client(self) -> bool {
        matches!(
            self,
            Self::Tuning
                | Self::Opening
                | Self::CheckingLimits
                | Self::AwaitingMigrationSwitch
                | Self::DialingOldBroker
                | Self::Running
        )
    }

    /// The connection's state as listings show it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting | Self::CheckingLogin => "starting",
            Self::Tuning => "tuning",
            Self::Opening
            | Self::CheckingLimits
            | Self::AwaitingMigrationSwitch
            | Self::DialingOldBroker => "opening",
            Self::Relayed => "relayed",
            Self::Running => "running",
            Self::Closing | Self::Refused | Self::ClosingByClient => "closing",
            Self::Closed { .. } | Self::Disconnected => "closed",
        }
    }
}

/// The ways in which a connection can be closed.
#[derive(Clone, Copy, Debug)]
pub enum CloseMode<'a> {
    /// The broker closes the connection because of an error. A client that has logged in is sent
    /// the error, and has to answer.
    WithError,
    /// The client closes the connection, with this text. [`Event::CloseAnswerDue`] follows.
    ByClient(&'a str),
    /// All further input is discarded, and the socket is closed after a delay.
    Refuse,
    /// All further input is discarded. After a delay, [`Event::CloseAnswerDue`] comes, and the
    /// socket is closed once the protocol's answer is written.
    RefuseAndAnswerLater,
    /// After [`Event::LoginRefused`]: the protocol has told the client, and reads its answer.
    AwaitClientAnswer,
    /// The socket is closed once the output is written.
    AfterOutput,
    /// The socket is closed without writing the rest of the output.
    HangUp,
}

/// The stages in which a session shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShutdownStage {
    /// The shutdown has not begun.
    NotStarted,
    /// Waits until the queues have applied what they were sent and the proposed metadata changes
    /// have an outcome.
    Draining {
        deadline_ms: u64,
    },
    /// Waits until the exclusive queues are deleted.
    DeletingExclusiveQueues {
        deadline_ms: u64,
    },
    Done,
}

impl Session {
    #[inline]
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Begins to close the connection in the given way, and to shut the session down.
    /// [`Event::Ended`] follows, unless the shutdown has begun already.
    pub fn begin_close(&mut self, how: CloseMode<'_>) {
        match how {
            CloseMode::WithError => {
                if matches!(self.phase, Phase::Starting | Phase::CheckingLogin) {
                    self.enter_closing_phase(Phase::Refused, Some(REFUSAL_CLOSE_DELAY_MS));
                } else if self.phase.reports_errors_to_client() {
                    self.enter_closing_phase(Phase::Closing, Some(CLOSE_TIMEOUT_MS));
                }
            }
            CloseMode::ByClient(text) => {
                self.log_connection("connection closed by its client", Some(text));
                self.enter_closing_phase(Phase::ClosingByClient, None);
            }
            CloseMode::Refuse => {
                self.enter_closing_phase(Phase::Refused, Some(REFUSAL_CLOSE_DELAY_MS))
            }
            CloseMode::RefuseAndAnswerLater => {
                self.enter_closing_phase(Phase::Refused, Some(REFUSAL_CLOSE_DELAY_MS));
                self.login.has_delayed_close_answer = true;
            }
            CloseMode::AwaitClientAnswer => {
                self.enter_closing_phase(Phase::Closing, Some(REFUSAL_CLOSE_DELAY_MS))
            }
            CloseMode::AfterOutput => {
                self.enter_closing_phase(Phase::Closed { by_client: false }, Some(CLOSE_TIMEOUT_MS))
            }
            CloseMode::HangUp => {
                self.io.output.clear();
                self.enter_closing_phase(Phase::Disconnected, None);
            }
        }
    }

    /// Closes the connection because of this error. A client that has logged in is told through its
    /// protocol, unless it is relayed to another broker.
    pub(super) fn close_with_error(&mut self, refusal: Refusal) {
        match self.phase {
            Phase::Starting | Phase::CheckingLogin => {
                self.log_notice("a handshake was ended", &refusal.text);
                self.begin_close(CloseMode::AfterOutput);
            }
            Phase::Relayed => self.relay_close_reason = Some(refusal.text),
            _ => {
                // A consumer does read, but may have many deliveries to read before the close.
                let is_forced = matches!(refusal.reason, Reason::Forced | Reason::Shutdown);
                if is_forced && self.consumers.is_empty() {
                    self.forced_close_at_ms.get_or_insert(self.now_ms);
                }
                self.pending_events
                    .push_back(Event::CloseWithError(refusal));
            }
        }
    }

    /// Called for a frame in [`Phase::Closing`] that was not the client's answer to the close.
    ///
    /// Some publishers never read, and reconnect only when a write fails. So the socket is closed if
    /// frames keep coming after a forced close: all that such a client sends meanwhile is lost.
    #[cold]
    pub(super) fn on_frame_ignored_while_closing(&mut self) {
        let is_grace_over = self
            .forced_close_at_ms
            .is_some_and(|began_ms| self.now_ms >= began_ms + FORCED_CLOSE_GRACE_MS);
        if is_grace_over && self.io.output.is_empty() {
            self.begin_close(CloseMode::HangUp);
        }
    }

    /// Ends the session because the client has closed the socket, or the socket has failed.
    pub fn on_connection_lost(&mut self) {
        if self.phase == Phase::Running {
            self.log_error("connection lost", "its client did not close it");
            self.end = SessionEnd::Crashed;
        }
        self.begin_close(CloseMode::HangUp);
    }

    /// Enters one of the closing phases. The socket is closed after `timeout_ms` at the latest;
    /// `None` sets no deadline. The first call also drops all channels and consumers, and begins to
    /// wait for the queues. Each queue releases the session's messages and consumers later, when it
    /// is told that the session has ended.
    fn enter_closing_phase(&mut self, phase: Phase, timeout_ms: Option<u64>) {
        let was_open = self.phase == Phase::Running;
        self.phase = phase;
        self.phase_deadline_ms = timeout_ms.map(|within_ms| self.now_ms + within_ms);
        if self.shutdown_stage != ShutdownStage::NotStarted {
            return;
        }

        let deadline_ms = self.now_ms + SHUTDOWN_STAGE_TIMEOUT_MS;
        self.shutdown_stage = ShutdownStage::Draining { deadline_ms };
        self.queues.enable_eager_settlement_commits(self.now_ms);

        for consumer in std::mem::take(&mut self.consumers).values_mut() {
            self.record_consumer_end(consumer);
        }
        self.memory.consumer_bytes = 0;
        for ledger in std::mem::take(&mut self.ledgers)
            .by_channel_number
            .into_values()
        {
            self.record_activity(|| Activity::ChannelClosed(ledger.channel.number));
            self.statistics.add_closed_channel(ledger.statistics);
        }
        if was_open {
            self.record_activity(|| Activity::ConnectionClosed);
        }

        // The session no longer waits for anything, and no longer counts for any limit.
        self.pending_operations.clear();
        self.connection_count_guard = None;
        self.login.token_expires_at_ms = None;
        self.token_renewal = None;
        self.permissions.backend_cache = PermissionCache::default();
        self.io.awaits_read_lease = false;

        self.pending_events.push_front(Event::Ended);
    }

    /// Whether the queues have applied all commands, and all proposed metadata changes have an
    /// outcome.
    pub fn is_drained(&self) -> bool {
        self.queues.is_all_applied()
            && self.pending_proposal_count == 0
            && !self.has_deferred_publishes()
    }

    /// Moves the session's shutdown to its next stage, if the current stage is done or has timed
    /// out.
    pub(super) fn advance_shutdown(&mut self) {
        match self.shutdown_stage {
            ShutdownStage::Draining { deadline_ms }
                if self.is_drained() || self.now_ms >= deadline_ms =>
            {
                self.leave_queues();
            }
            ShutdownStage::DeletingExclusiveQueues { deadline_ms }
                if self.now_ms >= deadline_ms =>
            {
                self.finish_shutdown()
            }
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
        self.abandon_removals();

        let mut groups: Vec<GroupId> = self.queues.groups().collect();
        groups.sort_unstable();
        if !groups.is_empty() {
            self.effects.push(Effect::EndSession(groups, self.end));
        }

        let deadline_ms = self.now_ms + SHUTDOWN_STAGE_TIMEOUT_MS;
        self.shutdown_stage = ShutdownStage::DeletingExclusiveQueues { deadline_ms };
        if self.has_exclusive_queues {
            self.effects.push(Effect::DeleteExclusiveQueues);
        } else {
            self.finish_shutdown();
        }
    }

    /// Completes the session's end, once its exclusive queues are deleted or the wait for that is
    /// over. A client that has closed the connection is answered now.
    pub(super) fn finish_shutdown(&mut self) {
        let ShutdownStage::DeletingExclusiveQueues { .. } = self.shutdown_stage else {
            return;
        };
        self.shutdown_stage = ShutdownStage::Done;
        if self.phase == Phase::ClosingByClient {
            self.pending_events.push_back(Event::CloseAnswerDue);
            self.enter_closing_phase(Phase::Closed { by_client: true }, Some(CLOSE_TIMEOUT_MS));
        }
    }

    /// Whether the shell can stop: everything is written and the session has ended.
    pub fn is_finished(&self) -> bool {
        let is_written = matches!(self.phase, Phase::Closed { .. }) && self.io.output.is_empty();
        self.shutdown_stage == ShutdownStage::Done
            && (is_written || self.phase == Phase::Disconnected)
    }

    /// Whether the shell must check for a client that has hung up, although it does not read the
    /// socket at present.
    pub fn must_poll_for_hang_up(&self) -> bool {
        self.is_blocked_by_alarm() || self.phase == Phase::CheckingLogin
    }

    /// Handles timeouts and heartbeats, and sends lost batches again.
    pub fn on_tick(&mut self) {
        let now_ms = self.now_ms;
        self.collect_and_handle_notices(|session, notices| {
            session
                .queues
                .tick(now_ms, session.limits.publish_timeout_ms, notices);
            session.time_out_history_reads(notices);
        });
        self.time_out_requester_lookups();
        if self.io.awaits_read_lease && !self.must_await_read_lease() {
            self.io.awaits_read_lease = false;
            self.retry_suspended_actions();
        }

        let active_ms = self.last_alive_at_ms().max(self.io.last_written_at_ms);
        if now_ms >= active_ms + TICK_INTERVAL_MS {
            self.shrink_buffers();
        }

        if self
            .phase_deadline_ms
            .is_some_and(|deadline_ms| now_ms >= deadline_ms)
        {
            self.on_phase_deadline();
        } else if self.phase == Phase::AwaitingMigrationSwitch {
            self.try_open_vhost(&self.vhost.clone());
        } else if self.phase == Phase::Running {
            self.ping_if_heartbeat_late();
            self.check_heartbeats();
        }
    }

    /// Ends a connection whose handshake or close has not finished in time, or whose delay after a
    /// refusal is over.
    fn on_phase_deadline(&mut self) {
        if self.shutdown_stage == ShutdownStage::NotStarted {
            let reason = format!("the connection is in the state {}", self.phase.name());
            self.log_error("handshake timed out", reason);
        }
        let is_answer_due = std::mem::take(&mut self.login.has_delayed_close_answer);
        if is_answer_due && self.phase == Phase::Refused {
            self.pending_events.push_back(Event::CloseAnswerDue);
            self.begin_close(CloseMode::AfterOutput);
        } else {
            self.begin_close(CloseMode::HangUp);
        }
    }

    /// Tells the protocol if the client has missed two heartbeats, or has to be sent one.
    fn check_heartbeats(&mut self) {
        let heartbeat_ms = self.io.incoming_heartbeat_ms;
        if heartbeat_ms > 0 && self.now_ms >= self.last_alive_at_ms() + 2 * heartbeat_ms {
            let reason = format!("it has sent nothing for {} ms", 2 * heartbeat_ms);
            self.log_error("missed heartbeats from the client", reason);
            self.end = SessionEnd::Crashed;
            self.pending_events.push_back(Event::HeartbeatTimeout);
            return;
        }

        if self.io.outgoing_heartbeat_ms == 0 {
            return;
        }
        let mut interval_ms = self.io.outgoing_heartbeat_ms / 2;
        if self.is_blocked_by_alarm() {
            // A blocked client that has hung up with data still unsent is only noticed when it is
            // written to.
            interval_ms = interval_ms.min(HANG_UP_POLL_INTERVAL_MS);
        }
        if self.now_ms >= self.io.last_sent_at_ms + interval_ms && self.io.output.is_empty() {
            // The heartbeat precedes this tick's timeouts, one of which may close the connection.
            self.pending_events.push_front(Event::HeartbeatDue);
            self.io.last_sent_at_ms = self.now_ms;
        }
    }

    /// When [`Session::on_tick`] has to be called next: the earliest of all the session's timers.
    pub(super) fn next_tick_at_ms(&self) -> Option<u64> {
        let time_if = |applies: bool, delay_ms: u64| applies.then_some(self.now_ms + delay_ms);
        let ending_ms = match self.shutdown_stage {
            ShutdownStage::Draining { deadline_ms }
            | ShutdownStage::DeletingExclusiveQueues { deadline_ms } => Some(deadline_ms),
            ShutdownStage::NotStarted | ShutdownStage::Done => None,
        };
        let polls_metadata = self.awaits_metadata() || self.phase == Phase::AwaitingMigrationSwitch;
        // Other connections change the node's use of memory without telling this one.
        let polls_memory = self.unread_bytes() > 0 || self.memory.input.exceeded_limit().is_some();

        let timers = [
            self.phase_deadline_ms,
            ending_ms,
            self.requester_lookup_deadline_ms,
            time_if(self.queues.needs_send_retry(), SEND_RETRY_DELAY_MS),
            time_if(self.queues.needs_tick(), self.queue_tick_interval_ms()),
            self.next_heartbeat_check_at_ms(self.io.incoming_heartbeat_ms),
            self.next_heartbeat_check_at_ms(self.io.outgoing_heartbeat_ms),
            self.heartbeat_deadline_ms(),
            self.next_expiry_check_at_ms(),
            self.next_review_at_ms(),
            time_if(self.must_poll_for_hang_up(), HANG_UP_POLL_INTERVAL_MS),
            polls_metadata.then(|| self.now_ms + self.metadata_poll_interval_ms()),
            time_if(polls_memory, TICK_INTERVAL_MS),
            self.statistics.throttle.next_check_at_ms(),
            self.memory.back_pressure.next_update_at_ms(),
            self.replies_in_transit.next_update_at_ms(self.now_ms),
        ];
        timers.into_iter().flatten().min()
    }

    /// How often timeouts are checked while an answer of a queue is outstanding.
    fn queue_tick_interval_ms(&self) -> u64 {
        if self.permissions.device.is_none() {
            return TICK_INTERVAL_MS;
        }
        // Clients with a client id, as in MQTT, back off while they wait. There can be so many that
        // their ticks alone could keep the node from answering them.
        match self.queues.ticks_since_last_event {
            0 => TICK_INTERVAL_MS,
            1 => 4 * TICK_INTERVAL_MS,
            _ => 16 * TICK_INTERVAL_MS,
        }
    }

    /// When heartbeats with this interval are checked next; `None` if they are off.
    fn next_heartbeat_check_at_ms(&self, interval_ms: u64) -> Option<u64> {
        if self.phase != Phase::Running || interval_ms == 0 {
            return None;
        }
        Some(self.now_ms + (interval_ms / 4).max(HEARTBEAT_CHECK_INTERVAL_MS_MIN))
    }

    /// When the client will have missed two heartbeats; `None` if it need not send any.
    fn heartbeat_deadline_ms(&self) -> Option<u64> {
        if self.phase != Phase::Running || self.io.incoming_heartbeat_ms == 0 {
            return None;
        }
        Some(self.last_alive_at_ms() + 2 * self.io.incoming_heartbeat_ms)
    }
}
