//! StoreOffset, and the queries that a stream answers: stored offsets, producers' sequences,
//! statistics, and the offset for a given start. All of them pass through the stream's Raft log, so
//! an answer reflects everything that was sent before the query.
//!
//! A *call* is a request to a stream's state machine. Its number matches the reply to it. The
//! *probe* is a temporary consumer that reads one chunk to find the exact offset for a time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use prost::Message as _;
use warren_machines::metadata::{Access, Queue};
use warren_proto::GroupId;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::queue::stream_request::Kind;
use warren_proto::queue::{NamedNumber, StreamAnswer, StreamFrom, StreamRequest, stream_from::At};
use warren_session::session::consume::StreamOptions;
use warren_session::session::{ExpectedResult, MachineCall, Refusal};

use super::{AwaitedAnswer, Connection, NotPerformed, REFERENCE_LEN_MAX, refusal_code};
use crate::codec::{RequestId, ResponseCode, key, offset_type};

/// The maximum number of unanswered queries on one connection. A query is identified by a `u8`
/// while it waits for its stream's reply.
const PENDING_QUERIES_MAX: usize = 256;

/// A connection's unanswered queries, and the offsets that it has yet to store.
#[derive(Default)]
pub(super) struct Queries {
    /// The queries that wait for their streams' replies, by the number that each reply will carry.
    pending: BTreeMap<u8, PendingQuery>,
    /// The queries for the offset at a time that wait until the current probe is finished.
    waiting_for_probe: VecDeque<TimestampQuery>,
    running_probe: Option<OffsetProbe>,
    /// The offsets from StoreOffset frames that are not sent to their streams yet, by the stream's
    /// group id and the name to store them under. A later offset replaces an earlier one with the
    /// same key.
    unsent_offsets: BTreeMap<(GroupId, String), u64>,
}

/// A client's request that a stream has to answer.
struct PendingQuery {
    request_id: RequestId,
    stream: Arc<Queue>,
    /// Set if the request asks for the offset at this time, which needs a [`OffsetProbe`].
    requested_timestamp_ms: Option<u64>,
}

/// A query for the offset at a time, to which the stream has replied, and which still needs a
/// probe.
struct TimestampQuery {
    query: PendingQuery,
    /// The stream's next offset according to its reply. It is the answer to the query if all
    /// messages are older than the requested time.
    next_offset: u64,
}

/// A temporary consumer that reads one chunk to find the exact offset at a given time, which the
/// stream's index only knows roughly. A connection runs at most one probe at once.
struct OffsetProbe {
    timestamp_query: TimestampQuery,
    consumer: u32,
}

/// What a probe for the offset at a time has found.
#[derive(Clone, Copy)]
pub(super) enum ProbeOutcome {
    /// The offset of the first message at or after the requested time.
    Found(u64),
    /// All messages are older than the requested time.
    NoMessage,
    Failed(ResponseCode),
}

impl Queries {
    /// Whether so many queries are unanswered that further requests must wait.
    pub(super) fn is_full(&self) -> bool {
        self.pending.len() + self.waiting_for_probe.len() >= PENDING_QUERIES_MAX
    }

    /// Whether a probe can start: a query needs one, and none is running.
    pub(super) fn can_start_probe(&self) -> bool {
        self.running_probe.is_none() && !self.waiting_for_probe.is_empty()
    }
}

impl Connection {
    /// Sends a request to the state machine of the stream with this group id. `expect` says whether
    /// a reply is wanted.
    pub(super) fn call_stream(&mut self, group: GroupId, request: Kind, expect: ExpectedResult) {
        let request = StreamRequest {
            kind: Some(request),
            names_bytes: self.name_memory_limit_bytes(),
        };
        self.session.call_machine(
            self.channel,
            group,
            MachineCall::ProtocolRequest(&mut |_| request.encode_to_vec(), None),
            expect,
        );
    }

    /// The memory limit in bytes for the producer names that one stream remembers. The same limit
    /// applies separately to the names of its stored offsets. Both need a limit because the names
    /// outlive their clients.
    pub(super) fn name_memory_limit_bytes(&mut self) -> u64 {
        let bytes_per_kind = self.session.limits().topology_bytes_max / 2;
        let stream_count = self.session.catalog().stream_count().max(1);
        (bytes_per_kind / stream_count) as u64
    }

