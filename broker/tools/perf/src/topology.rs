//! Declares and deletes the exchange, queues and bindings of a load test.

use warren_client::{Connection, Result, methods};
use warren_codec::amqp091::{Method, ShortStr, Table};

use crate::Options;
use crate::template::KEY;

/// The maximum number of routing keys that a topic publisher cycles through: more than a broker's
/// route cache is likely to hold.
const TOPIC_KEYS_MAX: u32 = 10_000;

/// How many `queue.bind` requests are pipelined.
const BINDINGS_AT_ONCE: usize = 100;

/// Declares the run's exchange, queues and bindings. Returns the number of ready messages already
/// in the queues.
pub(super) async fn declare(control: &mut Connection, options: &Options) -> Result<u64> {
    let exchange = options.exchange_name();
    if let Some(kind) = options.exchange_type() {
        let arguments =
            Table::from_iter(options.hashed.then(|| ("hash-header".into(), KEY.into())));
        let declared = (kind, (!options.transient, false, false), arguments);
        control
            .call(&methods::exchange_declaration(&exchange, Some(declared)))
            .await?;
    }
    let waiting = declare_queues(control, options, options.drain).await?;
    // With `--dead-letters`, publishers use extra queues with a length limit of 0, which
    // dead-letter every message to the consumers' queues.
    for queue in (0..options.queues).filter(|_| options.dead_letters) {
        let mut arguments = arguments(options);
        arguments.insert("x-max-length", 0_i64);
        arguments.insert("x-dead-letter-exchange", "");
        arguments.insert(
            "x-dead-letter-routing-key",
            options.queue_name(queue).to_string(),
        );
        control
            .call(&methods::flagged_declaration(
                &options.source_name(queue),
                Some(&arguments),
                (!options.transient, false),
            ))
            .await?;
    }
    let binding = |index: u32| {
        // The last word of a topic's binding key alternates between a literal, `*` and `#`.
        let key = options
            .topic_bindings
            .map(|_| format!("perf.{index}.{}", ["event", "*", "#"][index as usize % 3]));
        // The binding key of a consistent hash exchange is a weight.
        let key = key.or_else(|| options.hashed.then(|| "100".to_owned()));
        let queue = options.queue_name(index % options.queues);
        methods::queue_binding(&queue, &exchange, ShortStr::cut(&key.unwrap_or_default()))
    };
    let count = if options.fanout || options.hashed {
        options.queues
    } else {
        options.topic_bindings.unwrap_or(0)
    };
    for first in (0..count).step_by(BINDINGS_AT_ONCE) {
        let batch: Vec<Method> = (first..count).take(BINDINGS_AT_ONCE).map(binding).collect();
        for binding in &batch {
            control.send(binding);
        }
        for binding in &batch {
            control.reply_to(binding).await?;
        }
    }
    Ok(waiting)
}

/// Declares the run's queues, or with `passive` only inspects them. Returns their total number of
/// ready messages.
pub(super) async fn declare_queues(
    control: &mut Connection,
    options: &Options,
    passive: bool,
) -> Result<u64> {
    let mut waiting = 0;
    for queue in 0..options.queues {
        control.send(&declaration(options, queue, passive));
        waiting += control.queue_counts().await?.0;
    }
    Ok(waiting)
}

/// The arguments with which the run's queues are declared.
fn arguments(options: &Options) -> Table {
    let arguments = [
        options
            .queue_type
            .map(|kind| ("x-queue-type".into(), kind.as_str().into())),
        options
            .message_groups
            .then(|| ("x-message-group-by".into(), format!("header:{KEY}").into())),
        options
            .hashed
            .then(|| ("x-single-active-consumer".into(), true.into())),
    ];
    arguments.into_iter().flatten().collect()
}

pub(super) fn declaration(options: &Options, queue: u32, passive: bool) -> Method {
    let flags = (!options.transient, false);
    methods::flagged_declaration(
        &options.queue_name(queue),
        (!passive).then_some(&arguments(options)),
        flags,
    )
}

pub(super) fn consume(options: &Options, queue: u32) -> Method {
    methods::consume(
        options.queue_name(queue),
        ShortStr::empty(),
        options.no_ack,
        Table::new(),
    )
}

/// The routing keys that publisher number `index` cycles through.
pub(super) fn routing_keys(options: &Options, index: u32) -> Vec<ShortStr> {
    let Some(bindings) = options.topic_bindings.map(u64::from) else {
        let queues = options.queues_of(index, options.publishers);
        return queues
            .into_iter()
            .map(|queue| options.source_name(queue))
            .collect();
    };
    // Spread the keys evenly over all bindings, so that the broker's order of bindings does not
    // matter.
    let keys = bindings.min(TOPIC_KEYS_MAX.into());
    (0..keys)
        .map(|key| ShortStr::cut(&format!("perf.{}.event", key * bindings / keys)))
        .collect()
}

pub(super) async fn delete(control: &mut Connection, options: &Options) -> Result<()> {
    for queue in 0..options.queues {
        if options.dead_letters {
            control
                .call(&methods::queue_deletion(options.source_name(queue)))
                .await?;
        }
        control
            .call(&methods::queue_deletion(options.queue_name(queue)))
            .await?;
    }
    if options.exchange_type().is_some() {
        control
            .call(&methods::exchange_deletion(options.exchange_name()))
            .await?;
    }
    Ok(())
}
