//! RabbitMQ's management node, through which its clients declare queues, exchanges and bindings.
//!
//! A request is HTTP in a message: `subject` is the method, `to` the path, and the body one value.
//! The answer's `subject` is the status. It travels on the link that has the same name as the
//! request's.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{
    Binding, Destination, Kind, Placement, Resource, check_exchange_name,
};
use warren_model::amqp10::sections::{
    APPLICATION_PROPERTIES, PROPERTIES, Property, Sections, VALUE,
};
use warren_model::amqp10::{Value, Writer, address, convert};
use warren_model::name::fnv;
use warren_model::name::percent_decode;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{self, Table};
use warren_proto::queue::Delete;
use warren_session::session::topology::{NewExchange, NewQueue, TEMPORARY_PREFIX};
use warren_session::session::{Answer, Need, Reason, Refusal, Request, Session};

pub(crate) const ADDRESS: &str = "/management";

/// An amqp-value section with null.
const NULL_BODY: &[u8] = b"\x00\x53\x77\x40";

/// A request that has not been answered yet.
#[derive(Default)]
pub(crate) struct Call {
    /// Its encoded message-id.
    id: BytesMut,
    asked: Asked,
}

/// The requests whose answer depends on more than the session's result.
#[derive(Default)]
enum Asked {
    #[default]
    Other,
    Queue(String),
    NewQueue,
    Exchange(String),
    Purge(String),
    Bind,
    Bindings(Vec<Arc<Binding>>),
    UnknownMethod,
}

fn bad(text: impl Into<String>) -> Refusal {
    Refusal::new(Reason::PreconditionFailed, text)
}

impl Call {
    /// Returns whether the channel has to wait for the session's answer.
    pub(crate) fn start(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        message: &[u8],
    ) -> Result<bool, Refusal> {
        let malformed = |error| bad(format!("failed to parse request: {error}"));
        // RabbitMQ's Python client puts a null body before the properties.
        let reordered = message
            .strip_prefix(NULL_BODY)
            .map(|head| [head, NULL_BODY].concat());
        let sections =
            Sections::read(reordered.as_deref().unwrap_or(message)).map_err(malformed)?;
        sections.property(Property::MessageId).encode(&mut self.id);
        let body = sections.body.all(VALUE).next().unwrap_or_default();
        session.add_work(body.check().map_err(malformed)?);
        let [method, to] = [Property::Subject, Property::To]
            .map(|name| sections.property(name).as_str().unwrap_or_default());
        let (path, query) = to.split_once('?').unwrap_or((to, ""));
        let segments: Vec<&str> = path
            .strip_prefix('/')
            .unwrap_or(path)
            .splitn(4, '/')
            .collect();
        let (name, binding, arguments);
        let request = match (method, &segments[..]) {
            // The query may be meant as a condition.
            ("DELETE", ["queues" | "exchanges", ..]) if !query.is_empty() => {
                return Err(bad(format!(
                    "DELETE takes no parameters, but has '{query}'"
                )));
            }
            ("GET", ["queues", encoded]) => {
                name = decode(encoded)?;
                self.asked = Asked::Queue(name.clone());
                Request::ObserveQueue(&name)
            }
            ("PUT", ["queues", encoded]) => {
                name = decode(encoded)?;
                let fields = Fields::of(
                    body,
                    "queue property",
                    &["durable", "exclusive", "auto_delete"],
                    &[],
                )?;
                if one_line(&name)?.is_empty() {
                    return Err(bad("declare queue with empty name not allowed"));
                }
                check_prefix(&name, Resource::queue(session.vhost(), &name))?;
                if session.catalog().queue(session.vhost(), &name).is_none() {
                    self.asked = Asked::NewQueue;
                }
                arguments = fields.arguments();
                let [durable, exclusive, auto_delete] =
                    fields.flags(["durable", "exclusive", "auto_delete"]);
                let new = NewQueue {
                    name: &name,
                    durable,
                    exclusive,
                    auto_delete,
                    arguments: &arguments,
                };
                Request::DeclareQueue {
                    new,
                    is_counted: true,
                }
            }
            ("DELETE", ["queues", encoded]) => {
                name = decode(encoded)?;
                Request::DeleteQueue(one_line(&name)?, Delete::default())
            }
            ("DELETE", ["queues", encoded, "messages"]) => {
                name = decode(encoded)?;
                self.asked = Asked::Purge(name.clone());
                Request::Purge(&name)
            }
            ("PUT", ["exchanges", encoded]) => {
                name = decode(encoded)?;
                let fields = Fields::of(
                    body,
                    "exchange property",
                    &["durable", "auto_delete", "internal"],
                    &["type"],
                )?;
                self.asked = Asked::Exchange(name.clone());
                arguments = fields.arguments();
                let [durable, auto_delete, internal] =
                    fields.flags(["durable", "auto_delete", "internal"]);
                let name = one_line(&name)?;
                let kind = fields.text("type").unwrap_or("direct");
                let arguments = &arguments;
                Request::DeclareExchange(NewExchange {
                    name,
                    kind,
                    durable,
                    auto_delete,
                    internal,
                    arguments,
                })
            }
            ("DELETE", ["exchanges", encoded]) => {
                name = decode(encoded)?;
                check_prefix(&name, Resource::exchange(session.vhost(), &name))?;
                Request::DeleteExchange {
                    name: one_line(&name)?,
                    if_unused: false,
                }
            }
            ("POST", ["bindings"]) => {
                let keys = [
                    "source",
                    "destination_queue",
                    "destination_exchange",
                    "binding_key",
                ];
                let fields = Fields::of(body, "binding field", &[], &keys)?;
                let (source, destination, key) = ends(keys.map(|key| fields.text(key)))?;
                self.asked = Asked::Bind;
                arguments = fields.arguments();
                Request::Bind {
                    source,
                    destination,
                    key,
                    arguments: &arguments,
                    is_bound: true,
                }
            }
            ("GET", ["bindings"]) => {
                self.asked =
                    Asked::Bindings(find_bindings(session, &query.replace('+', " "), '&')?);
                return Ok(false);
            }
            ("DELETE", ["bindings", which]) => {
                self.asked = Asked::Bind;
                let wanted = parameter(which, ';', "args").unwrap_or_default();
                let mut all = find_bindings(session, which, ';')?
                    .into_iter()
                    .map(|it| (it.arguments.unpack(), it));
                let Some(found) = all.find(|(arguments, _)| digest(arguments) == wanted) else {
                    return Ok(false);
                };
                (arguments, binding) = found;
                let source = &*binding.source;
                let destination = binding.destination.clone();
                let key = &*binding.routing_key;
                Request::Bind {
                    source,
                    destination,
                    key,
                    arguments: &arguments,
                    is_bound: false,
                }
            }
            ("PUT", ["auth", "tokens"]) => {
                // As in RabbitMQ, the request succeeds, and a bad token then closes the connection.
                let token = if let Value::Binary(token) = body {
                    token
                } else {
                    body.as_str().unwrap_or_default().as_bytes()
                };
                session.renew(token, false);
                return Ok(false);
            }
            (
                _,
                ["queues" | "exchanges" | "bindings", _] | ["queues", _, "messages"] | ["bindings"],
            ) => {
                self.asked = Asked::UnknownMethod;
                return Err(bad(format!("method '{method}' not allowed for '{path}'")));
            }
            _ => {
                return Err(Refusal::new(
                    Reason::NotFound,
                    format!("unknown path '{path}'"),
                ));
            }
        };
        session.request(channel, request);
        Ok(true)
    }

