//! Encodes batches of commands.

use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::{
    BATCH_HEADER_LEN, COMMAND_HEADER_LEN, Command, KIND_APPEND, KIND_ATTACH, KIND_CALL,
    KIND_CANCEL, KIND_CHANGE_BACKUP, KIND_CLOCK_LAG, KIND_CONFIGURE, KIND_DELETE,
    KIND_EARLY_RECEIPTS, KIND_END_HANDOVER, KIND_ENTRIES_LOST, KIND_FENCED, KIND_GET, KIND_GRANT,
    KIND_LEASE, KIND_MESSAGES_LOST, KIND_MODIFY, KIND_NODE_DOWN, KIND_NODE_UNREACHABLE,
    KIND_PARTS_LOST, KIND_PUBLISH, KIND_PURGE, KIND_READ, KIND_REMOVE_DEAD_LETTERS,
    KIND_REPLIES_RECEIVED, KIND_RESTORE, KIND_ROOM, KIND_SESSION_DOWN, KIND_SETTLE, KIND_STAT,
    KIND_TICK, KIND_WRITTEN, NumberRange, Outcome, Publish, SessionId,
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
    count: u32,
    pub(super) bytes: BytesMut,
}

impl BatchWriter {
    /// Starts a batch. `first_seq` is the sequence number of its first command.
    pub fn new(session: SessionId, first_seq: u64) -> Self {
        Self::with_capacity(session, first_seq, 0)
    }

