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
use warren_proto::version;

use super::{Checked, Entry, FLAG, Importer, Phase, Purpose, Target};

impl Importer<'_> {
    fn arguments(&self, entry: &Entry<'_>) -> Checked<Table> {
        if self.target.purpose != Purpose::Restore {
            return entry.table();
        }
        let encoded = BASE64_STANDARD.decode(entry.text("arguments")?);
        Table::decode(&encoded.or_else(|error| entry.fault(error))?.into())
            .or_else(|error| entry.fault(error))
    }

    /// Tells the operator if a restore finds something in place that differs from the backup's.
    fn note_difference(
        &mut self,
        entry: &Entry<'_>,
        resource: &Resource,
        kind: &str,
        arguments: &Table,
    ) -> Checked<()> {
        if self.target.purpose == Purpose::Restore
            && (entry.text("type")? != kind || self.arguments(entry)? != *arguments)
        {
            self.note(format!(
                "{resource} exists with another type or other arguments, and keeps them"
            ));
        }
        Ok(())
    }

    pub(super) fn exchange(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let name = entry.name("name")?;
        // Skip existing exchanges. The default exchange and the `amq.*` exchanges are predeclared
        // in every vhost.
        if name.is_empty() || name.starts_with("amq.") {
            return Ok(());
        }
        let resource = Resource::exchange(&vhost, name);
        if let Some(known) = self.catalog.exchange(&vhost, name) {
            return self.note_difference(
                entry,
                &resource,
                known.kind.name(),
                &known.arguments.decode(),
            );
        }
        let kind = entry.text("type")?;
        // Skip the exchanges that federation links declare for themselves, which some exports
        // include.
        if kind == "x-federation-upstream" && self.target.purpose != Purpose::Migration {
            return self.leave_out(resource, "its federation link declares it again");
        }
        let Ok(parsed) = kind.parse::<exchange::Kind>() else {
            return entry.fault(format_args!("unknown exchange type '{kind}'"));
        };
        let mut arguments = self.arguments(entry)?;
        // The source has ignored such a value.
        while let Err(Refusal::InvalidArgument { key, term, .. }) =
            validate_deduplication_arguments(parsed, name, &vhost, &arguments)
        {
            arguments.remove(key.as_str());
            self.note(format!("argument {key} of {resource} left out: {term}"));
        }
        validate_exchange_arguments(name, &vhost, &arguments)
            .or_else(|refusal| entry.fault(refusal))?;
        exchange::validate_arguments(parsed, &arguments).or_else(|error| entry.fault(error))?;
        let matching = parsed.routing_kind(&arguments);
        let Target {
            home,
            members,
            lagging,
            group_size,
            ..
        } = *self.target;
        let declare = DeclareExchange {
            delays: parsed
                .stores_messages()
                .then(|| place_hidden_queue(self.catalog, home.node, members, lagging, group_size)),
            vhost: vhost.as_str().into(),
            name: name.into(),
            kind: kind.to_owned(),
            durable: entry.is_durable()?,
            auto_delete: entry.read("auto_delete", FLAG)?,
            internal: entry.read("internal", FLAG)?,
            arguments,
        };
        self.exchanges.insert((vhost, name.to_owned()), matching);
        self.phase(
            Phase::Exchanges,
            entry,
            Change::DeclareExchange(declare),
            true,
        );
        Ok(())
    }

    pub(super) fn queue(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let vhost = self.known_vhost(entry)?;
        let name = entry.name("name")?;
        let key = (vhost.clone(), name.to_owned());
        let resource = Resource::queue(&vhost, name);
        if let Some(known) = self.catalog.queue(&vhost, name) {
            return self.note_difference(
                entry,
                &resource,
                known.kind.name(),
                &known.arguments.decode(),
            );
        }
        if self.queues.contains(&key) {
            return Ok(());
        }
        if name.is_empty()
            || (name.starts_with("amq.") && self.target.purpose != Purpose::Migration)
        {
            return self.leave_out(resource, "only the broker gives such names");
        }
        let mut declare = DeclareQueue {
            vhost: vhost.as_str().into(),
            name: name.into(),
            durable: entry.is_durable()?,
            auto_delete: entry.read("auto_delete", FLAG)?,
            exclusive_owner: None,
            arguments: self.arguments(entry)?,
            placement: Placement::Transient {
                home: self.target.home,
            },
        };
        // RabbitMQ reads `undefined` as no type.
        if matches!(declare.arguments.get("x-queue-type"), Some(Value::LongStr(kind)) if kind == "undefined")
        {
            declare.arguments.remove("x-queue-type");
        }
        // The field `type` is ignored: RabbitMQ exports it next to `x-queue-type`, which decides. A
        // restored or migrated queue without that argument was classic, whatever the defaults are
        // now.
        if self.target.purpose == Purpose::Import {
            let default = self.vhosts.get(&vhost).map_or("", String::as_str);
            apply_default_queue_type(default, self.target.default_queue_type, &mut declare);
        }
        match self.check_queue(&mut declare) {
            Ok(()) => {}
            // Skip a queue with an invalid property or size and continue, as RabbitMQ does.
            Err(refusal @ (Refusal::InvalidProperty { .. } | Refusal::InvalidStreamSize(_))) => {
                return self.leave_out(resource, refusal);
            }
            Err(refusal) => return entry.fault(refusal),
        }
        if let Err(reason) = self.target.rules.queues.check_queue_allowed(&declare) {
            return self.leave_out(resource, reason.to_string());
        }
        if !declare.is_transient() {
            let Target {
                home,
                members,
                group_size,
                ..
            } = *self.target;
            declare.placement = self
                .placer
                .place_queue(home.node, members, group_size, &declare);
        }
        *self.new_queues.entry(vhost).or_default() += 1;
        self.queues.insert(key);
        self.phase(Phase::Queues, entry, Change::DeclareQueue(declare), true);
        Ok(())
    }

    /// Validates a new queue. Removes the arguments that only older versions of RabbitMQ accept for
    /// classic queues, and invalid ones that its source may have ignored: those of a plugin, and
    /// those that are newer than the first release.
    fn check_queue(&mut self, declare: &mut DeclareQueue) -> Result<(), Refusal> {
        loop {
            let unsupported = |kind: Kind| format!("{} queues do not support it", kind.name());
            let is_new = |key: &str| argument_format_version(key) > version::OLDEST_SUPPORTED;
            let (key, why) = match check_new_queue(declare) {
                Err(Refusal::UnsupportedArgument { key, kind, .. })
                    if kind == Kind::Classic || is_new(&key) =>
                {
                    (key, unsupported(kind))
                }
                Err(Refusal::InvalidArgument { key, .. }) if key == "x-queue-version" => {
                    (key, unsupported(Kind::Classic))
                }
                Err(Refusal::InvalidArgument { key, .. }) if key == "x-message-deduplication" => {
                    (key, "it must be true or false".to_owned())
                }
                Err(Refusal::InvalidArgument { key, term, .. }) if is_new(&key) => (key, term),
                checked => return checked.map(drop),
            };
            declare.arguments.remove(key.as_str());
            let queue = Resource::queue(&declare.vhost, &declare.name);
            self.note(format!("argument {key} of {queue} left out: {why}"));
        }
    }

    pub(super) fn binding(&mut self, entry: &Entry<'_>) -> Checked<()> {
        // RabbitMQ 3 finds no exchange for such a binding, and goes on.
        if self.target.vhost.is_none() && !entry.has("vhost") {
            return self.leave_out(entry.label(), "it names no virtual host");
        }
        let vhost = self.known_vhost(entry)?;
        let (source, destination) = (entry.name("source")?, entry.name("destination")?);
        // Skip bindings from the default exchange: every queue is bound to it implicitly.
        if source.is_empty() {
            return Ok(());
        }
        let routing_key = if entry.has("routing_key") {
            entry.name("routing_key")?
        } else {
            ""
        };
        if source == EVENT_EXCHANGE && self.target.event_vhost != Some(&vhost) {
            let exchange = Resource::exchange(&vhost, source);
            self.note(format!(
                "'{destination}' gets nothing from {exchange}: see events.enabled and events.vhost"
            ));
        }
        // The import may be what creates the exchange's vhost.
        if source == EVENT_EXCHANGE
            && self.catalog.format_version() >= version::EVENT_EXCHANGE
            && self.catalog.exchange(&vhost, source).is_none()
            && self
                .exchanges
                .insert((vhost.clone(), source.to_owned()), exchange::Kind::Topic)
                .is_none()
        {
            self.phase(
                Phase::Exchanges,
                entry,
                Change::DeclareEventExchange {
                    vhost: vhost.as_str().into(),
                },
                true,
            );
        }
        let exchange = |name: &str| match self.catalog.exchange(&vhost, name) {
            Some(known) => Some(known.kind.routing_kind(&known.arguments.decode())),
            None => self
                .exchanges
                .get(&(vhost.clone(), name.to_owned()))
                .copied()
                .or_else(|| predeclared_exchange_kind(name)),
        };
        let has_queue = |name: &str| {
            self.catalog.queue(&vhost, name).is_some()
                || self.queues.contains(&(vhost.clone(), name.to_owned()))
        };
        let (is_there, missing, destination) = match entry.text_or("destination_type", "queue")? {
            "queue" => (
                has_queue(destination),
                Resource::queue(&vhost, destination),
                Destination::Queue(destination.into()),
            ),
            "exchange" if destination.is_empty() => {
                return self.leave_out(entry.label(), "the default exchange cannot be bound");
            }
            "exchange" => (
                exchange(destination).is_some(),
                Resource::exchange(&vhost, destination),
                Destination::Exchange(destination.into()),
            ),
            kind => {
                return entry.fault(format_args!(
                    "destination_type must be queue or exchange, not '{kind}'"
                ));
            }
        };
        // Skip a binding whose source or destination is missing. RabbitMQ's exports omit exclusive
        // queues and internal exchanges, but include their bindings.
        let Some(kind) = exchange(source).filter(|_| is_there) else {
            let source = Resource::exchange(&vhost, source);
            let missing = if is_there { source } else { missing };
            *self
                .dangling_bindings
                .entry(missing.to_string())
                .or_default() += 1;
            return Ok(());
        };
        let arguments = self.arguments(entry)?;
        exchange::validate_binding(kind, routing_key, &arguments)
            .or_else(|error| entry.fault(error.0))?;
        let bind = Bind {
            vhost: vhost.as_str().into(),
            source: source.into(),
            destination,
            routing_key: routing_key.into(),
            arguments,
            session: warren_proto::record::SessionId::SYSTEM,
        };
        if !self
            .catalog
            .check_bind(&bind)
            .is_ok_and(|known| known.is_some())
        {
            self.phase(Phase::Bindings, entry, Change::Bind(bind), false);
        }
        Ok(())
    }
}
