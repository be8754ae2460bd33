//! What a shovel declares, and how it changes its messages.

use warren_codec::amqp091::{ReplyCode, ShortStr, Table};
use warren_core::metadata::Kind;
use warren_runtime::clock;

use crate::definition::{Address, Bridge, Shovel};
use crate::end::{Dial, End, declaration, flagged_declaration, queue_binding, queue_deletion};
use crate::ownership::number_of;
use crate::port::{Consumer, Message, Port as _, Result, prepend};
use crate::pump::{Plan, STREAM_OFFSET};
use crate::run::{Connected, Run};

/// A shovel's own queue goes by itself after a day without use, in case its source is down when the shovel is removed.
const QUEUE_EXPIRES_MS: i64 = 24 * 3_600_000;

pub(crate) async fn attempt(run: &Run, dial: Dial<'_>, shovel: &Shovel) -> Result<()> {
    let connected = run.unless_stopped(connect(run, dial, shovel)).await?;
    let ends = [&connected.source, &connected.destination];
    let trace = trace(dial.context.cluster_name(), &run.assignment.bridge, shovel, ends);
    let declare_again = async {
        loop {
            run.missing_queue.notified().await;
            // The pump's own channel would be closed by a passive declaration that finds nothing.
            open_destination(dial, &shovel.destination).await?;
        }
    };
    let (is_mover, is_stream) = (run.assignment.bridge.is_mover(), connected.plan.is_stream);
    let edit = |message: &mut Message| {
        if is_mover {
            crate::migration::mark(message, is_stream)?;
        }
        edit(shovel, &trace, message)
    };
    run.pump(connected, edit, declare_again).await
}

pub(crate) async fn clean_up(dial: Dial<'_>, bridge: &Bridge, shovel: &Shovel) -> Result<()> {
    let mut source = dial.open("source", &shovel.source.uris).await?;
    source.call(queue_deletion(own_queue(dial, bridge, shovel, &source))).await.map(drop)
}

async fn connect(run: &Run, dial: Dial<'_>, shovel: &Shovel) -> Result<Connected> {
    // The destination comes first, so that no message is taken in vain.
    let destination = open_destination(dial, &shovel.destination).await?;
    let mut source = dial.open("source", &shovel.source.uris).await?;
    let queue = match &shovel.source.queue {
        Some(queue) => declare(dial, &mut source, queue, &shovel.source).await?.0,
        None => subscribe(run, dial, shovel, &mut source).await?,
    };
    let is_stream = match source.view() {
        Some(view) => view.queue(&source.uri.vhost, &queue).is_some_and(|queue| queue.kind == Kind::Stream),
        None => shovel.consumer_arguments.contains(STREAM_OFFSET),
    };
    let default_tag = || ShortStr::cut(&format!("shovel-{}", run.assignment.bridge.name));
    let consumer = Consumer {
        queue,
        tag: shovel.consumer_tag.clone().unwrap_or_else(default_tag),
        arguments: shovel.consumer_arguments.clone(),
        prefetch: shovel.flow.prefetch,
        owner: None,
    };
    let plan = Plan { consumer, delete_after: shovel.delete_after, is_stream };
    Ok(Connected { source, destination, plan, demand: None })
}

/// The name of the queue in which a shovel collects an exchange's messages. It is the same for every owner.
fn own_queue(dial: Dial<'_>, bridge: &Bridge, shovel: &Shovel, source: &End) -> ShortStr {
    // Other clusters may have the same shovel. A forced recovery only appends to the cluster's id.
    let catalog = dial.context.catalog();
    let cluster = catalog.cluster_id().split('.').next().filter(|_| !source.is_local()).unwrap_or_default();
    let number = number_of(&format!("{cluster} {} {}", bridge.key, shovel.subscription().unwrap_or_default()));
    ShortStr::cut(&format!("shovel: {:.50} {number:016x}", bridge.name))
}

