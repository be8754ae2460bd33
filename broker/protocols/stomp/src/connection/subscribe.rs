//! SUBSCRIBE and UNSUBSCRIBE, MESSAGE, ACK and NACK.
//!
//! A subscription is a consumer of the session. Its consumer tag is `T_` followed by its id, or
//! `Q_` followed by its destination if it has no id. A message's id is
//! `TAG@@SESSION@@DELIVERY_TAG`. To *settle* a delivery is to ACK or NACK it.

use std::collections::BTreeMap;

use warren_directory::statistics::ClientGauges;
use warren_machines::metadata;
use warren_model::name::QueueName;
use warren_model::types::ShortStr;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::table::Table;
use warren_proto::queue::Delete;
use warren_proto::record::Outcome;
use warren_session::session::consume::ConsumeOptions;
use warren_session::session::{
    Deliverable, Refusal, Request, RequiredPermission, TagSelection, none_if_pending,
};

use super::connect::Version;
use super::{Connection, TaskProgress, WaitReason};
use crate::codec::{Frame, FrameHead};
use crate::destination::{self, Destination, Kind, TEMP_QUEUE_PREFIX};
use crate::error::{Severity, StompError, parse_bool_header, parse_header};
use crate::message::add_properties;
use crate::queue::{QueueSpec, SUBSCRIPTION_QUEUE_PREFIX, consumer_arguments, durable_queue_name};

/// The prefix of the consumer tag of a subscription with an `id`.
const ID_TAG_PREFIX: &str = "T_";
/// The prefix of the consumer tag of a subscription without an `id`.
const DESTINATION_TAG_PREFIX: &str = "Q_";
/// Separates the parts of a message's id.
const MESSAGE_ID_SEPARATOR: &str = "@@";
/// The estimated memory of a subscription with the longest possible names. It excludes what the
/// session keeps for the consumer.
const SUBSCRIPTION_MEMORY_BYTES: usize = 1 << 10;

/// The subscriptions of one connection.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// The current subscriptions, by their consumer tags.
    by_consumer_tag: BTreeMap<String, Subscription>,
    /// The [`Subscription::unsettled_range`] ranges of subscriptions that have ended. The client
    /// can still ACK or NACK those deliveries. The key is the consumer tag with the range's last
    /// delivery tag, and the value is the range's first delivery tag.
    unsettled_after_unsubscribe: BTreeMap<(String, u64), u64>,
    /// The last `prefetch-count`, which later subscriptions inherit.
    last_prefetch_count: Option<u16>,
}

struct Subscription {
    /// The session's id for the subscription's consumer.
    consumer: u32,
    ack_mode: AckMode,
    queue: QueueName,
    /// The binding of `queue`, if the subscription is to a topic or an exchange. `None` for a
    /// subscription directly to a queue.
    binding: Option<Binding>,
    /// With [`AckMode::Cumulative`], the delivery tags between which the unsettled messages lie.
    unsettled_range: Option<DeliveryTagRange>,
    /// Whether an UNSUBSCRIBE has asked the session to cancel the consumer.
    is_unsubscribing: bool,
}

/// The exchange and the binding key with which a subscription's queue is bound.
#[derive(Clone)]
struct Binding {
    exchange: ShortStr,
    key: ShortStr,
}

/// A range of delivery tags, including both ends.
#[derive(Clone, Copy)]
struct DeliveryTagRange {
    first: u64,
    last: u64,
}

/// How a subscription's messages are acknowledged: the header `ack` of its SUBSCRIBE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckMode {
    /// `auto`: a message is settled when it is sent.
    Auto,
    /// `client`: an ACK or NACK also settles the subscription's earlier messages.
    Cumulative,
    /// `client-individual`: an ACK or NACK settles one message.
    Individual,
}

/// A validated SUBSCRIBE. It is executed in up to three steps: declare the queue (`queue_spec`),
/// start the consumer (`consume`), and bind the queue (`pending_bind`). Each step sets its field to
/// `None`.
pub(super) struct SubscribeRequest {
    consumer_tag: String,
    ack_mode: AckMode,
    /// The queue's name. It is empty at first if the declaration is to generate one.
    queue: QueueName,
    queue_spec: Option<QueueSpec>,
    consume: Option<ConsumeOptions>,
    binding: Option<Binding>,
    pending_bind: Option<BindOrder>,
}

