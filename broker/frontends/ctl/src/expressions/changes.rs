//! Erlang expressions that change something: declarations of queues, exchanges and bindings, and
//! settings.

use serde::Serialize;
use serde_json::{Map, Value};
use warren_api::call::Call;
use warren_api::json;
use warren_model::erlang::Term;
use warren_operations::definitions::ImportDefinitions;
use warren_operations::node::settings::{SetConsumerTimeout, SetDiskFreeLimit, SetMemoryWatermark};

/// The declarations as a document for `import_definitions`.
#[derive(Default, Serialize)]
struct Definitions<'a> {
    queues: Vec<Queue<'a>>,
    exchanges: Vec<Exchange<'a>>,
    bindings: Vec<Binding<'a>>,
}

#[derive(Serialize)]
struct Queue<'a> {
    vhost: &'a str,
    name: &'a str,
    durable: bool,
    auto_delete: bool,
    arguments: Map<String, Value>,
}

#[derive(Serialize)]
struct Exchange<'a> {
    vhost: &'a str,
    name: &'a str,
    #[serde(rename = "type")]
    kind: &'a str,
    durable: bool,
    auto_delete: bool,
    internal: bool,
    arguments: Map<String, Value>,
}

#[derive(Serialize)]
struct Binding<'a> {
    vhost: &'a str,
    source: &'a str,
    destination: &'a str,
    destination_type: &'a str,
    routing_key: &'a str,
    arguments: Map<String, Value>,
}

/// The request for these expressions, if they are supported: any number of declarations, or one
/// setting.
pub(super) fn request(expressions: &[Term]) -> Option<Call> {
    if let [expression] = expressions
        && let Some(call) = setting(expression)
    {
        return Some(call);
    }

    let mut definitions = Definitions::default();
    for expression in expressions {
        add_declaration(expression, &mut definitions)?;
    }
    Some(Call::of(&ImportDefinitions {
        vhost: None,
        text: json::write(&definitions),
    }))
}

fn setting(expression: &Term) -> Option<Call> {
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

    match (name, value) {
        ("vm_memory_high_watermark", Term::Float(part)) if (0.0..=1.0).contains(part) => {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "at most 1,000"
            )]
            let thousandths = (part * 1_000.0).round() as u16;
            Some(Call::of(&SetMemoryWatermark {
                bytes: None,
                thousandths: Some(thousandths),
            }))
        }
        ("vm_memory_high_watermark", Term::Tuple(parts)) => match parts.as_slice() {
            [kind, bytes] if kind.as_text() == Some("absolute") => {
                Some(Call::of(&SetMemoryWatermark {
                    bytes: Some(whole(bytes)?),
                    thousandths: None,
                }))
            }
            _ => None,
        },
        ("disk_free_limit", bytes) => Some(Call::of(&SetDiskFreeLimit {
            bytes: Some(whole(bytes)?),
            thousandths: None,
        })),
        ("consumer_timeout", Term::Atom(_)) => {
            Some(Call::of(&SetConsumerTimeout { timeout_ms: 0 }))
        }
        ("consumer_timeout", timeout) => Some(Call::of(&SetConsumerTimeout {
            timeout_ms: whole(timeout)?,
        })),
        _ => None,
    }
}

fn whole(expression: &Term) -> Option<u64> {
    let Term::Integer(value) = expression else {
        return None;
    };
    u64::try_from(*value).ok()
}

/// Adds the queue, exchange or binding that an Erlang call declares. `None` for any other term.
fn add_declaration<'a>(expression: &'a Term, definitions: &mut Definitions<'a>) -> Option<()> {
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
            definitions.queues.push(Queue {
                vhost,
                name,
                durable: flag(durable)?,
                auto_delete: flag(auto_delete)?,
                arguments: table(arguments)?,
            });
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
            definitions.exchanges.push(Exchange {
                vhost,
                name,
                kind: kind.as_text()?,
                durable: flag(durable)?,
                auto_delete: flag(auto_delete)?,
                internal: flag(internal)?,
                arguments: table(arguments)?,
            });
        }
        ("rabbit_binding:add", [Term::Tuple(parts), ..]) => {
            let [record, source, key, destination, arguments] = parts.as_slice() else {
                return None;
            };
            if record.as_text() != Some("binding") {
                return None;
            }
            let (vhost, source) = resource(source, "exchange")?;
            let kind = if resource(destination, "queue").is_some() {
                "queue"
            } else {
                "exchange"
            };
            let (_, destination) = resource(destination, kind)?;
            definitions.bindings.push(Binding {
                vhost,
                source,
                destination,
                destination_type: kind,
                routing_key: key.as_text()?,
                arguments: table(arguments)?,
            });
        }
        _ => return None,
    }
    Some(())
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
fn table(expression: &Term) -> Option<Map<String, Value>> {
    let Term::List(items) = expression else {
        return None;
    };
    let mut table = Map::new();
    for item in items {
        let [name, _, value] = item.tuple_elements() else {
            return None;
        };
        let value = match value {
            Term::Integer(value) => Value::from(*value),
            Term::Float(value) => Value::from(*value),
            Term::Text(_) => Value::from(value.as_text()?),
            Term::Atom(value) => Value::from(value.parse::<bool>().ok()?),
            Term::List(_) | Term::Tuple(_) | Term::Call { .. } => return None,
        };
        table.insert(name.as_text()?.to_owned(), value);
    }
    Some(table)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use warren_model::erlang::parse as read;

    use super::*;

    #[test]
    fn declarations_become_definitions() {
        let code = "rabbit_amqqueue:declare(rabbit_misc:r(<<\"/\">>, queue, <<\"q\">>), true, false, \
            [{<<\"x-queue-type\">>, longstr, <<\"quorum\">>}], none, <<\"guest\">>), \
            rabbit_exchange:declare({resource, <<\"/\">>, exchange, <<\"e\">>}, topic, true, false, false, []), \
            rabbit_binding:add({binding, {resource, <<\"/\">>, exchange, <<\"e\">>}, <<\"a.#\">>, \
            {resource, <<\"/\">>, queue, <<\"q\">>}, []}, <<\"guest\">>).";
        let import = request(&read(code).expect(code)).expect("supported");
        let import: ImportDefinitions = import.read().expect("it is an import");
        let definitions: Value = serde_json::from_str(&import.text).expect("JSON");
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
        let timeout = |timeout_ms| Call::of(&SetConsumerTimeout { timeout_ms });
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
                Call::of(&SetMemoryWatermark {
                    bytes: None,
                    thousandths: Some(300),
                }),
            ),
            (
                "application:set_env(rabbit, vm_memory_high_watermark, {absolute, 7}).",
                Call::of(&SetMemoryWatermark {
                    bytes: Some(7),
                    thousandths: None,
                }),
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