    /// Like [`BatchWriter::new`], with room for a batch of at least `capacity` bytes.
    pub fn with_capacity(session: SessionId, first_seq: u64, capacity: usize) -> Self {
        let mut bytes = BytesMut::with_capacity(capacity.max(BATCH_CAPACITY_MIN));
        bytes.resize(BATCH_HEADER_LEN, 0);
        Self {
            session,
            first_seq,
            count: 0,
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
        self.count == 0
    }

    /// The number of commands in this batch so far.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The length of the batch so far in bytes, including its header.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The sequence number that the next command will have.
    pub fn next_seq(&self) -> u64 {
        self.first_seq + u64::from(self.count)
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
        self.header(KIND_PUBLISH, len);
        message.encode(&mut self.bytes);
    }

    /// Adds a settlement. `ranges` must not be empty.
    pub fn settle(&mut self, outcome: Outcome, ranges: &[NumberRange]) {
        self.ranges(KIND_SETTLE, &[outcome as u8], ranges);
    }

    fn ranges(&mut self, kind: u8, prefix: &[u8], ranges: &[NumberRange]) {
        self.header(kind, prefix.len() + ranges.len() * 12);
        self.bytes.extend_from_slice(prefix);
        for range in ranges {
            self.bytes.put_u64_le(range.first);
            self.bytes.put_u32_le(range.len);
        }
    }

    /// Adds a publish payload behind bytes that say more about it.
    fn described(&mut self, kind: u8, description: &[u8], payload: &[u8]) {
        self.header(kind, 4 + description.len() + payload.len());
        self.bytes.put_u32_le(description.len() as u32);
        self.bytes.extend_from_slice(description);
        self.bytes.extend_from_slice(payload);
    }

    /// Adds any other command.
    ///
    /// # Panics
    ///
    /// On `Publish` and `Settle`, which have methods of their own.
    pub fn push(&mut self, command: &Command<'_>) {
        match command {
            Command::Restore { payload, state, .. } => {
                self.described(KIND_RESTORE, &state.encode_to_vec(), payload)
            }
            Command::Append {
                payload, append, ..
            } => self.described(KIND_APPEND, &append.encode_to_vec(), payload),
            Command::Call {
                payload, request, ..
            } => self.described(KIND_CALL, request, payload),
            Command::Room(size) => {
                self.header(KIND_ROOM, 4);
                self.bytes.put_u32_le(*size);
            }
            Command::Modify(modify) => self.message(KIND_MODIFY, modify),
            Command::Attach(attach) => self.message(KIND_ATTACH, attach),
            Command::Cancel(cancel) => self.message(KIND_CANCEL, cancel),
            Command::Get(get) => self.message(KIND_GET, get),
            Command::Purge => self.header(KIND_PURGE, 0),
            Command::Stat => self.header(KIND_STAT, 0),
            Command::Read(read) => self.message(KIND_READ, read),
            Command::Delete(delete) => self.message(KIND_DELETE, delete),
            Command::Written(written) => self.message(KIND_WRITTEN, written),
            Command::RepliesReceived(received) => self.message(KIND_REPLIES_RECEIVED, received),
            Command::Grant(grant) => self.message(KIND_GRANT, grant),
            Command::EarlyReceipts(receipts) => self.message(KIND_EARLY_RECEIPTS, receipts),
            Command::Fenced(fenced) => self.message(KIND_FENCED, fenced),
            Command::MessagesLost(lost) => self.message(KIND_MESSAGES_LOST, lost),
            Command::ChangeBackup(change) => self.message(KIND_CHANGE_BACKUP, change),
            Command::Lease(lease) => self.message(KIND_LEASE, lease),
            Command::ClockLag(lag) => self.message(KIND_CLOCK_LAG, lag),
            Command::EndHandover => self.header(KIND_END_HANDOVER, 0),
            Command::Tick => self.header(KIND_TICK, 0),
            Command::RemoveDeadLetters(exit, ranges) => {
                self.ranges(KIND_REMOVE_DEAD_LETTERS, &[*exit as u8], ranges)
            }
            Command::EntriesLost(ranges) => self.ranges(KIND_ENTRIES_LOST, &[], ranges),
            Command::PartsLost(index, holes) => {
                self.ranges(KIND_PARTS_LOST, &index.to_le_bytes(), holes)
            }
            Command::Configure(configure) => self.message(KIND_CONFIGURE, configure),
            Command::SessionDown(session) => self.message(
                KIND_SESSION_DOWN,
                &queue::SessionDown {
                    node: session.node,
                    incarnation: session.incarnation,
                    id: session.id,
                },
            ),
            Command::NodeDown { node, incarnation } => {
                self.message(
                    KIND_NODE_DOWN,
                    &queue::NodeDown {
                        node: *node,
                        incarnation: *incarnation,
                    },
                );
            }
            Command::NodeUnreachable { node, incarnation } => {
                self.message(
                    KIND_NODE_UNREACHABLE,
                    &queue::NodeUnreachable {
                        node: *node,
                        incarnation: *incarnation,
                    },
                );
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
        header.put_u64_le(self.session.node);
        header.put_u64_le(self.session.incarnation);
        header.put_u64_le(self.session.id);
        header.put_u64_le(self.first_seq);
        header.put_u32_le(self.count);
        header.put_u32_le(len);
        // A transient queue may keep the batch for long, and counts only its length.
        if self.bytes.capacity() > 2 * self.bytes.len().max(BATCH_CAPACITY_MIN) {
            return Bytes::copy_from_slice(&self.bytes);
        }
        self.bytes.freeze()
    }

    pub(super) fn header(&mut self, kind: u8, len: usize) {
        self.count += 1;
        self.bytes.put_u8(kind);
        self.bytes.put_u32_le(
            u32::try_from(len).expect("a command is bounded by the message size limit"),
        );
    }

    fn message<M: prost::Message>(&mut self, kind: u8, message: &M) {
        self.header(kind, message.encoded_len());
        message
            .encode(&mut self.bytes)
            .expect("a BytesMut grows as needed");
    }
}

/// Encodes a batch of one system command.
pub fn system(command: &Command<'_>) -> Bytes {
    let mut batch = BatchWriter::new(SessionId::SYSTEM, 0);
    batch.push(command);
    batch.finish()
}