/// When a SUBSCRIBE binds its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BindOrder {
    /// The queue may have messages already, and the RECEIPT has to precede them. So starting the
    /// consumer is the last step.
    BeforeConsume,
    /// The queue ends with its consumer. So it is not left behind if the exchange is missing.
    AfterConsume,
}

/// A validated UNSUBSCRIBE.
pub(super) struct UnsubscribeRequest {
    consumer_tag: String,
    /// Whether the queue that was declared for the subscription is to be deleted.
    deletes_queue: bool,
}

/// A validated ACK or NACK.
pub(super) struct Settlement {
    consumer_tag: String,
    delivery_tag: u64,
    outcome: Outcome,
}

impl Subscriptions {
    /// The estimated memory of all subscriptions.
    pub(super) fn memory_bytes(&self) -> usize {
        (self.by_consumer_tag.len() + self.unsettled_after_unsubscribe.len())
            * SUBSCRIPTION_MEMORY_BYTES
    }

    pub(super) fn gauges(&self) -> ClientGauges {
        ClientGauges {
            consumers: self.by_consumer_tag.len() as u64,
            prefetch_count: self.last_prefetch_count.unwrap_or(0).into(),
            ..ClientGauges::default()
        }
    }

    /// The name of the queue that the subscription with this `id` consumes.
    pub(super) fn queue_of_subscription(&self, id: &str) -> Option<&str> {
        let subscription = self.by_consumer_tag.get(&[ID_TAG_PREFIX, id].concat())?;
        Some(&subscription.queue)
    }

    /// Returns the deliveries that an ACK or NACK for `delivery_tag` settles, and removes them from
    /// the unsettled ones of the subscription with this consumer `tag`.
    fn take_settled_tags(&mut self, tag: &str, delivery_tag: u64) -> TagSelection {
        if let Some(subscription) = self.by_consumer_tag.get_mut(tag)
            && let Some(DeliveryTagRange { first, last }) = subscription.unsettled_range
            && first <= delivery_tag
        {
            subscription.unsettled_range = (delivery_tag < last).then(|| DeliveryTagRange {
                first: delivery_tag + 1,
                last,
            });
            return TagSelection::SameConsumerRange(first, delivery_tag);
        }

        self.take_settled_after_unsubscribe(tag, delivery_tag)
            .unwrap_or(TagSelection::One(delivery_tag))
    }

    /// Removes the deliveries up to `delivery_tag` from the unsettled range of an ended
    /// subscription, and returns them. `None` if no range of this consumer `tag` has that delivery.
    fn take_settled_after_unsubscribe(
        &mut self,
        tag: &str,
        delivery_tag: u64,
    ) -> Option<TagSelection> {
        // Usually no subscription has ended, and then the lookup key need not be allocated.
        if self.unsettled_after_unsubscribe.is_empty() {
            return None;
        }
        let key = (tag.to_owned(), delivery_tag);
        let ((ended_tag, last), first) =
            self.unsettled_after_unsubscribe.range_mut(&key..).next()?;
        if ended_tag != tag || *first > delivery_tag {
            return None;
        }

        let settled = TagSelection::SameConsumerRange(*first, delivery_tag);
        *first = delivery_tag + 1;
        if *last == delivery_tag {
            self.unsettled_after_unsubscribe.remove(&key);
        }
        Some(settled)
    }
}

impl Subscription {
    /// Adds a delivery to the unsettled range, if acknowledgements are cumulative.
    fn record_delivery(&mut self, delivery_tag: u64) {
        if self.ack_mode == AckMode::Cumulative {
            let first = self
                .unsettled_range
                .map_or(delivery_tag, |range| range.first);
            self.unsettled_range = Some(DeliveryTagRange {
                first,
                last: delivery_tag,
            });
        }
    }
}

