//! What a shovel declares, and how it changes its messages.
//!
//! A shovel from an exchange binds a queue of its *own* to that exchange, and consumes from it. The
//! *forwarder* is the part that moves the messages. A *checkpoint* is the shovel's stored progress.

use std::convert::Infallible;
use std::future::pending;
use std::num::NonZeroU64;
use std::time::Duration;

use prost::Message as _;
use warren_client::methods::{durable_queue_declare, queue_bind, queue_declare, queue_delete};
use warren_codec::amqp091::{Method, ReplyCode, ShortStr, Table, Value};
use warren_directory::clock;
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::arguments::parse_age_ms;
use warren_machines::metadata::{Destination, Kind, Landmarks, ShovelCheckpoint, StreamStart};
use warren_proto::queue::{StreamAnswer, StreamFrom, StreamRequest, reply, stream_request};
use warren_proto::record::{Command, numbering_epoch};
use warren_proto::{GroupId, version};

use crate::definition::{Bridge, BridgeKind, Shovel, ShovelEndpoint};
use crate::end::{Connector, Endpoint};
use crate::forwarder::{ConsumePlan, Disposition, STREAM_OFFSET, SourceKind};
use crate::leases::hash_key;
use crate::port::{ConsumerSettings, Error, Message, Port as _, Result, Role, prepend_to_array};
use crate::run::{ConnectedBridge, RunningBridge};

/// The `x-expires` of the queue that a shovel binds to its source exchange. The queue must expire,
/// because it cannot be deleted if the source is down when the shovel is removed.
const OWN_QUEUE_EXPIRES_MS: i64 = 24 * 3_600_000;
/// How often a shovel binds its queue to another broker's exchange again. That broker does not tell
/// when the binding is deleted with its exchange.
const REBIND_INTERVAL: Duration = Duration::from_secs(5);

/// Connects a shovel, and moves its messages until it is stopped, fails or has moved them all.
pub(crate) async fn connect_and_forward(
    run: &RunningBridge,
    connector: Connector<'_>,
    shovel: &Shovel,
) -> Result<()> {
    let connected = run.unless_stopped(connect(run, connector, shovel)).await?;
    let cluster = connector.context.cluster_name();
    let trace = forward_headers(&cluster, &run.assignment.bridge, shovel, &connected);
    let edit = |message: &mut Message| edit_message(shovel, &trace, message);

    let vhost = connected.source.uri.vhost.clone();
    let queue = connected.plan.consumer.queue.clone();
    let is_source_local = connected.source.is_local();
    let background = async {
        let stay_bound = keep_local_binding(connector, shovel, &vhost, &queue);
        tokio::select! {
            failure = keep_destination_declared(run, connector, shovel) => failure,
            failure = stay_bound, if is_source_local => failure,
        }
    };

    let result = run
        .run_forwarder(connected, edit, Box::pin(background))
        .await;
    if let Err(error) = &result {
        rewind_if_stream_deleted(run, shovel, error);
    }
    result
}

/// Declares the destination queue again whenever a returned message shows that it is missing.
async fn keep_destination_declared(
    run: &RunningBridge,
    connector: Connector<'_>,
    shovel: &Shovel,
) -> Result<Infallible> {
    loop {
        run.destination_queue_missing.notified().await;
        // This opens a new connection or session: a passive declaration that finds nothing would
        // close the channel that publishes.
        open_destination(connector, &shovel.destination).await?;
    }
}

/// Binds a shovel's own `queue` to its source exchange in this cluster again whenever the binding
/// has gone. Does nothing for a shovel from a queue.
async fn keep_local_binding(
    connector: Connector<'_>,
    shovel: &Shovel,
    vhost: &str,
    queue: &ShortStr,
) -> Result<Infallible> {
    let Some(subscription) = shovel.exchange_subscription() else {
        return pending().await;
    };
    let exchange = subscription.exchange;
    let destination = Destination::Queue(queue.as_str().into());
    let mut routing_version = connector.context.routing_version.subscribe();
    loop {
        let catalog = connector.context.catalog();
        let is_bound = catalog
            .bindings_to(vhost, &destination)
            .any(|binding| *binding.source == *exchange);
        if !is_bound {
            let mut source = connector
                .open_endpoint(Role::Source, &shovel.source.uris)
                .await?;
            let routing_key = subscription.routing_key.clone();
            source
                .call(queue_bind(queue, &exchange, routing_key))
                .await?;
        }
        routing_version.changed().await?;
    }
}

