//! RabbitMQ's management node: the AMQP 1.0 address through which clients declare queues, exchanges
//! and bindings. "Node" is AMQP 1.0's term for anything with an address, and not a cluster node.
//!
//! A request is an HTTP request encoded as a message: `subject` is the method, `to` is the path,
//! and the body is one AMQP value. The answer's `subject` is the HTTP status. The answer is sent on
//! the outgoing link that has the same name as the request's link.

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
use warren_model::name::fnv1a_hash;
use warren_model::name::percent_decode;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{self, Table};
use warren_proto::NodeId;
use warren_proto::queue::Delete;
use warren_session::session::topology::{
    ExchangeDeclaration, QueueDeclaration, TEMPORARY_QUEUE_PREFIX,
};
use warren_session::session::{Answer, Reason, Refusal, Request, RequiredPermission, Session};

use crate::channel::Progress;

/// The address of the management node.
pub(crate) const NODE_ADDRESS: &str = "/management";

/// An amqp-value section with null.
const NULL_BODY: &[u8] = b"\x00\x53\x77\x40";

/// A request to the management node that has not been answered yet.
#[derive(Default)]
pub(crate) struct PendingRequest {
    /// The request's encoded message-id, which becomes the answer's correlation-id.
    message_id: BytesMut,
    operation: Operation,
}

/// What a management request has asked for. An operation only has its own variant if its response
/// cannot be built from the session's result alone. All others are `Other`.
#[derive(Default)]
enum Operation {
    #[default]
    Other,
    /// To describe the queue with this name.
    GetQueue(String),
    /// To declare a queue that did not exist before.
    CreateQueue,
    /// To declare the exchange with this name.
    DeclareExchange(String),
    /// To purge the queue with this name.
    Purge(String),
    /// To add or remove a binding.
    ChangeBinding,
    /// To list bindings. Holds the bindings that were found.
    ListBindings(Vec<Arc<Binding>>),
    /// The request has an HTTP method that its path does not support.
    UnknownMethod,
}

/// Makes a refusal for which the client gets the HTTP status 400.
fn bad_request(text: impl Into<String>) -> Refusal {
    Refusal::new(Reason::PreconditionFailed, text)
}

impl PendingRequest {
    /// Decodes the request in `message`, and starts it. [`PendingRequest::build_response`] builds
    /// the answer, also for a request that is refused here.
    pub(crate) fn start(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        message: &[u8],
    ) -> Result<Progress, Refusal> {
        let malformed = |error| bad_request(format!("failed to parse request: {error}"));
        // RabbitMQ's Python client puts a null body before the properties.
        let reordered = message
            .strip_prefix(NULL_BODY)
            .map(|head| [head, NULL_BODY].concat());
        let message = reordered.as_deref().unwrap_or(message);
        let sections = Sections::read(message).map_err(malformed)?;
        sections
            .property(Property::MessageId)
            .encode(&mut self.message_id);

        let body = sections
            .body
            .section_contents(VALUE)
            .next()
            .unwrap_or_default();
        let steps = body.validate_and_count_elements().map_err(malformed)?;
        session.add_work_steps(steps);

        let method = sections.property(Property::Subject).as_str();
        let target = sections.property(Property::To).as_str();
        self.dispatch(
            session,
            channel,
            method.unwrap_or_default(),
            target.unwrap_or_default(),
            body,
        )
    }

    /// Starts the operation that the HTTP `method` and `target`, a path with a query, ask for.
    fn dispatch(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        method: &str,
        target: &str,
        body: Value<'_>,
    ) -> Result<Progress, Refusal> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let relative_path = path.strip_prefix('/').unwrap_or(path);
        let segments: Vec<&str> = relative_path.splitn(4, '/').collect();

