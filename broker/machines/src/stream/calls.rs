//! What clients and operators ask of a stream besides its messages.

use std::collections::BTreeMap;

use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::queue::stream_request::Kind;
use warren_proto::queue::{StreamAnswer, StreamFrom, reply::Kind as ReplyKind, stream_from::At};
use warren_proto::record::Exit;

use super::StreamMachine;
use super::groups::{Group, group_name};
use crate::base::{Effect, Leaving};

/// The most names that one answer to a [`Query`] has.
const PAGE_LEN: usize = 2_000;

/// What an operator's verb asks a stream's leader.
#[derive(Debug, Serialize, Deserialize)]
pub enum Query {
    /// The next offset: a number.
    Next,
    /// The stored offsets, or the producers' sequences, after this name: a [`Page`].
    Offsets(Option<String>),
    Sequences(Option<String>),
    /// The [`Groups`].
    Groups,
}

/// Some names with their numbers, in alphabetical order. It is empty if no name follows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Page {
    pub names: Vec<(String, u64)>,
    /// How many names the stream has forgotten because it had too many.
    pub dropped: u64,
}

/// A stream's consumer groups by their names.
pub type Groups = BTreeMap<String, Group>;

impl StreamMachine {
    /// Makes the change that the session in this slot asks for.
    pub(super) fn apply_request(
        &mut self,
        slot: u32,
        request: &Kind,
        names_bytes: u64,
        out: &mut Vec<Effect>,
    ) {
        let limits = self.name_limits(names_bytes);
        match request {
            Kind::StoreOffset(stored) => self.offsets.set(&stored.name, stored.number, limits),
            Kind::ResetOffset(name) if self.offsets.get(name).is_some() => {
                self.offsets.set(name, 0, limits);
            }
            Kind::Release(turn) => {
                let member = (self.base.session(slot), turn.consumer);
                if let Some(name) = group_name(&self.base, member) {
                    self.groups.release(member, name, turn.number);
                }
            }
            Kind::Activate(name) => {
                if let Some(group) = self.groups.by_name.get(name) {
                    group.notify_active(out);
                }
            }
            Kind::Truncate(before) => {
                let dropped = self.stream.truncate(*before);
                self.base
                    .exits()
                    .remove(Leaving::Untracked(dropped), Exit::Purged);
            }
            Kind::ResetOffset(_)
            | Kind::QueryOffset(_)
            | Kind::QuerySequence(_)
            | Kind::Resolve(_) => {}
        }
    }

    /// Answers a request from the present state, if it has an answer.
    pub(super) fn answer_request(
        &self,
        slot: u32,
        seq: u64,
        request: &Kind,
        out: &mut Vec<Effect>,
    ) {
        let value = match request {
            Kind::StoreOffset(_) | Kind::Release(_) => return,
            Kind::QueryOffset(name) | Kind::ResetOffset(name) => self.offsets.get(name),
            Kind::QuerySequence(name) => self.sequences.get(name),
            Kind::Resolve(from) => offset(self.resolve_for_chunk_reader(Some(from))),
            Kind::Activate(name) => self
                .groups
                .by_name
                .get(name)
                .map(|group| group.members.len() as u64),
            Kind::Truncate(_) => None,
        };
        let answer = StreamAnswer {
            value,
            first: self.stream.first(),
            last: self.stream.last(),
            next: self.stream.next(),
        };
        self.base.reply(
            slot,
            seq,
            ReplyKind::Answer(answer.encode_to_vec().into()),
            out,
        );
    }

    /// Where a reader of chunks starts. Unlike other readers, it does not wait for an offset beyond
    /// the end.
    pub(super) fn resolve_for_chunk_reader(&self, from: Option<&StreamFrom>) -> StreamFrom {
        let from = self.stream.resolve(from, self.base.now_ms);
        StreamFrom {
            at: offset(from).map(|offset| At::Offset(offset.min(self.stream.next()))),
            ..from
        }
    }

    pub(super) fn answer_query(&self, query: &Query) -> serde_json::Result<String> {
        let (names, after) = match query {
            Query::Next => return serde_json::to_string(&self.stream.next()),
            Query::Groups => return serde_json::to_string(&self.groups.by_name),
            Query::Offsets(after) => (&self.offsets, after),
            Query::Sequences(after) => (&self.sequences, after),
        };
        serde_json::to_string(&Page {
            names: names.after(after.as_deref()).take(PAGE_LEN).collect(),
            dropped: names.dropped,
        })
    }
}

fn offset(from: StreamFrom) -> Option<u64> {
    if let Some(At::Offset(offset)) = from.at {
        Some(offset)
    } else {
        None
    }
}