/// Deletes the queue that a shovel's former definition has bound to its source exchange. If the new
/// definition (`successor`) goes on with the queue, only replaces the binding.
pub(crate) async fn clean_up_source<'a>(
    mut connector: Connector<'a>,
    bridge: &Bridge,
    shovel: &Shovel,
    successor: Option<&'a Bridge>,
) -> Result<()> {
    // If the new definition keeps the queue, its URIs and its user are the current ones.
    let mut uris = &shovel.source.uris;
    let mut next_subscription = None;
    if let Some(successor) = successor
        && let BridgeKind::Shovel(next) = &successor.kind
        && next.own_queue_location() == shovel.own_queue_location()
    {
        uris = &next.source.uris;
        next_subscription = next.exchange_subscription();
        connector.owner = successor.owner.as_ref();
    }

    let mut source = connector.open_endpoint(Role::Source, uris).await?;
    let name = own_queue_name(connector, bridge, shovel, &source);
    let queue = substitute_queue(bridge, &name).unwrap_or(name);
    let (Some(old), Some(new)) = (shovel.exchange_subscription(), next_subscription) else {
        source.call(queue_delete(queue)).await?;
        return Ok(());
    };

    // The new binding is made first, so that no message is missed that both bindings match. A
    // failure is ignored here: the restarted shovel binds again, and reports it.
    let _ = source
        .call(queue_bind(&queue, &new.exchange, new.routing_key))
        .await;
    let unbind = Method::QueueUnbind {
        queue,
        exchange: old.exchange,
        routing_key: old.routing_key,
        arguments: Table::new(),
    };
    match source.call(unbind).await {
        Err(error) if !error.has_code(ReplyCode::NotFound) => Err(error),
        _ => Ok(()),
    }
}

/// Opens a shovel's source and destination, declares what it needs there, and prepares the settings
/// of its consumer.
async fn connect(
    run: &RunningBridge,
    connector: Connector<'_>,
    shovel: &Shovel,
) -> Result<ConnectedBridge> {
    // The source comes first, so that the shovel's own queue does not expire while the destination
    // is down.
    let mut source = connector
        .open_endpoint(Role::Source, &shovel.source.uris)
        .await?;
    let queue = match &shovel.source.queue {
        Some(queue) => {
            check_stream_still_exists(run, shovel, &mut source, queue).await?;
            declare_if_missing(connector, &mut source, queue, &shovel.source).await?
        }
        None => declare_and_bind_own_queue(run, connector, shovel, &mut source).await?,
    };

    let mut remote_kind = RemoteQueueKind::Other;
    if shovel.source.queue.is_some() && !source.is_local() {
        let arguments = shovel.source.queue_arguments.clone();
        remote_kind = probe_queue_kind(&mut source, &queue, arguments).await?;
        // A refusal has closed the channel, which a call opens again.
        source.call(durable_queue_declare(&queue, None)).await?;
    }
    if remote_kind == RemoteQueueKind::AutoDelete {
        source.use_polling();
        run.status.lock().warning =
            "its source queue is auto-delete, and would go with a consumer: the shovel polls \
            it, and does not keep it from going with other consumers"
                .to_owned();
    }

    let destination = open_destination(connector, &shovel.destination).await?;
    let source_kind = source_kind(shovel, &source, &queue, remote_kind);
    let mut arguments = shovel.consumer_arguments.clone();
    if source_kind == SourceKind::Queue {
        run.resume_state
            .send_modify(|memory| clear_stream_position(&mut memory.checkpoint));
    } else {
        set_stream_start(run, connector, shovel, &source, &queue, &mut arguments).await?;
    }

    let default_tag = || ShortStr::truncated(&format!("shovel-{}", run.assignment.bridge.name));
    let consumer = ConsumerSettings {
        queue,
        tag: shovel.consumer_tag.clone().unwrap_or_else(default_tag),
        arguments,
        prefetch: shovel.flow.prefetch,
        lease_holder: None,
    };
    let plan = ConsumePlan {
        consumer,
        delete_after: shovel.delete_after,
        source_kind,
    };
    Ok(ConnectedBridge {
        source,
        destination,
        plan,
        consumer_demand: None,
    })
}

