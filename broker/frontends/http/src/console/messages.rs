//! Browses a queue's messages and shows where its dead letters come from.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use serde_json::json;
use warren_api::{FirstDeath, Request, Scan};
use warren_machines::metadata::{Catalog, Destination};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::name::QueueName;
use warren_operations::queues::browse::check_search;
use warren_proto::NodeId;
use warren_proto::record::SessionId;
use warren_session::session::Refusal;

use crate::access::user_of;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::{Api, list, queues};
use warren_operations::dispatch;

pub const COUNT: u64 = 50;
/// How many source queues are listed for a dead-letter queue.
const SOURCES_MAX: usize = 4;
const BODY_MAX: u64 = 64 << 10;

pub fn number(call: &Call, key: &str) -> Result<Option<u64>, Response> {
    let text = call.query(key).filter(|text| !text.is_empty());
    let number = text.map(str::parse).transpose();
    number.map_err(|_| {
        Response::bad_request(format!(
            "{key} must be a number, not {}",
            text.unwrap_or_default()
        ))
    })
}

/// Fails unless the user may read the queue in the path, and no connection has it for itself.
async fn check_readable(api: &Api, call: &Call) -> Result<(), Response> {
    let queue = queues::known(&api.broker.catalog(), call)?;
    api.check_read(user_of(call)?, &queue.vhost, &queue.name)
        .await?;
    Ok(queue
        .check_exclusive_access(SessionId::SYSTEM)
        .map_err(Refusal::from)?)
}

fn scan(call: &Call) -> Result<Scan, Response> {
    let text = |key| call.query(key).unwrap_or_default().to_owned();
    let origin = call.query("reason").filter(|reason| !reason.is_empty());
    Ok(Scan {
        from: number(call, "from")?,
        last: number(call, "last")?,
        since: number(call, "since")?.unwrap_or(0),
        tail: call.is_set("tail"),
        search: check_search(call.query("search").unwrap_or_default())?.to_owned(),
        origin: origin.map(|reason| FirstDeath {
            reason: reason.to_owned(),
            queue: text("died_in"),
            exchange: text("exchange"),
        }),
    })
}

pub async fn findings(api: Rc<Api>, call: Call) -> Handled {
    let mut request = call.request("explain_queue");
    let is_grouped = queues::known(&api.broker.catalog(), &call)?
        .settings
        .grouping
        .is_some();
    request.set(
        "hides_keys",
        !is_grouped || check_readable(&api, &call).await.is_err(),
    );
    Ok(Response::json(&api.rows(&call, request).await?.into()))
}

pub async fn message_groups(api: Rc<Api>, call: Call) -> Handled {
    check_readable(&api, &call).await?;
    let mut request = call.request("list_message_groups");
    request.set("count", number(&call, "count")?);
    Ok(Response::json(&api.rows(&call, request).await?.into()))
}

pub async fn ask(api: &Api, request: Request) -> Handled {
    let rows = dispatch::perform(&api.broker, request).await?;
    let row = rows.into_iter().next();
    row.map(|row| Response::json(&row))
        .ok_or_else(|| Response::unavailable("the queue's leader did not answer"))
}

/// The messages that match the query, whose parameters are the fields of [`Scan`].
pub(crate) async fn browse(api: Rc<Api>, call: Call) -> Handled {
    check_readable(&api, &call).await?;
    let request = call
        .request("list_messages")
        .with("scan", json!(scan(&call)?));
    let request = request.with("count", number(&call, "count")?.unwrap_or(COUNT));
    ask(
        &api,
        request.with("body_max", number(&call, "body_max")?.unwrap_or(BODY_MAX)),
    )
    .await
}

/// The queue's dead letters by reason, queue and exchange.
pub(crate) async fn origins(api: Rc<Api>, call: Call) -> Handled {
    check_readable(&api, &call).await?;
    ask(
        &api,
        call.request("list_dead_letters")
            .with("scan", json!(scan(&call)?)),
    )
    .await
}

/// The queues that receive dead letters sent to `exchange`. Without a dead-letter routing key,
/// messages keep their own, so every queue bound to the exchange counts.
fn targets(
    catalog: &Catalog,
    vhost: &str,
    exchange: &str,
    key: Option<&str>,
) -> BTreeSet<QueueName> {
    if let Some(key) = key {
        let keys = [key];
        let arrival = RoutingInput {
            routing_keys: &keys,
            headers: None,
            properties: &Bytes::new(),
            random_number: 0,
            cost: RoutingCost::default(),
            routing_node: NodeId::NONE,
        };
        let routed = catalog.route(vhost, exchange, &arrival).unwrap_or_default();
        return routed
            .iter()
            .filter(|queue| queue.is_listed())
            .map(|queue| queue.name.clone())
            .collect();
    }
    let bindings = catalog.bindings_from(vhost, exchange);
    let found = bindings.filter_map(|binding| match &binding.destination {
        Destination::Queue(name) => catalog
            .queue(vhost, name)?
            .is_listed()
            .then(|| name.clone()),
        Destination::Exchange(_) => None,
    });
    found.collect()
}

/// Source queues of dead letters.
#[derive(Default)]
struct Sources<'a> {
    count: usize,
    /// The first [`SOURCES_MAX`] names in sorted order.
    names: Vec<&'a str>,
}

impl<'a> Sources<'a> {
    /// Adds `count` source queues. `names` holds those of their names that sort first.
    fn add(&mut self, count: usize, names: &[&'a str]) {
        self.count += count;
        self.names.extend_from_slice(names);
        self.names.sort_unstable();
        self.names.truncate(SOURCES_MAX);
    }
}

/// Lists the dead-letter queues, each with its source queues.
pub(crate) async fn dead_letter_queues(api: Rc<Api>, call: Call) -> Handled {
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    let seen = catalog
        .vhosts()
        .filter(|vhost| user.may_see_vhost(&vhost.name, &catalog));
    // Queues with the same dead-letter exchange and routing key have the same targets.
    let mut routes: BTreeMap<_, Sources<'_>> = BTreeMap::new();
    for queue in seen.flat_map(|vhost| catalog.queues(&vhost.name)) {
        if let Some(exchange) = queue.settings.dead_letter_exchange.as_deref() {
            let key = queue.settings.dead_letter_routing_key.as_deref();
            let sources = routes
                .entry((queue.vhost.as_str(), exchange, key))
                .or_default();
            sources.add(1, &[queue.name.as_str()]);
        }
    }
    let mut found: BTreeMap<(&str, QueueName), Sources<'_>> = BTreeMap::new();
    for ((vhost, exchange, key), sources) in routes {
        for target in targets(&catalog, vhost, exchange, key) {
            found
                .entry((vhost, target))
                .or_default()
                .add(sources.count, &sources.names);
        }
        tokio::task::yield_now().await;
    }
    let lengths = super::queues::lengths(&api).await;
    let rows: Vec<_> = found.into_iter().collect();
    list::answer(
        &call,
        rows,
        |((_, name), _)| name.as_str(),
        |((vhost, name), sources)| {
            let messages = catalog
                .queue(vhost, name)
                .and_then(|queue| lengths.get(&queue.group));
            json!({
                "vhost": vhost,
                "name": name.as_str(),
                "messages": messages,
                "sources": sources.names,
                "source_count": sources.count,
            })
        },
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_sources_are_counted_but_few_are_kept() {
        let mut sources = Sources::default();
        sources.add(1_000, &["b", "d", "e", "f"]);
        sources.add(2, &["a", "c"]);
        assert_eq!(sources.count, 1_002);
        assert_eq!(sources.names, ["a", "b", "c", "d"]);
    }
}