/// Binds the shovel's own queue to the source exchange, and returns its name.
async fn subscribe(run: &Run, dial: Dial<'_>, shovel: &Shovel, source: &mut End) -> Result<ShortStr> {
    let Address { exchange, routing_key, queue_arguments: mut arguments, .. } = shovel.source.clone();
    arguments.insert("x-internal-purpose", "shovel");
    if !arguments.contains("x-expires") {
        arguments.insert("x-expires", QUEUE_EXPIRES_MS);
    }
    let address = Address { queue_arguments: arguments, is_predeclared: Some(false), ..shovel.source.clone() };
    let name = own_queue(dial, &run.assignment.bridge, shovel, source);
    let (queue, _) = match declare(dial, source, &name, &address).await {
        // RabbitMQ's shovel only needs permissions for server-named queues.
        Err(error) if error.is(ReplyCode::AccessRefused) => {
            run.report.status().warning =
                format!("it loses messages when it moves or reconnects, because its user may not declare '{name}'");
            source.call(flagged_declaration(&ShortStr::empty(), Some(&Table::new()), (false, true, false))).await?
        }
        declared => declared?,
    };
    source.call(queue_binding(&queue, &exchange.unwrap_or_default(), routing_key.unwrap_or_default())).await?;
    Ok(queue)
}

/// `trace` says where a message comes from: one entry of `x-shovelled`, or for the protocol `local`, headers.
fn edit(shovel: &Shovel, trace: &Table, message: &mut Message) -> Result<bool> {
    let (from, to) = (&shovel.source, &shovel.destination);
    let is_local = to.protocol == "local";
    message.queue.clone_from(&to.queue);
    if let Some(queue) = &to.queue {
        if !is_local {
            message.readdress(from.queue.as_deref().unwrap_or_default(), queue)?;
        }
        if from.queue == to.queue && message.may_have("x-death") {
            message.note.get_or_insert_default().keeps_deaths = true;
        }
    } else {
        message.exchange = to.exchange.as_ref().unwrap_or(&message.exchange).clone();
        message.routing_key = to.routing_key.as_ref().unwrap_or(&message.routing_key).clone();
    }
    if let Some(properties) = &shovel.properties {
        message.replace_properties(properties, true)?;
    }
    if shovel.adds_forward_headers {
        message.edit_headers(|headers| match is_local {
            true => trace.iter().for_each(|(name, value)| headers.insert(name.clone(), value.clone())),
            false => prepend(headers, "x-shovelled", trace.clone()),
        })?;
    }
    if shovel.adds_timestamp {
        let now_ms = clock::wall_ms().cast_signed();
        message.edit_headers(|headers| match is_local {
            true => headers.insert("x-opt-shovelled-timestamp", now_ms),
            false => headers.insert("x-shovelled-timestamp", now_ms / 1_000),
        })?;
    }
    Ok(true)
}

async fn open_destination(dial: Dial<'_>, address: &Address) -> Result<End> {
    let mut end = dial.open("destination", &address.uris).await?;
    if let Some(queue) = &address.queue {
        match end.call(declaration(queue, None)).await {
            Err(error) if error.is(ReplyCode::NotFound) => drop(declare(dial, &mut end, queue, address).await?),
            // A user may publish to a queue that is exclusive to another, or without any permission for the queue itself.
            Err(error) if error.is(ReplyCode::ResourceLocked) || error.is(ReplyCode::AccessRefused) => {}
            found => drop(found?),
        }
    }
    Ok(end)
}

/// Declares a queue unless it exists, whatever its arguments are then. Returns its name and its ready messages.
async fn declare(dial: Dial<'_>, end: &mut End, queue: &ShortStr, address: &Address) -> Result<(ShortStr, u64)> {
    let is_predeclared = address.is_predeclared.unwrap_or(dial.context.is_predeclared);
    match end.call(declaration(queue, None)).await {
        Err(error) if error.is(ReplyCode::NotFound) && !is_predeclared => {
            end.call(declaration(queue, Some(&address.queue_arguments))).await
        }
        found => found,
    }
}

fn trace(cluster: String, bridge: &Bridge, shovel: &Shovel, ends: [&End; 2]) -> Table {
    let prefix = if shovel.destination.protocol == "local" { "x-opt-" } else { "" };
    let mut table = Table::new();
    let mut insert = |name: String, value: &str| table.insert(ShortStr::cut(&name), value.to_owned());
    insert(format!("{prefix}shovelled-by"), &cluster);
    insert(format!("{prefix}shovel-type"), "dynamic");
    insert(format!("{prefix}shovel-name"), &bridge.name);
    if prefix.is_empty() {
        insert("shovel-vhost".to_owned(), &bridge.vhost);
        for ((side, address), end) in [("src", &shovel.source), ("dest", &shovel.destination)].into_iter().zip(ends) {
            insert(format!("{side}-uri"), &end.uri.shown);
            for (key, value) in
                [("queue", &address.queue), ("exchange", &address.exchange), ("exchange-key", &address.routing_key)]
            {
                value.iter().for_each(|value| insert(format!("{side}-{key}"), value));
            }
        }
    }
    table
}