/// If the shovel has read `queue` as a stream before, checks that it still exists.
///
/// # Errors
/// If the stream is not found, and the shovel would not declare it as a stream.
async fn check_stream_still_exists(
    run: &RunningBridge,
    shovel: &Shovel,
    source: &mut Endpoint,
    queue: &ShortStr,
) -> Result<()> {
    let start = run.resume_state.borrow().checkpoint.stream;
    if start.is_none_or(|start| start.source != source_hash(shovel)) {
        return Ok(());
    }
    let Err(error) = source.call(durable_queue_declare(queue, None)).await else {
        return Ok(());
    };

    rewind_if_stream_deleted(run, shovel, &error);
    // A queue of another type would keep the stream from being declared again or restored.
    if Kind::from_arguments(&shovel.source.queue_arguments) != Kind::Stream {
        return Err(error);
    }
    Ok(())
}

/// Tells whether a shovel's source `queue` is a stream: by the metadata if it is local, and
/// otherwise by `remote_kind` and the shovel's settings.
fn source_kind(
    shovel: &Shovel,
    source: &Endpoint,
    queue: &ShortStr,
    remote_kind: RemoteQueueKind,
) -> SourceKind {
    if let Some(view) = source.local_metadata() {
        return match view.queue(&source.uri.vhost, queue) {
            Some(queue) if queue.kind == Kind::Stream => SourceKind::LocalStream,
            _ => SourceKind::Queue,
        };
    }
    let is_stream = remote_kind == RemoteQueueKind::Stream
        || shovel.consumer_arguments.contains(STREAM_OFFSET)
        || Kind::from_arguments(&shovel.source.queue_arguments) == Kind::Stream;
    if is_stream {
        SourceKind::RemoteStream
    } else {
        SourceKind::Queue
    }
}

/// Sets where a shovel starts in its source `stream`, in the checkpoint and in the consumer's
/// `arguments`.
async fn set_stream_start(
    run: &RunningBridge,
    connector: Connector<'_>,
    shovel: &Shovel,
    source: &Endpoint,
    stream: &ShortStr,
    arguments: &mut Table,
) -> Result<()> {
    // A shovel that is about to move to another node must not fix its start position, so the
    // supervisor decides first.
    connector.context.wait_for_lease_decision().await;
    let local_stream = source.local_metadata().and_then(|view| {
        let queue = view.queue(&source.uri.vhost, stream)?;
        Some((queue.group, queue.recovery_epoch()))
    });
    let group = local_stream.map(|(group, _)| group);

    let mut checkpoint = run.resume_state.borrow().checkpoint;
    let is_first_start = checkpoint
        .stream
        .is_none_or(|start| start.source != source_hash(shovel));
    pin_stream_start(shovel, group, &mut checkpoint, arguments);

    let starts_at_end = arguments
        .get(STREAM_OFFSET)
        .is_none_or(|start| start.as_str() == Some("next"));
    if let Some((group, recovery_epoch)) = local_stream
        && let Some(answer) = query_offsets(connector, group).await?
    {
        let epoch = NonZeroU64::new(numbering_epoch(recovery_epoch, answer.numbering_id));
        let start = checkpoint.stream.as_mut().expect("the start is pinned");
        if is_first_start {
            // Unlike a start time, an offset does not depend on any clock.
            checkpoint.offset = starts_at_end.then_some(answer.next);
        } else if start.numbering_epoch != epoch {
            tracing::warn!(
                bridge = run.assignment.bridge.connection_name(),
                "a shovel reads its stream again: the stream may have lost a part of its log"
            );
            // Without an offset, the shovel goes back to the time of its first start. That leaves
            // out the history that it was not meant to move.
            checkpoint.offset = starts_at_offset(shovel).then_some(0);
        }
        start.numbering_epoch = epoch;
    }
    run.resume_state
        .send_modify(|memory| memory.checkpoint = checkpoint);
    Ok(())
}

