//! Encodes batches of commands.

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::{
    BATCH_HEADER_LEN, COMMAND_HEADER_LEN, Command, KIND_ACT, KIND_APPEND, KIND_ATTACH, KIND_CALL,
    KIND_CANCEL, KIND_CHANGE_BACKUP, KIND_CLOCK_LAG, KIND_CONFIGURE, KIND_DELETE,
    KIND_EARLY_RECEIPTS, KIND_END_HANDOVER, KIND_ENTRIES_LOST, KIND_FENCED, KIND_GET, KIND_GRANT,
    KIND_KNOWN_DAMAGE, KIND_LEASE, KIND_MESSAGES_LOST, KIND_MODIFY, KIND_NODE_DOWN,
    KIND_NODE_UNREACHABLE, KIND_PARTS_LOST, KIND_PUBLISH, KIND_PURGE, KIND_READ,
    KIND_REMOVE_DEAD_LETTERS, KIND_REPLIES_RECEIVED, KIND_RESTORE, KIND_ROOM, KIND_SESSION_DOWN,
    KIND_SETTLE, KIND_STAT, KIND_TICK, KIND_WRITTEN, LONG_PREFIX_LEN, NumberRange, Outcome,
    Publish, SessionId,
};
use crate::buffer::Append;
use crate::queue;

/// The bytes that are allocated for even the shortest batch.
pub(super) const BATCH_CAPACITY_MIN: usize = 512;

/// Encodes a batch of commands of one session.
#[derive(Clone, Debug)]
pub struct BatchWriter {
    session: SessionId,
    first_seq: u64,
    /// The number of commands so far.
    command_count: u32,
    /// Room for the header, which [`BatchWriter::finish`] fills in, and the commands so far.
    pub(super) bytes: BytesMut,
}

impl BatchWriter {
    /// Starts a batch. `first_seq` is the sequence number of its first command.
    pub fn new(session: SessionId, first_seq: u64) -> Self {
        Self::with_capacity(session, first_seq, 0)
    }

    /// Starts a batch with room for at least `capacity` bytes. `first_seq` is the sequence number
    /// of its first command.
    pub fn with_capacity(session: SessionId, first_seq: u64, capacity: usize) -> Self {
        let mut bytes = BytesMut::with_capacity(capacity.max(BATCH_CAPACITY_MIN));
        bytes.resize(BATCH_HEADER_LEN, 0);
        Self {
            session,
            first_seq,
            command_count: 0,
            bytes,
        }
    }

    /// Returns the same batch with another session as its sender.
    #[must_use]
    pub fn with_session(mut self, session: SessionId) -> Self {
        self.session = session;
        self
    }

    /// Whether the batch holds no command yet.
    pub fn is_empty(&self) -> bool {
        self.command_count == 0
    }

    /// The number of commands in this batch so far.
    pub fn command_count(&self) -> u32 {
        self.command_count
    }

    /// The length of the batch so far in bytes, including its header.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The sequence number that the next command will have.
    pub fn next_seq(&self) -> u64 {
        self.first_seq + u64::from(self.command_count)
    }

    /// Adds a message.
    ///
    /// # Panics
    ///
    /// If the exchange or the routing key is longer than 255 bytes, which AMQP short strings cannot
    /// be.
    pub fn publish(&mut self, message: &Publish<'_>) {
        let len = message.payload_len();
        self.bytes.reserve(COMMAND_HEADER_LEN + len);
        self.begin_command(KIND_PUBLISH, len);
        message.encode(&mut self.bytes);
    }

    /// Adds a command that acks, rejects or requeues the messages in `ranges`, which must not be
    /// empty.
    pub fn settle(&mut self, outcome: Outcome, ranges: &[NumberRange]) {
        self.put_command_with_ranges(KIND_SETTLE, &[outcome as u8], ranges);
    }

    /// Adds a command whose payload is `prefix`, followed by `ranges`.
    fn put_command_with_ranges(&mut self, kind: u8, prefix: &[u8], ranges: &[NumberRange]) {
        self.begin_command(kind, prefix.len() + ranges.len() * NumberRange::ENCODED_LEN);
        self.bytes.extend_from_slice(prefix);
        for range in ranges {
            self.bytes.put_u64_le(range.first);
            self.bytes.put_u32_le(range.len);
        }
    }

    /// Adds a command that has a `description` of a message, followed by its publish `payload`.
    fn put_command_with_message(&mut self, kind: u8, description: &[u8], payload: &[u8]) {
        self.begin_command(kind, LONG_PREFIX_LEN + description.len() + payload.len());
        self.bytes.put_u32_le(description.len() as u32);
        self.bytes.extend_from_slice(description);
        self.bytes.extend_from_slice(payload);
    }

