//! Searches objects of all kinds by name.

use std::rc::Rc;

use serde_json::{Value, json};

use crate::Api;
use crate::access::{is_administrator, is_monitor, user_of};
use crate::request::Call;
use crate::response::{Handled, Response};

/// The maximum number of results per kind.
const COUNT_MAX: usize = 8;

/// The names that contain `text`, prefix matches first.
fn best<'a>(
    text: &str,
    names: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<(&'a str, &'a str)> {
    let (mut first, mut others) = (Vec::new(), Vec::new());
    for (vhost, name) in names {
        match name.to_lowercase().find(text) {
            Some(0) => first.push((vhost, name)),
            Some(_) if others.len() < COUNT_MAX => others.push((vhost, name)),
            _ => {}
        }
        if first.len() == COUNT_MAX {
            break;
        }
    }
    first.append(&mut others);
    first.truncate(COUNT_MAX);
    first
}

/// Queues, exchanges, virtual hosts, users and nodes whose names contain `text`, as far as the user
/// may see them.
pub(crate) async fn search(api: Rc<Api>, call: Call) -> Handled {
    let text = call.query("text").unwrap_or_default().trim().to_lowercase();
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    let seen: Vec<_> = catalog
        .vhosts()
        .filter(|vhost| user.may_see_vhost(&vhost.name, &catalog))
        .collect();
    let mut found = Vec::new();
    let mut add = |kind: &str, names: Vec<(&str, &str)>| {
        let row = |(vhost, name)| json!({"kind": kind, "vhost": vhost, "name": name});
        found.extend(names.into_iter().map(row));
    };
    let queues = seen.iter().flat_map(|vhost| catalog.queues(&vhost.name));
    add(
        "queue",
        best(
            &text,
            queues.map(|queue| (queue.vhost.as_str(), queue.name.as_str())),
        ),
    );
    let exchanges = seen.iter().flat_map(|vhost| catalog.exchanges(&vhost.name));
    let exchanges = exchanges.map(|exchange| (exchange.vhost.as_str(), exchange.name.as_str()));
    add(
        "exchange",
        best(&text, exchanges.filter(|(_, name)| !name.is_empty())),
    );
    if is_administrator(user) {
        add(
            "vhost",
            best(&text, seen.iter().map(|vhost| ("", vhost.name.as_str()))),
        );
        add(
            "user",
            best(&text, catalog.users().map(|user| ("", user.name.as_str()))),
        );
    }
    let nodes = api.broker.nodes();
    if is_monitor(user) {
        add(
            "node",
            best(&text, nodes.values().map(|name| ("", name.as_str()))),
        );
    }
    Ok(Response::json(&Value::Array(found)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_begin_with_the_text_come_first() {
        let names = ["reorder", "other", "Order.new", "order"].map(|name| ("/", name));
        let found: Vec<&str> = best("order", names.into_iter())
            .into_iter()
            .map(|(_, name)| name)
            .collect();
        assert_eq!(found, ["Order.new", "order", "reorder"]);
    }
}
