//! What a shovel declares, and how it changes its messages.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use warren_codec::amqp091::{ReplyCode, ShortStr, Table};
use warren_runtime::clock;

use crate::definition::{Address, Bridge, DeleteAfter, Shovel};
use crate::end::{Dial, End, Message, Result, declaration, flagged_declaration, prepend, queue_binding};
use crate::pump::{CLOSE_TIMEOUT, Consumer, Pump};
use crate::run::Steps;
use crate::status::{Report, State};
use crate::supervisor::TICK;

pub(crate) struct RunningShovel<'a> {
    dial: Dial<'a>,
    shovel: &'a Shovel,
    report: &'a Report,
    /// What says where a message comes from: one entry of `x-shovelled`, or for the protocol `local`, headers.
    trace: Table,
    connected_at: Instant,
}

impl<'a> RunningShovel<'a> {
    pub(crate) async fn connect(
        dial: Dial<'a>,
        bridge: &Bridge,
        shovel: &'a Shovel,
        report: &'a Report,
    ) -> Result<(Pump, Self)> {
        // This shovel may have run on a silent node. The queue's length would lack what it has prefetched there.
        let has_to_count = shovel.delete_after == DeleteAfter::QueueLength && report.status().remaining.is_none();
        while has_to_count && dial.context.has_silent_node() {
            report.enter(State::Starting, "it waits until a silent node is back or counts as down");
            while dial.context.has_silent_node() {
                sleep(TICK).await;
            }
            sleep(2 * CLOSE_TIMEOUT).await;
        }
        // The destination comes first, so that no message is taken in vain.
        let destination = open_destination(dial, &shovel.destination).await?;
        let mut source = dial.open("source", &shovel.source.uris).await?;
        let (queue, ready) = match &shovel.source.queue {
            Some(queue) => declare(dial, &mut source, queue, &shovel.source).await?,
            None => {
                let private = flagged_declaration(&ShortStr::empty(), Some(&Table::new()), (false, true, false));
                let (queue, _) = source.call(private).await?;
                let Address { exchange, routing_key, .. } = shovel.source.clone();
                let binding = queue_binding(&queue, &exchange.unwrap_or_default(), routing_key.unwrap_or_default());
                source.call(binding).await?;
                (queue, 0)
            }
        };
        let earlier = report.status().remaining;
        let remaining = match shovel.delete_after {
            DeleteAfter::Never => None,
            DeleteAfter::QueueLength => earlier.or(Some(ready)),
            DeleteAfter::Count(count) => earlier.or(Some(count)),
        };
        report.status().remaining = remaining;
        let mut flow = shovel.flow;
        // What is prefetched and given back counts as redelivered.
        if let Some(Ok(remaining)) = remaining.map(u16::try_from)
            && (remaining < flow.prefetch || flow.prefetch == 0)
        {
            flow.prefetch = remaining;
        }
        let consumer = Consumer {
            queue,
            tag: shovel.consumer_tag.clone().unwrap_or_else(|| ShortStr::cut(&format!("shovel-{}", bridge.name))),
            arguments: shovel.consumer_arguments.clone(),
            flow,
        };
        let running = Self {
            dial,
            shovel,
            report,
            trace: trace(dial.context.cluster_name(), bridge, shovel, [&source, &destination]),
            connected_at: Instant::now(),
        };
        Ok((Pump::new(source, destination, consumer, report).await?, running))
    }

    fn edit(&self, message: &mut Message) -> Result<bool> {
        let (shovel, to) = (self.shovel, &self.shovel.destination);
        let is_local = to.protocol == "local";
        message.queue.clone_from(&to.queue);
        let (exchange, routing_key) = match &to.queue {
            Some(_) if is_local => (None, None),
            Some(queue) => (Some(ShortStr::empty()), Some(queue.clone())),
            None => (to.exchange.clone(), to.routing_key.clone()),
        };
        message.exchange = exchange.unwrap_or_else(|| message.exchange.clone());
        message.routing_key = routing_key.unwrap_or_else(|| message.routing_key.clone());
        if let Some(properties) = &shovel.properties {
            message.replace_properties(properties, true)?;
        }
        if shovel.adds_forward_headers {
            message.edit_headers(|headers| match is_local {
                true => self.trace.iter().for_each(|(name, value)| headers.insert(name.clone(), value.clone())),
                false => prepend(headers, "x-shovelled", self.trace.clone()),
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
}

impl Steps for RunningShovel<'_> {
    async fn step(&mut self, pump: &mut Pump) -> Result<bool> {
        let lifetime = self.shovel.lifetime_s.map_or(Duration::MAX, Duration::from_secs);
        if self.report.status().remaining == Some(0) || self.connected_at.elapsed() >= lifetime {
            return Ok(false);
        }
        // The pump's own channel would be closed by a passive declaration that finds nothing.
        if std::mem::take(&mut pump.is_queue_missing) {
            open_destination(self.dial, &self.shovel.destination).await?;
        }
        pump.consume(true).await?;
        pump.turn(TICK, |message| self.edit(message)).await?;
        Ok(true)
    }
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
