//! SUBSCRIBE and UNSUBSCRIBE, MESSAGE, ACK and NACK.
//!
//! A subscription is a consumer. Its tag is `T_` and its id, or `Q_` and its destination if it has
//! no id. A message's id is `TAG@@SESSION@@DELIVERY_TAG`.

use std::collections::BTreeMap;

use warren_directory::statistics::ClientGauges;
use warren_machines::metadata;
use warren_model::name::QueueName;
use warren_model::types::ShortStr;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::table::Table;
use warren_proto::queue::Delete;
use warren_proto::record::Outcome;
use warren_session::session::consume::Consume;
use warren_session::session::{Need, Parcel, Refusal, Request, Tags, decided};

use super::connect::Version;
use super::{Awaits, Connection, Step};
use crate::codec::{Frame, Head};
use crate::destination::{self, Destination, Kind, TEMP_QUEUE};
use crate::fault::{Fault, flag, parsed};
use crate::message::add_properties;
use crate::queue::{SUBSCRIPTION_PREFIX, Shape, consumer_arguments, durable_name};

/// The message of the ERROR for a subscription that the broker has ended.
pub(super) const CANCELLED: &str = "Server cancelled subscription";
const WITH_ID: &str = "T_";
const WITHOUT_ID: &str = "Q_";
const SEPARATOR: &str = "@@";
/// The memory of a subscription with the longest names, beside its consumer's.
const SUBSCRIPTION_BYTES: usize = 1 << 10;

#[derive(Default)]
pub(super) struct Subscriptions {
    by_tag: BTreeMap<String, Subscription>,
    /// [`Subscription::unsettled`] of those that have ended: the first delivery tag, by the tag and
    /// the last delivery tag.
    ended: BTreeMap<(String, u64), u64>,
    /// The last `prefetch-count`, which later subscriptions inherit.
    prefetch: Option<u16>,
}

struct Subscription {
    consumer: u32,
    ack: Ack,
    queue: QueueName,
    /// The exchange and the key with which its own queue is bound.
    binding: Option<(ShortStr, ShortStr)>,
    /// With [`Ack::Cumulative`]: the first and the last delivery tag between which its unsettled
    /// messages lie.
    unsettled: Option<(u64, u64)>,
    is_ending: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ack {
    Auto,
    Cumulative,
    Individual,
}

/// A checked SUBSCRIBE. Each step takes its field.
pub(super) struct Subscribe {
    tag: String,
    ack: Ack,
    /// Empty if the broker chooses it.
    queue: QueueName,
    shape: Option<Shape>,
    consume: Option<Consume>,
    binding: Option<(ShortStr, ShortStr)>,
}

pub(super) struct Unsubscribe {
    tag: String,
    /// Whether the subscription's own queue is to be deleted.
    deletes: bool,
}

/// A checked ACK or NACK.
pub(super) struct Settlement {
    tag: String,
    delivery_tag: u64,
    outcome: Outcome,
}

impl Subscriptions {
    pub(super) fn bytes(&self) -> usize {
        (self.by_tag.len() + self.ended.len()) * SUBSCRIPTION_BYTES
    }

    pub(super) fn gauges(&self) -> ClientGauges {
        let consumers = self.by_tag.len() as u64;
        let prefetch_count = self.prefetch.unwrap_or(0).into();
        ClientGauges {
            consumers,
            prefetch_count,
            ..ClientGauges::default()
        }
    }

    pub(super) fn queue_of(&self, id: &str) -> Option<&str> {
        Some(&self.by_tag.get(&[WITH_ID, id].concat())?.queue)
    }

