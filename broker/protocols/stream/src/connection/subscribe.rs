//! Subscriptions, their credit and their chunks, and their turns in a consumer group.
//!
//! A subscription is a consumer of the session that reads. In a group it is a consumer that only
//! holds its place there, and it has a second, hidden one that reads for as long as the client is
//! active:
//!
//! ```text
//!   Turn ──▶ ConsumerUpdate(1) ── the client's start ──▶ reads ── Turn is over ──▶ ConsumerUpdate(0) ── response ──▶ release
//! ```

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use warren_machines::metadata::{Access, Queue};
use warren_model::output::{Output, Sink as _};
use warren_model::types::Table;
use warren_proto::queue::stream_request::Kind;
use warren_proto::queue::{Member, StreamFrom, Turn, stream_from::At};
use warren_proto::record::ChunkHead;
use warren_session::session::consume::{Consume, StreamOptions};
use warren_session::session::{Expect, Parcel, Reason, Refusal};

use super::listed::ListedSubscription;
use super::{Awaits, Connection, NAME_LEN_MAX, Stop, code_of};
use crate::arguments::table;
use crate::codec::{Asked, Code, Writer, get, key};

/// The usual size limit for a chunk's entries: what a leader adds to its log at once.
const CHUNK_BYTES: u32 = 128 << 10;
/// The most bytes of Deliver that precede the entries.
const DELIVER_HEAD_LEN: u32 = 65;
/// A client that does not respond to ConsumerUpdate for this long is disconnected, as in RabbitMQ.
const UPDATE_TIMEOUT_MS: u64 = 60_000;
/// The estimated memory of a subscription, without its properties.
const SUBSCRIPTION_BYTES: usize = 512;

pub(super) struct Subscription {
    pub(super) stream: Arc<Queue>,
    /// How its readers begin.
    options: StreamOptions,
    /// The consumer that reads, and how many chunks it has delivered.
    reader: Option<(u32, u64)>,
    place: Option<Place>,
    pub(super) listed: ListedSubscription,
    bytes: usize,
}

/// A subscription's place in its group.
#[derive(Default)]
struct Place {
    /// The consumer that holds it, and whether the client knows that it has subscribed.
    consumer: u32,
    is_started: bool,
    /// The latest that the stream has said.
    turn: Turn,
    /// The turn for which the client was last told to be active, and the last one that was
    /// released.
    taken: u64,
    released: u64,
    update: Option<Update>,
}

/// A ConsumerUpdate without a response.
#[derive(Clone, Copy)]
struct Update {
    correlation: u32,
    is_active: bool,
    due_ms: u64,
}

impl Subscription {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn update_due_ms(&self) -> Option<u64> {
        Some(self.place.as_ref()?.update?.due_ms)
    }

    fn consumers(&self) -> impl Iterator<Item = u32> + use<> {
        self.reader
            .map(|(reader, _)| reader)
            .into_iter()
            .chain(self.place.as_ref().map(|place| place.consumer))
    }
}

impl Connection {
    pub(super) fn subscribe(
        &mut self,
        asked: Asked,
        id: u8,
        stream: &str,
        (start, credit): (At, u16),
        given: &[(&str, &str)],
    ) -> Result<(), Stop> {
        let stream = self.stream(Access::Read, stream)?;
        if self.subscriptions.contains_key(&id) {
            return Err(Code::SubscriptionInUse.into());
        }
        let name = get(given, "name").unwrap_or_default();
        let is_single = get(given, "single-active-consumer") == Some("true");
        if name.len() > NAME_LEN_MAX || (is_single && name.is_empty()) {
            return Err(Code::PreconditionFailed.into());
        }
        let member = is_single.then(|| Member {
            group: name.into(),
            partition: self.partition(get(given, "super-stream"), &stream),
        });
        let filter = given
            .iter()
            .filter(|(key, _)| key.starts_with("filter."))
            .map(|(_, value)| (*value).to_owned());
        let room = if self.frame_max == 0 {
            CHUNK_BYTES
        } else {
            self.frame_max.saturating_sub(DELIVER_HEAD_LEN)
        };
        let options = StreamOptions {
            from: Some(StreamFrom {
                at: Some(start),
                not_before_ms: 0,
            }),
            filter: filter.collect(),
            match_unfiltered: get(given, "match-unfiltered") == Some("true"),
            chunk_bytes: room.clamp(1, CHUNK_BYTES),
            member: None,
        };
        let consumer = self.consume(
            id,
            &stream,
            StreamOptions {
                member,
                ..options.clone()
            },
            Some(table(given)),
        )?;
        let listed = ListedSubscription {
            subscription_id: id,
            consumer,
            stream: stream.name.to_string(),
            credits: credit.into(),
            active: !is_single,
            is_single,
            properties: given
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ..ListedSubscription::default()
        };
        let bytes = SUBSCRIPTION_BYTES
            + given
                .iter()
                .map(|(key, value)| 3 * (64 + key.len() + value.len()))
                .sum::<usize>();
        let (reader, place) = if is_single {
            (
                None,
                Some(Place {
                    consumer,
                    ..Place::default()
                }),
            )
        } else {
            (Some((consumer, 0)), None)
        };
        self.subscriptions.insert(
            id,
            Subscription {
                stream,
                options,
                reader,
                place,
                listed,
                bytes,
            },
        );
        self.awaits = Some(Awaits::Consumer(Some(asked), id));
        Ok(())
    }

