//! One end of a bridge: a session of this node, or a connection to another broker. Both take AMQP 0-9-1's methods.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rand::seq::SliceRandom as _;
use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr, Table, Value};
use warren_codec::uri::Uri;
use warren_core::metadata::{Destination, Kind, Queue, View};
use warren_core::model::properties::with_replaced;
use warren_core::model::{peek_properties, with_headers};
use warren_core::name::UserName;
use warren_proto::record::{Origin, Outcome as Settlement};
use warren_runtime::internal::{Client, Forwarded, Outgoing, Received};
use warren_runtime::session::topology::{NewExchange, NewQueue};
use warren_runtime::session::{Answer, Confirm, Progress, Refusal, Tags};

use crate::remote::{Connection, Tenant};
use crate::supervisor::Context;

/// The address under which local ends log in and are counted.
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Marks a message that may be a repeat for another broker, whose publishers have no flag for that.
const REPEAT_HEADER: &str = "x-shovel-redelivered";

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an end has failed.
#[derive(Clone, Debug)]
pub(crate) struct Error {
    /// The broker's reply code; 0 if there is none.
    code: u16,
    pub(crate) text: String,
}

impl Error {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        Self { code: 0, text }
    }

    pub(crate) fn of_peer(code: u16, text: &str) -> Self {
        let text = format!("{code} {text}");
        Self { code, text }
    }

    fn of_session(refusal: Refusal) -> Self {
        let fault = Fault::from(refusal);
        Self::of_peer(fault.code.code(), &fault.reply_text())
    }

    pub(crate) fn is(&self, code: ReplyCode) -> bool {
        self.code == code.code()
    }

    fn at(self, place: &str) -> Self {
        let text = format!("{place}: {}", self.text);
        Self { text, ..self }
    }
}

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Self {
        Self::new(error.to_string())
    }
}

/// A message on its way through a bridge.
#[derive(Debug, Default)]
pub(crate) struct Message {
    /// Its delivery tag at the source. Later deliveries have greater tags.
    pub(crate) tag: u64,
    pub(crate) exchange: ShortStr,
    pub(crate) routing_key: ShortStr,
    /// If set, the message goes to this queue. A local destination still shows its exchange and routing key.
    pub(crate) queue: Option<ShortStr>,
    /// The encoded properties.
    pub(crate) properties: Bytes,
    pub(crate) body: Bytes,
    /// The unedited message in AMQP 1.0's encoding, if it was published so in this cluster.
    pub(crate) sections: Option<Bytes>,
    pub(crate) is_repeat: bool,
    /// Identifies a message of this cluster, so that its queues here take it only once.
    pub(crate) origin: Option<Origin>,
}

impl Message {
    pub(crate) fn len(&self) -> usize {
        self.properties.len() + self.body.len()
    }

    pub(crate) fn edit_headers<T>(&mut self, edit: impl FnOnce(&mut Table) -> T) -> Result<T> {
        let encoded = peek_properties(&self.properties)?.headers;
        let mut headers = encoded.as_ref().map(Table::decode).transpose()?.unwrap_or_default();
        let result = edit(&mut headers);
        (self.properties, self.sections) = (with_headers(&self.properties, Some(&headers), true)?, None);
        Ok(result)
    }

    /// See [`with_replaced`].
    pub(crate) fn replace_properties(&mut self, replacements: &Bytes, keep_user_id: bool) -> Result<()> {
        (self.properties, self.sections) = (with_replaced(&self.properties, replacements, keep_user_id)?, None);
        Ok(())
    }
}

