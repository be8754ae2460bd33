//! A session that has come from RabbitMQ, as queues with bindings.
//!
//! At its first CONNECT the bindings become subscriptions in the store. The session goes on
//! consuming the queues, with QoS 1 at most, and they are deleted with it.

use warren_machines::metadata::{Bind, Destination};
use warren_model::types::{Table, Value};

use super::Connection;
use super::job::{Progress, Stop};
use crate::codec::{Options, Qos};
use crate::wire::{self as mqtt, Filter, Hold, Subscription};

/// Reads a binding's arguments. RabbitMQ has none before version 5, where the queue's name has the
/// QoS.
fn filter_of(bind: &Bind) -> Filter {
    let arguments: Option<&Table> = bind
        .arguments
        .get("x-mqtt-subscription-opts")
        .and_then(Value::as_table);
    let flag = |name| {
        arguments
            .and_then(|options| options.get(name)?.as_bool())
            .unwrap_or_default()
    };
    let number = |name| u32::try_from(arguments?.get(name)?.as_i64()?).ok();
    let of_queue = if bind.destination.name().ends_with('0') {
        Qos::AtMostOnce
    } else {
        Qos::AtLeastOnce
    };
    let options = Options {
        qos: number("qos")
            .and_then(|level| Qos::from_level(level.try_into().ok()?))
            .unwrap_or(of_queue),
        no_local: flag("no-local"),
        retain_as_published: flag("retain-as-published"),
        // It is no new subscription.
        retain_handling: 2,
    };
    // The identifier is a variable byte integer.
    Subscription {
        options,
        id: number("id").filter(|id| *id < 1 << 28).unwrap_or(0),
    }
    .to_filter(&bind.routing_key)
}

impl Connection {
    /// The bindings of these queues to MQTT's exchange.
    pub(super) fn bindings<'a>(&mut self, holds: impl IntoIterator<Item = &'a Hold>) -> Vec<Bind> {
        let catalog = self.session.catalog();
        let mut found = Vec::new();
        for Hold { queue, .. } in holds {
            let queue = Destination::Queue(queue.as_str().into());
            let bindings = catalog.bindings_to(self.session.vhost(), &queue);
            found.extend(
                bindings
                    .filter(|it| *it.source == self.settings().exchange)
                    .map(|binding| binding.to_bind()),
            );
        }
        self.session.add_work(found.len());
        found
    }

    /// Turns the bindings of the session's own queues into subscriptions, and then removes them one
    /// by one.
    pub(super) fn adopt_bindings(
        &mut self,
        connected: &mut mqtt::Connected,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let mut bindings =
            self.bindings(connected.holds.iter().filter(|hold| hold.filter.is_empty()));
        if !progress.has_told_store && !bindings.is_empty() {
            let added = Vec::from_iter(bindings.iter().map(filter_of));
            let wanted = mqtt::Subscribe {
                exchange: self.settings().exchange.clone(),
                added,
                removed: Vec::new(),
            };
            self.ask_to_subscribe(self.store, wanted.clone(), progress)?;
            connected.subscriptions.extend(wanted.added);
            progress.has_told_store = true;
        }
        let Some(last) = bindings.pop() else {
            return Ok(());
        };
        // Each binding is a step of its own, which may have its requests.
        progress.requests = 0;
        Err(self.change_binding(last, false, progress))
    }
}