/// What a shovel has to know about another broker's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemoteQueueKind {
    Stream,
    AutoDelete,
    /// Any other queue, or one that the shovel's user may not configure.
    Other,
}

/// Finds out what kind an existing queue of another broker is. A passive declaration does not tell,
/// but the refusal of a real one names the first setting that differs. So the queue is declared
/// repeatedly, each time with that setting corrected, until a refusal gives its kind away.
async fn probe_queue_kind(
    source: &mut Endpoint,
    queue: &ShortStr,
    mut arguments: Table,
) -> Result<RemoteQueueKind> {
    /// The arguments that streams have in common with other queues. They may be compared before the
    /// type.
    const COMMON_ARGUMENTS: [&str; 3] = [
        "x-max-length-bytes",
        "x-initial-cluster-size",
        "x-queue-leader-locator",
    ];
    let mut is_durable = true;
    for _ in 0..COMMON_ARGUMENTS.len() + 2 {
        let declare = queue_declare(queue, Some(&arguments), (is_durable, false));
        let refusal = match source.call(declare).await {
            Err(error) if error.has_code(ReplyCode::PreconditionFailed) => error.text,
            Err(error) if !error.has_code(ReplyCode::AccessRefused) => return Err(error),
            _ => break,
        };

        let quoted_after = |start: &str| refusal.split_once(start)?.1.split('\'').nth(1);
        let name = quoted_after("inequivalent arg ").unwrap_or_default();
        let current = quoted_after("but current is ");
        match (name, current) {
            ("auto_delete", _) => return Ok(RemoteQueueKind::AutoDelete),
            ("durable", _) => is_durable = false,
            ("x-queue-type", Some("stream")) | ("x-max-age", _) => {
                return Ok(RemoteQueueKind::Stream);
            }
            _ if name.starts_with("x-stream-") => return Ok(RemoteQueueKind::Stream),
            (_, Some(current)) if COMMON_ARGUMENTS.contains(&name) => {
                let value = current
                    .parse()
                    .map_or_else(|_| current.to_owned().into(), Value::I64);
                arguments.insert(ShortStr::truncated(name), value);
            }
            _ => break,
        }
    }
    Ok(RemoteQueueKind::Other)
}

/// A hash of a shovel's source URIs, queue and consumer arguments. The checkpoint stores it as
/// [`StreamStart::source`], so that an edited shovel does not resume at another stream's offset.
fn source_hash(shovel: &Shovel) -> u64 {
    let uris: Vec<_> = shovel.source.uris.iter().map(|uri| &uri.redacted).collect();
    let stream = shovel.source.queue.as_deref();
    let identity = serde_json::json!([uris, stream, *shovel.consumer_arguments.to_bytes()]);
    hash_key(&identity.to_string())
}

/// Removes all that a checkpoint says about a former source stream.
fn clear_stream_position(checkpoint: &mut ShovelCheckpoint) {
    *checkpoint = ShovelCheckpoint {
        remaining: checkpoint.remaining,
        ..ShovelCheckpoint::default()
    };
}

/// Whether the shovel's definition names the offset at which it starts.
fn starts_at_offset(shovel: &Shovel) -> bool {
    let start = shovel.consumer_arguments.get(STREAM_OFFSET);
    start.and_then(Value::as_i64).is_some()
}