impl AckMode {
    fn from_frame(frame: &Frame) -> Result<Self, StompError> {
        match frame.header("ack") {
            None | Some("auto") => Ok(Self::Auto),
            Some("client") => Ok(Self::Cumulative),
            Some("client-individual") => Ok(Self::Individual),
            Some(_) => Err(StompError::invalid_header(
                "ack",
                "auto, client or client-individual",
            )),
        }
    }
}

impl SubscribeRequest {
    /// Creates the implicit subscription to a new temporary queue for replies. `id` is the
    /// `/temp-queue/` destination that a SEND has named in reply-to.
    pub(super) fn for_temp_queue(id: &str) -> Box<Self> {
        let consume = ConsumeOptions {
            no_ack: true,
            ..ConsumeOptions::default()
        };
        Box::new(Self {
            consumer_tag: [ID_TAG_PREFIX, id].concat(),
            ack_mode: AckMode::Auto,
            queue: QueueName::default(),
            queue_spec: Some(QueueSpec::TEMP_REPLY_QUEUE),
            consume: Some(consume),
            binding: None,
            pending_bind: None,
        })
    }

    pub(super) fn has_no_step_left(&self) -> bool {
        self.queue_spec.is_none() && self.consume.is_none() && self.pending_bind.is_none()
    }
}

/// The consumer tag of the subscription that a SUBSCRIBE or UNSUBSCRIBE names.
fn parse_consumer_tag(frame: &Frame) -> Result<String, StompError> {
    let Some(id) = frame.header("id") else {
        return match frame.header("destination") {
            Some(destination) => Ok([DESTINATION_TAG_PREFIX, destination].concat()),
            None => Err(StompError::missing_header(
                "Missing destination or id",
                frame.command(),
                "id",
            )),
        };
    };

    if id.len() > LEN_MAX {
        return Err(StompError::invalid_header("id", "at most 255 bytes long"));
    }
    if id.starts_with(TEMP_QUEUE_PREFIX) {
        return Err(StompError::invalid_header(
            "id",
            "one that does not begin with /temp-queue/",
        ));
    }
    Ok([ID_TAG_PREFIX, id].concat())
}

/// Splits a message's id into its consumer tag and its delivery tag. Returns `None` if the id is
/// malformed or from another session: after a reconnect, an old delivery tag would stand for
/// another message.
fn split_message_id<'a>(id: &'a str, session_name: &str) -> Option<(&'a str, u64)> {
    let (tag_and_session, delivery_tag) = id.rsplit_once(MESSAGE_ID_SEPARATOR)?;
    let tag = tag_and_session
        .strip_suffix(session_name)?
        .strip_suffix(MESSAGE_ID_SEPARATOR)?;
    Some((tag, delivery_tag.parse().ok()?))
}

impl Connection {
    /// Validates a SUBSCRIBE, and works out what to declare, consume and bind for it.
    pub(super) fn parse_subscribe(
        &mut self,
        frame: &Frame,
    ) -> Result<Box<SubscribeRequest>, StompError> {
        let Destination {
            kind,
            exchange,
            key,
        } = self.parse_destination(frame)?;
        let tag = parse_consumer_tag(frame)?;
        if self.subscriptions.by_consumer_tag.contains_key(&tag) {
            let text = format!("A subscription identified by '{tag}' already exists.");
            return Err(StompError::closing(
                "Duplicated subscription identifier",
                text,
            ));
        }

        let ack_mode = AckMode::from_frame(frame)?;
        let prefetch = parse_header(
            "prefetch-count",
            frame.header("prefetch-count"),
            "a number from 0 to 65535",
        )?;
        let arguments = consumer_arguments(frame)?;
        let spec = QueueSpec::from_frame(frame, kind)?;

        let (queue, must_declare) = match kind {
            Kind::Queue | Kind::ExistingQueue => {
                let catalog = self.session.catalog();
                let is_missing = catalog.queue(self.session.vhost(), &key).is_none();
                let must_declare =
                    kind == Kind::Queue && (is_missing || spec.has_explicit_settings);
                (key.as_str().into(), must_declare)
            }
            Kind::Topic | Kind::Exchange => {
                (self.subscription_queue_name(frame, &key, &spec)?, true)
            }
        };
        let is_bound = matches!(kind, Kind::Topic | Kind::Exchange);
        let bind_order = if spec.auto_delete {
            BindOrder::AfterConsume
        } else {
            BindOrder::BeforeConsume
        };

        if prefetch.is_some() {
            self.subscriptions.last_prefetch_count = prefetch;
        }
        let default_prefetch = self.session.limits().default_prefetch;
        let consume = ConsumeOptions {
            no_ack: ack_mode == AckMode::Auto,
            prefetch: self
                .subscriptions
                .last_prefetch_count
                .unwrap_or(default_prefetch),
            arguments,
            ..ConsumeOptions::default()
        };
        Ok(Box::new(SubscribeRequest {
            consumer_tag: tag,
            ack_mode,
            queue,
            queue_spec: must_declare.then_some(spec),
            consume: Some(consume),
            binding: is_bound.then_some(Binding { exchange, key }),
            pending_bind: is_bound.then_some(bind_order),
        }))
    }

