//! The HTTP API's handlers for exchanges.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Value, json};
use warren_api::Front;
use warren_api::topology::{EXCHANGES, ListedExchange};
use warren_machines::metadata::Exchange;
use warren_session::session::Request;
use warren_session::session::topology::ExchangeDeclaration;

use super::client::short;
use super::objects::fields;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list, queues, statistics};
use warren_operations::queues::hidden;

pub(super) async fn list(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let vhosts = queues::vhosts(&catalog, &call)?;
    let exchanges: Vec<&Arc<Exchange>> = vhosts
        .iter()
        .flat_map(|vhost| catalog.exchanges(vhost))
        .collect();
    let vhost = Some(call.name("vhost")).filter(|vhost| !vhost.is_empty());
    let metrics = warren_operations::statistics::exchange_metrics(
        &api.broker,
        vhost,
        None,
        statistics::spans(&call)?,
    )
    .await;
    let row = |exchange: &&Arc<Exchange>| row(exchange, &metrics);
    list::answer(&call, exchanges, |exchange| exchange.name.as_str(), row).await
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let (vhost, name) = (call.name("vhost"), call.exchange("exchange"));
    let exchange = catalog
        .exchange(vhost, name)
        .ok_or_else(Response::not_found)?;
    let spans = statistics::spans(&call)?;
    let metrics = warren_operations::statistics::exchange_metrics(
        &api.broker,
        Some(vhost),
        Some(name),
        spans,
    )
    .await;
    let mut row = fields(row(exchange, &metrics));
    row.extend(
        hidden::delayed_counts(&api.broker, exchange)
            .await
            .map(fields)
            .unwrap_or_default(),
    );
    row.insert("incoming".to_owned(), json!([]));
    row.insert("outgoing".to_owned(), json!([]));
    Ok(Response::json(&call.columns().select(Value::Object(row))))
}

fn row(exchange: &Arc<Exchange>, metrics: &statistics::Exchanges) -> Value {
    let metrics = metrics.get(&(exchange.vhost.clone(), exchange.name.clone()));
    let mut row = Front::Http.row(
        EXCHANGES,
        &ListedExchange {
            exchange: exchange.clone(),
            messages_delayed: None,
        },
    );
    row.insert(
        "message_stats".to_owned(),
        metrics.cloned().unwrap_or_default().to_json().into(),
    );
    row.into()
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Handled {
    let (vhost, name) = (call.name("vhost"), call.exchange("exchange"));
    let fields = call.fields()?;
    let catalog = api.broker.catalog();
    catalog
        .vhost(vhost)
        .ok_or_else(|| Response::missing("vhost_not_found"))?;
    let is_new = catalog.exchange(vhost, name).is_none();
    let kind = match fields.text("type")? {
        "" => "direct",
        kind => kind,
    };
    let (name, kind, arguments) = (short(name)?, short(kind)?, api.arguments(&fields)?);
    let new = ExchangeDeclaration {
        name: &name,
        kind: &kind,
        durable: fields.flag("durable")?,
        auto_delete: fields.flag("auto_delete")?,
        internal: fields.flag("internal")?,
        arguments: &arguments,
    };
    api.ask(&call, Request::DeclareExchange(new)).await?;
    Ok(Response::put(is_new))
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Handled {
    let name = call.exchange("exchange");
    let catalog = api.broker.catalog();
    catalog
        .exchange(call.name("vhost"), name)
        .ok_or_else(Response::not_found)?;
    call.check_body("delete")?;
    let if_unused = call.is_set("if-unused");
    api.ask(&call, Request::DeleteExchange { name, if_unused })
        .await?;
    Ok(Response::done())
}