    /// The message that answers the request. A missing permission is not answered, but ends the
    /// AMQP 1.0 session.
    pub(crate) fn answer(
        self,
        session: &mut Session,
        result: Result<Answer, Refusal>,
    ) -> Result<Bytes, Refusal> {
        let mut body = BytesMut::new();
        let out = &mut Writer::new(&mut body);
        let status = match (result, &self.asked) {
            (Err(refusal), _) => {
                let (status, text) = self.refused(session.vhost(), refusal)?;
                out.put(&*text);
                status
            }
            (
                Ok(Answer::Queue {
                    name,
                    ready,
                    consumers,
                    leader,
                }),
                asked,
            ) => {
                out.map(|map| {
                    map.string_key("message_count").put(ready);
                    map.string_key("consumer_count")
                        .put(u32::try_from(consumers).unwrap_or(u32::MAX));
                    put_queue(map, session, &name, leader);
                });
                if matches!(asked, Asked::NewQueue) {
                    "201"
                } else {
                    "200"
                }
            }
            (Ok(Answer::Purged(count) | Answer::Deleted(count)), _) => {
                out.map(|map| map.string_key("message_count").put(count));
                "200"
            }
            (Ok(_), Asked::Bindings(bindings)) => {
                out.list(|list| {
                    bindings
                        .iter()
                        .for_each(|binding| list.map(|map| put_binding(map, binding)))
                });
                "200"
            }
            (Ok(_), _) => "204",
        };
        let none = Value::Null;
        let properties = [
            none,
            none,
            none,
            status.into(),
            none,
            Value::from_trusted(&self.id),
        ];
        let message = Writer::collect(|out| {
            out.described(PROPERTIES)
                .list(|list| properties.into_iter().for_each(|field| list.put(field)));
            out.described(APPLICATION_PROPERTIES)
                .map(|map| map.string_key("http:response").put("1.1"));
            out.described(VALUE).put(Value::from_trusted(&body));
        });
        Ok(message.freeze())
    }

