//! Counts what the node holds for one session, and enforces the limits of `limits.rs`.
//!
//! A *budget* is a node-wide limit for one kind of memory, and a connection's *share* is what it
//! may use while the budget runs low. A delivery is *queued* while the protocol keeps it outside
//! the output, because the client is not ready for it. The *protocol* is the code that translates
//! between the client's wire protocol and the session. A *turn* is one pass in which a session
//! handles what is waiting for it, such as the bytes of one socket read.

use warren_directory::budget::HeldMemory;

use super::back_pressure::BackPressure;
use super::limits::{
    CHANNEL_MEMORY_BYTES, CONNECTION_STATE_SHARE_BYTES_MIN, LARGE_MESSAGE_BYTES,
    REQUESTS_IN_FLIGHT_MAX, UNREAD_OUTPUT_TIMEOUT_MS,
};
use super::{CloseMode, Limits, OutputBacklog, Phase, Reason, Refusal, Session};

/// The memory, in bytes, that a protocol holds for its client.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProtocolMemory {
    /// The bytes in partly received messages.
    pub partial_message_bytes: usize,
    /// The bytes in frames that are buffered because their channel waits for the answer to a
    /// request.
    pub buffered_frame_bytes: usize,
    /// The bytes for what the client has opened within its channels, such as AMQP 1.0 links.
    pub link_state_bytes: usize,
}

/// What a session uses of each of the node's memory budgets.
pub(super) struct MemoryUsage {
    /// The session's part of [`Limits::input_budget`].
    pub(super) input: HeldMemory,
    pub(super) back_pressure: BackPressure,
    /// The session's part of [`Limits::connection_state_budget`]: channels, consumers, unsettled
    /// deliveries, client properties, queue clients, routes.
    pub(super) connection_state: HeldMemory,
    /// The session's part of [`Limits::output_budget`].
    pub(super) unread_output: HeldMemory,
    /// The last time that the client had no unread output.
    unread_since_ms: u64,
    /// The bytes of the deliveries that the protocol keeps until its client is ready for them.
    pub(super) queued_delivery_bytes: usize,
    /// When the protocol's queued deliveries last shrank, or stopped being empty. The timeout for a
    /// client that takes no deliveries counts from here.
    delivery_progress_at_ms: u64,
    /// The estimated memory of all consumers.
    pub(super) consumer_bytes: usize,
    /// [`ProtocolMemory::buffered_frame_bytes`] after the last turn.
    pub(super) buffered_frame_bytes: usize,
    /// [`ProtocolMemory::link_state_bytes`] after the last turn.
    link_state_bytes: usize,
    /// The memory of channels, consumers and unsettled deliveries after the last turn.
    channel_state_bytes: usize,
    /// The largest body size above `LARGE_MESSAGE_BYTES` that the client has announced in this
    /// turn, if any.
    announced_large_body_bytes: Option<usize>,
}

impl MemoryUsage {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            input: HeldMemory::new(limits.input_budget.clone()),
            back_pressure: BackPressure::new(limits.in_flight_budget.clone()),
            connection_state: HeldMemory::new(limits.connection_state_budget.clone()),
            unread_output: HeldMemory::new(limits.output_budget.clone()),
            unread_since_ms: 0,
            queued_delivery_bytes: 0,
            delivery_progress_at_ms: 0,
            consumer_bytes: 0,
            buffered_frame_bytes: 0,
            link_state_bytes: 0,
            channel_state_bytes: 0,
            announced_large_body_bytes: None,
        }
    }
}

impl Session {
    /// Records that the client begins a message whose body has `size` bytes. If that is large,
    /// further input may have to wait for room.
    ///
    /// # Errors
    ///
    /// The body is larger than the configuration allows.
    #[inline]
    pub fn announce_message_size(&mut self, size: u64) -> Result<(), Refusal> {
        self.check_body_size(size)?;
        self.record_body_size(size);
        Ok(())
    }

