//! Erlang expressions that change something: declarations of queues, exchanges and bindings, and
//! settings.

use serde_json::{Map, Value, json};
use warren_api::Request;
use warren_model::erlang::Term;

/// The request for these expressions, if they are supported: any number of declarations, or one
/// setting.
pub(super) fn request(expressions: &[Term]) -> Option<Request> {
    if let [expression] = expressions
        && let Some(call) = setting(expression)
    {
        return Some(call);
    }
    let mut definitions = json!({"queues": [], "exchanges": [], "bindings": []});
    for expression in expressions {
        let (section, entry) = declaration(expression)?;
        definitions[section].as_array_mut()?.push(entry);
    }
    Some(Request::new("import_definitions").with("text", definitions.to_string()))
}

fn setting(expression: &Term) -> Option<Request> {
    let Term::Call {
        function,
        arguments,
    } = expression
    else {
        return None;
    };
    let (name, value) = match (function.as_str(), arguments.as_slice()) {
        ("application:set_env", [app, name, value]) if app.as_text() == Some("rabbit") => {
            (name.as_text()?, value)
        }
        ("vm_memory_monitor:set_vm_memory_high_watermark", [value]) => {
            ("vm_memory_high_watermark", value)
        }
        ("rabbit_disk_monitor:set_disk_free_limit", [value]) => ("disk_free_limit", value),
        _ => return None,
    };
    let whole = |value: &Term| match value {
        Term::Integer(value) => u64::try_from(*value).ok(),
        Term::Atom(_)
        | Term::Float(_)
        | Term::Text(_)
        | Term::List(_)
        | Term::Tuple(_)
        | Term::Call { .. } => None,
    };
    match (name, value) {
        ("vm_memory_high_watermark", Term::Float(part)) if (0.0..=1.0).contains(part) => {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "at most 1,000"
            )]
            let thousandths = (part * 1_000.0).round() as u16;
            Some(Request::new("set_vm_memory_high_watermark").with("thousandths", thousandths))
        }
        ("vm_memory_high_watermark", Term::Tuple(parts)) => match parts.as_slice() {
            [kind, bytes] if kind.as_text() == Some("absolute") => {
                Some(Request::new("set_vm_memory_high_watermark").with("bytes", whole(bytes)?))
            }
            _ => None,
        },
        ("disk_free_limit", bytes) => {
            Some(Request::new("set_disk_free_limit").with("bytes", whole(bytes)?))
        }
        ("consumer_timeout", Term::Atom(_)) => {
            Some(Request::new("set_consumer_timeout").with("timeout_ms", 0))
        }
        ("consumer_timeout", timeout) => {
            Some(Request::new("set_consumer_timeout").with("timeout_ms", whole(timeout)?))
        }
        _ => None,
    }
}

/// Converts an Erlang call that declares a queue, exchange or binding to an entry of a definitions
/// document. Returns the name of the document's section, and the entry.
fn declaration(expression: &Term) -> Option<(&'static str, Value)> {
    let Term::Call {
        function,
        arguments,
    } = expression
    else {
        return None;
    };
    // Later versions of RabbitMQ have further arguments: the acting user, and the node.
    match (function.as_str(), arguments.as_slice()) {
        ("rabbit_amqqueue:declare", [queue, durable, auto_delete, arguments, owner, ..])
            if owner.as_text() == Some("none") =>
        {
            let (vhost, name) = resource(queue, "queue")?;
            let entry = json!({
                "vhost": vhost,
                "name": name,
                "durable": flag(durable)?,
                "auto_delete": flag(auto_delete)?,
                "arguments": table(arguments)?,
            });
            Some(("queues", entry))
        }
        (
            "rabbit_exchange:declare",
            [
                exchange,
                kind,
                durable,
                auto_delete,
                internal,
                arguments,
                ..,
            ],
        ) => {
            let (vhost, name) = resource(exchange, "exchange")?;
            let entry = json!({
                "vhost": vhost,
                "name": name,
                "type": kind.as_text()?,
                "durable": flag(durable)?,
                "auto_delete": flag(auto_delete)?,
                "internal": flag(internal)?,
                "arguments": table(arguments)?,
            });
            Some(("exchanges", entry))
        }
        ("rabbit_binding:add", [Term::Tuple(parts), ..]) => {
            let [record, source, key, destination, arguments] = parts.as_slice() else {
                return None;
            };
            if record.as_text() != Some("binding") {
                return None;
            }
            let (vhost, source) = resource(source, "exchange")?;
            let to_queue = resource(destination, "queue").map(|(_, name)| (name, "queue"));
            let to = || resource(destination, "exchange").map(|(_, name)| (name, "exchange"));
            let (destination, kind) = to_queue.or_else(to)?;
            let entry = json!({
                "vhost": vhost,
                "source": source,
                "destination": destination,
                "destination_type": kind,
                "routing_key": key.as_text()?,
                "arguments": table(arguments)?,
            });
            Some(("bindings", entry))
        }
        _ => None,
    }
}

