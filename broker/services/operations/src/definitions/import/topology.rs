//! Plans the import of exchanges, queues and bindings.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use warren_machines::metadata::arguments::{
    argument_format_version, validate_deduplication_arguments,
};
use warren_machines::metadata::{
    Bind, Change, DeclareExchange, DeclareQueue, Destination, EVENT_EXCHANGE, Kind, Placement,
    Refusal, Resource, apply_default_queue_type, check_new_queue, place_hidden_queue,
    predeclared_exchange_kind, validate_exchange_arguments,
};
use warren_model::exchange;
use warren_model::types::{Table, Value};
use warren_proto::record::SessionId;
use warren_proto::version;

use super::{Checked, Entry, Importer, Phase, Purpose};

impl Importer<'_> {
    fn arguments(&self, entry: &Entry<'_>) -> Checked<Table> {
        if self.target.purpose != Purpose::Restore {
            return entry.arguments();
        }
        let encoded = BASE64_STANDARD
            .decode(entry.text("arguments")?)
            .map_err(|error| entry.error(error))?;
        Table::decode(&encoded.into()).map_err(|error| entry.error(error))
    }

    /// Tells the operator if a restore finds a queue or an exchange that differs from the backup's.
    fn note_difference(
        &mut self,
        entry: &Entry<'_>,
        resource: &Resource,
        known_type: &str,
        known_arguments: &Table,
    ) -> Checked<()> {
        if self.target.purpose != Purpose::Restore {
            return Ok(());
        }
        if entry.text("type")? != known_type || self.arguments(entry)? != *known_arguments {
            self.plan.note(format!(
                "{resource} exists with another type or other arguments, and keeps them"
            ));
        }
        Ok(())
    }

    pub(super) fn exchange(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let name = entry.name("name")?;
        let resource = Resource::exchange(&vhost, name);

        // The default exchange and the `amq.*` exchanges are predeclared in every vhost.
        if name.is_empty() || name.starts_with("amq.") {
            return Ok(());
        }
        if let Some(known) = self.catalog.exchange(&vhost, name) {
            let arguments = known.arguments.decode();
            return self.note_difference(entry, &resource, known.kind.name(), &arguments);
        }

        let type_name = entry.text("type")?;
        // Some exports include the exchanges that federation links declare for themselves.
        if type_name == "x-federation-upstream" && self.target.purpose != Purpose::Migration {
            self.plan
                .leave_out(resource, "its federation link declares it again");
            return Ok(());
        }
        let Ok(kind) = type_name.parse::<exchange::Kind>() else {
            return Err(entry.error(format!("unknown exchange type '{type_name}'")));
        };

        let mut arguments = self.arguments(entry)?;
        // The broker that has exported the document has ignored such arguments.
        while let Err(Refusal::InvalidArgument { key, term, .. }) =
            validate_deduplication_arguments(kind, name, &vhost, &arguments)
        {
            arguments.remove(key.as_str());
            self.plan
                .leave_out(format!("argument {key} of {resource}"), term);
        }
        validate_exchange_arguments(name, &vhost, &arguments)
            .map_err(|refusal| entry.error(refusal))?;
        exchange::validate_arguments(kind, &arguments).map_err(|error| entry.error(error))?;

        let routing_kind = kind.routing_kind(&arguments);
        let target = self.target;
        let hidden_queue = kind.stores_messages().then(|| {
            place_hidden_queue(
                self.catalog,
                target.home.node,
                &target.members,
                &target.lagging,
                target.group_size,
            )
        });
        let change = Change::DeclareExchange(DeclareExchange {
            delays: hidden_queue,
            vhost: vhost.as_str().into(),
            name: name.into(),
            kind: type_name.to_owned(),
            durable: entry.is_durable()?,
            auto_delete: entry.flag("auto_delete")?,
            internal: entry.flag("internal")?,
            arguments,
        });
        self.plan.ensure(Phase::Exchanges, entry.label(), change);
        self.new_exchanges
            .insert((vhost, name.to_owned()), routing_kind);
        Ok(())
    }

    pub(super) fn queue(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let name = entry.name("name")?;
        let resource = Resource::queue(&vhost, name);

        if let Some(known) = self.catalog.queue(&vhost, name) {
            let arguments = known.arguments.decode();
            return self.note_difference(entry, &resource, known.kind.name(), &arguments);
        }
        if self.is_queue_planned(&vhost, name) {
            return Ok(());
        }
        let is_reserved = name.starts_with("amq.") && self.target.purpose != Purpose::Migration;
        if name.is_empty() || is_reserved {
            self.plan
                .leave_out(resource, "only the broker gives such names");
            return Ok(());
        }

        let mut declare = self.read_queue(entry, &vhost, name)?;
        match self.check_queue(&mut declare) {
            Ok(()) => {}
            // RabbitMQ too skips a queue with an invalid property or size, and continues.
            Err(refusal @ (Refusal::InvalidProperty { .. } | Refusal::InvalidStreamSize(_))) => {
                self.plan.leave_out(resource, refusal);
                return Ok(());
            }
            Err(refusal) => return Err(entry.error(refusal)),
        }
        if let Err(reason) = self.target.rules.queues.check_queue_allowed(&declare) {
            self.plan.leave_out(resource, reason);
            return Ok(());
        }

        if !declare.is_transient() {
            let target = self.target;
            declare.placement = self.placer.place_queue(
                target.home.node,
                &target.members,
                target.group_size,
                &declare,
            );
        }
        let change = Change::DeclareQueue(declare);
        self.plan.ensure(Phase::Queues, entry.label(), change);
        let planned = self.new_queues.entry(vhost).or_default();
        planned.insert(name.to_owned());
        Ok(())
    }

    fn is_queue_planned(&self, vhost: &str, name: &str) -> bool {
        let planned = self.new_queues.get(vhost);
        planned.is_some_and(|names| names.contains(name))
    }

    /// The declaration of a queue, which is neither validated nor placed yet.
    fn read_queue(&self, entry: &Entry<'_>, vhost: &str, name: &str) -> Checked<DeclareQueue> {
        let mut declare = DeclareQueue {
            vhost: vhost.into(),
            name: name.into(),
            durable: entry.is_durable()?,
            auto_delete: entry.flag("auto_delete")?,
            exclusive_owner: None,
            arguments: self.arguments(entry)?,
            placement: Placement::Transient {
                home: self.target.home,
            },
        };

        // RabbitMQ reads `undefined` as no type.
        if let Some(Value::LongStr(kind)) = declare.arguments.get("x-queue-type")
            && kind == "undefined"
        {
            declare.arguments.remove("x-queue-type");
        }

        // The field `type` is ignored: RabbitMQ exports it next to `x-queue-type`, which decides. A
        // restored or migrated queue without that argument was classic, whatever the defaults are
        // now.
        if self.target.purpose == Purpose::Import {
            let vhost_default = self.vhosts.get(vhost).map_or("", String::as_str);
            apply_default_queue_type(vhost_default, self.target.default_queue_type, &mut declare);
        }
        Ok(declare)
    }

    /// Validates a new queue, and removes the invalid arguments that its source may have accepted.
    fn check_queue(&mut self, declare: &mut DeclareQueue) -> Result<(), Refusal> {
        while let Err(refusal) = check_new_queue(declare) {
            let DroppedArgument { key, reason } = DroppedArgument::for_refusal(refusal)?;
            declare.arguments.remove(key.as_str());
            let queue = Resource::queue(&declare.vhost, &declare.name);
            self.plan
                .leave_out(format!("argument {key} of {queue}"), reason);
        }
        Ok(())
    }

    pub(super) fn binding(&mut self, entry: &Entry<'_>) -> Checked<()> {
        // RabbitMQ 3 finds no exchange for such a binding, and goes on.
        if self.target.vhost.is_none() && !entry.has("vhost") {
            self.plan
                .leave_out(entry.label(), "it names no virtual host");
            return Ok(());
        }

        let vhost = self.known_vhost(entry)?;
        let source = entry.name("source")?;
        let destination = entry.name("destination")?;
        // Every queue is bound to the default exchange implicitly.
        if source.is_empty() {
            return Ok(());
        }
        let routing_key = if entry.has("routing_key") {
            entry.name("routing_key")?
        } else {
            ""
        };
        if source == EVENT_EXCHANGE {
            self.prepare_event_exchange(entry, &vhost, destination);
        }

        let destination = match entry.text_or("destination_type", "queue")? {
            "queue" => Destination::Queue(destination.into()),
            "exchange" if destination.is_empty() => {
                self.plan
                    .leave_out(entry.label(), "the default exchange cannot be bound");
                return Ok(());
            }
            "exchange" => Destination::Exchange(destination.into()),
            other => {
                let reason = format!("destination_type must be queue or exchange, not '{other}'");
                return Err(entry.error(reason));
            }
        };

        // RabbitMQ's exports omit exclusive queues and internal exchanges, but include their
        // bindings.
        if let Some(missing) = self.missing_destination(&vhost, &destination) {
            self.count_dangling_binding(&missing);
            return Ok(());
        }
        let Some(routing_kind) = self.routing_kind(&vhost, source) else {
            self.count_dangling_binding(&Resource::exchange(&vhost, source));
            return Ok(());
        };

        let arguments = self.arguments(entry)?;
        exchange::validate_binding(routing_kind, routing_key, &arguments)
            .map_err(|error| entry.error(error.0))?;
        let bind = Bind {
            vhost: vhost.as_str().into(),
            source: source.into(),
            destination,
            routing_key: routing_key.into(),
            arguments,
            session: SessionId::SYSTEM,
        };
        let exists = matches!(self.catalog.check_bind(&bind), Ok(Some(_)));
        if !exists {
            let change = Change::Bind(bind);
            self.plan.require(Phase::Bindings, entry.label(), change);
        }
        Ok(())
    }

    /// Declares the event exchange for a binding to `destination`. The exchange may be missing,
    /// because the import may be what creates its vhost.
    fn prepare_event_exchange(&mut self, entry: &Entry<'_>, vhost: &str, destination: &str) {
        if self.target.event_vhost.as_deref() != Some(vhost) {
            let exchange = Resource::exchange(vhost, EVENT_EXCHANGE);
            self.plan.note(format!(
                "'{destination}' gets nothing from {exchange}: see events.enabled and events.vhost"
            ));
        }

        let key = (vhost.to_owned(), EVENT_EXCHANGE.to_owned());
        if self.catalog.format_version() < version::EVENT_EXCHANGE
            || self.catalog.exchange(vhost, EVENT_EXCHANGE).is_some()
            || self.new_exchanges.contains_key(&key)
        {
            return;
        }
        self.new_exchanges.insert(key, exchange::Kind::Topic);
        let change = Change::DeclareEventExchange {
            vhost: vhost.into(),
        };
        self.plan.ensure(Phase::Exchanges, entry.label(), change);
    }

    /// How an exchange routes; `None` if it neither exists nor is planned.
    fn routing_kind(&self, vhost: &str, name: &str) -> Option<exchange::Kind> {
        if let Some(known) = self.catalog.exchange(vhost, name) {
            return Some(known.kind.routing_kind(&known.arguments.decode()));
        }
        let planned = self.new_exchanges.get(&(vhost.to_owned(), name.to_owned()));
        planned.copied().or_else(|| predeclared_exchange_kind(name))
    }

    /// The destination of a binding, if it neither exists nor is planned.
    fn missing_destination(&self, vhost: &str, destination: &Destination) -> Option<Resource> {
        match destination {
            Destination::Queue(name) => {
                let is_there =
                    self.catalog.queue(vhost, name).is_some() || self.is_queue_planned(vhost, name);
                (!is_there).then(|| Resource::queue(vhost, name))
            }
            Destination::Exchange(name) => {
                let is_there = self.routing_kind(vhost, name).is_some();
                (!is_there).then(|| Resource::exchange(vhost, name))
            }
        }
    }

    fn count_dangling_binding(&mut self, missing: &Resource) {
        let count = self.dangling_bindings.entry(missing.to_string());
        *count.or_default() += 1;
    }
}

