//! An MQTT session that was imported from RabbitMQ, where it consists of queues with bindings.
//!
//! At its first CONNECT the bindings become subscriptions in the store. The session goes on
//! consuming the queues, with QoS 1 at most, and they are deleted with it.

use warren_machines::metadata::{Bind, Destination};
use warren_model::types::{Table, Value};

use super::Connection;
use super::pending_packet::{Interruption, StepProgress};
use super::subscribe::BindingChange;
use crate::codec::{Qos, SubscriptionOptions};
use crate::wire::{self as mqtt, Filter, Hold, Subscription};

/// A Subscription Identifier is a variable byte integer, so it is below this.
const SUBSCRIPTION_ID_END: u32 = 1 << 28;

/// The subscription that a binding of RabbitMQ stands for. Before version 5 the binding has no
/// arguments, and the queue's name has the QoS.
fn filter_from_binding(bind: &Bind) -> Filter {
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
    let queue_qos = if bind.destination.name().ends_with('0') {
        Qos::AtMostOnce
    } else {
        Qos::AtLeastOnce
    };
    let options = SubscriptionOptions {
        qos: number("qos")
            .and_then(|level| Qos::from_level(level.try_into().ok()?))
            .unwrap_or(queue_qos),
        no_local: flag("no-local"),
        retain_as_published: flag("retain-as-published"),
        // The subscription is not new, so it gets no retained messages.
        retain_handling: SubscriptionOptions::SEND_RETAINED_NEVER,
    };
    let id = number("id")
        .filter(|id| *id < SUBSCRIPTION_ID_END)
        .unwrap_or(0);
    Subscription { options, id }.to_filter(&bind.routing_key)
}

impl Connection {
    /// The bindings of these queues to MQTT's exchange.
    pub(super) fn mqtt_bindings_of_queues<'a>(
        &mut self,
        holds: impl IntoIterator<Item = &'a Hold>,
    ) -> Vec<Bind> {
        let catalog = self.session.catalog();
        let mut found = Vec::new();
        for Hold { queue, .. } in holds {
            let queue = Destination::Queue(queue.as_str().into());
            for binding in catalog.bindings_to(self.session.vhost(), &queue) {
                if *binding.source == self.settings().exchange {
                    found.push(binding.to_bind_request());
                }
            }
        }
        self.session.add_work_steps(found.len());
        found
    }

    /// Turns the bindings of the session's imported queues into subscriptions in the store, and
    /// then removes the bindings one by one.
    pub(super) fn migrate_imported_bindings(
        &mut self,
        connected: &mut mqtt::Connected,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        let imported = connected.holds.iter().filter(|hold| hold.filter.is_empty());
        let mut bindings = self.mqtt_bindings_of_queues(imported);
        if !progress.has_stored_imported_subscriptions && !bindings.is_empty() {
            let added = bindings.iter().map(filter_from_binding).collect();
            let wanted = mqtt::Subscribe {
                exchange: self.settings().exchange.clone(),
                added,
                removed: Vec::new(),
            };
            self.send_subscribe_request(self.store_group, wanted.clone(), progress)?;
            connected.subscriptions.extend(wanted.added);
            progress.has_stored_imported_subscriptions = true;
        }
        let Some(last) = bindings.pop() else {
            return Ok(());
        };
        // The limit on the number of requests applies to each binding separately.
        progress.request_count = 0;
        Err(self.change_binding(last, BindingChange::Unbind, progress))
    }
}
