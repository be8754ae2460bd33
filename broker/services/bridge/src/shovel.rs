//! What a shovel declares, and how it changes its messages.

use std::future::pending;
use std::time::Duration;

use prost::Message as _;
use warren_client::methods::{declaration, flagged_declaration, queue_binding, queue_deletion};
use warren_codec::amqp091::{Method, ReplyCode, ShortStr, Table, Value};
use warren_directory::clock;
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::arguments::age_ms;
use warren_machines::metadata::{Checkpoint, Destination, Kind, Landmarks, StreamStart};
use warren_proto::queue::{StreamAnswer, StreamFrom, StreamRequest, reply, stream_request};
use warren_proto::record::Command;
use warren_proto::version;

use crate::definition::{Address, Bridge, Job, Shovel};
use crate::end::{Dial, End};
use crate::leases::number_of;
use crate::port::{Consumer, Error, Message, Port as _, Result, prepend};
use crate::pump::{Plan, STREAM_OFFSET, SourceKind};
use crate::run::{Connected, Run};

/// A shovel's own queue goes by itself after a day without use, in case its source is down when the
/// shovel is removed.
const QUEUE_EXPIRES_MS: i64 = 24 * 3_600_000;
/// Another broker does not tell when a binding goes with its exchange, so a shovel renews its own
/// this often.
const REBIND_PERIOD: Duration = Duration::from_secs(5);
/// The role with which the source's errors begin.
const SOURCE: &str = "source";

pub(crate) async fn attempt(run: &Run, dial: Dial<'_>, shovel: &Shovel) -> Result<()> {
    let connected = run.unless_stopped(connect(run, dial, shovel)).await?;
    let vhost = connected.source.uri.vhost.clone();
    let ends = [&connected.source, &connected.destination];
    let trace = trace(
        dial.context.cluster_name(),
        &run.assignment.bridge,
        shovel,
        ends,
    );
    let declare_again = async {
        loop {
            run.missing_queue.notified().await;
            // The pump's own channel would be closed by a passive declaration that finds nothing.
            open_destination(dial, &shovel.destination).await?;
        }
    };
    let queue = connected.plan.consumer.queue.clone();
    let is_local = connected.source.is_local();
    let stay_bound = async {
        let Some((_, exchange, key)) = shovel.subscription().filter(|_| is_local) else {
            return pending().await;
        };
        let mut routing = dial.context.routing_version.subscribe();
        loop {
            let catalog = dial.context.catalog();
            let destination = Destination::Queue(queue.as_str().into());
            if !catalog
                .bindings_to(&vhost, &destination)
                .any(|binding| *binding.source == *exchange)
            {
                dial.open(SOURCE, &shovel.source.uris)
                    .await?
                    .call(queue_binding(&queue, &exchange, key.clone()))
                    .await?;
            }
            routing.changed().await?;
        }
    };
    let beside = async {
        tokio::select! {
            failed = declare_again => failed,
            failed = stay_bound => failed,
        }
    };
    let edit = |message: &mut Message| edit(shovel, &trace, message);
    run.pump(connected, edit, Box::pin(beside))
        .await
        .inspect_err(|error| rewind_if_gone(run, shovel, error))
}

/// Deletes a former definition's queue, or only its binding if the `successor` goes on with the
/// queue.
pub(crate) async fn clean_up(
    dial: Dial<'_>,
    bridge: &Bridge,
    shovel: &Shovel,
    successor: Option<&Bridge>,
) -> Result<()> {
    let (next, dial) = match successor {
        Some(Bridge {
            job: Job::Shovel(next),
            user,
            ..
        }) if next.queue_place() == shovel.queue_place() => (
            Some(&**next),
            Dial {
                user: user.as_ref(),
                ..dial
            },
        ),
        _ => (None, dial),
    };
    let mut source = dial
        .open(SOURCE, &next.unwrap_or(shovel).source.uris)
        .await?;
    let name = own_queue(dial, bridge, shovel, &source);
    let queue = substitute(bridge, &name).unwrap_or(name);
    let Some(((_, exchange, routing_key), (_, next_exchange, next_key))) = shovel
        .subscription()
        .zip(next.and_then(Shovel::subscription))
    else {
        return source.call(queue_deletion(queue)).await.map(drop);
    };
    // What both bindings match must not fall between them. The successor binds again, and reports a
    // failure.
    drop(
        source
            .call(queue_binding(&queue, &next_exchange, next_key))
            .await,
    );
    source
        .find(Method::QueueUnbind {
            queue,
            exchange,
            routing_key,
            arguments: Table::new(),
        })
        .await
        .map(drop)
}