/// Puts an entry first in the array that a header or argument has.
pub(crate) fn prepend(table: &mut Table, name: &'static str, entry: Table) {
    let earlier = table.get(name).and_then(Value::as_array).unwrap_or_default();
    table.insert(name, [&[Value::Table(entry)], earlier].concat());
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for each delivery")]
pub(crate) enum Event {
    Delivered(Message),
    /// A delivery with a body of this size, which is more than this node accepts.
    Oversized(u64),
    /// A publish's sequence number, and whether all earlier ones are meant too.
    Confirmed(u64, bool),
    Refused(u64, bool),
    /// No queue has taken one of the unconfirmed messages. This precedes its confirm.
    Returned,
}

pub(crate) struct End {
    side: Side,
    /// What errors begin with: the end's role and URI.
    place: String,
    pub(crate) uri: Uri,
    context: Rc<Context>,
}

enum Side {
    Local {
        client: Client,
        /// The queue that is consumed.
        queue: Option<Arc<Queue>>,
        has_return: bool,
    },
    Remote {
        connection: Connection,
        has_consumed: bool,
        is_no_ack: bool,
    },
}

/// What is needed to open an end.
#[derive(Clone, Copy)]
pub(crate) struct Dial<'a> {
    pub(crate) context: &'a Rc<Context>,
    /// The bridge's vhost.
    pub(crate) vhost: &'a str,
    /// See [`Bridge::user`](crate::definition::Bridge::user).
    pub(crate) user: Option<&'a UserName>,
    /// The name of connections to other brokers.
    pub(crate) name: &'a str,
}

impl Dial<'_> {
    /// Tries the URIs in random order.
    pub(crate) async fn open(self, role: &str, uris: &[Uri]) -> Result<End> {
        let mut uris: Vec<&Uri> = uris.iter().collect();
        uris.shuffle(&mut rand::rng());
        let mut failure = Error::new("there is no URI");
        for uri in uris {
            let place = format!("{role} {}", uri.shown);
            match self.open_side(uri).await {
                Ok(side) => {
                    let (uri, context) = (uri.clone(), Rc::clone(self.context));
                    return Ok(End { side, place, uri, context });
                }
                Err(error) => failure = error.at(&place),
            }
        }
        Err(failure)
    }

    async fn open_side(self, uri: &Uri) -> Result<Side> {
        let shared = &self.context.shared;
        let tenant = self.user.map(|name| Tenant { name, loopback_users: &shared.limits.loopback_users });
        if !uri.host.is_empty() {
            let permit = self.context.socket_permit(self.vhost)?;
            return Ok(Side::Remote {
                connection: Connection::open(
                    uri,
                    &self.context.tls,
                    self.name,
                    tenant,
                    shared.limits.message_size_max,
                    permit,
                )
                .await?,
                has_consumed: false,
                is_no_ack: false,
            });
        }
        let mut user = self.user.cloned();
        if uri.has_user {
            tenant.map_or(Ok(()), |tenant| tenant.check_local_login(uri))?;
            // An administrator may act as any user without a password, and a tenant as itself.
            let is_trusted = !uri.has_password && self.user.is_none_or(|setter| setter.as_str() == uri.user);
            let attempt = self.context.catalog().login_attempt(LOOPBACK, &uri.user, uri.password.as_bytes());
            if !is_trusted && !shared.limits.passwords.check(attempt).await {
                return Err(Error::of_peer(ReplyCode::AccessRefused.code(), "ACCESS_REFUSED - Login was refused"));
            }
            user = Some(uri.user.as_str().into());
        }
        let client = Client::open(shared, (user, LOOPBACK), &uri.vhost, None).await;
        Ok(Side::Local { client: client.map_err(Error::of_session)?, queue: None, has_return: false })
    }
}

/// Declares a queue. Without `arguments` the declaration is passive.
pub(crate) fn declaration(queue: &ShortStr, arguments: Option<&Table>) -> Method {
    flagged_declaration(queue, arguments, (true, false, false))
}

pub(crate) fn flagged_declaration(
    queue: &ShortStr,
    arguments: Option<&Table>,
    (durable, exclusive, auto_delete): (bool, bool, bool),
) -> Method {
    Method::QueueDeclare {
        queue: queue.clone(),
        passive: arguments.is_none(),
        durable,
        exclusive,
        auto_delete,
        no_wait: false,
        arguments: arguments.cloned().unwrap_or_default(),
    }
}

pub(crate) fn queue_binding(queue: &ShortStr, exchange: &ShortStr, routing_key: ShortStr) -> Method {
    Method::QueueBind {
        queue: queue.clone(),
        exchange: exchange.clone(),
        routing_key,
        no_wait: false,
        arguments: Table::new(),
    }
}