/// Resets the shovel's position in a remote stream if `error` suggests that the stream was deleted,
/// because a new stream of that name counts its offsets from 0 again.
fn rewind_if_stream_deleted(run: &RunningBridge, shovel: &Shovel, error: &Error) {
    let start = run.resume_state.borrow().checkpoint.stream;
    let is_remote = start.is_some_and(|start| start.group.is_none());
    if !is_remote || !error.is_queue_gone() || !error.is_from_source() {
        return;
    }

    // After NOT_FOUND the stream is certainly deleted, but a consumer can be cancelled for other
    // reasons. The shovel then goes back to the time of its first start, which covers a new stream
    // and leaves out the history of the old one. A shovel that has started at a numeric offset goes
    // to offset 0, because its start offset would not cover a new stream.
    let is_certain = error.has_code(ReplyCode::NotFound);
    run.resume_state.send_modify(|memory| {
        memory.checkpoint.offset = (is_certain || starts_at_offset(shovel)).then_some(0);
        memory.checkpoint.landmarks.latest = None;
    });
}

/// Asks a local stream for its offsets and their numbering. `None` if the cluster's format version
/// is too old for this request.
async fn query_offsets(connector: Connector<'_>, group: GroupId) -> Result<Option<StreamAnswer>> {
    if connector.context.catalog().format_version() < version::STREAM_PROTOCOL {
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
    let answer = match ask_queue(connector.context.shared.directory.clone(), group, &call).await {
        Ok(reply::Kind::Answer(answer)) => StreamAnswer::decode(answer).ok(),
        Ok(_) | Err(_) => None,
    };
    let answer = answer.ok_or_else(|| Error::new("the source stream does not answer"))?;
    Ok(Some(answer))
}

/// Sets the consumer's `arguments` so that it starts where the shovel's first consumer of the
/// stream did, or records that start in the checkpoint if this is the first one. If the checkpoint
/// has an offset, that overrides the arguments later.
fn pin_stream_start(
    shovel: &Shovel,
    group: Option<GroupId>,
    checkpoint: &mut ShovelCheckpoint,
    arguments: &mut Table,
) {
    let source = source_hash(shovel);
    let Some(start) = checkpoint
        .stream
        .as_mut()
        .filter(|start| start.source == source)
    else {
        clear_stream_position(checkpoint);
        checkpoint.stream = Some(StreamStart {
            source,
            group,
            time_s: clock::now_ms() / 1_000,
            numbering_epoch: None,
        });
        return;
    };

    // The stream was deleted and declared again, so all its messages are new.
    if start.group != group {
        start.group = group;
        start.numbering_epoch = None;
        checkpoint.offset = Some(0);
        checkpoint.landmarks = Landmarks::default();
    }

    // A relative start would move with each new consumer, so it is replaced with a timestamp.
    let back_ms = match arguments
        .get(STREAM_OFFSET)
        .map_or(Some("next"), Value::as_str)
    {
        // With "last", the arguments only count if the checkpoint has no offset. The first consumer
        // has then found no last message.
        Some("next" | "last") => Some(0),
        other => other.and_then(parse_age_ms),
    };
    if let Some(back_ms) = back_ms {
        arguments.insert(
            STREAM_OFFSET,
            Value::Timestamp(start.time_s.saturating_sub(back_ms / 1_000)),
        );
    }
}

/// The server-named queue that a shovel from an exchange uses because it may not declare the queue
/// `name`, if there is one.
fn substitute_queue(bridge: &Bridge, name: &str) -> Option<ShortStr> {
    bridge
        .substitute_queue
        .as_deref()
        .filter(|(replaced, _)| replaced == name)
        .map(|(_, queue)| ShortStr::truncated(queue))
}

/// The name of the queue in which a shovel collects an exchange's messages. It is the same on every
/// node that runs the shovel.
fn own_queue_name(
    connector: Connector<'_>,
    bridge: &Bridge,
    shovel: &Shovel,
    source: &Endpoint,
) -> ShortStr {
    // Other clusters may have the same shovel, so the name depends on the cluster's id. Only its
    // first part is used, because a forced recovery appends to the id.
    let catalog = connector.context.catalog();
    let cluster = if source.is_local() {
        ""
    } else {
        catalog.cluster_id().split('.').next().unwrap_or_default()
    };
    let number = hash_key(&format!(
        "{cluster} {} {}",
        bridge.key,
        shovel.own_queue_location().unwrap_or_default()
    ));
    ShortStr::truncated(&format!("shovel: {:.50} {number:016x}", bridge.name))
}

/// Declares the queue in which a shovel collects its source exchange's messages, binds it to that
/// exchange, and returns its name.
async fn declare_and_bind_own_queue(
    run: &RunningBridge,
    connector: Connector<'_>,
    shovel: &Shovel,
    source: &mut Endpoint,
) -> Result<ShortStr> {
    let mut address = shovel.source.clone();
    address.is_predeclared = Some(false);
    address
        .queue_arguments
        .insert("x-internal-purpose", "shovel");
    if !address.queue_arguments.contains("x-expires") {
        address
            .queue_arguments
            .insert("x-expires", OWN_QUEUE_EXPIRES_MS);
    }

    let name = own_queue_name(connector, &run.assignment.bridge, shovel, source);
    let usable_queue = match substitute_queue(&run.assignment.bridge, &name) {
        Some(queue) => match source.call(durable_queue_declare(&queue, None)).await {
            Err(error) if error.is_queue_gone() => None,
            result => Some(result?),
        },
        None => match declare_if_missing(connector, source, &name, &address).await {
            // RabbitMQ's shovel only needs permissions for server-named queues, so its user may
            // lack any for this name.
            Err(error) if error.has_code(ReplyCode::AccessRefused) => None,
            result => Some(result?),
        },
    };
    let Some(queue) = usable_queue else {
        declare_substitute_queue(run, source, &name, address.queue_arguments).await?;
        // The stored name changes the bridge's definition, which restarts it.
        return pending().await;
    };

    let exchange = address.exchange.unwrap_or_default();
    let routing_key = address.routing_key.unwrap_or_default();
    source
        .call(queue_bind(&queue, &exchange, routing_key.clone()))
        .await?;
    if !source.is_local() {
        let seconds = REBIND_INTERVAL.as_secs();
        run.status.lock().warning = format!(
            "if exchange '{exchange}' is deleted and declared again, the shovel misses up to \
             {seconds} s of its messages"
        );
        let bind = Method::QueueBind {
            queue: queue.clone(),
            exchange,
            routing_key,
            no_wait: true,
            arguments: Table::new(),
        };
        source.send_periodically(bind, REBIND_INTERVAL);
    }
    Ok(queue)
}

/// Declares a server-named queue in place of the shovel's own queue `name`, and stores both names
/// in the shovel's parameter.
async fn declare_substitute_queue(
    run: &RunningBridge,
    source: &mut Endpoint,
    name: &ShortStr,
    mut arguments: Table,
) -> Result<()> {
    arguments.insert("x-queue-type", "classic");
    let queue = source
        .call(durable_queue_declare(&ShortStr::empty(), Some(&arguments)))
        .await?;

    let names = Box::new((name.to_string(), queue.to_string()));
    if let Some(change) = run.assignment.parameter_change(None, Some(names)) {
        let result = run.context.shared.metadata.submit(change).await;
        result.map_err(|_| Error::new("its queue's name cannot be stored"))?;
    }
    Ok(())
}

/// Gives a message the shovel's destination, and the properties and headers that the shovel sets.
/// `trace` comes from [`forward_headers`].
fn edit_message(shovel: &Shovel, trace: &Table, message: &mut Message) -> Result<Disposition> {
    let from = &shovel.source;
    let to = &shovel.destination;
    let is_local = to.protocol == "local";

    message.queue.clone_from(&to.queue);
    if let Some(queue) = &to.queue {
        if !is_local {
            message.redirect_to_queue(from.queue.as_deref().unwrap_or_default(), queue)?;
        }
        if from.queue == to.queue && message.may_have_header("x-death") {
            message.queue_hints.get_or_insert_default().keeps_deaths = true;
        }
    } else {
        if let Some(exchange) = &to.exchange {
            message.exchange = exchange.clone();
        }
        if let Some(routing_key) = &to.routing_key {
            message.routing_key = routing_key.clone();
        }
    }

    if let Some(properties) = &shovel.publish_properties {
        message.replace_properties(properties, true)?;
    }
    if shovel.adds_forward_headers {
        message.edit_headers(|headers| {
            if is_local {
                for (name, value) in trace.iter() {
                    headers.insert(name.clone(), value.clone());
                }
            } else {
                prepend_to_array(headers, "x-shovelled", trace.clone());
            }
        })?;
    }
    if shovel.adds_timestamp {
        let now_ms = clock::wall_clock_ms().cast_signed();
        let (name, timestamp) = if is_local {
            ("x-opt-shovelled-timestamp", now_ms)
        } else {
            ("x-shovelled-timestamp", now_ms / 1_000)
        };
        message.edit_headers(|headers| headers.insert(name, timestamp))?;
    }
    Ok(Disposition::Forward)
}

/// Opens a shovel's destination, and declares its queue if it has one that is missing.
async fn open_destination(connector: Connector<'_>, address: &ShovelEndpoint) -> Result<Endpoint> {
    let mut end = connector
        .open_endpoint(Role::Destination, &address.uris)
        .await?;
    let Some(queue) = &address.queue else {
        return Ok(end);
    };
    match end.call(durable_queue_declare(queue, None)).await {
        Ok(_) => {}
        Err(error) if error.has_code(ReplyCode::NotFound) => {
            declare_if_missing(connector, &mut end, queue, address).await?;
        }
        // A user may publish to a queue that is exclusive to another, or without any permission
        // for the queue itself.
        Err(error)
            if error.has_code(ReplyCode::ResourceLocked)
                || error.has_code(ReplyCode::AccessRefused) => {}
        Err(error) => return Err(error),
    }
    Ok(end)
}

/// Declares a queue unless it exists, with whatever arguments. Returns its name.
///
/// # Errors
/// If the broker refuses, or if the queue is missing although `address` counts as predeclared.
async fn declare_if_missing(
    connector: Connector<'_>,
    end: &mut Endpoint,
    queue: &ShortStr,
    address: &ShovelEndpoint,
) -> Result<ShortStr> {
    let is_predeclared = address
        .is_predeclared
        .unwrap_or(connector.context.expects_predeclared_queues);
    match end.call(durable_queue_declare(queue, None)).await {
        Err(error) if error.has_code(ReplyCode::NotFound) && !is_predeclared => {
            end.call(durable_queue_declare(queue, Some(&address.queue_arguments)))
                .await
        }
        result => result,
    }
}

/// The fields that tell which shovel has moved a message. For the destination protocol `local` they
/// become headers, and otherwise one entry of the header `x-shovelled`.
fn forward_headers(
    cluster: &str,
    bridge: &Bridge,
    shovel: &Shovel,
    ends: &ConnectedBridge,
) -> Table {
    let is_local = shovel.destination.protocol == "local";
    let prefix = if is_local { "x-opt-" } else { "" };
    let mut table = Table::new();
    let mut insert =
        |name: String, value: &str| table.insert(ShortStr::truncated(&name), value.to_owned());

    insert(format!("{prefix}shovelled-by"), cluster);
    insert(format!("{prefix}shovel-type"), "dynamic");
    insert(format!("{prefix}shovel-name"), &bridge.name);
    if is_local {
        return table;
    }

    insert("shovel-vhost".to_owned(), &bridge.vhost);
    for (side, address, end) in [
        ("src", &shovel.source, &ends.source),
        ("dest", &shovel.destination, &ends.destination),
    ] {
        insert(format!("{side}-uri"), &end.uri.redacted);
        for (key, value) in [
            ("queue", &address.queue),
            ("exchange", &address.exchange),
            ("exchange-key", &address.routing_key),
        ] {
            if let Some(value) = value {
                insert(format!("{side}-{key}"), value);
            }
        }
    }
    table
}