    /// The deliveries that are settled with this one, and forgets them.
    fn take_through(&mut self, tag: &str, last: u64) -> Tags {
        if let Some(subscription) = self.by_tag.get_mut(tag)
            && let Some((first, end)) = subscription.unsettled.filter(|(first, _)| *first <= last)
        {
            subscription.unsettled = (last < end).then(|| (last + 1, end));
            return Tags::OfConsumer(first, last);
        }
        if !self.ended.is_empty()
            && let Some((key, first)) = self.ended.range_mut((tag.to_owned(), last)..).next()
            && key.0 == tag
            && *first <= last
        {
            let key = key.clone();
            let first = std::mem::replace(first, last + 1);
            if key.1 == last {
                self.ended.remove(&key);
            }
            return Tags::OfConsumer(first, last);
        }
        Tags::One(last)
    }
}

impl Subscribe {
    /// For the queue behind a `/temp-queue/`, which is the subscription's id.
    pub(super) fn to_replies(id: &str) -> Box<Self> {
        let tag = [WITH_ID, id].concat();
        let consume = Consume {
            no_ack: true,
            ..Consume::default()
        };
        let queue = QueueName::default();
        let shape = Some(Shape::TEMPORARY);
        Box::new(Self {
            tag,
            ack: Ack::Auto,
            queue,
            shape,
            consume: Some(consume),
            binding: None,
        })
    }
}

/// The tag of the subscription that a frame names.
fn tag_of(frame: &Frame) -> Result<String, Fault> {
    match (frame.header("id"), frame.header("destination")) {
        (Some(id), _) if id.len() > LEN_MAX => {
            Err(Fault::invalid_header("id", "at most 255 bytes long"))
        }
        (Some(id), _) if id.starts_with(TEMP_QUEUE) => Err(Fault::invalid_header(
            "id",
            "one that does not begin with /temp-queue/",
        )),
        (Some(id), _) => Ok([WITH_ID, id].concat()),
        (None, Some(destination)) => Ok([WITHOUT_ID, destination].concat()),
        (None, None) => Err(Fault::missing(
            "Missing destination or id",
            frame.command(),
            "id",
        )),
    }
}

impl Connection {
    pub(super) fn subscription(&mut self, frame: &Frame) -> Result<Box<Subscribe>, Fault> {
        let Destination {
            kind,
            exchange,
            key,
        } = self.destination(frame)?;
        let tag = tag_of(frame)?;
        if self.subscriptions.by_tag.contains_key(&tag) {
            let text = format!("A subscription identified by '{tag}' already exists.");
            return Err(Fault::closing("Duplicated subscription identifier", text));
        }
        let ack = match frame.header("ack") {
            None | Some("auto") => Ack::Auto,
            Some("client") => Ack::Cumulative,
            Some("client-individual") => Ack::Individual,
            Some(_) => {
                return Err(Fault::invalid_header(
                    "ack",
                    "auto, client or client-individual",
                ));
            }
        };
        let prefetch = parsed(
            "prefetch-count",
            frame.header("prefetch-count"),
            "a number from 0 to 65535",
        )?;
        let arguments = consumer_arguments(frame)?;
        let mut shape = Some(Shape::of(frame, kind)?);
        let is_durable = shape.as_ref().is_some_and(|shape| shape.durable);
        let queue = match (kind, frame.header("x-queue-name"), frame.header("id")) {
            (Kind::Queue | Kind::ExistingQueue, ..) => {
                let exists = self
                    .session
                    .catalog()
                    .queue(self.session.vhost(), &key)
                    .is_some();
                shape.take_if(|shape| kind == Kind::ExistingQueue || (exists && !shape.is_asked));
                key.as_str().into()
            }
            (_, Some(name), _)
                if !(1..=LEN_MAX).contains(&name.len()) || name.contains(['\r', '\n']) =>
            {
                return Err(Fault::invalid_header(
                    "x-queue-name",
                    "one line of 1 to 255 bytes",
                ));
            }
            (_, Some(name), _) => name.into(),
            (_, None, Some(id)) if is_durable => durable_name(&key, id).into(),
            (_, None, None) if is_durable => {
                return Err(Fault::missing(
                    "Missing Header",
                    "A durable SUBSCRIBE",
                    "id",
                ));
            }
            (_, None, _) => self.session.random_name(SUBSCRIPTION_PREFIX).into(),
        };
        self.subscriptions.prefetch = prefetch.or(self.subscriptions.prefetch);
        let prefetch = self
            .subscriptions
            .prefetch
            .unwrap_or_else(|| self.session.limits().default_prefetch);
        let consume = Consume {
            no_ack: ack == Ack::Auto,
            prefetch,
            arguments,
            ..Consume::default()
        };
        let binding = matches!(kind, Kind::Topic | Kind::Exchange).then_some((exchange, key));
        Ok(Box::new(Subscribe {
            tag,
            ack,
            queue,
            shape,
            consume: Some(consume),
            binding,
        }))
    }