impl End {
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.side, Side::Local { .. })
    }

    /// The metadata that a local end routes with.
    pub(crate) fn view(&self) -> Option<&View> {
        self.is_local().then(|| self.context.shared.metadata.view())
    }

    pub(crate) fn cluster_name(&self) -> String {
        match &self.side {
            Side::Local { .. } => self.context.cluster_name(),
            Side::Remote { connection, .. } => {
                let name = connection.server_properties.get("cluster_name");
                name.and_then(Value::as_str).unwrap_or_default().to_owned()
            }
        }
    }

    pub(crate) fn has_capability(&self, name: &str) -> bool {
        let Side::Remote { connection, .. } = &self.side else {
            return true;
        };
        let capabilities = connection.server_properties.get("capabilities").and_then(Value::as_table);
        capabilities.and_then(|all| all.get(name)?.as_bool()) == Some(true)
    }

    /// Declares, binds or deletes something, or selects confirms. Only before the first delivery or publish. For a queue's
    /// declaration, returns its name and the number of its ready messages.
    pub(crate) async fn call(&mut self, method: Method) -> Result<(ShortStr, u64)> {
        let answer = match &mut self.side {
            Side::Local { client, .. } => call_session(client, &method).await.map_err(Error::of_session),
            Side::Remote { connection, .. } => connection.call(&method).await.map(|answer| match answer {
                Method::QueueDeclareOk { queue, message_count, .. } => (queue.detach(), message_count.into()),
                _ => Default::default(),
            }),
        };
        answer.map_err(|error| error.at(&self.place))
    }

    /// Makes a passive declaration. `None` if there is no such queue or exchange.
    pub(crate) async fn find(&mut self, method: Method) -> Result<Option<(ShortStr, u64)>> {
        match self.call(method).await {
            Err(error) if error.is(ReplyCode::NotFound) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn consume(
        &mut self,
        queue: &ShortStr,
        tag: &ShortStr,
        (prefetch, arguments): (u16, Table),
        no_ack: bool,
    ) -> Result<()> {
        let result = match &mut self.side {
            Side::Local { client, queue: consumed, .. } => {
                let find = |context: &Context| context.catalog().queue(&self.uri.vhost, queue).cloned();
                let before = find(&self.context);
                let result = client.consume(queue, tag, (prefetch, arguments), false).await;
                // If the queue was replaced meanwhile, it is not known whose numbers the messages have.
                *consumed = before.filter(|before| {
                    find(&self.context).is_some_and(|now| now.source_number() == before.source_number())
                });
                result.map_err(Error::of_session)
            }
            Side::Remote { connection, has_consumed, is_no_ack } => {
                let qos = Method::BasicQos { prefetch_size: 0, prefetch_count: prefetch, global: false };
                // An answer would wait behind the deliveries of the earlier consumer.
                let no_wait = std::mem::replace(has_consumed, true);
                *is_no_ack = no_ack;
                let consume = Method::BasicConsume {
                    queue: queue.clone(),
                    consumer_tag: tag.clone(),
                    no_local: false,
                    no_ack,
                    exclusive: false,
                    no_wait,
                    arguments,
                };
                match no_wait {
                    true => {
                        connection.send(&qos);
                        connection.send(&consume);
                        Ok(())
                    }
                    false => match connection.call(&qos).await {
                        Ok(_) => connection.call(&consume).await.map(drop),
                        Err(error) => Err(error),
                    },
                }
            }
        };
        result.map_err(|error| error.at(&self.place))
    }

    /// Ends the consumer. What it was sent still arrives.
    pub(crate) async fn cancel(&mut self, tag: &ShortStr) -> Result<()> {
        match &mut self.side {
            Side::Local { client, .. } => {
                client.cancel().await.map_err(|refusal| Error::of_session(refusal).at(&self.place))
            }
            Side::Remote { connection, .. } => {
                connection.send(&Method::BasicCancel { consumer_tag: tag.clone(), no_wait: true });
                Ok(())
            }
        }
    }

    /// Fails if the end has failed.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.side {
            Side::Local { client, .. } => client.check().map_err(Error::of_session),
            Side::Remote { connection, .. } => connection.check(),
        }
        .map_err(|error| error.at(&self.place))
    }

    /// The next event that has arrived. Confirms can still be taken after a failure.
    pub(crate) fn next_event(&mut self) -> Option<Event> {
        match &mut self.side {
            Side::Remote { connection, .. } => connection.next_event(),
            Side::Local { has_return: has_return @ true, .. } => {
                *has_return = false;
                Some(Event::Returned)
            }
            Side::Local { client, queue, .. } => match client.try_delivery().ok()? {
                Some(received) => Some(Event::Delivered(message_of(&received, queue.as_deref()))),
                None => client.try_confirm().ok()?.map(|confirm| match confirm {
                    Confirm::Ack { tag, multiple } => Event::Confirmed(tag, multiple),
                    Confirm::Nack { tag, .. } => Event::Refused(tag, false),
                }),
            },
        }
    }

    /// Waits until there may be new events, room or a failure.
    pub(crate) async fn changed(&self) {
        match &self.side {
            Side::Local { client, .. } => client.turned().await,
            Side::Remote { connection, .. } => connection.changed().await,
        }
    }

    /// Acknowledges a delivery, and with `multiple` all earlier ones. A failure shows in [`End::check`].
    pub(crate) fn ack(&mut self, delivery_tag: u64, multiple: bool) {
        match &mut self.side {
            Side::Local { client, .. } => {
                let tags = if multiple { Tags::Through(delivery_tag) } else { Tags::One(delivery_tag) };
                drop(client.settle(tags, Settlement::Ack));
            }
            Side::Remote { is_no_ack: true, .. } => {}
            Side::Remote { connection, .. } => connection.send(&Method::BasicAck { delivery_tag, multiple }),
        }
    }

    /// Whether the message may be published now.
    pub(crate) fn has_room(&self, message: &Message) -> bool {
        match &self.side {
            Side::Local { client, has_return, .. } => !has_return && client.has_room(message.len()) == Ok(true),
            Side::Remote { connection, .. } => connection.has_room(),
        }
    }

    /// Why the broker blocks publishers, if it does.
    pub(crate) fn blocked(&self) -> Option<String> {
        match &self.side {
            Side::Local { client, .. } => client.alarm().map(str::to_owned),
            Side::Remote { connection, .. } => connection.blocked(),
        }
    }

    pub(crate) fn publish(&mut self, message: &mut Message) -> Result<()> {
        match &mut self.side {
            Side::Local { client, has_return, .. } => {
                // Consumers get the properties in one frame. Headers grow with each hop.
                let (len, max) = (message.properties.len(), self.context.shared.limits.frame_max);
                if message.sections.is_none() && len > max as usize {
                    let text = format!("a message's properties have {len} bytes, more than frame_max ({max})");
                    return Err(Error::new(text).at(&self.place));
                }
                let is_routed = client.publish_now(&Outgoing {
                    exchange: message.exchange.clone(),
                    routing_key: message.routing_key.clone(),
                    properties: message.sections.is_none().then(|| message.properties.clone()),
                    body: message.sections.as_ref().unwrap_or(&message.body).clone(),
                    forwarded: Some(Forwarded {
                        queue: message.queue.clone(),
                        origin: message.origin,
                        is_repeat: message.is_repeat,
                    }),
                });
                *has_return = !is_routed.map_err(|refusal| Error::of_session(refusal).at(&self.place))?;
            }
            Side::Remote { connection, .. } => {
                if message.is_repeat {
                    message.edit_headers(|headers| headers.insert(REPEAT_HEADER, true))?;
                }
                let address = match &message.queue {
                    Some(queue) => (ShortStr::empty(), queue.clone()),
                    None => (message.exchange.clone(), message.routing_key.clone()),
                };
                connection.publish(address, &message.properties, &message.body);
            }
        }
        Ok(())
    }

    /// The ready messages of the queue that is consumed. For another broker, asks it and returns its previous answer.
    pub(crate) async fn backlog(&self, name: &ShortStr) -> Option<u64> {
        match &self.side {
            Side::Local { queue, .. } => Some(self.context.describe(queue.as_ref()?.group).await?.stats.ready),
            Side::Remote { connection, .. } => {
                connection.send(&declaration(name, None));
                connection.backlog()
            }
        }
    }

    /// Gives back the unacknowledged deliveries without using up their delivery limits. Returns once the broker has all
    /// acknowledgements. The consumer must have been cancelled.
    pub(crate) async fn close(self) -> Result<()> {
        match self.side {
            Side::Local { client, .. } => client.requeue_and_close().await.map_err(Error::of_session),
            Side::Remote { connection, .. } => {
                connection.send(&Method::BasicNack { delivery_tag: 0, multiple: true, requeue: true });
                connection.close().await
            }
        }
        .map_err(|error| error.at(&self.place))
    }
}