    /// The position of a stream among the partitions of a super stream, if it is one of them.
    fn partition(&mut self, super_stream: Option<&str>, stream: &Queue) -> Option<u32> {
        let catalog = self.session.catalog();
        let partitions = super_stream
            .and_then(|name| catalog.partitions(self.session.vhost(), name).ok())
            .unwrap_or_default();
        self.session.add_work(partitions.len());
        partitions
            .iter()
            .position(|(queue, _)| queue.group == stream.group)
            .map(|at| at as u32)
    }

    /// Starts a consumer without credit for the subscription with this id. Without arguments,
    /// operators do not see it.
    pub(super) fn consume(
        &mut self,
        id: u8,
        stream: &Queue,
        options: StreamOptions,
        arguments: Option<Table>,
    ) -> Result<u32, Refusal> {
        let consume = Consume {
            no_ack: true,
            has_link_credit: true,
            is_mover: arguments.is_none(),
            arguments: arguments.unwrap_or_default(),
            chunks: Some(Box::new(options)),
            ..Consume::default()
        };
        self.session.consume(
            self.channel,
            &stream.name,
            &format!("stream.subid-{id}"),
            consume,
        )
    }

    pub(super) fn on_consumer_started(
        &mut self,
        asked: Option<Asked>,
        id: u8,
        result: Result<(), Refusal>,
    ) {
        let code = result.map_or_else(|refusal| code_of(&refusal), |()| Code::Ok);
        asked
            .into_iter()
            .for_each(|asked| self.respond_with(asked, code));
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let group = subscription.stream.group;
        match (code, asked) {
            (Code::Ok, _) => {
                subscription
                    .place
                    .iter_mut()
                    .for_each(|place| place.is_started = true);
                self.grant(id);
                self.follow_turn(id);
            }
            (_, Some(_)) => drop(self.end_subscription(id)),
            (_, None) => self.leave_stream(group),
        }
    }

    pub(super) fn unsubscribe(&mut self, asked: Asked, id: u8) -> Result<(), Stop> {
        self.end_subscription(id).ok_or(Code::NoSubscription)?;
        self.respond_with(asked, Code::Ok);
        Ok(())
    }

    fn end_subscription(&mut self, id: u8) -> Option<Arc<Queue>> {
        let subscription = self.subscriptions.remove(&id)?;
        subscription
            .consumers()
            .for_each(|consumer| self.session.detach(self.channel, consumer));
        Some(subscription.stream)
    }

    /// Ends the subscriptions of the stream with this group id. Returns the stream if it had any.
    pub(super) fn end_subscriptions(&mut self, group: u64) -> Option<Arc<Queue>> {
        let ended = self
            .subscriptions
            .iter()
            .filter(|(_, subscription)| subscription.stream.group == group);
        Vec::from_iter(ended.map(|(id, _)| *id))
            .into_iter()
            .filter_map(|id| self.end_subscription(id))
            .last()
    }

    /// The stream or the session has ended a consumer.
    pub(super) fn on_consumer_ended(&mut self, consumer: u32) {
        self.end_probe(consumer, Some(Err(Code::NotAvailable)));
        let found = self
            .subscriptions
            .values()
            .find(|subscription| subscription.consumers().any(|own| own == consumer));
        found
            .map(|subscription| subscription.stream.group)
            .into_iter()
            .for_each(|group| self.leave_stream(group));
    }

    pub(super) fn add_credit(&mut self, id: u8, credit: u16) {
        let code = self.subscriptions.get_mut(&id).map_or(
            Code::NoSubscription,
            |Subscription { listed, .. }| {
                listed.credits = listed.credits.saturating_add(credit.into());
                if listed.active {
                    Code::Ok
                } else {
                    Code::PreconditionFailed
                }
            },
        );
        match code {
            Code::Ok => self.grant(id),
            _ => drop(
                self.send(key::CREDIT | key::RESPONSE)
                    .u16(code as u16)
                    .u8(id),
            ),
        }
    }

    fn grant(&mut self, id: u8) {
        if let Some(Subscription {
            reader: Some((reader, chunks)),
            listed,
            ..
        }) = self.subscriptions.get(&id)
        {
            self.session
                .grant(*reader, chunks + u64::from(listed.credits), false, false);
        }
    }

    pub(super) fn deliver(&mut self, parcel: Parcel) {
        let Parcel::Delivery(chunk) = parcel else {
            return;
        };
        let mut all = self.subscriptions.values_mut();
        let found = all.find(|subscription| {
            subscription
                .reader
                .is_some_and(|(reader, _)| reader == chunk.consumer)
        });
        let Some(Subscription {
            reader: Some((_, chunks)),
            listed,
            ..
        }) = found
        else {
            return self.end_probe(chunk.consumer, Some(Ok(chunk.seq)));
        };
        let version = self.deliver_version;
        self.session
            .deliver_chunk(self.channel, &chunk, |out, head, entries| {
                *chunks += 1;
                listed.credits = listed.credits.saturating_sub(1);
                listed.consumed += u64::from(head.messages);
                listed.offset = head.end() - 1;
                put_deliver(out, (listed.subscription_id, version), head, entries);
            });
    }