async fn connect(run: &Run, dial: Dial<'_>, shovel: &Shovel) -> Result<Connected> {
    // The source comes first, so that the shovel's own queue does not expire while the destination
    // is down.
    let mut source = dial.open(SOURCE, &shovel.source.uris).await?;
    let mut nature = Nature::Other;
    let queue = match &shovel.source.queue {
        Some(queue) => {
            if run
                .memory
                .borrow()
                .checkpoint
                .stream
                .is_some_and(|start| start.source == source_number(shovel))
                && let Err(error) = source.call(declaration(queue, None)).await
            {
                rewind_if_gone(run, shovel, &error);
                // A queue of another type would keep the stream from being declared again or
                // restored.
                if Kind::from_arguments(&shovel.source.queue_arguments) != Kind::Stream {
                    return Err(error);
                }
            }
            let (queue, _) = declare(dial, &mut source, queue, &shovel.source).await?;
            if !source.is_local() {
                nature =
                    examine(&mut source, &queue, shovel.source.queue_arguments.clone()).await?;
                // A refusal has closed the channel, which a call opens again.
                source.call(declaration(&queue, None)).await?;
            }
            queue
        }
        None => subscribe(run, dial, shovel, &mut source).await?,
    };
    if nature == Nature::AutoDelete {
        source.poll();
        run.report.status().warning =
            "its source queue is auto-delete, and would go with a consumer: the shovel polls \
            it, and does not keep it from going with other consumers"
                .to_owned();
    }
    let destination = open_destination(dial, &shovel.destination).await?;
    let is_stream = match source.view() {
        Some(view) => view
            .queue(&source.uri.vhost, &queue)
            .is_some_and(|queue| queue.kind == Kind::Stream),
        None => {
            nature == Nature::Stream
                || shovel.consumer_arguments.contains(STREAM_OFFSET)
                || Kind::from_arguments(&shovel.source.queue_arguments) == Kind::Stream
        }
    };
    let mut arguments = shovel.consumer_arguments.clone();
    if is_stream {
        // A shovel that is about to move has not started to read.
        dial.context.next_decision().await;
        let group = source
            .view()
            .and_then(|view| Some(view.queue(&source.uri.vhost, &queue)?.group));
        let mut checkpoint = run.memory.borrow().checkpoint;
        let is_first_start = checkpoint
            .stream
            .is_none_or(|start| start.source != source_number(shovel));
        resume(shovel, group, &mut checkpoint, &mut arguments);
        let starts_at_end = arguments
            .get(STREAM_OFFSET)
            .is_none_or(|start| start.as_str() == Some("next"));
        if is_first_start
            && starts_at_end
            && let Some(group) = group
        {
            checkpoint.offset = next_offset(dial, group).await?;
        }
        run.memory
            .send_modify(|memory| memory.checkpoint = checkpoint);
    } else {
        run.memory
            .send_modify(|memory| forget_stream(&mut memory.checkpoint));
    }
    let default_tag = || ShortStr::cut(&format!("shovel-{}", run.assignment.bridge.name));
    let consumer = Consumer {
        queue,
        tag: shovel.consumer_tag.clone().unwrap_or_else(default_tag),
        arguments,
        prefetch: shovel.flow.prefetch,
        holder: None,
    };
    let source_kind = if !is_stream {
        SourceKind::Queue
    } else if source.is_local() {
        SourceKind::LocalStream
    } else {
        SourceKind::RemoteStream
    };
    let plan = Plan {
        consumer,
        delete_after: shovel.delete_after,
        source: source_kind,
    };
    Ok(Connected {
        source,
        destination,
        plan,
        demand: None,
    })
}

