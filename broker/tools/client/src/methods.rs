//! Builds the AMQP methods that a client sends, with the usual values for the arguments that the
//! caller does not give.

use bytes::Bytes;
use warren_codec::amqp091::{Method, ShortStr, Table};
use warren_codec::uri::Uri;

/// The class id and method id of the reply to `request`. The method id is one higher than the
/// request's, except for `exchange.unbind`.
pub fn reply_method_id(request: &Method) -> (u16, u16) {
    match (request, request.id()) {
        (Method::ExchangeUnbind { .. }, _) => Method::ExchangeUnbindOk {}.id(),
        (_, (class, id)) => (class, id + 1),
    }
}

/// The properties with which a client introduces itself. The server lists the connection under
/// `name`.
pub fn client_properties(
    product: &'static str,
    name: Option<&str>,
    capabilities: &[&'static str],
) -> Table {
    let mut properties = Table::new();
    properties.insert("product", product);
    properties.insert("version", env!("CARGO_PKG_VERSION"));
    if let Some(name) = name {
        properties.insert("connection_name", name.to_owned());
    }

    let capabilities: Table = capabilities
        .iter()
        .map(|&name| (name.into(), true.into()))
        .collect();
    properties.insert("capabilities", capabilities);
    properties
}

/// The `connection.start-ok` that logs in as the URI's user with a SASL mechanism.
pub(crate) fn connection_start_ok(uri: &Uri, mechanism: &str, client_properties: Table) -> Method {
    let response = match mechanism {
        "PLAIN" => format!("\0{}\0{}", uri.user, uri.password).into(),
        "AMQPLAIN" => {
            let mut fields = Table::new();
            fields.insert("LOGIN", uri.user.clone());
            fields.insert("PASSWORD", uri.password.clone());
            // The response of AMQPLAIN is a table without its length prefix.
            fields.to_bytes().slice(4..)
        }
        _ => Bytes::new(),
    };
    let mechanism = ShortStr::truncated(mechanism);
    Method::ConnectionStartOk {
        client_properties,
        mechanism,
        response,
        locale: "en_US".into(),
    }
}

/// The `connection.connection_close` of a client that ends without an error.
pub fn connection_close(reason: &'static str) -> Method {
    Method::ConnectionClose {
        reply_code: 200,
        reply_text: reason.into(),
        class_id: 0,
        method_id: 0,
    }
}

/// Builds the `queue.declare` for a durable queue. Without `arguments` the declaration is passive.
pub fn durable_queue_declare(queue: &ShortStr, arguments: Option<&Table>) -> Method {
    queue_declare(queue, arguments, (true, false))
}

/// Builds the `queue.declare` for a queue with the given `durable` and `auto_delete` flags. Without
/// `arguments` the declaration is passive.
pub fn queue_declare(
    queue: &ShortStr,
    arguments: Option<&Table>,
    (durable, auto_delete): (bool, bool),
) -> Method {
    let queue = queue.clone();
    let passive = arguments.is_none();
    let arguments = arguments.cloned().unwrap_or_default();
    Method::QueueDeclare {
        queue,
        passive,
        durable,
        exclusive: false,
        auto_delete,
        no_wait: false,
        arguments,
    }
}

pub fn queue_bind(queue: &ShortStr, exchange: &ShortStr, routing_key: ShortStr) -> Method {
    let queue = queue.clone();
    let exchange = exchange.clone();
    Method::QueueBind {
        queue,
        exchange,
        routing_key,
        no_wait: false,
        arguments: Table::new(),
    }
}

pub fn queue_delete(queue: ShortStr) -> Method {
    Method::QueueDelete {
        queue,
        if_unused: false,
        if_empty: false,
        no_wait: false,
    }
}

/// The settings for declaring an exchange: its type, its flags `(durable, auto_delete, internal)`,
/// and its arguments.
pub type ExchangeSettings = (&'static str, (bool, bool, bool), Table);

/// Builds the `exchange.declare` with the settings in `settings`. Without them, the declaration is
/// passive.
pub fn exchange_declare(exchange: &ShortStr, settings: Option<ExchangeSettings>) -> Method {
    let exchange = exchange.clone();
    let passive = settings.is_none();
    let no_wait = false;
    let (kind, (durable, auto_delete, internal), arguments) = settings.unwrap_or_default();
    Method::ExchangeDeclare {
        exchange,
        kind: kind.into(),
        passive,
        durable,
        auto_delete,
        internal,
        no_wait,
        arguments,
    }
}

pub fn exchange_delete(exchange: ShortStr) -> Method {
    Method::ExchangeDelete {
        exchange,
        if_unused: false,
        no_wait: false,
    }
}

pub fn basic_qos(prefetch_count: u16) -> Method {
    Method::BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global: false,
    }
}

pub fn basic_consume(
    queue: ShortStr,
    consumer_tag: ShortStr,
    no_ack: bool,
    arguments: Table,
) -> Method {
    Method::BasicConsume {
        queue,
        consumer_tag,
        no_local: false,
        no_ack,
        exclusive: false,
        no_wait: false,
        arguments,
    }
}