    pub(super) fn on_turn(&mut self, notice: &[u8]) {
        let Ok(turn) = Turn::decode(notice) else {
            return;
        };
        let mut places = self
            .subscriptions
            .iter_mut()
            .filter_map(|(id, subscription)| Some((*id, subscription.place.as_mut()?)));
        if let Some((id, place)) = places.find(|(_, place)| place.consumer == turn.consumer)
            && (turn.number, turn.is_over) > (place.turn.number, place.turn.is_over)
        {
            place.turn = turn;
            self.follow_turn(id);
        }
    }

    /// Takes the next step that brings the client in line with its member's turn.
    fn follow_turn(&mut self, id: u8) {
        let Some(Subscription {
            stream,
            reader,
            place: Some(place),
            listed,
            ..
        }) = self.subscriptions.get_mut(&id)
        else {
            return;
        };
        let Turn {
            number, is_over, ..
        } = place.turn;
        // A reader that is still starting must not be ended, because the channel waits for it.
        if !place.is_started
            || place.update.is_some()
            || matches!(self.awaits, Some(Awaits::Consumer(_, of)) if of == id)
        {
            return;
        }
        let is_active = match (listed.active, is_over) {
            (true, _) if is_over || place.taken != number => false,
            (false, false) if place.taken != number => true,
            (false, true) if place.released != number => {
                let group = stream.group;
                let release = Kind::Release(place.turn);
                place.released = number;
                return self.call(group, release, Expect::Nothing);
            }
            _ => return,
        };
        reader
            .take()
            .into_iter()
            .for_each(|(reader, _)| self.session.detach(self.channel, reader));
        listed.active = false;
        place.taken = if is_active { number } else { place.taken };
        let correlation = self.correlation.wrapping_add(1);
        place.update = Some(Update {
            correlation,
            is_active,
            due_ms: self.session.now_ms() + UPDATE_TIMEOUT_MS,
        });
        self.correlation = correlation;
        self.send(key::CONSUMER_UPDATE)
            .u32(correlation)
            .u8(id)
            .u8(is_active.into());
    }

    /// The client has responded to ConsumerUpdate.
    pub(super) fn on_updated(&mut self, correlation: u32, start: Option<At>) {
        let found = self
            .subscriptions
            .iter_mut()
            .find_map(|(id, subscription)| {
                let update = subscription
                    .place
                    .as_mut()?
                    .update
                    .take_if(|update| update.correlation == correlation)?;
                Some((*id, subscription, update))
            });
        let Some((id, subscription, update)) = found else {
            return;
        };
        subscription.listed.active = update.is_active;
        if !update.is_active
            || subscription
                .place
                .as_ref()
                .is_some_and(|place| place.turn.is_over)
        {
            return self.follow_turn(id);
        }
        let stream = Arc::clone(&subscription.stream);
        let mut options = subscription.options.clone();
        options.from = start
            .map(|at| StreamFrom {
                at: Some(at),
                not_before_ms: 0,
            })
            .or(options.from);
        match (
            self.consume(id, &stream, options, None),
            self.subscriptions.get_mut(&id),
        ) {
            (Ok(reader), Some(subscription)) => {
                subscription.reader = Some((reader, 0));
                self.awaits = Some(Awaits::Consumer(None, id));
            }
            _ => self.leave_stream(stream.group),
        }
    }

    /// Disconnects a client that keeps its group waiting.
    pub(super) fn check_updates(&mut self) {
        let now_ms = self.session.now_ms();
        if self
            .subscriptions
            .values()
            .filter_map(Subscription::update_due_ms)
            .any(|due_ms| due_ms <= now_ms)
        {
            let text = format!(
                "the client has not responded to ConsumerUpdate within {} s",
                UPDATE_TIMEOUT_MS / 1_000
            );
            self.hang_up(&Refusal::new(Reason::PreconditionFailed, text));
        }
    }
}

/// Puts a Deliver frame for the subscription with this id into the output.
fn put_deliver(out: &mut Output, (id, version): (u8, u16), head: ChunkHead, entries: Bytes) {
    const MAGIC_AND_TYPE: u16 = 0x5000;
    const EPOCH: u64 = 1;
    let mut frame = Writer::new(out.buffer(), key::DELIVER, version);
    frame.following = entries.len();
    frame.u8(id);
    if version > 1 {
        frame.u64(head.last);
    }
    frame
        .u16(MAGIC_AND_TYPE)
        .u16(head.entries)
        .u32(head.messages)
        .u64(head.time_ms)
        .u64(EPOCH)
        .u64(head.first);
    // The last eight bytes say that there is neither a trailer nor a Bloom filter.
    frame
        .u32(crc32fast::hash(&entries))
        .u32(entries.len() as u32)
        .u64(0);
    drop(frame);
    out.share(entries);
}