        match (method, &segments[..]) {
            // The query may be meant as a condition, so it must not be ignored.
            ("DELETE", ["queues" | "exchanges", ..]) if !query.is_empty() => {
                let text = format!("DELETE takes no parameters, but has '{query}'");
                return Err(bad_request(text));
            }
            ("GET", ["queues", encoded]) => {
                let name = decode_name(encoded)?;
                self.operation = Operation::GetQueue(name.clone());
                session.start_request(channel, Request::GetQueueCounts(&name));
            }
            ("PUT", ["queues", encoded]) => {
                self.declare_queue(session, channel, &decode_name(encoded)?, body)?;
            }
            ("DELETE", ["queues", encoded]) => {
                let name = decode_name(encoded)?;
                check_no_line_breaks(&name)?;
                session.start_request(channel, Request::DeleteQueue(&name, Delete::default()));
            }
            ("DELETE", ["queues", encoded, "messages"]) => {
                let name = decode_name(encoded)?;
                self.operation = Operation::Purge(name.clone());
                session.start_request(channel, Request::Purge(&name));
            }
            ("PUT", ["exchanges", encoded]) => {
                self.declare_exchange(session, channel, &decode_name(encoded)?, body)?;
            }
            ("DELETE", ["exchanges", encoded]) => {
                let name = decode_name(encoded)?;
                check_no_reserved_prefix(&name, Resource::exchange(session.vhost(), &name))?;
                check_no_line_breaks(&name)?;
                let request = Request::DeleteExchange {
                    name: &name,
                    if_unused: false,
                };
                session.start_request(channel, request);
            }
            ("POST", ["bindings"]) => self.bind(session, channel, body)?,
            ("GET", ["bindings"]) => {
                let bindings = find_bindings(session, &query.replace('+', " "), '&')?;
                self.operation = Operation::ListBindings(bindings);
                return Ok(Progress::Done);
            }
            ("DELETE", ["bindings", parameters]) => {
                return self.unbind(session, channel, parameters);
            }
            ("PUT", ["auth", "tokens"]) => {
                let token = match body {
                    Value::Binary(token) => token,
                    _ => body.as_str().unwrap_or_default().as_bytes(),
                };
                // As in RabbitMQ, the request succeeds, and a bad token then closes the connection.
                let checks_password = false;
                session.renew_token(token, checks_password);
                return Ok(Progress::Done);
            }
            (
                _,
                ["queues" | "exchanges" | "bindings", _] | ["queues", _, "messages"] | ["bindings"],
            ) => {
                self.operation = Operation::UnknownMethod;
                let text = format!("method '{method}' not allowed for '{path}'");
                return Err(bad_request(text));
            }
            _ => {
                let text = format!("unknown path '{path}'");
                return Err(Refusal::new(Reason::NotFound, text));
            }
        }
        Ok(Progress::AwaitsAnswer)
    }

    /// Asks the session to declare the queue `name` with the settings in `body`.
    fn declare_queue(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        name: &str,
        body: Value<'_>,
    ) -> Result<(), Refusal> {
        let flags = ["durable", "exclusive", "auto_delete"];
        let fields = RequestFields::parse(body, "queue property", &flags, &[])?;
        check_no_line_breaks(name)?;
        if name.is_empty() {
            return Err(bad_request("declare queue with empty name not allowed"));
        }
        check_no_reserved_prefix(name, Resource::queue(session.vhost(), name))?;
        if session.catalog().queue(session.vhost(), name).is_none() {
            self.operation = Operation::CreateQueue;
        }

        let arguments = fields.arguments();
        let request = Request::DeclareQueue {
            new: QueueDeclaration {
                name,
                durable: fields.flag("durable").unwrap_or(true),
                exclusive: fields.flag("exclusive").unwrap_or(false),
                auto_delete: fields.flag("auto_delete").unwrap_or(false),
                arguments: &arguments,
            },
            wants_counts: true,
        };
        session.start_request(channel, request);
        Ok(())
    }

    /// Asks the session to declare the exchange `name` with the settings in `body`.
    fn declare_exchange(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        name: &str,
        body: Value<'_>,
    ) -> Result<(), Refusal> {
        let flags = ["durable", "auto_delete", "internal"];
        let fields = RequestFields::parse(body, "exchange property", &flags, &["type"])?;
        self.operation = Operation::DeclareExchange(name.to_owned());
        check_no_line_breaks(name)?;

        let arguments = fields.arguments();
        let request = Request::DeclareExchange(ExchangeDeclaration {
            name,
            kind: fields.text("type").unwrap_or("direct"),
            durable: fields.flag("durable").unwrap_or(true),
            auto_delete: fields.flag("auto_delete").unwrap_or(false),
            internal: fields.flag("internal").unwrap_or(false),
            arguments: &arguments,
        });
        session.start_request(channel, request);
        Ok(())
    }

    /// Asks the session to add the binding that `body` describes.
    fn bind(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        body: Value<'_>,
    ) -> Result<(), Refusal> {
        let texts = [
            "source",
            "destination_queue",
            "destination_exchange",
            "binding_key",
        ];
        let fields = RequestFields::parse(body, "binding field", &[], &texts)?;
        let route = BindingEndpoints::new(
            fields.text("source"),
            fields.text("destination_queue"),
            fields.text("destination_exchange"),
            fields.text("binding_key"),
        )?;
        self.operation = Operation::ChangeBinding;

        let arguments = fields.arguments();
        let request = Request::SetBinding {
            source: route.source,
            destination: route.destination,
            key: route.key,
            arguments: &arguments,
            should_exist: true,
        };
        session.start_request(channel, request);
        Ok(())
    }

    /// Asks the session to remove a binding. `parameters` is the last segment of the binding's
    /// location, the path that a listing gives for it. If there is no such binding, the request
    /// succeeds at once.
    fn unbind(
        &mut self,
        session: &mut Session,
        channel: ChannelId,
        parameters: &str,
    ) -> Result<Progress, Refusal> {
        self.operation = Operation::ChangeBinding;
        let wanted_digest = find_parameter(parameters, ';', "args").unwrap_or_default();

        for binding in find_bindings(session, parameters, ';')? {
            let arguments = binding.arguments.decode();
            if arguments_digest(&arguments) == wanted_digest {
                let request = Request::SetBinding {
                    source: &binding.source,
                    destination: binding.destination.clone(),
                    key: &binding.routing_key,
                    arguments: &arguments,
                    should_exist: false,
                };
                session.start_request(channel, request);
                return Ok(Progress::AwaitsAnswer);
            }
        }
        Ok(Progress::Done)
    }

    /// Builds the message that answers the request, from the session's `result`. If the user lacks
    /// a permission, there is no answer: the refusal is returned as an error, which ends the AMQP
    /// 1.0 session.
    pub(crate) fn build_response(
        self,
        session: &mut Session,
        result: Result<Answer, Refusal>,
    ) -> Result<Bytes, Refusal> {
        let mut body = BytesMut::new();
        let mut body_writer = Writer::new(&mut body);
        let status = match result {
            Ok(answer) => self.put_success_body(&mut body_writer, session, answer),
            Err(refusal) => {
                let Some(status) = self.refusal_status(&refusal) else {
                    return Err(refusal);
                };
                body_writer.put(&*self.refusal_text(session.vhost(), refusal));
                status
            }
        };

        let message = Writer::write_to_new_buffer(|out| {
            out.put_descriptor(PROPERTIES).list(|list| {
                list.put(Value::Null); // message-id
                list.put(Value::Null); // user-id
                list.put(Value::Null); // to
                list.put(status); // subject
                list.put(Value::Null); // reply-to
                list.put(Value::from_trusted(&self.message_id)); // correlation-id
            });
            out.put_descriptor(APPLICATION_PROPERTIES)
                .map(|map| map.put_string_key("http:response").put("1.1"));
            out.put_descriptor(VALUE).put(Value::from_trusted(&body));
        });
        Ok(message.freeze())
    }

    /// Writes the body that answers a successful request, and returns the HTTP status.
    fn put_success_body(
        &self,
        out: &mut Writer<'_>,
        session: &mut Session,
        answer: Answer,
    ) -> &'static str {
        match (answer, &self.operation) {
            (
                Answer::Queue {
                    name,
                    ready_count,
                    consumer_count,
                    leader,
                },
                operation,
            ) => {
                let consumers = u32::try_from(consumer_count).unwrap_or(u32::MAX);
                out.map(|map| {
                    map.put_string_key("message_count").put(ready_count);
                    map.put_string_key("consumer_count").put(consumers);
                    put_queue_info(map, session, &name, leader);
                });
                if matches!(operation, Operation::CreateQueue) {
                    "201"
                } else {
                    "200"
                }
            }
            (Answer::Purged(count), _) => {
                out.map(|map| map.put_string_key("message_count").put(count.unwrap_or(0)));
                "200"
            }
            (Answer::Deleted(deleted), _) => {
                out.map(|map| map.put_string_key("message_count").put(deleted.count));
                "200"
            }
            (_, Operation::ListBindings(bindings)) => {
                out.list(|list| {
                    for binding in bindings {
                        list.map(|map| put_binding(map, binding));
                    }
                });
                "200"
            }
            _ => "204",
        }
    }

    /// The HTTP status for a refused request. `None` if the refusal ends the AMQP 1.0 session
    /// instead.
    fn refusal_status(&self, refusal: &Refusal) -> Option<&'static str> {
        let status = match (refusal.reason, &self.operation) {
            (Reason::AccessRefused | Reason::Expired | Reason::AuthorizationPending, _) => {
                return None;
            }
            (_, Operation::UnknownMethod) => "405",
            (Reason::NotFound, Operation::ChangeBinding)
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
        Some(status)
    }

    /// The explanation for a refused request. For some operations it replaces the session's text.
    fn refusal_text(&self, vhost: &str, refusal: Refusal) -> String {
        match (refusal.reason, &self.operation) {
            (Reason::NotFound, Operation::GetQueue(name)) => {
                format!("{} not found", Resource::queue(vhost, name))
            }
            (Reason::NotSupported, Operation::Purge(name)) => {
                format!("purge not supported by {}", Resource::queue(vhost, name))
            }
            // The built-in exchanges may be declared again, so the prefix is only checked once the
            // session has refused.
            (Reason::Forbidden, Operation::DeclareExchange(name)) => {
                match check_no_reserved_prefix(name, Resource::exchange(vhost, name)) {
                    Err(reserved_prefix) => reserved_prefix.text,
                    Ok(()) => refusal.text,
                }
            }
            _ => refusal.text,
        }
    }
}

