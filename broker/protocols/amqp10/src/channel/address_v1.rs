//! The address format of RabbitMQ 3 (version 1), which an operator has to permit. Attaching a link
//! to such an address may create a queue.

use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Destination};
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};
use warren_session::session::topology::QueueDeclaration;
use warren_session::session::{Refusal, Request, RequiredPermission, Session};

use super::Progress;
use super::attach::Link;

/// What an address of version 1 names.
pub(super) enum AddressV1 {
    /// `NAME` or `/queue/NAME`: a queue that is declared if it is missing.
    Queue(String),
    /// `/amq/queue/NAME`: a queue that must exist.
    ExistingQueue(String),
    /// `/exchange/NAME`, `/exchange/NAME/KEY`, `/topic/KEY`, or `/queue` for the default exchange.
    /// With an empty key, a target routes by each message's subject.
    Exchange { exchange: String, key: String },
}

impl AddressV1 {
    /// Parses the address of a source or a target. Returns `None` if it is invalid, or of
    /// version 2.
    pub(super) fn parse(address: &str, is_source: bool) -> Option<Self> {
        let segments: Vec<&str> = address.splitn(5, '/').collect();
        let (exchange, key) = match segments[..] {
            [queue] | ["", "queue", queue] => {
                let name = decode_name(queue)?;
                if name.contains(['\r', '\n']) {
                    return None;
                }
                return Some(Self::Queue(name));
            }
            ["", "amq", "queue", queue] => return Some(Self::ExistingQueue(decode_name(queue)?)),
            ["", "queue"] if !is_source => (String::new(), String::new()),
            ["", "exchange", exchange] | ["", "exchange", exchange, ""] => {
                (decode_name(exchange)?, String::new())
            }
            ["", "exchange", exchange, key] => (decode_name(exchange)?, decode_name(key)?),
            ["", "topic", key] => ("amq.topic".to_owned(), decode_name(key)?),
            _ => return None,
        };
        Some(Self::Exchange { exchange, key })
    }

    /// Requests the next declaration that a link to this address needs, if there is one. A source
    /// that is an exchange needs two: a temporary queue, and then its binding.
    pub(super) fn request_next_declaration(
        &self,
        session: &mut Session,
        channel: ChannelId,
        link: &mut Link,
        is_source: bool,
        is_durable: bool,
    ) -> Result<Progress, Refusal> {
        if link.is_last_declaration_requested {
            return Ok(Progress::Done);
        }

        let mut arguments = Table::new();
        arguments.insert("x-queue-type", Value::LongStr("classic".into()));
        let classic_queue = QueueDeclaration {
            name: "",
            durable: false,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
        };
        let no_arguments = Table::new();

        let request = match (self, &link.temporary_queue) {
            (Self::Queue(name), _) => {
                // As in RabbitMQ, an existing queue is used whatever its settings are, but the user
                // still needs the permission to configure it.
                session.check_permission(RequiredPermission::Queue(Access::Configure, name))?;
                if session.catalog().queue(session.vhost(), name).is_some() {
                    return Ok(Progress::Done);
                }
                link.is_last_declaration_requested = true;
                // RabbitMQ creates this queue even if transient non-exclusive queues are forbidden.
                // In that case it is made durable here.
                let durable = is_durable || !session.limits().queue_rules.transient_nonexclusive;
                Request::DeclareQueue {
                    new: QueueDeclaration {
                        name,
                        durable,
                        ..classic_queue
                    },
                    wants_counts: false,
                }
            }
            (Self::Exchange { .. }, None) if is_source => Request::DeclareQueue {
                new: QueueDeclaration {
                    exclusive: true,
                    ..classic_queue
                },
                wants_counts: false,
            },
            (Self::Exchange { exchange, key }, Some(queue)) => {
                link.is_last_declaration_requested = true;
                Request::SetBinding {
                    source: exchange,
                    destination: Destination::Queue(queue.clone()),
                    key,
                    arguments: &no_arguments,
                    should_exist: true,
                }
            }
            (Self::Exchange { .. } | Self::ExistingQueue(_), _) => return Ok(Progress::Done),
        };
        session.start_request(channel, request);
        Ok(Progress::AwaitsAnswer)
    }
}

/// Decodes one segment of an address, whose only escape sequence is `%2F`. `None` if the name is
/// empty or too long.
fn decode_name(segment: &str) -> Option<String> {
    let name = segment.replace("%2F", "/");
    (1..=LEN_MAX).contains(&name.len()).then_some(name)
}
