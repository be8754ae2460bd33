//! Browses a queue's messages and shows where its dead letters come from.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use warren_core::exchange::{Arrival, Work};
use warren_core::metadata::{Access, Catalog, Destination, Queue};

use crate::admin::protocol::{InspectCall, Origin, Request, Scan};
use crate::management::access::{may_see, user_of};
use crate::management::answer::{Answer, Answered};
use crate::management::request::Call;
use crate::management::{Api, queues};

const COUNT: u64 = 50;
/// How many source queues are listed for a dead-letter queue.
const SOURCES_MAX: usize = 4;
const BODY_MAX: u64 = 64 << 10;

fn number(call: &Call, key: &str) -> Result<Option<u64>, Answer> {
    let text = call.query(key).filter(|text| !text.is_empty());
    let number = text.map(str::parse).transpose();
    number.map_err(|_| Answer::bad_request(format!("{key} must be a number, not {}", text.unwrap_or_default())))
}

/// The queue in the path, if the user may read it.
fn readable(api: &Api, call: &Call) -> Result<Arc<Queue>, Answer> {
    let catalog = api.admin.catalog();
    let queue = queues::known(&catalog, call)?;
    let permission = catalog.permission(&user_of(call)?.name, &queue.vhost);
    if permission.is_some_and(|permission| permission.allows(Access::Read, &queue.name)) {
        return Ok(queue);
    }
    Err(Answer::not_authorised("Access refused."))
}

fn scan(call: &Call) -> Result<Scan, Answer> {
    let text = |key| call.query(key).unwrap_or_default().to_owned();
    let origin = call.query("reason").filter(|reason| !reason.is_empty());
    Ok(Scan {
        from: number(call, "from")?,
        last: number(call, "last")?,
        since: number(call, "since")?.unwrap_or(0),
        tail: call.is_set("tail"),
        search: text("search"),
        origin: origin.map(|reason| Origin {
            reason: reason.to_owned(),
            queue: text("died_in"),
            exchange: text("exchange"),
        }),
    })
}

async fn ask(api: &Api, call: InspectCall) -> Answered {
    let rows = api.admin.perform(Request::Inspect(call)).await?;
    let row = rows.into_iter().next();
    row.map(|row| Answer::json(&row))
        .ok_or_else(|| Answer::unavailable("the queue's leader did not answer"))
}

/// The messages that match the query, whose parameters are the fields of [`Scan`].
pub(in crate::management) async fn browse(api: Rc<Api>, call: Call) -> Answered {
    let queue = readable(&api, &call)?;
    let inspect = InspectCall::Browse {
        vhost: queue.vhost.to_string(),
        queue: queue.name.to_string(),
        scan: scan(&call)?,
        count: number(&call, "count")?.unwrap_or(COUNT),
        body_max: number(&call, "body_max")?.unwrap_or(BODY_MAX),
    };
    ask(&api, inspect).await
}

/// The queue's dead letters by reason, queue and exchange.
pub(in crate::management) async fn origins(api: Rc<Api>, call: Call) -> Answered {
    let queue = readable(&api, &call)?;
    let inspect = InspectCall::DeadLetters {
        vhost: queue.vhost.to_string(),
        queue: queue.name.to_string(),
        scan: scan(&call)?,
    };
    ask(&api, inspect).await
}

/// The queues that receive the dead letters of `queue`. Without a dead-letter routing key, messages keep their own, so
/// every queue bound to the dead-letter exchange counts.
fn targets(catalog: &Catalog, queue: &Queue) -> Vec<Arc<Queue>> {
    let Some(exchange) = &queue.settings.dead_letter_exchange else {
        return Vec::new();
    };
    if let Some(key) = &queue.settings.dead_letter_routing_key {
        let keys = [key.as_str()];
        let arrival = Arrival {
            routing_keys: &keys,
            headers: None,
            properties: &Bytes::new(),
            draw: 0,
            work: Work::default(),
            node: 0,
        };
        return catalog.route(&queue.vhost, exchange, &arrival).unwrap_or_default();
    }
    let bindings = catalog.bindings_from(&queue.vhost, exchange);
    let found = bindings.filter_map(|binding| match &binding.destination {
        Destination::Queue(name) => catalog.queue(&queue.vhost, name).cloned(),
        Destination::Exchange(_) => None,
    });
    found.collect()
}

/// Lists the dead-letter queues, each with its source queues.
pub(in crate::management) async fn dead_letter_queues(api: Rc<Api>, call: Call) -> Answered {
    let (user, catalog) = (user_of(&call)?, api.admin.catalog());
    let seen = catalog.vhosts().filter(|vhost| may_see(user, &vhost.name, &catalog));
    let mut found: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for queue in seen.flat_map(|vhost| catalog.queues(&vhost.name)) {
        for target in targets(&catalog, queue) {
            let key = (target.vhost.to_string(), target.name.to_string());
            let sources = found.entry(key).or_default();
            if sources.last().is_none_or(|last| **last != *queue.name) {
                sources.push(queue.name.to_string());
            }
        }
    }
    let lengths = super::queues::lengths(&api).await;
    let row = |((vhost, name), mut sources): ((String, String), Vec<String>)| {
        let messages = catalog.queue(&vhost, &name).and_then(|queue| lengths.get(&queue.group));
        let source_count = sources.len();
        sources.truncate(SOURCES_MAX);
        json!({
            "vhost": vhost,
            "name": name,
            "messages": messages.copied().unwrap_or_default(),
            "sources": sources,
            "source_count": source_count,
        })
    };
    Ok(Answer::json(&found.into_iter().map(row).collect()))
}