/// What a shovel has to know about another broker's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Nature {
    Stream,
    AutoDelete,
    /// Or the shovel's user may not configure the queue.
    Other,
}

/// Finds out what a queue that exists is. A passive declaration does not tell, but the refusal of
/// another one does.
async fn examine(source: &mut End, queue: &ShortStr, mut arguments: Table) -> Result<Nature> {
    /// The arguments that streams have in common with other queues. They may be compared before the
    /// type.
    const COMMON: [&str; 3] = [
        "x-max-length-bytes",
        "x-initial-cluster-size",
        "x-queue-leader-locator",
    ];
    let mut is_durable = true;
    for _ in 0..COMMON.len() + 2 {
        let refusal = match source
            .call(flagged_declaration(
                queue,
                Some(&arguments),
                (is_durable, false),
            ))
            .await
        {
            Err(error) if error.is(ReplyCode::PreconditionFailed) => error.text,
            Err(error) if !error.is(ReplyCode::AccessRefused) => return Err(error),
            _ => break,
        };
        let quoted_after = |start: &str| refusal.split_once(start)?.1.split('\'').nth(1);
        let name = quoted_after("inequivalent arg ").unwrap_or_default();
        let current = quoted_after("but current is ");
        match (name, current) {
            ("auto_delete", _) => return Ok(Nature::AutoDelete),
            ("durable", _) => is_durable = false,
            ("x-queue-type", Some("stream")) | ("x-max-age", _) => return Ok(Nature::Stream),
            _ if name.starts_with("x-stream-") => return Ok(Nature::Stream),
            (_, Some(current)) if COMMON.contains(&name) => {
                let value = current
                    .parse()
                    .map_or_else(|_| current.to_owned().into(), Value::I64);
                arguments.insert(ShortStr::cut(name), value);
            }
            _ => break,
        }
    }
    Ok(Nature::Other)
}

/// See [`StreamStart::source`].
fn source_number(shovel: &Shovel) -> u64 {
    let places = Vec::from_iter(shovel.source.uris.iter().map(|uri| &uri.shown));
    let stream = shovel.source.queue.as_deref();
    number_of(
        &serde_json::json!([places, stream, *shovel.consumer_arguments.to_bytes()]).to_string(),
    )
}

/// Removes all that a checkpoint says about a former source stream.
fn forget_stream(checkpoint: &mut Checkpoint) {
    *checkpoint = Checkpoint {
        remaining: checkpoint.remaining,
        ..Checkpoint::default()
    };
}

/// Gives up the position in a remote stream that seems deleted, because a new one of that name
/// counts from 0 again.
fn rewind_if_gone(run: &Run, shovel: &Shovel, error: &Error) {
    let is_remote = run
        .memory
        .borrow()
        .checkpoint
        .stream
        .is_some_and(|start| start.group.is_none());
    if !is_remote || !error.is_queue_gone() || !error.text.starts_with(SOURCE) {
        return;
    }

    // A consumer can be cancelled for other reasons. The shovel then goes back to the time of its
    // start, which covers a new stream and leaves out the history of the old one. An offset at
    // which it has started would not cover a new one.
    let is_certain = error.is(ReplyCode::NotFound);
    let starts_at_offset = shovel
        .consumer_arguments
        .get(STREAM_OFFSET)
        .and_then(Value::as_i64)
        .is_some();
    run.memory.send_modify(|memory| {
        memory.checkpoint.offset = (is_certain || starts_at_offset).then_some(0);
        memory.checkpoint.landmarks.latest = None;
    });
}

/// The offset that the next message of a local stream will have. Unlike the time of the shovel's
/// start, it marks the same place whatever the clocks say. `None` while the cluster's formats are
/// too old to ask for it.
async fn next_offset(dial: Dial<'_>, group: u64) -> Result<Option<u64>> {
    if dial.context.catalog().version() < version::STREAM_PROTOCOL {
        return Ok(None);
    }
    let kind = stream_request::Kind::Resolve(StreamFrom::default());
    let request = StreamRequest {
        kind: Some(kind),
        ..StreamRequest::default()
    }
    .encode_to_vec();
    let call = Command::Call {
        offset: 0,
        payload: &[],
        request: &request,
    };
    let answer = match ask_queue(dial.context.shared.directory.clone(), group, &call).await {
        Ok(reply::Kind::Answer(answer)) => StreamAnswer::decode(answer).ok(),
        Ok(_) | Err(_) => None,
    };
    let answer = answer.ok_or_else(|| Error::new("the source stream does not answer"))?;
    Ok(Some(answer.next))
}