/// The map in a request's body.
struct RequestFields<'a> {
    map: Value<'a>,
}

impl<'a> RequestFields<'a> {
    /// Checks that `body` is a map with only the allowed keys: those in `flags` with a boolean,
    /// those in `texts` with a short string, and `arguments` with a map. `field_noun` is the word
    /// for a key in error texts, such as "queue property".
    fn parse(
        body: Value<'a>,
        field_noun: &str,
        flags: &[&str],
        texts: &[&str],
    ) -> Result<Self, Refusal> {
        if !matches!(body, Value::Map(_)) {
            return Err(bad_request("the request's body is not a map"));
        }
        for (key, value) in body.map_entries() {
            match (key.as_str().unwrap_or_default(), value) {
                ("arguments", Value::Map(_) | Value::Null) => {}
                (key, Value::Bool(_)) if flags.contains(&key) => {}
                (key, Value::String(text)) if texts.contains(&key) && text.len() <= LEN_MAX => {}
                (key, _) => return Err(bad_request(format!("bad {field_noun} '{key}'"))),
            }
        }
        Ok(Self { map: body })
    }

    fn flag(&self, key: &str) -> Option<bool> {
        Some(self.map.get(key)? == Value::Bool(true))
    }

    fn text(&self, key: &str) -> Option<&'a str> {
        self.map.get(key)?.as_str()
    }

    fn arguments(&self) -> Table {
        convert::to_table(self.map.get("arguments").unwrap_or_default())
    }
}

