//! Common methods with their usual arguments, and common sequences of them.

use super::Client;
use super::method::*;
use super::wire::{Properties, Table};

pub fn durable(queue: &str) -> QueueDeclare {
    QueueDeclare {
        queue: queue.into(),
        durable: true,
        ..Default::default()
    }
}

/// Builds the declaration of a durable queue of type `kind`, with additional arguments.
pub fn with(queue: &str, kind: &str, arguments: Table) -> QueueDeclare {
    let mut all = Table::from([("x-queue-type", kind)]);
    all.0.extend(arguments.0);
    QueueDeclare {
        arguments: all,
        ..durable(queue)
    }
}

pub fn exclusive(queue: &str) -> QueueDeclare {
    QueueDeclare {
        queue: queue.into(),
        exclusive: true,
        ..Default::default()
    }
}

pub fn passive(queue: &str) -> QueueDeclare {
    QueueDeclare {
        queue: queue.into(),
        passive: true,
        ..Default::default()
    }
}

pub fn quorum(queue: &str) -> QueueDeclare {
    QueueDeclare {
        arguments: Table::from([("x-queue-type", "quorum")]),
        ..durable(queue)
    }
}

pub fn exchange(name: &str, kind: &str) -> ExchangeDeclare {
    ExchangeDeclare {
        exchange: name.into(),
        kind: kind.into(),
        durable: true,
        ..Default::default()
    }
}

pub fn bind(queue: &str, exchange: &str, routing_key: &str) -> QueueBind {
    QueueBind {
        queue: queue.into(),
        exchange: exchange.into(),
        routing_key: routing_key.into(),
        ..Default::default()
    }
}

pub fn unbind(queue: &str, exchange: &str, routing_key: &str) -> QueueUnbind {
    QueueUnbind {
        queue: queue.into(),
        exchange: exchange.into(),
        routing_key: routing_key.into(),
        ..Default::default()
    }
}

pub fn delete(queue: &str) -> QueueDelete {
    QueueDelete {
        queue: queue.into(),
        ..Default::default()
    }
}

pub fn consume(queue: &str, tag: &str) -> BasicConsume {
    BasicConsume {
        queue: queue.into(),
        consumer_tag: tag.into(),
        ..Default::default()
    }
}

pub fn prefetch(count: u16) -> BasicQos {
    BasicQos {
        prefetch_count: count,
        ..Default::default()
    }
}

pub fn ack(delivery_tag: u64) -> BasicAck {
    BasicAck {
        delivery_tag,
        multiple: false,
    }
}

/// Publishes persistent messages straight to a queue and waits until the broker has them all.
#[track_caller]
pub fn fill(client: &mut Client, queue: &str, bodies: &[&str]) {
    let channel = client.channel();
    client.confirm(channel);
    for body in bodies {
        client.publish(
            channel,
            "",
            queue,
            &Properties::persistent(),
            body.as_bytes(),
        );
    }
    client.confirmed(channel);
    client.call(
        channel,
        &ChannelClose {
            code: 200,
            ..Default::default()
        },
    );
}

/// Ready messages and consumers of a queue.
#[track_caller]
pub fn counts(client: &mut Client, channel: u16, queue: &str) -> (u32, u32) {
    let answer = client.call(channel, &passive(queue));
    (answer.messages, answer.consumers)
}

/// Waits until a queue has the given number of ready messages.
#[track_caller]
pub fn until_ready(client: &mut Client, channel: u16, queue: &str, messages: u32) {
    let mut last = 0;
    client.until(&format!("{messages} ready messages in {queue}"), |client| {
        last = counts(client, channel, queue).0;
        (last == messages).then_some(())
    });
}

/// Takes every ready message, in order, acknowledging all.
#[track_caller]
pub fn drain(client: &mut Client, channel: u16, queue: &str) -> Vec<String> {
    std::iter::from_fn(|| client.get(channel, queue, true))
        .map(|(delivery, _)| delivery.text())
        .collect()
}
