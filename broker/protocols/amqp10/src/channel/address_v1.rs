//! The addresses of RabbitMQ 3 (version 1), which an operator has to permit. A link to one may
//! create a queue.

use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Destination};
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};
use warren_session::session::topology::NewQueue;
use warren_session::session::{Need, Refusal, Request, Session};

use super::attach::Link;

pub(super) enum AddressV1 {
    /// `NAME` or `/queue/NAME`: declared if it is missing.
    Queue(String),
    /// `/amq/queue/NAME`.
    ExistingQueue(String),
    /// `/exchange/NAME`, `/exchange/NAME/KEY`, `/topic/KEY`, or `/queue` for the default exchange.
    /// Without a key, a target routes by each message's subject.
    Exchange(String, String),
}

impl AddressV1 {
    /// `None` also for all addresses of version 2. The only escape sequence is `%2F`.
    pub(super) fn parse(address: &str, is_source: bool) -> Option<Self> {
        let name = |text: &str| {
            Some(text.replace("%2F", "/")).filter(|name| (1..=LEN_MAX).contains(&name.len()))
        };
        Some(match address.splitn(5, '/').collect::<Vec<_>>()[..] {
            [queue] | ["", "queue", queue] => {
                Self::Queue(name(queue).filter(|name| !name.contains(['\r', '\n']))?)
            }
            ["", "amq", "queue", queue] => Self::ExistingQueue(name(queue)?),
            ["", "queue"] if !is_source => Self::Exchange(String::new(), String::new()),
            ["", "exchange", exchange] | ["", "exchange", exchange, ""] => {
                Self::Exchange(name(exchange)?, String::new())
            }
            ["", "exchange", exchange, key] => Self::Exchange(name(exchange)?, name(key)?),
            ["", "topic", key] => Self::Exchange("amq.topic".to_owned(), name(key)?),
            _ => return None,
        })
    }

    /// Starts the next declaration that the link needs, and returns whether there is one.
    pub(super) fn declare(
        &self,
        session: &mut Session,
        channel: ChannelId,
        link: &mut Link,
        is_source: bool,
        durable: bool,
    ) -> Result<bool, Refusal> {
        let mut arguments = Table::new();
        arguments.insert("x-queue-type", Value::LongStr("classic".into()));
        let new = NewQueue {
            name: "",
            durable: false,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
        };
        let no_arguments = Table::new();
        let request = match (self, &link.temporary) {
            _ if link.is_declared => return Ok(false),
            (Self::Queue(name), _) => {
                // As in RabbitMQ, an existing queue may have any settings, but needs this
                // permission too.
                session.check(Need::Queue(Access::Configure, name))?;
                if session.catalog().queue(session.vhost(), name).is_some() {
                    return Ok(false);
                }
                link.is_declared = true;
                // RabbitMQ makes this queue even where transient ones are denied.
                let durable = durable || !session.limits().queue_rules.transient_nonexclusive;
                Request::DeclareQueue {
                    new: NewQueue {
                        name,
                        durable,
                        ..new
                    },
                    is_counted: false,
                }
            }
            (Self::Exchange(..), None) if is_source => Request::DeclareQueue {
                new: NewQueue {
                    exclusive: true,
                    ..new
                },
                is_counted: false,
            },
            (Self::Exchange(exchange, key), Some(queue)) => {
                link.is_declared = true;
                let destination = Destination::Queue(queue.clone());
                Request::Bind {
                    source: exchange,
                    destination,
                    key,
                    arguments: &no_arguments,
                    is_bound: true,
                }
            }
            (Self::Exchange(..) | Self::ExistingQueue(_), _) => return Ok(false),
        };
        session.request(channel, request);
        Ok(true)
    }
}
