//! Clients that speak the stream protocol, on the stream that the other clients use too.
//!
//! - A producer has a name. It sends again what is not confirmed, and at times what is, in other
//!   frames than before. What has had an error it sends last, as an application does whose library
//!   has reported a failure.
//! - A reader has little credit. It stores its position, and asks for it on the same connection and
//!   on the next.
//! - The members of one group leave and join all the time. The stream is a super stream's second
//!   partition if they are the first to declare it, so that the active one has to step down for
//!   others.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use warren_model::amqp10::sections::Sections;
use warren_proto::queue::stream_from::At;
use warren_stream::client::{self, BrokerFrame, Chunk};
use warren_stream::codec::{FieldReader, FrameWriter, ResponseCode, key};

use super::{Checker, Client, MessageId, Mutation, Options, Phase, Purpose, Random, STREAM, body};

/// The seeds from this one on have such clients, and none for STOMP.
pub(crate) const FIRST_SEED: u64 = 4 * crate::logins::FIRST_SEED;

const SUPER_STREAM: &str = "super";
const GROUP: &str = "group";
/// Stands for the group among the queues with a single active consumer.
const GROUP_QUEUE: usize = usize::MAX;
/// The most messages in a sub-entry.
const SUB_ENTRY_MAX: u64 = 4;
/// A producer keeps this many confirmed entries to send them again.
const KEPT_LEN: usize = 5;

/// The publishing id, the messages with their sizes, and whether the entry is confirmed.
type SentEntry = (u64, Vec<(MessageId, usize)>, bool);

/// What a client keeps from one connection to the next.
#[derive(Debug, Default)]
pub(super) struct Lasting {
    /// A producer's latest entries.
    entries: VecDeque<SentEntry>,
    /// The publishing ids that have had an error, and no confirm since.
    failed: BTreeSet<u64>,
    /// The name under which a reader has last found its stored offset, and that offset.
    verified: Option<(String, u64)>,
    /// Whether a producer has had a confirm since the faults ended.
    has_progressed: bool,
}

/// A client's present connection.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The chunks that the client may still get.
    credit: u16,
    /// What each unanswered QueryOffset is for.
    queries: VecDeque<Query>,
    is_subscribed: bool,
    /// Whether a member reads, and when it is to respond to the ConsumerUpdate that has ended its
    /// turn.
    is_active: bool,
    stepping_down: Option<u32>,
}

#[derive(Debug)]
enum Query {
    /// The offset was just stored under this name.
    Stored(String, u64),
    /// It was there on an earlier connection, on which later ones may have been stored.
    Earlier(u64),
    /// The start for the ConsumerUpdate with this correlation id.
    Start(u32),
}

impl Lasting {
    pub(super) fn is_at_rest(&self) -> bool {
        self.has_progressed && self.entries.iter().all(|(.., is_confirmed)| *is_confirmed)
    }
}

impl Client {
    pub(super) fn hear_stream(&mut self, now_ms: u64, random: &mut Random, checker: &mut Checker) {
        while self.phase != Phase::Closed
            && let Some(frame) =
                BrokerFrame::take_from_input(&mut self.read).expect("the frames are valid")
        {
            let result = match frame {
                BrokerFrame::Tune => {
                    // A small limit cuts a reader's chunks.
                    let frame_max = if self.purpose == Purpose::Produce {
                        0
                    } else {
                        *random.pick(&[0, 400])
                    };
                    client::put_tune_and_open(&mut self.out, frame_max, "/");
                    Ok(true)
                }
                BrokerFrame::Response(key, code, fields) => {
                    self.on_response((key, code), &fields, now_ms, random)
                }
                BrokerFrame::PublishOutcomes(_, outcomes) => {
                    Ok(self.on_outcomes(&outcomes, checker))
                }
                BrokerFrame::Chunk(chunk) => self.on_chunk(chunk, checker).map(|()| true),
                BrokerFrame::ConsumerUpdate {
                    correlation_id,
                    is_active,
                    ..
                } => {
                    self.on_update(correlation_id, is_active, checker);
                    Ok(true)
                }
                BrokerFrame::CreditRefused(..) if self.purpose == Purpose::Member => Ok(true),
                // A node that is cut off loses its consumers, and ends its named publishers.
                BrokerFrame::MetadataUpdate(_) => Ok(false),
                other => Err(format!("the broker sent {other:?} unasked")),
            };
            match result {
                Ok(true) => {}
                Ok(false) => {
                    checker.doubt(self.id);
                    self.enter(Phase::Closed, now_ms);
                }
                Err(text) => return checker.fail(format!("client {}: {text}", self.id)),
            }
        }
    }