    fn refused(&self, vhost: &str, refusal: Refusal) -> Result<(&'static str, String), Refusal> {
        let queue = |name| Resource::queue(vhost, name);
        let status = match (refusal.reason, &self.asked) {
            (Reason::AccessRefused | Reason::Expired | Reason::Undecided, _) => {
                return Err(refusal);
            }
            (Reason::NotFound, Asked::Queue(name)) => {
                return Ok(("404", format!("{} not found", queue(name))));
            }
            (Reason::NotSupported, Asked::Purge(name)) => {
                return Ok(("400", format!("purge not supported by {}", queue(name))));
            }
            // The built-in exchanges may be declared again, so the prefix alone is no reason to
            // refuse.
            (Reason::Forbidden, Asked::Exchange(name)) => {
                return Ok((
                    "403",
                    check_prefix(name, Resource::exchange(vhost, name))
                        .err()
                        .unwrap_or(refusal)
                        .text,
                ));
            }
            (_, Asked::UnknownMethod) => "405",
            (Reason::NotFound, Asked::Bind)
            | (Reason::Locked | Reason::PreconditionFailed | Reason::NotSupported, _) => "400",
            (
                Reason::Forbidden
                | Reason::LimitReached
                | Reason::NoVhost
                | Reason::NoVhostAccess
                | Reason::ClientLimit,
                _,
            ) => "403",
            (Reason::NotFound, _) => "404",
            (Reason::Conflict, _) => "409",
            (Reason::Exhausted | Reason::Forced | Reason::Shutdown | Reason::InternalError, _) => {
                "503"
            }
        };
        Ok((status, refusal.text))
    }
}

/// The map in a request's body.
struct Fields<'a>(Value<'a>);

impl<'a> Fields<'a> {
    /// Refuses all but these flags and short texts, and `arguments`.
    fn of(body: Value<'a>, what: &str, flags: &[&str], texts: &[&str]) -> Result<Self, Refusal> {
        if !matches!(body, Value::Map(_)) {
            return Err(bad("the request's body is not a map"));
        }
        for (key, value) in body.pairs() {
            match (key.as_str().unwrap_or_default(), value) {
                ("arguments", Value::Map(_) | Value::Null) => {}
                (key, Value::Bool(_)) if flags.contains(&key) => {}
                (key, Value::String(text)) if texts.contains(&key) && text.len() <= LEN_MAX => {}
                (key, _) => return Err(bad(format!("bad {what} '{key}'"))),
            }
        }
        Ok(Self(body))
    }

    /// Of the flags that are not given, only `durable` is set.
    fn flags(&self, keys: [&str; 3]) -> [bool; 3] {
        keys.map(|key| {
            self.0
                .get(key)
                .map_or(key == "durable", |value| value == Value::Bool(true))
        })
    }

    fn text(&self, key: &str) -> Option<&'a str> {
        self.0.get(key)?.as_str()
    }

    fn arguments(&self) -> Table {
        convert::to_table(self.0.get("arguments").unwrap_or_default())
    }
}

fn decode(segment: &str) -> Result<String, Refusal> {
    let name = percent_decode(segment).filter(|name| name.len() <= LEN_MAX);
    name.ok_or_else(|| {
        bad(format!(
            "'{segment}' is not a percent-encoded name of up to {LEN_MAX} bytes"
        ))
    })
}

fn check_prefix(name: &str, resource: Resource) -> Result<(), Refusal> {
    if name.starts_with("amq.") {
        let text = format!("{resource} starts with reserved prefix 'amq.'");
        return Err(Refusal::new(Reason::Forbidden, text));
    }
    Ok(())
}

fn one_line(name: &str) -> Result<&str, Refusal> {
    match name.contains(['\r', '\n']) {
        true => Err(bad(format!(
            "Bad name '{name}': line feed and carriage return characters not allowed"
        ))),
        false => Ok(name),
    }
}