    /// Declares, consumes and binds. In this order an auto-delete queue does not stay behind if the
    /// exchange is missing.
    pub(super) fn subscribe(&mut self, subscribe: &mut Subscribe) -> Step {
        // A durable subscription's queue may be bound already, and must deliver nothing without
        // that permission.
        if let (Some(_), Some((exchange, key))) = (&subscribe.consume, &subscribe.binding) {
            let queue = metadata::Destination::Queue(subscribe.queue.clone());
            if decided(self.session.check(Need::Binding(exchange, &queue, key)))?.is_none() {
                return Ok(Some(Awaits::Decision));
            }
        }
        if let Some(shape) = subscribe.shape.take() {
            self.session
                .request(self.channel, shape.declare(&subscribe.queue, true));
        } else if let Some(consume) = subscribe.consume.take() {
            if let Some(name) = self.declared.take().filter(|_| subscribe.queue.is_empty()) {
                subscribe.queue = name;
            }
            let consumer =
                self.session
                    .consume(self.channel, &subscribe.queue, &subscribe.tag, consume)?;
            let ack = subscribe.ack;
            let queue = subscribe.queue.clone();
            let binding = subscribe.binding.clone();
            let subscription = Subscription {
                consumer,
                ack,
                queue,
                binding,
                unsettled: None,
                is_ending: false,
            };
            self.subscriptions
                .by_tag
                .insert(subscribe.tag.clone(), subscription);
        } else if let Some((source, key)) = &subscribe.binding.take() {
            let destination = metadata::Destination::Queue(subscribe.queue.clone());
            let arguments = &Table::new();
            self.session.request(
                self.channel,
                Request::Bind {
                    source,
                    destination,
                    key,
                    arguments,
                    is_bound: true,
                },
            );
        } else {
            return Ok(None);
        }
        Ok(Some(Awaits::Answer))
    }

    pub(super) fn unsubscription(&self, frame: &Frame) -> Result<Box<Unsubscribe>, Fault> {
        let tag = tag_of(frame)?;
        let given = |name| flag(name, frame.header(name));
        let Some(subscription) = self.subscriptions.by_tag.get(&tag) else {
            let text = format!("there is no subscription '{:.300}'", &tag[WITH_ID.len()..]);
            return Err(Fault::of_frame("No subscription found", text));
        };
        let deletes = given("durable")?.or(given("persistent")?) == Some(true)
            && subscription.binding.is_some();
        Ok(Box::new(Unsubscribe { tag, deletes }))
    }

    /// Deliveries that are on their way still reach the client, and it can settle all that it has.
    pub(super) fn unsubscribe(
        &mut self,
        Unsubscribe { tag, deletes }: &Unsubscribe,
    ) -> Option<Awaits> {
        let subscription = self.subscriptions.by_tag.get_mut(tag)?;
        if !std::mem::replace(&mut subscription.is_ending, true) {
            self.session
                .request(self.channel, Request::Cancel(subscription.consumer));
            return Some(Awaits::Answer);
        }
        let Subscription {
            queue, unsettled, ..
        } = self.subscriptions.by_tag.remove(tag)?;
        self.subscriptions
            .ended
            .extend(unsettled.map(|(first, last)| ((tag.clone(), last), first)));
        deletes.then(|| {
            self.session.request(
                self.channel,
                Request::DeleteQueue(&queue, Delete::default()),
            );
            Awaits::Answer
        })
    }