/// Percent-decodes the name in a path segment or a parameter.
fn decode_name(segment: &str) -> Result<String, Refusal> {
    match percent_decode(segment) {
        Some(name) if name.len() <= LEN_MAX => Ok(name),
        _ => Err(bad_request(format!(
            "'{segment}' is not a percent-encoded name of up to {LEN_MAX} bytes"
        ))),
    }
}

/// Refuses a queue or exchange whose name has the reserved prefix `amq.`.
fn check_no_reserved_prefix(name: &str, resource: Resource) -> Result<(), Refusal> {
    if name.starts_with("amq.") {
        let text = format!("{resource} starts with reserved prefix 'amq.'");
        return Err(Refusal::new(Reason::Forbidden, text));
    }
    Ok(())
}

fn check_no_line_breaks(name: &str) -> Result<(), Refusal> {
    if name.contains(['\r', '\n']) {
        return Err(bad_request(format!(
            "Bad name '{name}': line feed and carriage return characters not allowed"
        )));
    }
    Ok(())
}

/// Writes a queue's settings and nodes. `known_leader` takes precedence over the leader in the
/// metadata. A name for direct replies is described as an exclusive queue on this node.
fn put_queue_info(
    map: &mut Writer<'_>,
    session: &mut Session,
    name: &str,
    known_leader: Option<NodeId>,
) {
    let catalog = session.catalog();
    let queue = catalog.queue(session.vhost(), name);

    let node_name = |id: &NodeId| Some(&*catalog.node(*id)?.name);
    let (leader, replicas): (_, Vec<&str>) = match queue.map(|queue| &queue.placement) {
        Some(Placement::Replicated {
            leader, replicas, ..
        }) => {
            let leader = node_name(&known_leader.unwrap_or(*leader));
            (leader, replicas.iter().filter_map(node_name).collect())
        }
        Some(Placement::Transient { home }) => {
            let home = node_name(&home.node);
            (home, home.into_iter().collect())
        }
        None => {
            let this_node = &*session.limits().node_name;
            (Some(this_node), vec![this_node])
        }
    };

    let kind = queue.map_or(Kind::Classic, |queue| queue.kind);
    let durable = queue.is_some_and(|queue| queue.declared_durable);
    let auto_delete = queue.is_none_or(|queue| queue.auto_delete);
    let exclusive = queue.is_none_or(|queue| queue.exclusive_owner.is_some());
    let mut arguments = queue.map_or_else(Table::new, |queue| queue.arguments.decode());
    // RabbitMQ adds the type to a client's declaration, but the queue of a dynamic terminus has no
    // arguments.
    let is_declared_by_client = queue.is_some() && !name.starts_with(TEMPORARY_QUEUE_PREFIX);
    if is_declared_by_client && !arguments.contains("x-queue-type") {
        arguments.insert("x-queue-type", types::Value::LongStr(kind.name().into()));
    }
    map.put_string_key("name").put(name);
    map.put_string_key("vhost").put(session.vhost());
    map.put_string_key("durable").put(durable);
    map.put_string_key("auto_delete").put(auto_delete);
    map.put_string_key("exclusive").put(exclusive);
    map.put_string_key("type").put(kind.name());
    convert::put_table(map.put_string_key("arguments"), &arguments);
    map.put_string_key("leader").put(leader.unwrap_or_default());
    map.put_string_key("replicas").put_string_array(replicas);
}

