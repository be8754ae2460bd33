//! Answers the requests of clients and operators that are not about reading or publishing: stored
//! offsets, publishing ids, consumer groups and truncation.

use std::collections::BTreeMap;

use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::queue::stream_request::Kind;
use warren_proto::queue::{StreamAnswer, StreamFrom, reply::Kind as ReplyKind, stream_from::At};
use warren_proto::record::RemovalReason;

use super::StreamMachine;
use super::groups::{ConsumerGroup, consumer_group_name};
use crate::base::{Effect, MessagesToRemove, SessionSlot};

/// The most stored offsets or publishing ids in one answer to a [`Query`].
const NAMES_PER_PAGE_MAX: usize = 2_000;

/// An operator's question to a stream's leader. Question and answer travel as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum Query {
    /// Asks for the offset that the next message gets. The answer is a number.
    Next,
    /// Asks for the stored offsets after this name, or from the first. The answer is a
    /// [`NamesPage`].
    Offsets(Option<String>),
    /// Asks for the producers' highest publishing ids after this name, or from the first. The
    /// answer is a [`NamesPage`].
    Sequences(Option<String>),
    /// Asks for the consumer groups. The answer is [`ConsumerGroupsByName`].
    Groups,
}

/// One page of a stream's stored offsets, or of its producers' publishing ids.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct NamesPage {
    /// The names of readers or producers, each with its stored offset or highest publishing id, in
    /// alphabetical order. Empty after the last page.
    pub names: Vec<(String, u64)>,
    /// How many names the stream has evicted because it had too many.
    pub dropped: u64,
}

/// A stream's consumer groups by their names.
pub type ConsumerGroupsByName = BTreeMap<String, ConsumerGroup>;

impl StreamMachine {
    /// Applies a stream request of the session in `slot`, such as storing an offset or truncating
    /// the stream. Does nothing for a request that only asks. `names_bytes` is the memory that the
    /// stored offsets may take.
    pub(super) fn apply_request(
        &mut self,
        slot: SessionSlot,
        request: &Kind,
        names_bytes: u64,
        out: &mut Vec<Effect>,
    ) {
        let limits = self.name_limits(names_bytes);
        match request {
            Kind::StoreOffset(_) | Kind::Truncate(_) if self.base.must_ignore_numbers() => {}
            Kind::StoreOffset(stored) => {
                self.stored_offsets.set(&stored.name, stored.number, limits)
            }
            Kind::ResetOffset(name) if self.stored_offsets.get(name).is_some() => {
                self.stored_offsets.set(name, 0, limits);
            }
            Kind::Release(turn) => {
                let member = (self.base.session_id(slot), turn.consumer);
                if let Some(name) = consumer_group_name(&self.base, member) {
                    self.consumer_groups
                        .release_active_consumer(member, name, turn.number);
                }
            }
            Kind::Activate(name) => {
                if let Some(group) = self.consumer_groups.by_name.get(name) {
                    group.notify_active_consumer(out);
                }
            }
            Kind::Truncate(before) => {
                let dropped = self.stream_index.drop_chunks_before(*before);
                self.base
                    .remover()
                    .remove(MessagesToRemove::Untracked(dropped), RemovalReason::Purged);
            }
            Kind::ResetOffset(_)
            | Kind::QueryOffset(_)
            | Kind::QuerySequence(_)
            | Kind::Resolve(_) => {}
        }
    }

    /// Answers a stream request from the present state. There is no answer when a session stores an
    /// offset, or reports that the active consumer of a consumer group has stepped down.
    pub(super) fn answer_request(
        &self,
        slot: SessionSlot,
        seq: u64,
        request: &Kind,
        out: &mut Vec<Effect>,
    ) {
        // The offsets of a salvage get their numbering id when it ends, and the session ends too.
        if self.base.must_ignore_numbers() {
            return;
        }

        let value = match request {
            Kind::StoreOffset(_) | Kind::Release(_) => return,
            Kind::QueryOffset(name) | Kind::ResetOffset(name) => self.stored_offsets.get(name),
            Kind::QuerySequence(name) => self.publishing_ids.get(name),
            Kind::Resolve(from) => start_offset(self.resolve_start_for_chunk_reader(Some(from))),
            Kind::Activate(name) => {
                let group = self.consumer_groups.by_name.get(name);
                group.map(|group| group.members.len() as u64)
            }
            Kind::Truncate(_) => None,
        };
        let answer = StreamAnswer {
            value,
            first: self.stream_index.first_offset(),
            last: self.stream_index.last_publish_offset(),
            next: self.stream_index.next_offset(),
            numbering_id: self.base.numbering_id,
        };
        let reply = ReplyKind::Answer(answer.encode_to_vec().into());
        self.base.push_reply(slot, seq, reply, out);
    }

    /// Converts a start position to an offset for a reader of the stream protocol, which gets whole
    /// chunks. Unlike other readers, it does not wait for an offset beyond the end of the stream.
    pub(super) fn resolve_start_for_chunk_reader(&self, from: Option<&StreamFrom>) -> StreamFrom {
        let mut start = self
            .stream_index
            .resolve_start_position(from, self.base.now_ms);
        if let Some(At::Offset(offset)) = &mut start.at {
            *offset = self.stream_index.next_offset().min(*offset);
        }
        start
    }

    /// Answers an operator's question, as JSON.
    pub(super) fn answer_query(&self, query: &Query) -> serde_json::Result<String> {
        let (names, after) = match query {
            Query::Next => return serde_json::to_string(&self.stream_index.next_offset()),
            Query::Groups => return serde_json::to_string(&self.consumer_groups.by_name),
            Query::Offsets(after) => (&self.stored_offsets, after),
            Query::Sequences(after) => (&self.publishing_ids, after),
        };
        serde_json::to_string(&NamesPage {
            names: names
                .iter_after_name(after.as_deref())
                .take(NAMES_PER_PAGE_MAX)
                .collect(),
            dropped: names.evicted_count,
        })
    }
}

/// The offset of a start position; `None` if the position is not given as an offset.
fn start_offset(from: StreamFrom) -> Option<u64> {
    if let Some(At::Offset(offset)) = from.at {
        Some(offset)
    } else {
        None
    }
}