/// Makes a stream's consumer start where the shovel's first one did. The pump prefers the
/// checkpoint's offset, if any.
fn resume(shovel: &Shovel, group: Option<u64>, checkpoint: &mut Checkpoint, arguments: &mut Table) {
    let source = source_number(shovel);
    let Some(start) = checkpoint
        .stream
        .as_mut()
        .filter(|start| start.source == source)
    else {
        forget_stream(checkpoint);
        checkpoint.stream = Some(StreamStart {
            source,
            group,
            time_s: clock::now_ms() / 1_000,
        });
        return;
    };
    // The stream was deleted and declared again, so all its messages are new.
    if std::mem::replace(&mut start.group, group) != group {
        checkpoint.offset = Some(0);
        checkpoint.landmarks = Landmarks::default();
    }
    let back_ms = match arguments
        .get(STREAM_OFFSET)
        .map_or(Some("next"), Value::as_str)
    {
        // Without an offset, the first consumer has found no last message.
        Some("next" | "last") => Some(0),
        other => other.and_then(age_ms),
    };
    if let Some(back_ms) = back_ms {
        arguments.insert(
            STREAM_OFFSET,
            Value::Timestamp(start.time_s.saturating_sub(back_ms / 1_000)),
        );
    }
}

/// The server-named queue that a shovel uses in place of its own queue `name`.
fn substitute(bridge: &Bridge, name: &str) -> Option<ShortStr> {
    bridge
        .substitute
        .as_deref()
        .filter(|(replaced, _)| replaced == name)
        .map(|(_, queue)| ShortStr::cut(queue))
}

/// The name of the queue in which a shovel collects an exchange's messages. It is the same for
/// every holder.
fn own_queue(dial: Dial<'_>, bridge: &Bridge, shovel: &Shovel, source: &End) -> ShortStr {
    // Other clusters may have the same shovel. A forced recovery only appends to the cluster's id.
    let catalog = dial.context.catalog();
    let cluster = catalog
        .cluster_id()
        .split('.')
        .next()
        .filter(|_| !source.is_local())
        .unwrap_or_default();
    let number = number_of(&format!(
        "{cluster} {} {}",
        bridge.key,
        shovel.queue_place().unwrap_or_default()
    ));
    ShortStr::cut(&format!("shovel: {:.50} {number:016x}", bridge.name))
}

/// Binds the shovel's own queue to the source exchange, and returns its name.
async fn subscribe(
    run: &Run,
    dial: Dial<'_>,
    shovel: &Shovel,
    source: &mut End,
) -> Result<ShortStr> {
    let Address {
        exchange,
        routing_key,
        queue_arguments: mut arguments,
        ..
    } = shovel.source.clone();
    arguments.insert("x-internal-purpose", "shovel");
    if !arguments.contains("x-expires") {
        arguments.insert("x-expires", QUEUE_EXPIRES_MS);
    }
    let mut address = Address {
        queue_arguments: arguments,
        is_predeclared: Some(false),
        ..shovel.source.clone()
    };
    let name = own_queue(dial, &run.assignment.bridge, shovel, source);
    let declared = match substitute(&run.assignment.bridge, &name) {
        Some(queue) => match source.call(declaration(&queue, None)).await {
            Err(error) if error.is_queue_gone() => None,
            found => Some(found?),
        },
        None => match declare(dial, source, &name, &address).await {
            // RabbitMQ's shovel only needs permissions for server-named queues.
            Err(error) if error.is(ReplyCode::AccessRefused) => None,
            declared => Some(declared?),
        },
    };
    let Some((queue, _)) = declared else {
        address.queue_arguments.insert("x-queue-type", "classic");
        let (queue, _) = source
            .call(declaration(
                &ShortStr::empty(),
                Some(&address.queue_arguments),
            ))
            .await?;
        if let Some(change) = run
            .assignment
            .store(None, Some(Box::new((name.to_string(), queue.to_string()))))
        {
            dial.context
                .shared
                .metadata
                .submit(change)
                .await
                .map_err(|_| Error::new("its queue's name cannot be stored"))?;
        }
        // The stored name changes the bridge's definition, which restarts it.
        return pending().await;
    };
    let exchange = exchange.unwrap_or_default();
    let routing_key = routing_key.unwrap_or_default();
    source
        .call(queue_binding(&queue, &exchange, routing_key.clone()))
        .await?;
    if !source.is_local() {
        let seconds = REBIND_PERIOD.as_secs();
        run.report.status().warning = format!(
            "if exchange '{exchange}' is deleted and declared again, the shovel misses up to \
             {seconds} s of its messages"
        );
        let queue = queue.clone();
        let arguments = Table::new();
        source.repeat(
            Method::QueueBind {
                queue,
                exchange,
                routing_key,
                no_wait: true,
                arguments,
            },
            REBIND_PERIOD,
        );
    }
    Ok(queue)
}