/// What identifies a binding, apart from its arguments.
struct BindingEndpoints<'a> {
    source: &'a str,
    destination: Destination,
    key: &'a str,
}

impl<'a> BindingEndpoints<'a> {
    /// Collects a binding's source, destination and key from a request's fields, and fails if one
    /// is missing. A destination queue takes precedence over a destination exchange.
    fn new(
        source: Option<&'a str>,
        destination_queue: Option<&str>,
        destination_exchange: Option<&str>,
        key: Option<&'a str>,
    ) -> Result<Self, Refusal> {
        let incomplete = || bad_request("a binding needs a source, a destination and a key");
        let destination = match (destination_queue, destination_exchange) {
            (Some(queue), _) => Destination::Queue(queue.into()),
            (None, Some(exchange)) => Destination::Exchange(exchange.into()),
            (None, None) => return Err(incomplete()),
        };
        Ok(Self {
            source: source.ok_or_else(incomplete)?,
            destination,
            key: key.ok_or_else(incomplete)?,
        })
    }
}

/// The value of `name` in `parameters`, which are `name=value` pairs with `separator` between them.
fn find_parameter<'a>(parameters: &'a str, separator: char, name: &str) -> Option<&'a str> {
    let mut pairs = parameters.split(separator);
    pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Finds the bindings with the source, destination and key in `parameters`. There may be several,
