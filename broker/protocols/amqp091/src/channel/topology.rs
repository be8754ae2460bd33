//! Translates the methods of the classes exchange and queue.

use warren_codec::amqp091::{Exception, Method, ReplyCode, Table};
use warren_directory::direct_reply::{REPLY_TO_QUEUE, is_reply_name};
use warren_machines::metadata::Destination;
use warren_model::name::QueueName;
use warren_proto::queue::Delete;
use warren_session::session::Request;
use warren_session::session::topology::{
    ExchangeDeclaration, QueueDeclaration, without_line_breaks,
};

use super::Channel;
use super::client::ConnectionContext;
use super::waiting::PendingReply;

/// The arguments that the methods to bind and to unbind have in common.
struct BindArguments<'a> {
    /// The name of the source exchange.
    source: &'a str,
    /// The name of the destination queue or exchange, as the client has sent it.
    destination: &'a str,
    routing_key: &'a str,
    arguments: &'a Table,
    /// Whether the binding is added. Otherwise it is removed.
    should_exist: bool,
}

impl Channel {
    /// Makes the request for a method that declares, deletes, binds or purges. Any other method is
    /// an exception.
    pub(super) fn on_topology_method(
        &mut self,
        client: &mut ConnectionContext,
        method: &Method,
    ) -> Result<(), Exception> {
        match method {
            Method::ExchangeDeclare {
                exchange,
                kind,
                passive,
                durable,
                auto_delete,
                internal,
                no_wait,
                arguments,
            } => {
                let request = if *passive {
                    Request::InspectExchange(exchange)
                } else {
                    Request::DeclareExchange(ExchangeDeclaration {
                        name: exchange,
                        kind,
                        durable: *durable,
                        auto_delete: *auto_delete,
                        internal: *internal,
                        arguments,
                    })
                };
                let reply =
                    PendingReply::method_unless_no_wait(*no_wait, Method::ExchangeDeclareOk {});
                self.start_request(client, request, reply);
            }
            Method::ExchangeDelete {
                exchange,
                if_unused,
                no_wait,
            } => {
                let request = Request::DeleteExchange {
                    name: exchange,
                    if_unused: *if_unused,
                };
                let reply =
                    PendingReply::method_unless_no_wait(*no_wait, Method::ExchangeDeleteOk {});
                self.start_request(client, request, reply);
            }
            Method::ExchangeBind {
                destination,
                source,
                routing_key,
                no_wait,
                arguments,
            } => {
                let bind = BindArguments {
                    source,
                    destination,
                    routing_key,
                    arguments,
                    should_exist: true,
                };
                let reply =
                    PendingReply::method_unless_no_wait(*no_wait, Method::ExchangeBindOk {});
                self.change_exchange_binding(client, &bind, reply);
            }
            Method::ExchangeUnbind {
                destination,
                source,
                routing_key,
                no_wait,
                arguments,
            } => {
                let unbind = BindArguments {
                    source,
                    destination,
                    routing_key,
                    arguments,
                    should_exist: false,
                };
                let reply =
                    PendingReply::method_unless_no_wait(*no_wait, Method::ExchangeUnbindOk {});
                self.change_exchange_binding(client, &unbind, reply);
            }
            Method::QueueBind {
                queue,
                exchange,
                routing_key,
                no_wait,
                arguments,
            } => {
                let bind = BindArguments {
                    source: exchange,
                    destination: queue,
                    routing_key,
                    arguments,
                    should_exist: true,
                };
                let reply = PendingReply::method_unless_no_wait(*no_wait, Method::QueueBindOk {});
                self.change_queue_binding(client, &bind, reply)?;
            }
            Method::QueueUnbind {
                queue,
                exchange,
                routing_key,
                arguments,
            } => {
                let unbind = BindArguments {
                    source: exchange,
                    destination: queue,
                    routing_key,
                    arguments,
                    should_exist: false,
                };
                let reply = PendingReply::Method(Method::QueueUnbindOk {});
                self.change_queue_binding(client, &unbind, reply)?;
            }
            Method::QueueDeclare {
                queue,
                passive,
                durable,
                exclusive,
                auto_delete,
                no_wait,
                arguments,
            } => {
                // Even in a passive declaration, an empty name does not stand for the last declared
                // queue.
                let name = QueueName::from(&*without_line_breaks(queue));
                let wants_counts = !no_wait;
                // The names of direct reply-to belong to no real queue.
                let request = if *passive || *name == *REPLY_TO_QUEUE || is_reply_name(&name) {
                    Request::InspectQueue {
                        name: &name,
                        wants_counts,
                    }
                } else {
                    let new = QueueDeclaration {
                        name: &name,
                        durable: *durable,
                        exclusive: *exclusive,
                        auto_delete: *auto_delete,
                        arguments,
                    };
                    Request::DeclareQueue { new, wants_counts }
                };
                self.start_request(
                    client,
                    request,
                    PendingReply::from_answer_unless_no_wait(*no_wait),
                );
            }
            Method::QueuePurge { queue, no_wait } => {
                let name = self.resolve_queue_name(queue)?;
                let reply = PendingReply::from_answer_unless_no_wait(*no_wait);
                self.start_request(client, Request::Purge(&name), reply);
            }
            Method::QueueDelete {
                queue,
                if_unused,
                if_empty,
                no_wait,
            } => {
                let name = self.resolve_queue_name(&without_line_breaks(queue))?;
                let conditions = Delete {
                    if_unused: *if_unused,
                    if_empty: *if_empty,
                    ..Delete::default()
                };
                let reply = PendingReply::from_answer_unless_no_wait(*no_wait);
                self.start_request(client, Request::DeleteQueue(&name, conditions), reply);
            }
            _ => {
                let text = "unimplemented method";
                return Err(Exception::new(ReplyCode::CommandInvalid, text));
            }
        }
        Ok(())
    }

    /// Asks the session to add or remove a binding whose destination is an exchange.
    fn change_exchange_binding(
        &mut self,
        client: &mut ConnectionContext,
        bind: &BindArguments<'_>,
        reply: PendingReply,
    ) {
        let exchange = without_line_breaks(bind.destination);
        let request = Request::SetBinding {
            source: bind.source,
            destination: Destination::Exchange((&*exchange).into()),
            key: bind.routing_key,
            arguments: bind.arguments,
            should_exist: bind.should_exist,
        };
        self.start_request(client, request, reply);
    }

    /// Asks the session to add or remove a binding whose destination is a queue.
    fn change_queue_binding(
        &mut self,
        client: &mut ConnectionContext,
        bind: &BindArguments<'_>,
        reply: PendingReply,
    ) -> Result<(), Exception> {
        let queue = self.resolve_queue_name(&without_line_breaks(bind.destination))?;
        // If both the queue name and the routing key are empty, the key is the name of the last
        // declared queue.
        let key = if bind.destination.is_empty() && bind.routing_key.is_empty() {
            &*queue
        } else {
            bind.routing_key
        };

        let request = Request::SetBinding {
            source: bind.source,
            destination: Destination::Queue(queue.clone()),
            key,
            arguments: bind.arguments,
            should_exist: bind.should_exist,
        };
        self.start_request(client, request, reply);
        Ok(())
    }
}