    /// Chooses the queue name for a subscription to a topic or an exchange. The header
    /// `x-queue-name` takes precedence. Otherwise a durable subscription's name is derived from the
    /// binding `key` and the header `id`, and any other's is random.
    fn subscription_queue_name(
        &mut self,
        frame: &Frame,
        key: &str,
        spec: &QueueSpec,
    ) -> Result<QueueName, StompError> {
        if let Some(name) = frame.header("x-queue-name") {
            if !(1..=LEN_MAX).contains(&name.len()) || name.contains(['\r', '\n']) {
                return Err(StompError::invalid_header(
                    "x-queue-name",
                    "one line of 1 to 255 bytes",
                ));
            }
            return Ok(name.into());
        }
        if !spec.durable {
            return Ok(self.session.random_name(SUBSCRIPTION_QUEUE_PREFIX).into());
        }
        match frame.header("id") {
            Some(id) => Ok(durable_queue_name(key, id).into()),
            None => Err(StompError::missing_header(
                "Missing Header",
                "A durable SUBSCRIBE",
                "id",
            )),
        }
    }

    /// Executes the next step of a SUBSCRIBE: declares the queue, starts the consumer, or binds the
    /// queue.
    pub(super) fn continue_subscribe(
        &mut self,
        subscribe: &mut SubscribeRequest,
    ) -> Result<TaskProgress, StompError> {
        // Check the permission to bind before the consumer starts. A durable subscription's queue
        // may be bound already, and must deliver nothing to a user who lacks that permission.
        if subscribe.consume.is_some()
            && let Some(Binding { exchange, key }) = &subscribe.binding
        {
            let queue = metadata::Destination::Queue(subscribe.queue.clone());
            let decision = none_if_pending(
                self.session
                    .check_permission(RequiredPermission::Binding(exchange, &queue, key)),
            )?;
            if decision.is_none() {
                return Ok(TaskProgress::Waiting(WaitReason::PermissionDecision));
            }
        }

        if let Some(spec) = subscribe.queue_spec.take() {
            self.session
                .start_request(self.channel, spec.declare_request(&subscribe.queue, true));
        } else if subscribe.pending_bind != Some(BindOrder::BeforeConsume)
            && let Some(consume) = subscribe.consume.take()
        {
            self.start_consumer(subscribe, consume)?;
        } else if subscribe.pending_bind.take().is_some()
            && let Some(binding) = &subscribe.binding
        {
            let arguments = Table::new();
            let bind = Request::SetBinding {
                source: &binding.exchange,
                destination: metadata::Destination::Queue(subscribe.queue.clone()),
                key: &binding.key,
                arguments: &arguments,
                should_exist: true,
            };
            self.session.start_request(self.channel, bind);
        } else {
            return Ok(TaskProgress::Done);
        }
        Ok(TaskProgress::Waiting(WaitReason::SessionAnswer))
    }

