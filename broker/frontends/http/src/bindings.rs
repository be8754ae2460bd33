//! Bindings. A `properties_key` identifies a binding among those with the same source and
//! destination.
//!
//! | routing key and arguments | `properties_key` |
//! |---|---|
//! | both empty | `~` |
//! | no arguments | the routing key, escaped |
//! | arguments | the routing key, escaped, `~`, and a digest of the arguments |

use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use warren_api::topology::{BINDINGS, Bound};
use warren_api::{Arguments, Front};
use warren_machines::metadata::Destination;
use warren_model::name::{ExchangeName, QueueName};
use warren_model::types::Table;
use warren_operations::definitions::arguments::to_json;
use warren_session::session::Request;
use warren_session::session::topology::without_line_breaks;

use super::client::short;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list, queues};

fn row(bound: &Bound) -> Value {
    let mut row = Front::Http.row(BINDINGS, bound);
    row.insert("properties_key".to_owned(), key_of(bound).into());
    row.into()
}

fn key_of(bound: &Bound) -> String {
    properties_key(bound.routing_key(), &bound.arguments())
}

/// What form encoding writes as `%XX`: everything but letters, digits, `.`, `-` and `_`.
const IN_FORM: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
const IN_PATH: &AsciiSet = &IN_FORM.remove(b'~');

/// Form encoding, which writes a space as `+`.
fn escaped(text: &str) -> String {
    utf8_percent_encode(text, IN_FORM)
        .to_string()
        .replace("%20", "+")
}

fn in_path(text: &str) -> String {
    utf8_percent_encode(text, IN_PATH).to_string()
}

/// The id of a binding in URLs, built from its routing key and arguments. It is the same on every
/// node.
fn properties_key(routing_key: &str, arguments: &Table) -> String {
    if arguments.is_empty() {
        return if routing_key.is_empty() {
            "~".to_owned()
        } else {
            escaped(routing_key)
        };
    }
    let mut fields = Arguments::from(arguments).0;
    fields.sort_by(|one, other| one.0.cmp(&other.0));
    let text = serde_json::to_string(&fields).expect("arguments are plain data");
    let digest = Sha256::digest(text);
    format!(
        "{}~{}",
        escaped(routing_key),
        URL_SAFE_NO_PAD.encode(&digest[..4])
    )
}

async fn answer(call: &Call, rows: Vec<Bound>) -> Handled {
    list::answer(call, rows, Bound::destination, row).await
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let rows = queues::vhosts(&catalog, &call)?
        .iter()
        .flat_map(|vhost| Bound::all(&catalog, vhost))
        .collect();
    answer(&call, rows).await
}

pub(super) async fn of_queue(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    // RabbitMQ answers 200 for a missing queue, and `rabbitmqadmin bindings delete --idempotently`
    // relies on that.
    let Ok(queue) = queues::known(&catalog, &call) else {
        return answer(&call, Vec::new()).await;
    };
    let destination = Destination::Queue(queue.name.clone());
    let others = catalog.bindings_to(&queue.vhost, &destination);
    let rows =
        std::iter::once(Bound::Implied(queue.clone())).chain(others.cloned().map(Bound::Declared));
    answer(&call, rows.collect()).await
}

pub(super) async fn of_source(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let (vhost, exchange) = (call.name("vhost"), call.exchange("exchange"));
    let rows = match exchange {
        "" => catalog.queues(vhost).cloned().map(Bound::Implied).collect(),
        exchange => catalog
            .bindings_from(vhost, exchange)
            .cloned()
            .map(Bound::Declared)
            .collect(),
    };
    answer(&call, rows).await
}

pub(super) async fn of_exchange(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let destination = Destination::Exchange(ExchangeName::from(call.exchange("exchange")));
    let rows = catalog.bindings_to(call.name("vhost"), &destination);
    answer(&call, rows.cloned().map(Bound::Declared).collect()).await
}

/// The destination named in the path.
fn destination(call: &Call) -> Destination {
    if call.names.iter().any(|(key, _)| *key == "queue") {
        Destination::Queue(QueueName::from(call.name("queue")))
    } else {
        Destination::Exchange(ExchangeName::from(call.exchange("exchange")))
    }
}

/// The bindings between the source and the destination in the path.
fn found(api: &Api, call: &Call) -> Vec<Bound> {
    let catalog = api.broker.catalog();
    let (vhost, source) = (call.name("vhost"), call.exchange("source"));
    let destination = destination(call);
    if source.is_empty() {
        let Destination::Queue(queue) = &destination else {
            return Vec::new();
        };
        return catalog
            .queue(vhost, queue)
            .cloned()
            .map(Bound::Implied)
            .into_iter()
            .collect();
    }
    let all = catalog.bindings_to(vhost, &destination);
    all.filter(|binding| *binding.source == *source)
        .cloned()
        .map(Bound::Declared)
        .collect()
}