    /// Returns whether the connection goes on.
    fn on_response(
        &mut self,
        (key, code): (u16, u16),
        fields: &Bytes,
        now_ms: u64,
        random: &mut Random,
    ) -> Result<bool, String> {
        let is = |wanted: ResponseCode| code == wanted as u16;
        // A node may have no leader, or not know the user yet.
        if is(ResponseCode::StreamNotAvailable)
            || is(ResponseCode::LoginFailed)
            || is(ResponseCode::VhostRefused)
        {
            return Ok(false);
        }
        match key {
            key::OPEN => {
                let mut request = client::begin_request(&mut self.out, key::CREATE_SUPER_STREAM);
                request
                    .put_string(SUPER_STREAM)
                    .put_list(["idle", STREAM], FrameWriter::put_string)
                    .put_list(["0", "1"], FrameWriter::put_string)
                    .put_u32(0);
            }
            key::CREATE_SUPER_STREAM if is(ResponseCode::Ok) || is(ResponseCode::StreamExists) => {
                self.begin_stream(now_ms, random)
            }
            key::QUERY_SEQUENCE => {
                let confirmed = self
                    .lasting
                    .entries
                    .iter()
                    .filter(|(.., is_confirmed)| *is_confirmed)
                    .map(|(id, ..)| *id)
                    .max();
                let highest = FieldReader(fields).read_u64().ok();
                if highest < confirmed {
                    return Err(format!(
                        "its sequence is {highest:?}, although {confirmed:?} is confirmed"
                    ));
                }
                self.enter(Phase::Running, now_ms);
                self.resend(random);
            }
            key::UNSUBSCRIBE if is(ResponseCode::Ok) => self.enter(Phase::Running, now_ms),
            key::QUERY_OFFSET => self.on_offset(
                FieldReader(fields)
                    .read_u64()
                    .ok()
                    .filter(|_| is(ResponseCode::Ok)),
            )?,
            _ if is(ResponseCode::Ok) => {}
            _ => return Err(format!("the request {key:#x} gets the code {code:#x}")),
        }
        Ok(true)
    }

    fn begin_stream(&mut self, now_ms: u64, random: &mut Random) {
        if self.purpose == Purpose::Produce {
            let name = format!("producer-{}", self.id);
            let declared = if self.mutation == Some(Mutation::ForgetsProducer) {
                ""
            } else {
                &name
            };
            client::begin_request(&mut self.out, key::DECLARE_PUBLISHER)
                .put_u8(0)
                .put_string(declared)
                .put_string(STREAM);
            client::begin_request(&mut self.out, key::QUERY_SEQUENCE)
                .put_string(&name)
                .put_string(STREAM);
            return;
        }
        self.enter(Phase::Running, now_ms);
        if let Some((name, offset)) = self.lasting.verified.clone() {
            self.query_offset(&name, Query::Earlier(offset));
        }
        self.subscribe_stream(random);
    }

    fn subscribe_stream(&mut self, random: &mut Random) {
        let member = [
            ("single-active-consumer", "true"),
            ("name", GROUP),
            ("super-stream", SUPER_STREAM),
        ];
        let properties = if self.purpose == Purpose::Member {
            &member[..]
        } else {
            &[]
        };
        self.stream.credit = *random.pick(&[1, 2, 10]);
        self.stream.is_subscribed = true;
        client::put_subscribe(
            &mut self.out,
            0,
            STREAM,
            (At::Offset(self.position), self.stream.credit),
            properties,
        );
    }

    fn query_offset(&mut self, name: &str, query: Query) {
        client::begin_request(&mut self.out, key::QUERY_OFFSET)
            .put_string(name)
            .put_string(STREAM);
        self.stream.queries.push_back(query);
    }