    /// Asks the session to start a SUBSCRIBE's consumer, and records the subscription.
    fn start_consumer(
        &mut self,
        subscribe: &mut SubscribeRequest,
        consume: ConsumeOptions,
    ) -> Result<(), StompError> {
        let declared_queue = self.last_declared_queue.take();
        if subscribe.queue.is_empty()
            && let Some(name) = declared_queue
        {
            subscribe.queue = name;
        }

        let consumer = self.session.consume(
            self.channel,
            &subscribe.queue,
            &subscribe.consumer_tag,
            consume,
        )?;
        let subscription = Subscription {
            consumer,
            ack_mode: subscribe.ack_mode,
            queue: subscribe.queue.clone(),
            binding: subscribe.binding.clone(),
            unsettled_range: None,
            is_unsubscribing: false,
        };
        self.subscriptions
            .by_consumer_tag
            .insert(subscribe.consumer_tag.clone(), subscription);
        Ok(())
    }

    /// Validates an UNSUBSCRIBE. With the header `durable` or `persistent`, it also deletes the
    /// queue that was declared for the subscription.
    pub(super) fn parse_unsubscribe(
        &self,
        frame: &Frame,
    ) -> Result<Box<UnsubscribeRequest>, StompError> {
        let tag = parse_consumer_tag(frame)?;
        let Some(subscription) = self.subscriptions.by_consumer_tag.get(&tag) else {
            let text = format!(
                "there is no subscription '{:.300}'",
                &tag[ID_TAG_PREFIX.len()..]
            );
            return Err(StompError::non_closing("No subscription found", text));
        };

        let durable = parse_bool_header("durable", frame.header("durable"))?;
        let persistent = parse_bool_header("persistent", frame.header("persistent"))?;
        let is_durable = durable.or(persistent) == Some(true);
        let deletes_queue = is_durable && subscription.binding.is_some();
        Ok(Box::new(UnsubscribeRequest {
            consumer_tag: tag,
            deletes_queue,
        }))
    }

    /// Executes the next step of an UNSUBSCRIBE. The first step cancels the consumer. The second
    /// removes the subscription, and deletes its queue if the frame has asked for that. Deliveries
    /// that are in flight still reach the client, which can still ACK or NACK all that it has
    /// received.
    pub(super) fn continue_unsubscribe(
        &mut self,
        unsubscribe: &UnsubscribeRequest,
    ) -> TaskProgress {
        let tag = &unsubscribe.consumer_tag;
        let Some(subscription) = self.subscriptions.by_consumer_tag.get_mut(tag) else {
            return TaskProgress::Done;
        };
        if !subscription.is_unsubscribing {
            subscription.is_unsubscribing = true;
            self.session
                .start_request(self.channel, Request::CancelConsumer(subscription.consumer));
            return TaskProgress::Waiting(WaitReason::SessionAnswer);
        }

        let subscription = self
            .subscriptions
            .by_consumer_tag
            .remove(tag)
            .expect("it was just found");
        if let Some(DeliveryTagRange { first, last }) = subscription.unsettled_range {
            self.subscriptions
                .unsettled_after_unsubscribe
                .insert((tag.clone(), last), first);
        }
        if !unsubscribe.deletes_queue {
            return TaskProgress::Done;
        }

        let delete = Request::DeleteQueue(&subscription.queue, Delete::default());
        self.session.start_request(self.channel, delete);
        TaskProgress::Waiting(WaitReason::SessionAnswer)
    }

    /// Returns the error that closes the connection when the broker has ended a consumer, unless
    /// the client is unsubscribing. A client that stayed connected would wait for messages forever.
    pub(super) fn on_consumer_ended(
        &self,
        tag: &str,
        refusal: Option<Refusal>,
    ) -> Result<(), StompError> {
        let Some(subscription) = self.subscriptions.by_consumer_tag.get(tag) else {
            return Ok(());
        };
        if subscription.is_unsubscribing {
            return Ok(());
        }

        let mut error = match refusal {
            Some(refusal) => StompError::from(refusal),
            None => {
                let text = format!(
                    "queue '{}' was deleted, or is unreachable",
                    subscription.queue
                );
                StompError {
                    severity: Severity::ClosedByBroker,
                    ..StompError::closing("Server cancelled subscription", text)
                }
            }
        };
        error.subscription_id = tag.strip_prefix(ID_TAG_PREFIX).map(str::to_owned);
        Err(error)
    }