/// which differ only in their arguments. The user needs the same permissions as for adding such a
/// binding.
fn find_bindings(
    session: &mut Session,
    parameters: &str,
    separator: char,
) -> Result<Vec<Arc<Binding>>, Refusal> {
    let decode_parameter = |name| {
        find_parameter(parameters, separator, name)
            .map(decode_name)
            .transpose()
    };
    let source = decode_parameter("src")?;
    let queue = decode_parameter("dstq")?;
    let exchange = decode_parameter("dste")?;
    let key = decode_parameter("key")?;
    let route = BindingEndpoints::new(
        source.as_deref(),
        queue.as_deref(),
        exchange.as_deref(),
        key.as_deref(),
    )?;
    check_exchange_name(route.source)?;
    session.check_permission(RequiredPermission::Binding(
        route.source,
        &route.destination,
        route.key,
    ))?;

    let catalog = session.catalog();
    let mut found = Vec::new();
    let mut steps = 0;
    for binding in catalog.bindings_to(session.vhost(), &route.destination) {
        steps += 1;
        if *binding.source == *route.source && *binding.routing_key == *route.key {
            found.push(Arc::clone(binding));
        }
    }
    session.add_work_steps(steps);

    // The bindings are all decoded in one step and go into one answer, so their size is limited.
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
    session.add_work_steps(bytes);
    Ok(found)
}

/// A hash of a binding's arguments, which identifies them in the path for deleting the binding.
/// Empty if there are no arguments.
fn arguments_digest(arguments: &Table) -> String {
    if arguments.is_empty() {
        return String::new();
    }
    format!("{:x}", fnv1a_hash(&arguments.to_bytes()))
}

/// Writes a binding's fields, and its location: the path with which a client can delete it.
fn put_binding(map: &mut Writer<'_>, binding: &Binding) {
    let source = &*binding.source;
    let destination = binding.destination.name();
    let key = &*binding.routing_key;
    let kind = binding.destination.kind();
    let arguments = binding.arguments.decode();

    map.put_string_key("source").put(source);
    map.put_string_key(&format!("destination_{kind}"))
        .put(destination);
    map.put_string_key("binding_key").put(key);
    convert::put_table(map.put_string_key("arguments"), &arguments);

    // `dstq` names a queue, and `dste` an exchange.
    let kind_initial = &kind[..1];
    let location = format!(
        "/bindings/src={};dst{kind_initial}={};key={};args={}",
        address::encode(source),
        address::encode(destination),
        address::encode(key),
        arguments_digest(&arguments),
    );
    map.put_string_key("location").put(&*location);
}