fn message_of(received: &Received, queue: Option<&Queue>) -> Message {
    let (content, delivery) = (received.content(), &received.delivery);
    let short = |name| ShortStr::try_from(delivery.payload.slice_ref(name)).unwrap_or_default();
    let sections = || {
        let mut sections = BytesMut::new();
        let rest = content.amqp10(&mut sections);
        sections.extend_from_slice(&rest);
        sections.freeze()
    };
    // A stream may be read again on purpose.
    let queue = queue.filter(|queue| queue.kind != Kind::Stream);
    Message {
        tag: received.delivery_tag,
        exchange: short(content.exchange),
        routing_key: short(content.routing_key),
        queue: None,
        properties: match content.properties() {
            Cow::Borrowed(properties) => delivery.payload.slice_ref(properties),
            Cow::Owned(properties) => properties.into(),
        },
        body: content.body(),
        sections: content.is_amqp10().then(sections),
        is_repeat: delivery.redelivered,
        origin: queue.map(|queue| Origin::forwarded(queue.source_number(), delivery.seq)),
    }
}

async fn call_session(client: &mut Client, method: &Method) -> Result<(ShortStr, u64), Refusal> {
    let answer = client.ask(|session, channel| match method {
        Method::QueueDeclare { queue, passive: true, .. } => {
            session.inspect_queue(channel, queue.as_str().into(), true)
        }
        &Method::QueueDeclare { ref queue, durable, exclusive, auto_delete, ref arguments, .. } => {
            let new = NewQueue { name: queue, durable, exclusive, auto_delete, arguments };
            session.declare_queue(channel, &new, true)
        }
        Method::QueueBind { queue, exchange, routing_key, arguments, .. } => {
            session.bind(channel, exchange, Destination::Queue(queue.as_str().into()), (routing_key, arguments), true)
        }
        Method::QueueDelete { queue, .. } => session.delete_queue(channel, queue, Default::default()),
        Method::ExchangeDeclare { exchange, passive: true, .. } => {
            session.inspect_exchange(exchange).map(|()| Progress::Done(Answer::Changed))
        }
        &Method::ExchangeDeclare { ref exchange, ref kind, durable, auto_delete, internal, ref arguments, .. } => {
            let new = NewExchange { name: exchange, kind, durable, auto_delete, internal, arguments };
            session.declare_exchange(channel, &new)
        }
        Method::ExchangeBind { destination, source, routing_key, arguments, .. }
        | Method::ExchangeUnbind { destination, source, routing_key, arguments, .. } => {
            let (destination, is_bound) =
                (Destination::Exchange(destination.as_str().into()), matches!(method, Method::ExchangeBind { .. }));
            session.bind(channel, source, destination, (routing_key, arguments), is_bound)
        }
        Method::ExchangeDelete { exchange, .. } => session.delete_exchange(channel, exchange, false),
        // The session always confirms.
        Method::ConfirmSelect { .. } => Ok(Progress::Done(Answer::Changed)),
        other => unreachable!("no bridge calls {}", other.name()),
    });
    Ok(match answer.await? {
        Answer::Queue { name, ready, .. } => (ShortStr::cut(&name), ready),
        _ => Default::default(),
    })
}