/// Writes a queue's settings and nodes. A name for direct replies is described as an exclusive
/// queue.
fn put_queue(map: &mut Writer<'_>, session: &mut Session, name: &str, known_leader: Option<u64>) {
    let catalog = session.catalog();
    let queue = catalog.queue(session.vhost(), name);
    let node = |id: &u64| Some(&*catalog.node(*id)?.name);
    let (leader, replicas): (_, Vec<&str>) = match queue.map(|queue| &queue.placement) {
        Some(Placement::Replicated {
            leader, replicas, ..
        }) => (
            node(&known_leader.unwrap_or(*leader)),
            replicas.iter().filter_map(node).collect(),
        ),
        Some(Placement::Transient { home }) => {
            (node(&home.node), node(&home.node).into_iter().collect())
        }
        None => (
            Some(&*session.limits().node_name),
            vec![&session.limits().node_name],
        ),
    };
    let (kind, [durable, auto_delete, exclusive], mut arguments) = match &queue {
        Some(queue) => (
            queue.kind,
            [
                queue.declared_durable,
                queue.auto_delete,
                queue.exclusive_owner.is_some(),
            ],
            queue.arguments.unpack(),
        ),
        None => (Kind::Classic, [false, true, true], Table::new()),
    };
    // RabbitMQ adds the type to a client's declaration, but the queue of a dynamic terminus has no
    // arguments.
    if queue.is_some() && !name.starts_with(TEMPORARY_PREFIX) && !arguments.contains("x-queue-type")
    {
        arguments.insert("x-queue-type", types::Value::LongStr(kind.name().into()));
    }
    map.string_key("name").put(name);
    map.string_key("vhost").put(session.vhost());
    map.string_key("durable").put(durable);
    map.string_key("auto_delete").put(auto_delete);
    map.string_key("exclusive").put(exclusive);
    map.string_key("type").put(kind.name());
    convert::put_table(map.string_key("arguments"), &arguments);
    map.string_key("leader").put(leader.unwrap_or_default());
    map.string_key("replicas").strings(replicas);
}

/// A binding's source, destination and key, from its source, destination queue, destination
/// exchange and key.
fn ends(names: [Option<&str>; 4]) -> Result<(&str, Destination, &str), Refusal> {
    match names {
        [Some(source), Some(queue), _, Some(key)] => {
            Ok((source, Destination::Queue(queue.into()), key))
        }
        [Some(source), _, Some(exchange), Some(key)] => {
            Ok((source, Destination::Exchange(exchange.into()), key))
        }
        _ => Err(bad("a binding needs a source, a destination and a key")),
    }
}

fn parameter<'a>(parameters: &'a str, separator: char, name: &str) -> Option<&'a str> {
    let mut pairs = parameters.split(separator);
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// The bindings that differ only in their arguments. Needs the permissions to add one.
fn find_bindings(
    session: &mut Session,
    parameters: &str,
    separator: char,
) -> Result<Vec<Arc<Binding>>, Refusal> {
    let read = |name| {
        parameter(parameters, separator, name)
            .map(decode)
            .transpose()
    };
    let names = [read("src")?, read("dstq")?, read("dste")?, read("key")?];
    let (source, destination, key) = ends(names.each_ref().map(Option::as_deref))?;
    check_exchange_name(source)?;
    session.check(Need::Binding(source, &destination, key))?;
    let catalog = session.catalog();
    let mut steps = 0;
    let all = catalog
        .bindings_to(session.vhost(), &destination)
        .inspect(|_| steps += 1);
    let found: Vec<_> = all
        .filter(|it| *it.source == *source && *it.routing_key == *key)
        .cloned()
        .collect();
    session.add_work(steps);
    // They are all decoded in one step, and go into one answer.
    let bytes: usize = found
        .iter()
        .map(|binding| parameters.len() + binding.arguments.encoded_len())
        .sum();
    let max = session.limits().output_bytes_max;
    if bytes > max {
        let text = format!(
            "the bindings with this key take {bytes} bytes, more than the {max} that a request may \
             read"
        );
        return Err(Refusal::new(Reason::Exhausted, text));
    }
    session.add_work(bytes);
    Ok(found)
}

/// Stands for a binding's arguments in its location; empty if there are none.
fn digest(arguments: &Table) -> String {
    if arguments.is_empty() {
        return String::new();
    }
    format!("{:x}", fnv(&arguments.to_bytes()))
}

fn put_binding(map: &mut Writer<'_>, binding: &Binding) {
    let kind = binding.destination.kind();
    let arguments = binding.arguments.unpack();
    let names = [
        &*binding.source,
        binding.destination.name(),
        &*binding.routing_key,
    ];
    for (key, name) in ["source", &format!("destination_{kind}"), "binding_key"]
        .into_iter()
        .zip(names)
    {
        map.string_key(key).put(name);
    }
    convert::put_table(map.string_key("arguments"), &arguments);
    let [source, destination, key] = names.map(address::encode);
    let digest = digest(&arguments);
    let location = format!(
        "/bindings/src={source};dst{}={destination};key={key};args={digest}",
        &kind[..1]
    );
    map.string_key("location").put(&*location);
}