    /// Handles StoreOffset. The offset is only collected here, and `send_collected_offsets` later
    /// sends it to its stream. The frame has no response, so a refusal is only logged.
    pub(super) fn store_offset(
        &mut self,
        name: &str,
        stream_name: &str,
        offset: u64,
    ) -> Result<(), NotPerformed> {
        self.session.add_work_steps(1);
        let reason = match self.find_stream(Access::Read, stream_name) {
            Ok(stream) if name.len() <= REFERENCE_LEN_MAX => {
                self.queries
                    .unsent_offsets
                    .insert((stream.group, name.into()), offset);
                return Ok(());
            }
            Ok(_) => "its name has more than 255 bytes",
            Err(NotPerformed::Postponed) => return Err(NotPerformed::Postponed),
            Err(NotPerformed::Refused(ResponseCode::StreamDoesNotExist)) => {
                "the stream does not exist"
            }
            Err(NotPerformed::Refused(_)) => "the user may not read from the stream",
        };

        if !self.has_logged_refused_offset {
            self.has_logged_refused_offset = true;
            let reason = format!("stream '{stream_name:.255}': {reason}");
            self.session.log_error("an offset is not stored", reason);
        }
        Ok(())
    }

    /// Sends the offsets that were collected from StoreOffset frames to their streams.
    pub(super) fn send_collected_offsets(&mut self) {
        for ((group, name), offset) in std::mem::take(&mut self.queries.unsent_offsets) {
            let request = Kind::StoreOffset(NamedNumber {
                name,
                number: offset,
            });
            self.call_stream(group, request, ExpectedResult::Nothing);
        }
    }

    /// Handles QueryOffset or QueryPublisherSequence: asks the stream for the stored offset, or for
    /// the highest publishing id, that it keeps under `name`.
    pub(super) fn query_offset_or_sequence(
        &mut self,
        request_id: RequestId,
        name: &str,
        stream: &str,
    ) -> Result<(), NotPerformed> {
        let stream = self.find_stream(Access::Read, stream)?;
        let request = if request_id.key == key::QUERY_OFFSET {
            Kind::QueryOffset(name.to_owned())
        } else {
            Kind::QuerySequence(name.to_owned())
        };
        let query = PendingQuery {
            request_id,
            stream,
            requested_timestamp_ms: None,
        };
        self.send_query(query, request);
        Ok(())
    }

    /// Handles ResolveOffsetSpec, which asks for the offset of `start`. Without a `start` it
    /// handles StreamStats, which asks for the stream's first and last offsets.
    pub(super) fn resolve_offset_or_query_stats(
        &mut self,
        request_id: RequestId,
        stream: &str,
        start: Option<At>,
    ) -> Result<(), NotPerformed> {
        let stream = self.find_stream(Access::Read, stream)?;
        let requested_timestamp_ms = match start {
            Some(At::TimeMs(time_ms)) => Some(time_ms),
            _ => None,
        };
        let query = PendingQuery {
            request_id,
            stream,
            requested_timestamp_ms,
        };
        let from = StreamFrom {
            at: start,
            not_before_ms: 0,
        };
        self.send_query(query, Kind::Resolve(from));
        Ok(())
    }

    /// Sends `request` to the query's stream, tagged with a number that no pending query has. Keeps
    /// the query until the reply with that number arrives.
    fn send_query(&mut self, query: PendingQuery, request: Kind) {
        let number = (0..=u8::MAX)
            .find(|number| !self.queries.pending.contains_key(number))
            .expect("a request waits while there are too many queries");
        self.call_stream(query.stream.group, request, ExpectedResult::Reply(number));
        self.queries.pending.insert(number, query);
    }

    /// Handles a stream's reply to the pending query with this number, and responds to the client.
    /// A query for the offset at a time is not finished yet: it is queued for a probe, which finds
    /// the exact offset.
    pub(super) fn on_query_reply(&mut self, number: u8, reply: Result<Reply, Refusal>) {
        let Some(query) = self.queries.pending.remove(&number) else {
            return;
        };
        let request_id = query.request_id;
        let answer = match reply {
            Ok(Reply::Answer(answer)) => StreamAnswer::decode(answer).ok(),
            _ => None,
        };
        let Some(answer) = answer else {
            let exists = self.session.catalog().has_queue(query.stream.group);
            let code = if exists {
                ResponseCode::StreamNotAvailable
            } else {
                ResponseCode::StreamDoesNotExist
            };
            self.respond_with_code(request_id, code);
            return;
        };

        match request_id.key {
            key::STREAM_STATS => self.respond_with_stats(request_id, &answer),
            key::RESOLVE_OFFSET if query.requested_timestamp_ms.is_some() => {
                let time_query = TimestampQuery {
                    query,
                    next_offset: answer.next,
                };
                self.queries.waiting_for_probe.push_back(time_query);
            }
            key::RESOLVE_OFFSET => {
                self.respond_with_offset(request_id, answer.value.unwrap_or(answer.next));
            }
            key::QUERY_OFFSET if answer.value.is_none() => {
                self.respond_with_code(request_id, ResponseCode::NoOffset)
            }
            // The stored offset, or the highest publishing id. An unknown producer's is 0.
            _ => {
                self.begin_response(request_id, ResponseCode::Ok)
                    .put_u64(answer.value.unwrap_or(0));
            }
        }
    }

