//! Declares and deletes the exchange, queues and bindings of a load test.

use warren_client::{Connection, Result, methods};
use warren_codec::amqp091::{Method, ShortStr, Table};

use crate::Options;
use crate::template::KEY_HEADER;

/// The maximum number of routing keys that a topic publisher cycles through: more than a broker's
/// route cache is likely to hold.
const TOPIC_KEYS_MAX: u32 = 10_000;

/// How many `queue.bind` requests are pipelined.
const BINDINGS_PER_BATCH: usize = 100;

/// Declares the run's exchange, queues and bindings. Returns the number of ready messages already
/// in the queues.
pub(super) async fn declare(control: &mut Connection, options: &Options) -> Result<u64> {
    if let Some(kind) = options.exchange_type() {
        let mut arguments = Table::new();
        if options.hashed {
            arguments.insert("hash-header", KEY_HEADER);
        }
        let settings = (kind, (!options.transient, false, false), arguments);
        let declare = methods::exchange_declare(&options.exchange_name(), Some(settings));
        control.call(&declare).await?;
    }
    let ready_count = declare_queues(control, options, options.drain).await?;
    if options.dead_letters {
        declare_dead_lettering_queues(control, options).await?;
    }
    bind_queues(control, options).await?;
    Ok(ready_count)
}

/// Declares the queues to which publishers send with `--dead-letters`. Each has a length limit of
/// 0, and so dead-letters every message to one of the consumers' queues.
async fn declare_dead_lettering_queues(control: &mut Connection, options: &Options) -> Result<()> {
    for queue in 0..options.queues {
        let mut arguments = queue_arguments(options);
        arguments.insert("x-max-length", 0_i64);
        arguments.insert("x-dead-letter-exchange", "");
        arguments.insert(
            "x-dead-letter-routing-key",
            options.queue_name(queue).to_string(),
        );
        let name = options.publish_queue_name(queue);
        let declare = methods::queue_declare(&name, Some(&arguments), (!options.transient, false));
        control.call(&declare).await?;
    }
    Ok(())
}

/// Binds the run's queues to its exchange, if it has one. The requests are pipelined in batches.
async fn bind_queues(control: &mut Connection, options: &Options) -> Result<()> {
    let binding_count = if options.fanout || options.hashed {
        options.queues
    } else {
        options.topic_bindings.unwrap_or(0)
    };
    for first in (0..binding_count).step_by(BINDINGS_PER_BATCH) {
        let batch: Vec<Method> = (first..binding_count)
            .take(BINDINGS_PER_BATCH)
            .map(|index| queue_bind_method(options, index))
            .collect();
        for binding in &batch {
            control.send(binding);
        }
        for binding in &batch {
            control.await_reply_to(binding).await?;
        }
    }
    Ok(())
}

/// The `queue.bind` for the run's binding with this index.
fn queue_bind_method(options: &Options, index: u32) -> Method {
    let binding_key = if options.topic_bindings.is_some() {
        // The last word of a topic's binding key alternates between a literal, `*` and `#`.
        let last_word = ["event", "*", "#"][index as usize % 3];
        format!("perf.{index}.{last_word}")
    } else if options.hashed {
        // The binding key of a consistent hash exchange is a weight.
        "100".to_owned()
    } else {
        String::new()
    };
    let queue = options.queue_name(index % options.queues);
    methods::queue_bind(
        &queue,
        &options.exchange_name(),
        ShortStr::truncated(&binding_key),
    )
}

/// Declares the run's queues, or with `passive` only inspects them. Returns their total number of
/// ready messages.
pub(super) async fn declare_queues(
    control: &mut Connection,
    options: &Options,
    passive: bool,
) -> Result<u64> {
    let mut ready_count = 0;
    for queue in 0..options.queues {
        control.send(&queue_declare_method(options, queue, passive));
        let (messages, _consumers) = control.await_queue_counts().await?;
        ready_count += messages;
    }
    Ok(ready_count)
}

/// How long a queue with message groups waits for the consumers of an unreachable node, whose keys
/// stand still meanwhile. It is the value of the guide's examples.
const DISCONNECTED_TIMEOUT_MS: i32 = 5_000;

/// The arguments with which the run's queues are declared.
fn queue_arguments(options: &Options) -> Table {
    let mut arguments = Table::new();
    if let Some(queue_type) = options.queue_type {
        arguments.insert("x-queue-type", queue_type.as_str());
    }
    if options.message_groups {
        arguments.insert("x-message-group-by", format!("header:{KEY_HEADER}"));
        arguments.insert("x-consumer-disconnected-timeout", DISCONNECTED_TIMEOUT_MS);
    }
    if options.hashed {
        arguments.insert("x-single-active-consumer", true);
    }
    arguments
}

pub(super) fn queue_declare_method(options: &Options, queue: u32, passive: bool) -> Method {
    let flags = (!options.transient, false);
    methods::queue_declare(
        &options.queue_name(queue),
        (!passive).then_some(&queue_arguments(options)),
        flags,
    )
}

pub(super) fn consume_method(options: &Options, queue: u32) -> Method {
    methods::basic_consume(
        options.queue_name(queue),
        ShortStr::empty(),
        options.no_ack,
        Table::new(),
    )
}

/// The routing keys that publisher number `index` cycles through.
pub(super) fn routing_keys(options: &Options, index: u32) -> Vec<ShortStr> {
    let Some(bindings) = options.topic_bindings.map(u64::from) else {
        let queues = options.queues_for_connection(index, options.publishers);
        return queues
            .into_iter()
            .map(|queue| options.publish_queue_name(queue))
            .collect();
    };
    // Spread the keys evenly over all bindings, so that the broker's order of bindings does not
    // matter.
    let keys = bindings.min(TOPIC_KEYS_MAX.into());
    (0..keys)
        .map(|key| ShortStr::truncated(&format!("perf.{}.event", key * bindings / keys)))
        .collect()
}

/// Deletes the run's queues and its exchange.
pub(super) async fn delete(control: &mut Connection, options: &Options) -> Result<()> {
    for queue in 0..options.queues {
        if options.dead_letters {
            control
                .call(&methods::queue_delete(options.publish_queue_name(queue)))
                .await?;
        }
        control
            .call(&methods::queue_delete(options.queue_name(queue)))
            .await?;
    }
    if options.exchange_type().is_some() {
        control
            .call(&methods::exchange_delete(options.exchange_name()))
            .await?;
    }
    Ok(())
}
