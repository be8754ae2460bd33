//! Handles the methods of the classes exchange and queue.

use warren_codec::amqp091::{Fault, Method, ShortStr, Table};
use warren_core::metadata::Destination;
use warren_core::name::{ExchangeName, QueueName};
use warren_proto::queue::Delete;

use super::client::Client;
use super::waiting::Reply;
use super::{Channel, direct_reply};
use warren_runtime::session::topology::{NewExchange, NewQueue, without_line_breaks};

impl Channel {
    pub(super) fn on_topology(&mut self, client: &mut Client, method: Method) -> Result<(), Fault> {
        match method {
            Method::ExchangeDeclare { exchange, passive: true, no_wait, .. } => {
                client.session.inspect_exchange(&exchange)?;
                if !no_wait {
                    client.reply(self.id.number, &Method::ExchangeDeclareOk {});
                }
            }
            Method::ExchangeDeclare { exchange, kind, durable, auto_delete, internal, no_wait, arguments, .. } => {
                let new =
                    NewExchange { name: &exchange, kind: &kind, durable, auto_delete, internal, arguments: &arguments };
                let progress = client.session.declare_exchange(self.id, &new)?;
                self.proceed(client, progress, Reply::with(Method::ExchangeDeclareOk {}, no_wait));
            }
            Method::ExchangeDelete { exchange, if_unused, no_wait } => {
                let progress = client.session.delete_exchange(self.id, &exchange, if_unused)?;
                self.proceed(client, progress, Reply::with(Method::ExchangeDeleteOk {}, no_wait));
            }
            Method::ExchangeBind { destination, source, routing_key, no_wait, arguments } => {
                let destination = exchange(&destination);
                let with = (&*routing_key, &arguments);
                let progress = client.session.bind(self.id, &source, destination, with, true)?;
                self.proceed(client, progress, Reply::with(Method::ExchangeBindOk {}, no_wait));
            }
            Method::ExchangeUnbind { destination, source, routing_key, no_wait, arguments } => {
                let destination = exchange(&destination);
                let with = (&*routing_key, &arguments);
                let progress = client.session.bind(self.id, &source, destination, with, false)?;
                self.proceed(client, progress, Reply::with(Method::ExchangeUnbindOk {}, no_wait));
            }
            Method::QueueBind { queue, exchange, routing_key, no_wait, arguments } => {
                let reply = Reply::with(Method::QueueBindOk {}, no_wait);
                self.bind_queue(client, &queue, &exchange, (&routing_key, &arguments), true, reply)?;
            }
            Method::QueueUnbind { queue, exchange, routing_key, arguments } => {
                let reply = Reply::Method(Method::QueueUnbindOk {});
                self.bind_queue(client, &queue, &exchange, (&routing_key, &arguments), false, reply)?;
            }
            Method::QueueDeclare { queue, passive: true, no_wait, .. } => {
                // In a passive declaration, an empty name does not stand for the last declared queue.
                let name = QueueName::from(&*without_line_breaks(&queue));
                let progress = match direct_reply::is_pseudo_queue(&name) {
                    true => client.session.inspect_requester(self.id, name)?,
                    false => client.session.inspect_queue(self.id, name, !no_wait)?,
                };
                self.proceed(client, progress, Reply::unless(no_wait));
            }
            Method::QueueDeclare { queue, durable, exclusive, auto_delete, no_wait, arguments, .. } => {
                let name = without_line_breaks(&queue);
                let new = NewQueue { name: &name, durable, exclusive, auto_delete, arguments: &arguments };
                let progress = match direct_reply::is_pseudo_queue(&name) {
                    true => client.session.inspect_requester(self.id, QueueName::from(&*name))?,
                    false => client.session.declare_queue(self.id, &new, !no_wait)?,
                };
                self.proceed(client, progress, Reply::unless(no_wait));
            }
            Method::QueuePurge { queue, no_wait } => {
                let queue = self.queue_name(&queue)?;
                let progress = client.session.purge(self.id, queue)?;
                self.proceed(client, progress, Reply::unless(no_wait));
            }
            Method::QueueDelete { queue, if_unused, if_empty, no_wait } => {
                let queue = self.queue_name(&without_line_breaks(&queue))?;
                let delete = Delete { if_unused, if_empty };
                let progress = client.session.delete_queue(self.id, &queue, delete)?;
                self.proceed(client, progress, Reply::unless(no_wait));
            }
            _ => {}
        }
        Ok(())
    }

    fn bind_queue(
        &mut self,
        client: &mut Client,
        queue: &ShortStr,
        source: &ShortStr,
        (routing_key, arguments): (&str, &Table),
        is_bound: bool,
        reply: Reply,
    ) -> Result<(), Fault> {
        let name = self.queue_name(&without_line_breaks(queue))?;
        // If both the queue name and the routing key are empty, the routing key is the name of the last declared queue.
        let has_key = !queue.is_empty() || !routing_key.is_empty();
        let with = (if has_key { routing_key } else { &*name }, arguments);
        let destination = Destination::Queue(name.clone());
        let progress = client.session.bind(self.id, source, destination, with, is_bound)?;
        self.proceed(client, progress, reply);
        Ok(())
    }
}

fn exchange(name: &str) -> Destination {
    Destination::Exchange(ExchangeName::from(&*without_line_breaks(name)))
}