/// The virtual host and the name in `{resource, <<"vhost">>, kind,
/// <<"name">>}` or in a call of `rabbit_misc:r`.
fn resource<'a>(expression: &'a Term, kind: &str) -> Option<(&'a str, &'a str)> {
    let parts = match expression {
        Term::Tuple(parts) if parts.first()?.as_text() == Some("resource") => &parts[1..],
        Term::Call {
            function,
            arguments,
        } if function == "rabbit_misc:r" => arguments,
        _ => return None,
    };
    match parts {
        [vhost, own, name] if own.as_text() == Some(kind) => {
            Some((vhost.as_text()?, name.as_text()?))
        }
        _ => None,
    }
}

fn flag(expression: &Term) -> Option<bool> {
    expression.as_text()?.parse().ok()
}

/// Converts arguments of the form `[{<<"name">>, type, value}]` to JSON.
fn table(expression: &Term) -> Option<Value> {
    let Term::List(items) = expression else {
        return None;
    };
    let mut table = Map::new();
    for item in items {
        let [name, _, value] = item.tuple_elements() else {
            return None;
        };
        let value = match value {
            Term::Integer(value) => json!(value),
            Term::Float(value) => json!(value),
            Term::Text(_) => json!(value.as_text()?),
            Term::Atom(value) => json!(value.parse::<bool>().ok()?),
            Term::List(_) | Term::Tuple(_) | Term::Call { .. } => return None,
        };
        table.insert(name.as_text()?.to_owned(), value);
    }
    Some(Value::Object(table))
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_model::erlang::parse as read;

    #[test]
    fn declarations_become_definitions() {
        let code = "rabbit_amqqueue:declare(rabbit_misc:r(<<\"/\">>, queue, <<\"q\">>), true, false, \
            [{<<\"x-queue-type\">>, longstr, <<\"quorum\">>}], none, <<\"guest\">>), \
            rabbit_exchange:declare({resource, <<\"/\">>, exchange, <<\"e\">>}, topic, true, false, false, []), \
            rabbit_binding:add({binding, {resource, <<\"/\">>, exchange, <<\"e\">>}, <<\"a.#\">>, \
            {resource, <<\"/\">>, queue, <<\"q\">>}, []}, <<\"guest\">>).";
        let import = request(&read(code).expect(code)).expect("supported");
        let definitions: Value = serde_json::from_str(import.name("text")).expect("JSON");
        assert_eq!(
            definitions,
            json!({
                "queues": [{"vhost": "/", "name": "q", "durable": true, "auto_delete": false,
                    "arguments": {"x-queue-type": "quorum"}}],
                "exchanges": [{"vhost": "/", "name": "e", "type": "topic", "durable": true, "auto_delete": false,
                    "internal": false, "arguments": {}}],
                "bindings": [{"vhost": "/", "source": "e", "destination": "q", "destination_type": "queue",
                    "routing_key": "a.#", "arguments": {}}],
            })
        );
    }

    #[test]
    fn settings_become_calls() {
        let timeout =
            |timeout_ms| Request::new("set_consumer_timeout").with("timeout_ms", timeout_ms);
        for (code, expected) in [
            (
                "application:set_env(rabbit, consumer_timeout, 36000000).",
                timeout(36_000_000),
            ),
            (
                "application:set_env(rabbit, consumer_timeout, undefined).",
                timeout(0),
            ),
            (
                "vm_memory_monitor:set_vm_memory_high_watermark(0.3).",
                Request::new("set_vm_memory_high_watermark").with("thousandths", 300),
            ),
            (
                "application:set_env(rabbit, vm_memory_high_watermark, {absolute, 7}).",
                Request::new("set_vm_memory_high_watermark").with("bytes", 7),
            ),
        ] {
            assert_eq!(request(&read(code).expect(code)), Some(expected), "{code}");
        }
        for code in [
            "application:set_env(rabbit, nosuch, 1).",
            "rabbit_amqqueue:delete(1).",
            "application:set_env(rabbit, consumer_timeout, 1), ok.",
        ] {
            assert_eq!(request(&read(code).expect(code)), None, "{code}");
        }
    }
}