    fn on_offset(&mut self, found: Option<u64>) -> Result<(), String> {
        match self.stream.queries.pop_front() {
            // The answer may have been repeated after later stores.
            Some(Query::Stored(name, offset)) if found >= Some(offset) => {
                self.lasting.verified = Some((name, offset))
            }
            Some(Query::Earlier(offset)) if found >= Some(offset) => {}
            Some(Query::Start(correlation)) => {
                self.position = found.map_or(0, |stored| stored + 1);
                self.stream.is_active = self.stream.is_subscribed;
                client::put_consumer_update_response(
                    &mut self.out,
                    correlation,
                    At::Offset(self.position),
                );
            }
            query => {
                return Err(format!(
                    "it finds the stored offset {found:?} for {query:?}"
                ));
            }
        }
        Ok(())
    }

    fn on_update(&mut self, correlation: u32, is_active: bool, checker: &mut Checker) {
        if !self.stream.is_subscribed {
            return;
        }
        if is_active {
            checker.check_single_consumer(self.id, GROUP_QUEUE);
            return self.query_offset(GROUP, Query::Start(correlation));
        }
        checker.stepped_down += 1;
        self.stream.is_active = false;
        self.stream.stepping_down = Some(correlation);
        if self.mutation == Some(Mutation::SkipsStepDown) {
            client::put_consumer_update_response(&mut self.out, correlation, At::Next(true));
        }
    }

    fn on_chunk(&mut self, mut chunk: Chunk, checker: &mut Checker) -> Result<(), String> {
        if !self.stream.is_subscribed {
            return Ok(());
        }
        self.stream.credit = self
            .stream
            .credit
            .checked_sub(1)
            .ok_or("a chunk exceeds the credit")?;
        if self.purpose == Purpose::Member && !self.stream.is_active {
            return Err("a member that is not active gets a chunk".to_owned());
        }
        let end = chunk.first_offset + u64::from(chunk.message_count);
        let mut messages = Vec::new();
        while chunk.take_next_message(|offset, message| messages.push((offset, message.to_vec()))) {
        }
        if chunk.first_offset != end || end <= self.position {
            return Err(format!(
                "a chunk ends at {}, claims {end}, and the reader is at {}",
                chunk.first_offset, self.position
            ));
        }
        // A chunk begins too early only if the start lies within a sub-entry.
        let early = messages
            .iter()
            .take_while(|(offset, _)| *offset < self.position)
            .count();
        if early >= SUB_ENTRY_MAX as usize {
            return Err(format!(
                "a chunk repeats {early} messages before {}",
                self.position
            ));
        }
        for (offset, message) in &messages[early..] {
            let body = Sections::read(message)
                .map_err(|error| error.to_string())?
                .body
                .to_plain_bytes();
            self.read_at(0, false, Some(*offset), &body, checker);
        }
        self.held.clear();
        checker.chunked += messages.len() as u64;
        if self.purpose == Purpose::Member {
            checker.group_position = checker.group_position.max(self.position);
        }
        Ok(())
    }

    /// Returns whether all are confirmed.
    fn on_outcomes(&mut self, outcomes: &[(u64, u16)], checker: &mut Checker) -> bool {
        for (id, code) in outcomes {
            if *code != ResponseCode::Ok as u16 {
                self.lasting.failed.insert(*id);
                continue;
            }
            self.lasting.failed.remove(id);
            let entry = self.lasting.entries.iter_mut().find(|(own, ..)| own == id);
            if let Some((_, messages, is_confirmed @ false)) = entry {
                *is_confirmed = true;
                self.lasting.has_progressed = self.draining;
                for (id, _) in messages.iter() {
                    checker.confirmed(*id);
                }
            }
        }
        while self
            .lasting
            .entries
            .iter()
            .take(KEPT_LEN + 1)
            .filter(|(.., is_confirmed)| *is_confirmed)
            .count()
            > KEPT_LEN
        {
            self.lasting.entries.pop_front();
        }
        outcomes
            .iter()
            .all(|(_, code)| *code == ResponseCode::Ok as u16)
    }