    /// Records the size of a message's body if it is large, so that room for it is reserved at the
    /// end of the turn.
    #[inline]
    pub(crate) fn record_body_size(&mut self, size: u64) {
        if size > LARGE_MESSAGE_BYTES {
            self.memory.announced_large_body_bytes = self
                .memory
                .announced_large_body_bytes
                .max(usize::try_from(size).ok());
        }
    }

    /// Adds `added` bytes to, and subtracts `removed` bytes from, the size of the deliveries that
    /// the protocol has queued outside the output because its client is not ready for them.
    pub fn adjust_queued_delivery_bytes(&mut self, added: usize, removed: usize) {
        if removed > added || self.memory.queued_delivery_bytes == 0 {
            self.memory.delivery_progress_at_ms = self.now_ms;
        }
        self.memory.queued_delivery_bytes = self.memory.queued_delivery_bytes + added - removed;
    }

    /// Whether the protocol keeps so many deliveries for its client that it must not add more.
    pub fn is_delivery_queue_full(&self) -> bool {
        self.memory.queued_delivery_bytes >= self.output_backlog().bytes_max
    }

    /// Updates what the session uses of the node's memory budgets, at the end of a turn. Closes the
    /// connection if it holds too much, and slowing it down would not help.
    pub(super) fn enforce_memory_budgets(&mut self, buffered: ProtocolMemory) {
        self.enforce_output_budget();
        let buffers = self.update_input_budget(buffered);
        let declared = self.update_connection_state_budget();

        // Internal clients have their own limits, and must be able to shut down cleanly.
        let may_be_closed = self.phase == Phase::Running && !self.login.is_internal;
        if may_be_closed && let Err(refusal) = buffers.and(declared) {
            self.close_with_error(refusal);
        }
    }

    /// Updates the session's counts of buffered input and of publishes in flight. Refuses if the
    /// session is over its limit, and most of its memory is in partly received messages and open
    /// transactions, which only further input can free.
    fn update_input_budget(&mut self, buffered: ProtocolMemory) -> Result<(), Refusal> {
        let memory = &mut self.memory;
        let unapplied = self.queues.unapplied_bytes();
        if let Some(size) = memory.announced_large_body_bytes.take() {
            memory.back_pressure.on_large_message(size, self.now_ms);
        }
        memory
            .back_pressure
            .update(unapplied, buffered.partial_message_bytes, self.now_ms);
        memory.buffered_frame_bytes = buffered.buffered_frame_bytes;
        memory.link_state_bytes = buffered.link_state_bytes;

        // Only further input from the client frees these.
        let incomplete = buffered.partial_message_bytes + self.ledgers.transaction_bytes;
        let answers = self.permissions.backend_cache.action_decision_bytes;
        memory
            .input
            .set(incomplete + buffered.buffered_frame_bytes + unapplied + answers);

        if let Some(max) = memory.input.exceeded_limit()
            && incomplete > memory.input.bytes() / 2
        {
            let text = format!(
                "unfinished messages and transactions hold {incomplete} bytes, and all connections \
                 of the node together more than {max}"
            );
            return Err(Refusal::new(Reason::Exhausted, text));
        }
        Ok(())
    }

    /// Updates what the session uses of the memory budget [`Limits::connection_state_budget`].
    /// Refuses if its channels, consumers and unsettled deliveries have grown beyond its share of
    /// that budget.
    pub(super) fn update_connection_state_budget(&mut self) -> Result<(), Refusal> {
        let memory = &mut self.memory;
        let channels = self.ledgers.by_channel_number.len() * CHANNEL_MEMORY_BYTES
            + self.ledgers.unsettled_bytes;
        let opened = channels + memory.consumer_bytes + memory.link_state_bytes;
        let has_opened_more = opened > memory.channel_state_bytes;
        memory.channel_state_bytes = opened;

        // The route cache may only use the part of the connection's share that the essential state
        // leaves free.
        let essential = opened
            + self.login.client_properties.encoded_len()
            + self.queues.memory_bytes()
            + self.permissions.backend_cache.cache_bytes;
        let mut share = memory
            .connection_state
            .fair_share_bytes()
            .unwrap_or(usize::MAX);
        let routes = self
            .route_cache
            .clear_if_larger_than(share.saturating_sub(essential));
        memory.connection_state.set(essential + routes);

        if !memory.connection_state.is_node_above_limit_times(1) {
            share = share.max(CONNECTION_STATE_SHARE_BYTES_MIN);
        }
        if has_opened_more && opened > share {
            let text = format!(
                "channels, consumers and unacknowledged deliveries hold {opened} bytes, more than \
                 this connection's share of limits.client_memory_max ({share} bytes)"
            );
            return Err(Refusal::new(Reason::Exhausted, text));
        }
        Ok(())
    }

