//! Counts what the node holds for one session, and enforces the limits of `limits.rs`.
//!
//! A *budget* is a node-wide limit for one kind of memory, and a connection's *share* is what it
//! may use while the budget runs low. A delivery is *untaken* while the protocol keeps it outside
//! the output, because the client is not ready for it. The *protocol* is the code that translates
//! between the client's wire protocol and the session. A *turn* is one pass in which a session
//! handles what is waiting for it, such as the bytes of one socket read.

use warren_directory::budget::HeldMemory;

use super::back_pressure::BackPressure;
use super::limits::{
    CHANNEL_BYTES, LARGE_MESSAGE_BYTES, MODEST_OPENED_BYTES, REQUESTS_MAX, SEND_TIMEOUT_MS,
};
use super::{End, Limits, OutputBacklog, Phase, Reason, Refusal, Session};

/// The bytes of a client's input that its protocol keeps.
#[derive(Clone, Copy, Debug, Default)]
pub struct Buffered {
    /// The bytes in partly received messages.
    pub unfinished: usize,
    /// The bytes in frames that are held back, because their channel waits for the answer to a
    /// request.
    pub held: usize,
    /// The bytes for what the client has opened within its channels, such as AMQP 1.0 links.
    pub declared: usize,
}

/// What a session uses of each of the node's memory budgets.
pub(super) struct Memory {
    /// The session's part of [`Limits::buffers`].
    pub(super) buffers: HeldMemory,
    pub(super) back_pressure: BackPressure,
    /// The session's part of [`Limits::declared`]: channels, consumers, unsettled deliveries,
    /// client properties, queue clients, routes.
    pub(super) declared: HeldMemory,
    /// The session's part of [`Limits::unread`].
    pub(super) unread: HeldMemory,
    /// The last time that the client had no unread output.
    unread_since_ms: u64,
    /// The bytes of the deliveries that the protocol keeps until its client is ready for them.
    pub(super) untaken: usize,
    /// When `untaken` has last fallen, or risen from 0.
    taken_ms: u64,
    /// The estimated memory of all consumers.
    pub(super) consumers: usize,
    /// [`Buffered::held`] after the last turn.
    pub(super) held: usize,
    /// [`Buffered::declared`] after the last turn.
    declared_in_protocol: usize,
    /// The memory of channels, consumers and unsettled deliveries after the last turn.
    opened_bytes: usize,
    /// The largest body size above `LARGE_MESSAGE_BYTES` that the client has announced in this
    /// turn, if any.
    large_message: Option<usize>,
}

impl Memory {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            buffers: HeldMemory::new(limits.buffers.clone()),
            back_pressure: BackPressure::new(limits.in_flight.clone()),
            declared: HeldMemory::new(limits.declared.clone()),
            unread: HeldMemory::new(limits.unread.clone()),
            unread_since_ms: 0,
            untaken: 0,
            taken_ms: 0,
            consumers: 0,
            held: 0,
            declared_in_protocol: 0,
            opened_bytes: 0,
            large_message: None,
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
    pub fn announce(&mut self, size: u64) -> Result<(), Refusal> {
        self.check_body_size(size)?;
        self.expect_body(size);
        Ok(())
    }

    /// Records the size of a message's body if it is large, so that room for it is reserved at the
    /// end of the turn.
    #[inline]
    pub(crate) fn expect_body(&mut self, size: u64) {
        if size > LARGE_MESSAGE_BYTES {
            self.memory.large_message = self.memory.large_message.max(usize::try_from(size).ok());
        }
    }

    /// Updates the count of the bytes of deliveries that the protocol keeps outside the output,
    /// until its client is ready for them.
    pub fn count_untaken(&mut self, added: usize, removed: usize) {
        if removed > added || self.memory.untaken == 0 {
            self.memory.taken_ms = self.now_ms;
        }
        self.memory.untaken = self.memory.untaken + added - removed;
    }

    /// Whether the protocol keeps so many deliveries for its client that it must not add more.
    pub fn is_untaken_full(&self) -> bool {
        self.memory.untaken >= self.backlog().max
    }

    /// Updates what the session uses of the node's memory budgets, at the end of a turn. Closes the
    /// connection if it holds too much, and slowing it down would not help.
    pub(super) fn count_memory(&mut self, buffered: Buffered) {
        self.count_unread();
        let buffers = self.count_buffers(buffered);
        let declared = self.count_declared();

        // The broker's own clients have bounds of their own, and must be able to end in order.
        let may_be_closed = self.phase == Phase::Running && !self.login.is_internal;
        if may_be_closed && let Err(refusal) = buffers.and(declared) {
            self.fail(refusal);
        }
    }