/// An invalid argument of a queue that an import leaves out.
struct DroppedArgument {
    key: String,
    reason: String,
}

impl DroppedArgument {
    /// The argument to leave out, if the document's source may have accepted it. Older versions of
    /// RabbitMQ accept any argument for a classic queue. A source also ignores those of a plugin
    /// that it lacks, and those that are newer than Warren's first release.
    ///
    /// Any other refusal is returned as the error.
    fn for_refusal(refusal: Refusal) -> Result<Self, Refusal> {
        match refusal {
            Refusal::UnsupportedArgument { key, kind, .. }
                if kind == Kind::Classic || is_newer_argument(&key) =>
            {
                Ok(Self::unsupported(key, kind))
            }
            Refusal::InvalidArgument { key, .. } if key == "x-queue-version" => {
                Ok(Self::unsupported(key, Kind::Classic))
            }
            Refusal::InvalidArgument { key, .. } if key == "x-message-deduplication" => {
                let reason = "it must be true or false".to_owned();
                Ok(Self { key, reason })
            }
            Refusal::InvalidArgument { key, term, .. } if is_newer_argument(&key) => {
                Ok(Self { key, reason: term })
            }
            other => Err(other),
        }
    }

    fn unsupported(key: String, kind: Kind) -> Self {
        let reason = format!("{} queues do not support it", kind.name());
        Self { key, reason }
    }
}

fn is_newer_argument(key: &str) -> bool {
    argument_format_version(key) > version::OLDEST_SUPPORTED
}