pub(super) async fn between(api: Rc<Api>, call: Call) -> Handled {
    let rows = found(&api, &call);
    answer(&call, rows).await
}

fn named(api: &Api, call: &Call) -> Result<Bound, Response> {
    let wanted = call.name("properties");
    let found = found(api, call)
        .into_iter()
        .find(|bound| key_of(bound) == wanted);
    found.ok_or_else(Response::not_found)
}

/// Like [`unbind`], but the body has the routing key and arguments, as for [`bind`]. They are
/// compared as JSON, which does not keep the types that a `properties_key` depends on.
pub(super) async fn unbind_by_body(api: Rc<Api>, mut call: Call) -> Handled {
    let fields = call.fields()?;
    let (routing_key, arguments) = (
        fields.text("routing_key")?,
        Value::Object(fields.object("arguments")?),
    );
    let is_meant = |bound: &&Bound| {
        bound.routing_key() == routing_key && to_json(&bound.arguments()) == arguments
    };
    let key = found(&api, &call)
        .iter()
        .find(is_meant)
        .map(key_of)
        .ok_or_else(Response::not_found)?;
    call.names.push(("properties", key));
    Box::pin(unbind(api, call)).await
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Handled {
    Ok(Response::json(&row(&named(&api, &call)?)))
}

pub(super) async fn bind(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let vhost = catalog.vhost(call.name("vhost"));
    vhost.ok_or_else(|| Response::missing("vhost_not_found"))?;
    let fields = call.fields()?;
    let arguments = api.arguments(&fields)?;
    let routing_key = fields.text("routing_key")?;
    let key = properties_key(routing_key, &arguments);
    let (destination, source) = (destination(&call), short(call.exchange("source"))?);
    let (name, routing_key) = (short(destination.name())?, short(routing_key)?);
    let destination = match destination {
        Destination::Queue(_) => Destination::Queue(QueueName::from(&*without_line_breaks(&name))),
        Destination::Exchange(_) => {
            Destination::Exchange(ExchangeName::from(&*without_line_breaks(&name)))
        }
    };
    let location = format!("{}/{}", in_path(&name), in_path(&key));
    let (key, arguments) = (routing_key.as_str(), &arguments);
    api.ask(
        &call,
        Request::SetBinding {
            source: &source,
            destination,
            key,
            arguments,
            should_exist: true,
        },
    )
    .await?;
    Ok(Response::put(true).with("location", location))
}

pub(super) async fn unbind(api: Rc<Api>, call: Call) -> Handled {
    let Bound::Declared(binding) = named(&api, &call)? else {
        return Err(Response::not_authorised("Access refused."));
    };
    let (destination, arguments) = (binding.destination.clone(), binding.arguments.decode());
    let (key, arguments) = (binding.routing_key.as_str(), &arguments);
    api.ask(
        &call,
        Request::SetBinding {
            source: &binding.source,
            destination,
            key,
            arguments,
            should_exist: false,
        },
    )
    .await?;
    Ok(Response::done())
}

#[cfg(test)]
mod tests {
    use warren_model::types::Value as Field;

    use super::*;

    #[test]
    fn keys_are_rabbitmqs() {
        let none = Table::new();
        for (routing_key, expected) in [
            ("", "~"),
            ("a.b-c_1", "a.b-c_1"),
            ("a b~c", "a+b%7Ec"),
            ("#", "%23"),
            ("a\0b", "a%00b"),
            ("ä/+", "%C3%A4%2F%2B"),
        ] {
            assert_eq!(
                properties_key(routing_key, &none),
                expected,
                "{routing_key}"
            );
        }
        assert_eq!(in_path("a+b%7Ec"), "a%2Bb%257Ec");
        assert_eq!(in_path("~ x"), "~%20x");
    }

    #[test]
    fn the_order_of_arguments_does_not_matter() {
        let (one, other) = (("a".into(), Field::I64(1)), ("b".into(), Field::Bool(true)));
        let forth = properties_key("k", &Table(vec![one.clone(), other.clone()]));
        assert_eq!(forth, properties_key("k", &Table(vec![other, one.clone()])));
        assert_ne!(forth, properties_key("k", &Table(vec![one])));
        assert!(forth.starts_with("k~") && forth.len() == 8, "{forth}");
    }
}
