//! Stored offsets, and the questions that a stream answers. All pass through its log, so an answer
//! takes into account what was sent before it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use prost::Message as _;
use warren_machines::metadata::{Access, Queue};
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::queue::stream_request::Kind;
use warren_proto::queue::{NamedNumber, StreamAnswer, StreamFrom, StreamRequest, stream_from::At};
use warren_session::session::consume::StreamOptions;
use warren_session::session::{Call, Expect, Refusal};

use super::{Awaits, Connection, NAME_LEN_MAX, Stop, code_of};
use crate::codec::{Asked, Code, key};

/// The type of a start that is an offset.
pub(super) const OFFSET_TYPE: u16 = 4;
/// The most queries of one connection that wait for their streams: as many as there are numbers for
/// calls.
const QUERIES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Queries {
    /// By the numbers of their calls.
    asked: BTreeMap<u8, Query>,
    /// The queries for a time that need a probe, and the one that has it, with its consumer.
    unprobed: VecDeque<(Query, u64)>,
    probe: Option<(Query, u64, u32)>,
    /// The offsets that are not sent yet, by their stream's group id and their name. Only the last
    /// one of a name matters.
    unsent: BTreeMap<(u64, String), u64>,
}

struct Query {
    asked: Asked,
    stream: Arc<Queue>,
    /// Set if it asks for the offset at this time. The stream's index only knows roughly where that
    /// is, so a *probe* follows: a consumer that reads one chunk.
    time_ms: Option<u64>,
}

impl Queries {
    pub(super) fn is_full(&self) -> bool {
        self.asked.len() + self.unprobed.len() >= QUERIES_MAX
    }

    pub(super) fn has_new_probe(&self) -> bool {
        self.probe.is_none() && !self.unprobed.is_empty()
    }
}

impl Connection {
    pub(super) fn call(&mut self, group: u64, request: Kind, expect: Expect) {
        let request = StreamRequest {
            kind: Some(request),
            names_bytes: self.names_bytes(),
        };
        self.session.call(
            self.channel,
            group,
            Call::Own(&mut |_| request.encode_to_vec(), None),
            expect,
        );
    }

    /// A stream's share of the memory for producers' names, and again for offsets' names. They stay
    /// when their clients leave.
    pub(super) fn names_bytes(&mut self) -> u64 {
        (self.session.limits().topology_bytes_max
            / 2
            / self.session.catalog().stream_count().max(1)) as u64
    }

    /// The frame has no response, so the client does not hear of a refusal.
    pub(super) fn store_offset(
        &mut self,
        name: &str,
        stream: &str,
        offset: u64,
    ) -> Result<(), Stop> {
        self.session.add_work(1);
        match self.stream(Access::Read, stream) {
            Ok(stream) if name.len() <= NAME_LEN_MAX => {
                _ = self
                    .queries
                    .unsent
                    .insert((stream.group, name.into()), offset)
            }
            Err(Stop::Later) => return Err(Stop::Later),
            _ if std::mem::replace(&mut self.has_lost_offset, true) => {}
            found => {
                let peer = self.session.endpoints().peer;
                let reason = match found {
                    Ok(_) => "its name has more than 255 bytes",
                    Err(Stop::Refused(Code::NoStream)) => "the stream does not exist",
                    Err(_) => "the user may not read from the stream",
                };
                tracing::warn!(%peer, stream = %format_args!("{stream:.255?}"), reason, "an offset is not stored");
            }
        }
        Ok(())
    }

    pub(super) fn send_offsets(&mut self) {
        for ((group, name), number) in std::mem::take(&mut self.queries.unsent) {
            self.call(
                group,
                Kind::StoreOffset(NamedNumber { name, number }),
                Expect::Nothing,
            );
        }
    }

    /// QueryOffset and QueryPublisherSequence.
    pub(super) fn query_name(
        &mut self,
        asked: Asked,
        name: &str,
        stream: &str,
    ) -> Result<(), Stop> {
        let stream = self.stream(Access::Read, stream)?;
        let kind = if asked.key == key::QUERY_OFFSET {
            Kind::QueryOffset
        } else {
            Kind::QuerySequence
        };
        self.ask(
            Query {
                asked,
                stream,
                time_ms: None,
            },
            kind(name.to_owned()),
        );
        Ok(())
    }