/// `trace` says where a message comes from: one entry of `x-shovelled`, or for the protocol
/// `local`, headers.
fn edit(shovel: &Shovel, trace: &Table, message: &mut Message) -> Result<bool> {
    let from = &shovel.source;
    let to = &shovel.destination;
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
        message.routing_key = to
            .routing_key
            .as_ref()
            .unwrap_or(&message.routing_key)
            .clone();
    }
    if let Some(properties) = &shovel.properties {
        message.replace_properties(properties, true)?;
    }
    if shovel.adds_forward_headers {
        message.edit_headers(|headers| match is_local {
            true => trace
                .iter()
                .for_each(|(name, value)| headers.insert(name.clone(), value.clone())),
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
            Err(error) if error.is(ReplyCode::NotFound) => {
                drop(declare(dial, &mut end, queue, address).await?)
            }
            // A user may publish to a queue that is exclusive to another, or without any permission
            // for the queue itself.
            Err(error)
                if error.is(ReplyCode::ResourceLocked) || error.is(ReplyCode::AccessRefused) => {}
            found => drop(found?),
        }
    }
    Ok(end)
}

/// Declares a queue unless it exists, whatever its arguments are then. Returns its name and its
/// ready messages.
async fn declare(
    dial: Dial<'_>,
    end: &mut End,
    queue: &ShortStr,
    address: &Address,
) -> Result<(ShortStr, u64)> {
    let is_predeclared = address
        .is_predeclared
        .unwrap_or(dial.context.is_predeclared);
    match end.call(declaration(queue, None)).await {
        Err(error) if error.is(ReplyCode::NotFound) && !is_predeclared => {
            end.call(declaration(queue, Some(&address.queue_arguments)))
                .await
        }
        found => found,
    }
}

fn trace(cluster: String, bridge: &Bridge, shovel: &Shovel, ends: [&End; 2]) -> Table {
    let prefix = if shovel.destination.protocol == "local" {
        "x-opt-"
    } else {
        ""
    };
    let mut table = Table::new();
    let mut insert =
        |name: String, value: &str| table.insert(ShortStr::cut(&name), value.to_owned());
    insert(format!("{prefix}shovelled-by"), &cluster);
    insert(format!("{prefix}shovel-type"), "dynamic");
    insert(format!("{prefix}shovel-name"), &bridge.name);
    if prefix.is_empty() {
        insert("shovel-vhost".to_owned(), &bridge.vhost);
        for ((side, address), end) in [("src", &shovel.source), ("dest", &shovel.destination)]
            .into_iter()
            .zip(ends)
        {
            insert(format!("{side}-uri"), &end.uri.shown);
            for (key, value) in [
                ("queue", &address.queue),
                ("exchange", &address.exchange),
                ("exchange-key", &address.routing_key),
            ] {
                value
                    .iter()
                    .for_each(|value| insert(format!("{side}-{key}"), value));
            }
        }
    }
    table
}