    /// Adds any command but a publish or a settlement.
    ///
    /// # Panics
    ///
    /// On `Publish` and `Settle`, which have methods of their own.
    pub fn push(&mut self, command: &Command<'_>) {
        match command {
            Command::Restore { payload, state, .. } => {
                self.put_command_with_message(KIND_RESTORE, &state.encode_to_vec(), payload);
            }
            Command::Append {
                payload, append, ..
            } => {
                self.put_command_with_message(KIND_APPEND, &append.encode_to_vec(), payload);
            }
            Command::Call {
                payload, request, ..
            } => {
                self.put_command_with_message(KIND_CALL, request, payload);
            }
            Command::Room(size) => {
                self.begin_command(KIND_ROOM, size_of_val(size));
                self.bytes.put_u32_le(*size);
            }
            Command::Modify(modify) => self.put_protobuf_command(KIND_MODIFY, modify),
            Command::Act(act) => self.put_protobuf_command(KIND_ACT, act),
            Command::Attach(attach) => self.put_protobuf_command(KIND_ATTACH, attach),
            Command::Cancel(cancel) => self.put_protobuf_command(KIND_CANCEL, cancel),
            Command::Get(get) => self.put_protobuf_command(KIND_GET, get),
            Command::Purge => self.begin_command(KIND_PURGE, 0),
            Command::Stat => self.begin_command(KIND_STAT, 0),
            Command::Read(read) => self.put_protobuf_command(KIND_READ, read),
            Command::Delete(delete) => self.put_protobuf_command(KIND_DELETE, delete),
            Command::Written(written) => self.put_protobuf_command(KIND_WRITTEN, written),
            Command::RepliesReceived(received) => {
                self.put_protobuf_command(KIND_REPLIES_RECEIVED, received);
            }
            Command::Grant(grant) => self.put_protobuf_command(KIND_GRANT, grant),
            Command::EarlyReceipts(receipts) => {
                self.put_protobuf_command(KIND_EARLY_RECEIPTS, receipts)
            }
            Command::Fenced(fenced) => self.put_protobuf_command(KIND_FENCED, fenced),
            Command::MessagesLost(lost) => self.put_protobuf_command(KIND_MESSAGES_LOST, lost),
            Command::ChangeBackup(change) => self.put_protobuf_command(KIND_CHANGE_BACKUP, change),
            Command::Lease(lease) => self.put_protobuf_command(KIND_LEASE, lease),
            Command::ClockLag(lag) => self.put_protobuf_command(KIND_CLOCK_LAG, lag),
            Command::EndHandover => self.begin_command(KIND_END_HANDOVER, 0),
            Command::Tick => self.begin_command(KIND_TICK, 0),
            Command::RemoveDeadLetters(exit, ranges) => {
                self.put_command_with_ranges(KIND_REMOVE_DEAD_LETTERS, &[*exit as u8], ranges);
            }
            Command::KnownDamage(damage) => self.put_protobuf_command(KIND_KNOWN_DAMAGE, damage),
            Command::EntriesLost(ranges) => {
                self.put_command_with_ranges(KIND_ENTRIES_LOST, &[], ranges)
            }
            Command::PartsLost(index, holes) => {
                self.put_command_with_ranges(KIND_PARTS_LOST, &index.to_le_bytes(), holes);
            }
            Command::Configure(configure) => self.put_protobuf_command(KIND_CONFIGURE, configure),
            &Command::SessionDown(session, end) => {
                let down = queue::SessionDown {
                    node: session.node.get(),
                    incarnation: session.incarnation,
                    id: session.id,
                    end: end as u32,
                };
                self.put_protobuf_command(KIND_SESSION_DOWN, &down);
            }
            &Command::NodeDown { node, incarnation } => {
                self.put_protobuf_command(
                    KIND_NODE_DOWN,
                    &queue::NodeDown {
                        node: node.get(),
                        incarnation,
                    },
                );
            }
            &Command::NodeUnreachable { node, incarnation } => {
                let unreachable = queue::NodeUnreachable {
                    node: node.get(),
                    incarnation,
                };
                self.put_protobuf_command(KIND_NODE_UNREACHABLE, &unreachable);
            }
            Command::Publish { .. } | Command::Settle { .. } => {
                unreachable!("messages and settlements are pushed by their own methods")
            }
        }
    }

    /// Completes the header and returns the encoded batch.
    pub fn finish(mut self) -> Bytes {
        // Use `BufMut` only for the header, which is a slice of fixed length. Appending with it is
        // slow: see `buffer`.
        use bytes::BufMut as _;

        let len = (self.bytes.len() - BATCH_HEADER_LEN) as u32;
        let mut header = &mut self.bytes[..BATCH_HEADER_LEN];
        header.put_u64_le(self.session.node.get());
        header.put_u64_le(self.session.incarnation);
        header.put_u64_le(self.session.id);
        header.put_u64_le(self.first_seq);
        header.put_u32_le(self.command_count);
        header.put_u32_le(len);
        // The rest of the header is the speculation field, which is already written.

        // Copy the batch if most of its buffer is unused: a transient queue may keep it for long,
        // and counts only its length as memory.
        let wastes_memory = self.bytes.capacity() > 2 * self.bytes.len().max(BATCH_CAPACITY_MIN);
        if wastes_memory {
            return Bytes::copy_from_slice(&self.bytes);
        }
        self.bytes.freeze()
    }

    /// Counts a new command and writes its header. The caller appends exactly `payload_len` bytes.
    pub(super) fn begin_command(&mut self, kind: u8, payload_len: usize) {
        let len =
            u32::try_from(payload_len).expect("a command is bounded by the message size limit");
        self.command_count += 1;
        self.bytes.put_u8(kind);
        self.bytes.put_u32_le(len);
    }

    /// Adds a command whose payload is a protobuf message.
    fn put_protobuf_command<M: prost::Message>(&mut self, kind: u8, message: &M) {
        self.begin_command(kind, message.encoded_len());
        message
            .encode(&mut self.bytes)
            .expect("a BytesMut grows as needed");
    }
}

/// Encodes a batch of one system command: a command from the broker itself, without a session or a
/// sequence number.
pub fn encode_system_batch(command: &Command<'_>) -> Bytes {
    let mut batch = BatchWriter::new(SessionId::SYSTEM, 0);
    batch.push(command);
    batch.finish()
}