    /// Sends all entries that are not confirmed, and some before them.
    fn resend(&mut self, random: &mut Random) {
        let confirmed = self
            .lasting
            .entries
            .iter()
            .take_while(|(.., is_confirmed)| *is_confirmed)
            .count();
        self.send_entries(random.below(confirmed as u64 + 1) as usize);
    }

    fn send_entries(&mut self, from: usize) {
        let entries = self
            .lasting
            .entries
            .iter()
            .skip(from)
            .map(|(id, messages, _)| {
                let mut entries = Vec::from_iter(
                    messages
                        .iter()
                        .map(|(id, len)| client::encode_entry(&body(*id, *len))),
                );
                (
                    *id,
                    if entries.len() > 1 {
                        client::encode_sub_entry(&entries)
                    } else {
                        entries.remove(0)
                    },
                )
            });
        let mut entries = Vec::from_iter(entries);
        entries.sort_by_key(|(id, _)| self.lasting.failed.contains(id));
        for frame in entries.chunks(8) {
            client::put_publish(
                &mut self.out,
                0,
                frame.iter().map(|(id, entry)| (*id, entry)),
            );
        }
    }

    pub(super) fn act_on_stream(
        &mut self,
        now_ms: u64,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        if self.purpose == Purpose::Produce {
            return self.produce(options, random, checker);
        }
        let stored = self.position.checked_sub(1);
        let steps_down = self
            .stream
            .stepping_down
            .take_if(|_| self.draining || random.below(20) == 0);
        let leaves = self.purpose == Purpose::Member
            && !self.draining
            && self.stream.queries.is_empty()
            && random.below(400) == 0;
        if let Some(offset) =
            stored.filter(|_| steps_down.is_some() || (!self.draining && random.below(50) == 0))
        {
            if self.purpose == Purpose::Read {
                let name = format!("reader-{}-{}", self.id, self.connections);
                client::put_store_offset(&mut self.out, &name, STREAM, offset);
                self.query_offset(&name.clone(), Query::Stored(name, offset));
            } else if self.stream.is_active || steps_down.is_some() {
                client::put_store_offset(&mut self.out, GROUP, STREAM, offset);
            }
        }
        if let Some(correlation) = steps_down {
            checker.cancelled(self.id);
            client::put_consumer_update_response(&mut self.out, correlation, At::Next(true));
        }
        if leaves && self.stream.is_subscribed {
            checker.cancelled(self.id);
            client::begin_request(&mut self.out, key::UNSUBSCRIBE).put_u8(0);
            // The response comes after all that is on its way for the subscription.
            self.stream = State::default();
            self.enter(Phase::Preparing(1), now_ms);
        } else if !self.stream.is_subscribed {
            self.subscribe_stream(random);
        } else if self.stream.credit < 3 {
            let more = random.from(1, 3) as u16;
            self.stream.credit += more;
            client::put_credit(&mut self.out, 0, more);
        }
    }

    fn produce(&mut self, options: &Options, random: &mut Random, checker: &mut Checker) {
        let known = self.lasting.entries.len();
        let unconfirmed = self
            .lasting
            .entries
            .iter()
            .filter(|(.., is_confirmed)| !is_confirmed)
            .count() as u64;
        let is_done = if self.draining {
            self.lasting.has_progressed || unconfirmed > 0
        } else {
            self.published >= options.messages || unconfirmed >= options.window.min(100)
        };
        for _ in 0..if is_done {
            0
        } else {
            random.from(1, options.burst)
        } {
            let messages = (0..*random.pick(&[1, 1, 2, SUB_ENTRY_MAX])).map(|_| {
                self.published += 1;
                let id = MessageId {
                    queue: 0,
                    publisher: self.id,
                    number: self.published,
                };
                let len = random.below(options.body_max.min(2_000) + 1);
                // No queue gets it, so none may miss it.
                checker.published(id, self.connections, len as usize, false);
                checker.settled(id);
                (id, len as usize)
            });
            let messages = messages.collect();
            let next = self
                .lasting
                .entries
                .back()
                .map_or(0, |(id, ..)| id + random.from(1, 2));
            self.lasting.entries.push_back((next, messages, false));
        }
        if !is_done && unconfirmed < 10 && random.below(10) == 0 {
            self.resend(random)
        } else {
            self.send_entries(known)
        }
    }
}
