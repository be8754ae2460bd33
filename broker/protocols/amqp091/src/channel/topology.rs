//! Translates the methods of the classes exchange and queue.

use warren_codec::amqp091::{Fault, Method, ReplyCode};
use warren_directory::direct_reply::{QUEUE, is_reply_name};
use warren_machines::metadata::Destination;
use warren_model::name::QueueName;
use warren_proto::queue::Delete;
use warren_session::session::Request;
use warren_session::session::topology::{NewExchange, NewQueue, without_line_breaks};

use super::Channel;
use super::client::Client;
use super::waiting::Reply;

impl Channel {
    pub(super) fn on_topology(
        &mut self,
        client: &mut Client,
        method: &Method,
    ) -> Result<(), Fault> {
        let name: QueueName;
        let (request, reply) = match *method {
            Method::ExchangeDeclare {
                ref exchange,
                ref kind,
                passive,
                durable,
                auto_delete,
                internal,
                no_wait,
                ref arguments,
            } => {
                let new = NewExchange {
                    name: exchange,
                    kind,
                    durable,
                    auto_delete,
                    internal,
                    arguments,
                };
                let request = if passive {
                    Request::InspectExchange(exchange)
                } else {
                    Request::DeclareExchange(new)
                };
                (request, Reply::with(Method::ExchangeDeclareOk {}, no_wait))
            }
            Method::ExchangeDelete {
                exchange: ref name,
                if_unused,
                no_wait,
            } => (
                Request::DeleteExchange { name, if_unused },
                Reply::with(Method::ExchangeDeleteOk {}, no_wait),
            ),
            Method::ExchangeBind {
                ref destination,
                ref source,
                routing_key: ref key,
                no_wait,
                ref arguments,
            }
            | Method::ExchangeUnbind {
                ref destination,
                ref source,
                routing_key: ref key,
                no_wait,
                ref arguments,
            } => {
                let is_bound = matches!(method, Method::ExchangeBind { .. });
                let reply = if is_bound {
                    Method::ExchangeBindOk {}
                } else {
                    Method::ExchangeUnbindOk {}
                };
                let destination =
                    Destination::Exchange((&*without_line_breaks(destination)).into());
                (
                    Request::Bind {
                        source,
                        destination,
                        key,
                        arguments,
                        is_bound,
                    },
                    Reply::with(reply, no_wait),
                )
            }
            Method::QueueBind {
                ref queue,
                exchange: ref source,
                ref routing_key,
                ref arguments,
                ..
            }
            | Method::QueueUnbind {
                ref queue,
                exchange: ref source,
                ref routing_key,
                ref arguments,
            } => {
                name = self.queue_name(&without_line_breaks(queue))?;
                // If both the queue name and the routing key are empty, the key is the name of the
                // last declared queue.
                let key = if queue.is_empty() && routing_key.is_empty() {
                    &*name
                } else {
                    routing_key.as_str()
                };
                let (is_bound, reply) = match *method {
                    Method::QueueBind { no_wait, .. } => {
                        (true, Reply::with(Method::QueueBindOk {}, no_wait))
                    }
                    _ => (false, Reply::Method(Method::QueueUnbindOk {})),
                };
                let destination = Destination::Queue(name.clone());
                (
                    Request::Bind {
                        source,
                        destination,
                        key,
                        arguments,
                        is_bound,
                    },
                    reply,
                )
            }
            Method::QueueDeclare {
                ref queue,
                passive,
                durable,
                exclusive,
                auto_delete,
                no_wait,
                ref arguments,
            } => {
                // In a passive declaration, an empty name does not stand for the last declared
                // queue.
                name = QueueName::from(&*without_line_breaks(queue));
                let new = NewQueue {
                    name: &name,
                    durable,
                    exclusive,
                    auto_delete,
                    arguments,
                };
                // The names of direct reply-to belong to no real queue.
                match passive || *name == *QUEUE || is_reply_name(&name) {
                    true => (
                        Request::InspectQueue {
                            name: &name,
                            is_counted: !no_wait,
                        },
                        Reply::unless(no_wait),
                    ),
                    false => (
                        Request::DeclareQueue {
                            new,
                            is_counted: !no_wait,
                        },
                        Reply::unless(no_wait),
                    ),
                }
            }
            Method::QueuePurge { ref queue, no_wait } => {
                name = self.queue_name(queue)?;
                (Request::Purge(&name), Reply::unless(no_wait))
            }
            Method::QueueDelete {
                ref queue,
                if_unused,
                if_empty,
                no_wait,
            } => {
                name = self.queue_name(&without_line_breaks(queue))?;
                (
                    Request::DeleteQueue(
                        &name,
                        Delete {
                            if_unused,
                            if_empty,
                            ..Delete::default()
                        },
                    ),
                    Reply::unless(no_wait),
                )
            }
            _ => {
                return Err(Fault::new(
                    ReplyCode::CommandInvalid,
                    "unimplemented method",
                ));
            }
        };
        self.ask(client, request, reply);
        Ok(())
    }
}