    /// Checks again that the user may read from the exchanges and topics of all subscriptions.
    /// Fails if such a permission was withdrawn.
    pub(super) fn recheck_binding_permissions(&mut self) -> Result<(), StompError> {
        for subscription in self.subscriptions.by_consumer_tag.values() {
            if let Some(Binding { exchange, key }) = &subscription.binding {
                let queue = metadata::Destination::Queue(subscription.queue.clone());
                self.session
                    .recheck_permission(RequiredPermission::Binding(exchange, &queue, key))?;
            }
        }
        Ok(())
    }

    /// Sends a delivery to the client as a MESSAGE.
    pub(super) fn send_message_frame(&mut self, parcel: Deliverable) {
        let writer = self.frame_writer();
        self.session
            .deliver(self.channel, parcel, |out, tag, delivery_tag, content| {
                let subscription = self
                    .subscriptions
                    .by_consumer_tag
                    .get_mut(tag)
                    .expect("each consumer is a subscription");
                subscription.record_delivery(delivery_tag);

                let session_name = &self.session_name;
                let message_id = format!(
                    "{tag}{MESSAGE_ID_SEPARATOR}{session_name}{MESSAGE_ID_SEPARATOR}{delivery_tag}"
                );
                let mut head = FrameHead::new("MESSAGE");
                if let Some(id) = tag.strip_prefix(ID_TAG_PREFIX) {
                    head.add_header("subscription", id);
                }
                head.add_header(
                    "destination",
                    destination::header_for_message(
                        content.exchange,
                        content.routing_key,
                        &self.settings,
                    ),
                );
                head.add_header("message-id", &message_id);
                head.add_header("redelivered", content.attempt.is_redelivered);
                if self.version == Version::V12 && subscription.ack_mode != AckMode::Auto {
                    head.add_header("ack", &message_id);
                }
                add_properties(&mut head, &content.decoded_properties().unwrap_or_default());

                writer.write_frame(out, head, content.body());
            });
    }

    /// Validates an ACK or NACK.
    pub(super) fn parse_settlement(&self, frame: &Frame) -> Result<Settlement, StompError> {
        let id_header = if self.version == Version::V12 {
            "id"
        } else {
            "message-id"
        };
        let Some(id) = frame.header(id_header) else {
            return Err(StompError::missing_header(
                "Missing header",
                frame.command(),
                id_header,
            ));
        };
        let Some((tag, delivery_tag)) = split_message_id(id, &self.session_name) else {
            return Err(StompError::invalid_header(
                id_header,
                "that of a MESSAGE on this connection",
            ));
        };

        let subscription_id = tag.strip_prefix(ID_TAG_PREFIX);
        if subscription_id.is_some_and(|id| id.starts_with(TEMP_QUEUE_PREFIX)) {
            return Err(StompError::non_closing(
                "Subscription not found",
                "a reply in a /temp-queue/ needs no acknowledgement",
            ));
        }

        let outcome = if frame.command() == "ACK" {
            Outcome::Ack
        } else {
            let requeue = parse_bool_header("requeue", frame.header("requeue"))?;
            if requeue.unwrap_or(self.settings.nack_requeue) {
                Outcome::Release
            } else {
                Outcome::Decline
            }
        };
        Ok(Settlement {
            consumer_tag: tag.to_owned(),
            delivery_tag,
            outcome,
        })
    }

    /// Settles the deliveries that an ACK or NACK stands for.
    pub(super) fn settle(&mut self, settlement: &Settlement) -> Result<(), StompError> {
        let tags = self
            .subscriptions
            .take_settled_tags(&settlement.consumer_tag, settlement.delivery_tag);
        self.session
            .settle(self.channel, tags, settlement.outcome, None)?;
        Ok(())
    }
}