    /// Sends the response to StreamStats.
    fn respond_with_stats(&mut self, request_id: RequestId, answer: &StreamAnswer) {
        /// The value of all statistics while the stream is empty. Clients read it as -1.
        const NO_OFFSET: u64 = u64::MAX;

        let is_empty = answer.first == answer.next;
        let statistics = [
            ("first_chunk_id", answer.first),
            ("last_chunk_id", answer.last),
            ("committed_chunk_id", answer.last),
            ("committed_offset", answer.next.saturating_sub(1)),
        ];
        self.begin_response(request_id, ResponseCode::Ok).put_list(
            statistics,
            |frame, (name, offset)| {
                frame
                    .put_string(name)
                    .put_u64(if is_empty { NO_OFFSET } else { offset })
            },
        );
    }

    /// Sends the response to ResolveOffsetSpec.
    fn respond_with_offset(&mut self, request_id: RequestId, offset: u64) {
        self.begin_response(request_id, ResponseCode::Ok)
            .put_u16(offset_type::OFFSET)
            .put_u64(offset);
    }

    /// Starts a probe, a consumer that looks up the offset for a timestamp, for the next query that
    /// needs one. Does nothing while a probe runs, or the connection waits for an answer from the
    /// session.
    pub(super) fn start_next_probe(&mut self) {
        while self.awaited_answer.is_none()
            && self.queries.running_probe.is_none()
            && self.session.may_execute_frames()
        {
            let Some(timestamp_query) = self.queries.waiting_for_probe.pop_front() else {
                return;
            };
            let query = &timestamp_query.query;
            let options = StreamOptions {
                start: Some(StreamFrom {
                    at: query.requested_timestamp_ms.map(At::TimeMs),
                    not_before_ms: 0,
                }),
                chunk_bytes_max: 1,
                ..StreamOptions::default()
            };

            match self.start_consumer(0, &query.stream, options, None) {
                Ok(consumer) => {
                    self.queries.running_probe = Some(OffsetProbe {
                        timestamp_query,
                        consumer,
                    });
                    self.awaited_answer = Some(AwaitedAnswer::ProbeStart);
                }
                Err(refusal) => self.respond_with_code(query.request_id, refusal_code(&refusal)),
            }
        }
    }

    /// Lets the probe's consumer read one chunk once it has started.
    pub(super) fn on_probe_started(&mut self, result: Result<(), Refusal>) {
        let Some(OffsetProbe { consumer, .. }) = self.queries.running_probe else {
            return;
        };
        match result {
            // Grant one chunk with `drain`, so that the stream also answers if it has no such
            // chunk.
            Ok(()) => self.session.set_link_credit(consumer, 1, true, false),
            Err(refusal) => self.end_probe(consumer, ProbeOutcome::Failed(refusal_code(&refusal))),
        }
    }

    /// Ends the probe and responds to its query. Does nothing unless `consumer` is the probe's.
    pub(super) fn end_probe(&mut self, consumer: u32, outcome: ProbeOutcome) {
        let Some(probe) = self
            .queries
            .running_probe
            .take_if(|probe| probe.consumer == consumer)
        else {
            return;
        };
        self.session.detach_consumer(self.channel, consumer);

        let TimestampQuery { query, next_offset } = probe.timestamp_query;
        match outcome {
            ProbeOutcome::Found(offset) => self.respond_with_offset(query.request_id, offset),
            ProbeOutcome::NoMessage => self.respond_with_offset(query.request_id, next_offset),
            ProbeOutcome::Failed(code) => self.respond_with_code(query.request_id, code),
        }
    }
}