    /// Updates the count of unread output. If the node needs the memory, disconnects a client that
    /// does not read.
    pub(super) fn enforce_output_budget(&mut self) {
        let memory = &mut self.memory;
        let output = self.io.output.len();
        if memory.unread_output.bytes() == 0 {
            memory.unread_since_ms = self.now_ms;
        }
        memory
            .unread_output
            .set(output + memory.queued_delivery_bytes);

        // The broker's own clients take their deliveries at an operator's pace.
        let untaken = if self.login.is_internal {
            0
        } else {
            memory.queued_delivery_bytes
        };
        let mut stalled = 0;
        if self.now_ms
            >= memory.unread_since_ms.max(self.io.last_written_at_ms) + UNREAD_OUTPUT_TIMEOUT_MS
        {
            stalled += output;
        }
        // A client that reads its socket may still never get ready for its deliveries.
        if self.now_ms >= memory.delivery_progress_at_ms + UNREAD_OUTPUT_TIMEOUT_MS {
            stalled += untaken;
        }

        // Freeing memory is urgent when the node uses more than twice its limit. Answers to gets
        // can cause that: unlike deliveries, they cannot be skipped and read from the queue's log
        // later.
        let bytes = output + untaken;
        let is_urgent = bytes > 0
            && memory.unread_output.is_node_above_limit_times(2)
            && memory.unread_output.exceeded_limit().is_some();
        if is_urgent
            || memory
                .unread_output
                .fair_share_bytes()
                .is_some_and(|share| stalled >= share)
        {
            memory.unread_output.set(0);
            let reason = format!(
                "its client does not read {bytes} bytes, and the node needs the memory \
                 (limits.client_memory_max)"
            );
            self.log_error("connection closed", reason);
            self.begin_close(CloseMode::HangUp);
        }
    }

    /// The bytes that wait for the client: its output, and the deliveries that its protocol keeps.
    #[inline]
    pub(super) fn unread_bytes(&self) -> usize {
        self.io.output.len() + self.memory.queued_delivery_bytes
    }

    /// How many bytes wait for the client to read them, with the limits that decide whether it gets
    /// more deliveries.
    pub(super) fn output_backlog(&self) -> OutputBacklog {
        OutputBacklog {
            are_deliveries_paused: self.have_permissions_lapsed(),
            ..OutputBacklog::new(
                self.unread_bytes(),
                &self.memory.unread_output,
                &self.limits,
            )
        }
    }

    /// Whether the shell should try to write the output before it passes on more deliveries.
    pub fn should_write_output_first(&self) -> bool {
        self.io.output.len() >= self.output_backlog().bytes_max / 4
    }

    /// Whether the node is close to pausing publishers.
    pub fn is_node_busy(&self) -> bool {
        self.memory.back_pressure.is_node_busy()
    }

    /// How many requests that can take much memory, such as gets, the client may have in flight
    /// now.
    pub fn requests_in_flight_max(&self) -> usize {
        let output_max = self
            .limits
            .output_bytes_max
            .min(self.output_backlog().bytes_max);
        let is_memory_rationed = self.memory.unread_output.fair_share_bytes().is_some();
        if self.io.output.len() >= output_max {
            0
        } else if is_memory_rationed {
            1
        } else {
            REQUESTS_IN_FLIGHT_MAX
        }
    }
}