    /// ResolveOffsetSpec, and StreamStats without a `start`.
    pub(super) fn resolve(
        &mut self,
        asked: Asked,
        stream: &str,
        start: Option<At>,
    ) -> Result<(), Stop> {
        let stream = self.stream(Access::Read, stream)?;
        let time_ms = if let Some(At::TimeMs(time_ms)) = start {
            Some(time_ms)
        } else {
            None
        };
        self.ask(
            Query {
                asked,
                stream,
                time_ms,
            },
            Kind::Resolve(StreamFrom {
                at: start,
                not_before_ms: 0,
            }),
        );
        Ok(())
    }

    fn ask(&mut self, query: Query, request: Kind) {
        let number = (0..=u8::MAX).find(|number| !self.queries.asked.contains_key(number));
        let number = number.expect("a request waits while there are too many queries");
        self.call(query.stream.group, request, Expect::Reply(number));
        self.queries.asked.insert(number, query);
    }

    pub(super) fn on_reply(&mut self, number: u8, reply: Result<Reply, Refusal>) {
        let Some(query) = self.queries.asked.remove(&number) else {
            return;
        };
        let answer = if let Ok(Reply::Answer(answer)) = reply {
            StreamAnswer::decode(answer).ok()
        } else {
            None
        };
        let (
            asked,
            Some(StreamAnswer {
                value,
                first,
                last,
                next,
            }),
        ) = (query.asked, answer)
        else {
            let exists = self.session.catalog().has_queue(query.stream.group);
            return self.respond_with(
                query.asked,
                if exists {
                    Code::NotAvailable
                } else {
                    Code::NoStream
                },
            );
        };
        match (asked.key, value) {
            (key::STATS, _) => {
                let newest = next.saturating_sub(1);
                let all = [
                    ("first_chunk_id", first),
                    ("last_chunk_id", last),
                    ("committed_chunk_id", last),
                    ("committed_offset", newest),
                ];
                // All are -1 while the stream is empty.
                let put = |offset| if first == next { u64::MAX } else { offset };
                self.respond(asked, Code::Ok)
                    .list(all, |frame, (name, offset)| {
                        frame.str(name).u64(put(offset))
                    });
            }
            (key::RESOLVE_OFFSET, _) if query.time_ms.is_some() => {
                self.queries.unprobed.push_back((query, next))
            }
            (key::RESOLVE_OFFSET, _) => drop(
                self.respond(asked, Code::Ok)
                    .u16(OFFSET_TYPE)
                    .u64(value.unwrap_or(next)),
            ),
            (key::QUERY_OFFSET, None) => self.respond_with(asked, Code::NoOffset),
            (_, value) => drop(self.respond(asked, Code::Ok).u64(value.unwrap_or(0))),
        }
    }

    pub(super) fn start_probe(&mut self) {
        while self.awaits.is_none()
            && self.queries.probe.is_none()
            && self.session.may_work()
            && let Some((query, next)) = self.queries.unprobed.pop_front()
        {
            let from = Some(StreamFrom {
                at: query.time_ms.map(At::TimeMs),
                not_before_ms: 0,
            });
            match self.consume(
                0,
                &query.stream,
                StreamOptions {
                    from,
                    chunk_bytes: 1,
                    ..StreamOptions::default()
                },
                None,
            ) {
                Ok(consumer) => {
                    (self.queries.probe, self.awaits) =
                        (Some((query, next, consumer)), Some(Awaits::Probe))
                }
                Err(refusal) => self.respond_with(query.asked, code_of(&refusal)),
            }
        }
    }

    pub(super) fn on_probe_started(&mut self, result: Result<(), Refusal>) {
        let Some((.., consumer)) = self.queries.probe else {
            return;
        };
        match result {
            Ok(()) => self.session.grant(consumer, 1, true, false),
            Err(refusal) => self.end_probe(consumer, Some(Err(code_of(&refusal)))),
        }
    }

    /// Responds with the offset that this consumer has `found`, if it is the probe. Without one, no
    /// message was as new as the time when the stream was first asked.
    pub(super) fn end_probe(&mut self, consumer: u32, found: Option<Result<u64, Code>>) {
        let Some((query, next, _)) = self.queries.probe.take_if(|(.., probe)| *probe == consumer)
        else {
            return;
        };
        self.session.detach(self.channel, consumer);
        match found.unwrap_or(Ok(next)) {
            Ok(offset) => drop(
                self.respond(query.asked, Code::Ok)
                    .u16(OFFSET_TYPE)
                    .u64(offset),
            ),
            Err(code) => self.respond_with(query.asked, code),
        }
    }
}