    /// Updates the session's counts of buffered input and of publishes in flight. Refuses if the
    /// session is over its limit, and most of its memory is in partly received messages and open
    /// transactions, which only further input can free.
    fn count_buffers(&mut self, buffered: Buffered) -> Result<(), Refusal> {
        let memory = &mut self.memory;
        let unapplied = self.queues.unapplied_bytes();
        if let Some(size) = memory.large_message.take() {
            memory.back_pressure.on_large_message(size, self.now_ms);
        }
        memory
            .back_pressure
            .update(unapplied, buffered.unfinished, self.now_ms);
        memory.held = buffered.held;
        memory.declared_in_protocol = buffered.declared;

        // Only further input from the client frees these.
        let incomplete = buffered.unfinished + self.ledgers.transaction_bytes;
        let answers = self.permissions.grants.answer_bytes;
        memory
            .buffers
            .set(incomplete + buffered.held + unapplied + answers);

        if let Some(max) = memory.buffers.exceeded_limit()
            && incomplete > memory.buffers.bytes() / 2
        {
            let text = format!(
                "unfinished messages and transactions hold {incomplete} bytes, and all connections \
                 of the node together more than {max}"
            );
            return Err(Refusal::new(Reason::Exhausted, text));
        }
        Ok(())
    }

    /// Updates what the session uses of the memory budget [`Limits::declared`]. Refuses if its
    /// channels, consumers and unsettled deliveries have grown beyond its share of that budget.
    pub(super) fn count_declared(&mut self) -> Result<(), Refusal> {
        let memory = &mut self.memory;
        let channels = self.ledgers.by_number.len() * CHANNEL_BYTES + self.ledgers.unsettled_bytes;
        let opened = channels + memory.consumers + memory.declared_in_protocol;
        let has_opened_more = opened > memory.opened_bytes;
        memory.opened_bytes = opened;

        // The cache of routes only gets what the rest leaves of the share.
        let essential = opened
            + self.login.client_properties.encoded_len()
            + self.queues.client_bytes()
            + self.permissions.grants.grant_bytes;
        let mut share = memory.declared.share().unwrap_or(usize::MAX);
        let routes = self.routes.trim(share.saturating_sub(essential));
        memory.declared.set(essential + routes);

        if !memory.declared.is_node_above(1) {
            share = share.max(MODEST_OPENED_BYTES);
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
    pub(super) fn count_unread(&mut self) {
        let memory = &mut self.memory;
        let output = self.io.output.len();
        if memory.unread.bytes() == 0 {
            memory.unread_since_ms = self.now_ms;
        }
        memory.unread.set(output + memory.untaken);

        // The broker's own clients take their deliveries at an operator's pace.
        let untaken = if self.login.is_internal {
            0
        } else {
            memory.untaken
        };
        let mut stalled = 0;
        if self.now_ms >= memory.unread_since_ms.max(self.io.written_ms) + SEND_TIMEOUT_MS {
            stalled += output;
        }
        // A client that reads its socket may still never get ready for its deliveries.
        if self.now_ms >= memory.taken_ms + SEND_TIMEOUT_MS {
            stalled += untaken;
        }

        // Freeing memory is urgent when the node uses more than twice its limit. Answers to gets
        // can cause that: unlike deliveries, they cannot be skipped and read from the queue's log
        // later.
        let bytes = output + untaken;
        let is_urgent =
            bytes > 0 && memory.unread.is_node_above(2) && memory.unread.exceeded_limit().is_some();
        if is_urgent || memory.unread.share().is_some_and(|share| stalled >= share) {
            tracing::warn!(
                peer = %self.endpoints.peer,
                bytes,
                limit = "limits.client_memory_max",
                "connection closed: its client does not read, and the node needs the memory"
            );
            memory.unread.set(0);
            self.end(End::HangUp);
        }
    }

    /// The bytes that wait for the client: its output, and the deliveries that its protocol keeps.
    #[inline]
    pub(super) fn unread_bytes(&self) -> usize {
        self.io.output.len() + self.memory.untaken
    }

    /// How many bytes wait for the client to read them, with the limits that decide whether it gets
    /// more deliveries.
    pub(super) fn backlog(&self) -> OutputBacklog {
        OutputBacklog {
            is_paused: self.is_lapsed(),
            ..OutputBacklog::new(self.unread_bytes(), &self.memory.unread, &self.limits)
        }
    }

    /// Whether the shell should try to write the output before it passes on more deliveries.
    pub fn is_output_filling(&self) -> bool {
        self.io.output.len() >= self.backlog().max / 4
    }

    /// Whether the node is close to pausing publishers.
    pub fn is_node_busy(&self) -> bool {
        self.memory.back_pressure.is_node_busy()
    }

    /// How many requests that can take much memory, such as gets, the client may have in flight
    /// now.
    pub fn requests_max(&self) -> usize {
        let output_max = self.limits.output_bytes_max.min(self.backlog().max);
        let is_memory_rationed = self.memory.unread.share().is_some();
        if self.io.output.len() >= output_max {
            0
        } else if is_memory_rationed {
            1
        } else {
            REQUESTS_MAX
        }
    }
}