    /// A client that stayed connected would wait for messages for ever.
    pub(super) fn on_consumer_ended(
        &self,
        tag: &str,
        refusal: Option<Refusal>,
    ) -> Result<(), Fault> {
        let Some(subscription) = self
            .subscriptions
            .by_tag
            .get(tag)
            .filter(|it| !it.is_ending)
        else {
            return Ok(());
        };
        let ended = || {
            Fault::closing(
                CANCELLED,
                format!(
                    "queue '{}' was deleted, or is unreachable",
                    subscription.queue
                ),
            )
        };
        Err(Fault {
            subscription: tag.strip_prefix(WITH_ID).map(str::to_owned),
            ..refusal.map_or_else(ended, Fault::from)
        })
    }

    /// A subscription ends with the permission for its exchange or its topic.
    pub(super) fn review_bindings(&mut self) -> Result<(), Fault> {
        for Subscription { queue, binding, .. } in self.subscriptions.by_tag.values() {
            if let Some((exchange, key)) = binding {
                self.session.review(Need::Binding(
                    exchange,
                    &metadata::Destination::Queue(queue.clone()),
                    key,
                ))?;
            }
        }
        Ok(())
    }

    pub(super) fn deliver(&mut self, parcel: Parcel) {
        let writer = self.writer();
        self.session
            .deliver(self.channel, parcel, |out, tag, delivery_tag, content| {
                let subscription = self
                    .subscriptions
                    .by_tag
                    .get_mut(tag)
                    .expect("each consumer is a subscription");
                if subscription.ack == Ack::Cumulative {
                    subscription.unsettled.get_or_insert((delivery_tag, 0)).1 = delivery_tag;
                }
                let id = format!("{tag}{SEPARATOR}{}{SEPARATOR}{delivery_tag}", self.name);
                let mut head = Head::new("MESSAGE");
                tag.strip_prefix(WITH_ID)
                    .into_iter()
                    .for_each(|id| head.add("subscription", id));
                head.add(
                    "destination",
                    destination::of_message(content.exchange, content.routing_key, &self.settings),
                );
                head.add("message-id", &id);
                head.add("redelivered", content.attempt.is_redelivered);
                if self.version == Version::V12 && subscription.ack != Ack::Auto {
                    head.add("ack", &id);
                }
                add_properties(&mut head, &content.decoded_properties().unwrap_or_default());
                writer.put(out, head, content.body());
            });
    }

    pub(super) fn settlement(&self, frame: &Frame) -> Result<Settlement, Fault> {
        let name = if self.version == Version::V12 {
            "id"
        } else {
            "message-id"
        };
        let id = frame
            .header(name)
            .ok_or_else(|| Fault::missing("Missing header", frame.command(), name))?;
        // After a reconnect, the delivery tag of an old id would stand for another message.
        let read = || {
            let (rest, delivery_tag) = id.rsplit_once(SEPARATOR)?;
            Some((
                rest.strip_suffix(&self.name)?.strip_suffix(SEPARATOR)?,
                delivery_tag.parse().ok()?,
            ))
        };
        let (tag, delivery_tag) = read()
            .ok_or_else(|| Fault::invalid_header(name, "that of a MESSAGE on this connection"))?;
        if tag
            .strip_prefix(WITH_ID)
            .is_some_and(|id| id.starts_with(TEMP_QUEUE))
        {
            return Err(Fault::of_frame(
                "Subscription not found",
                "a reply in a /temp-queue/ needs no acknowledgement",
            ));
        }
        let outcome = match frame.command() {
            "ACK" => Outcome::Ack,
            _ if flag("requeue", frame.header("requeue"))?
                .unwrap_or(self.settings.nack_requeue) =>
            {
                Outcome::Release
            }
            _ => Outcome::Decline,
        };
        Ok(Settlement {
            tag: tag.to_owned(),
            delivery_tag,
            outcome,
        })
    }

    pub(super) fn settle(
        &mut self,
        Settlement {
            tag,
            delivery_tag,
            outcome,
        }: &Settlement,
    ) -> Result<(), Fault> {
        let tags = self.subscriptions.take_through(tag, *delivery_tag);
        Ok(self.session.settle(self.channel, tags, *outcome, None)?)
    }
}
