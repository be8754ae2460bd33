//! Plans the import of vhosts and their limits.

use serde_json::Value;
use warren_machines::metadata::{Change, Kind, Limits, VHOST_LIMIT_NAMES, Vhost, VhostAttributes};

use super::{Checked, Entry, Importer, Phase};

/// The limits that a document gives a vhost. Their phase depends on the document's queues.
pub(super) struct PendingLimits {
    /// The label of the entry that has them.
    label: String,
    limits: Limits,
}

/// Sets the attributes that the entry has, in its `metadata` or else among its own fields. The
/// others keep their values.
fn read_attributes(entry: &Entry<'_>, vhost: &mut Vhost) -> Checked<()> {
    let metadata = entry.object("metadata")?;
    let attribute = |key: &str| metadata.get(key).or_else(|| entry.fields.get(key));

    if let Some(value) = attribute("default_queue_type") {
        vhost.default_queue_type = read_queue_type(entry, value)?.to_owned();
    }
    if let Some(value) = attribute("description") {
        vhost.description = entry.as_text("description", value)?;
    }
    if let Some(value) = attribute("tags") {
        vhost.tags = entry.as_tags(value)?;
    }
    if let Some(value) = metadata.get("protected_from_deletion") {
        vhost.is_protected = entry.as_boolean("protected_from_deletion", value)?;
    }
    Ok(())
}

/// The name of a vhost's default queue type; empty if it has none.
fn read_queue_type(entry: &Entry<'_>, value: &Value) -> Checked<&'static str> {
    let named = entry.as_text("default_queue_type", value)?;
    // RabbitMQ writes `undefined` if there is no default.
    if named.is_empty() || named == "undefined" {
        return Ok("");
    }

    for kind in [Kind::Classic, Kind::Quorum, Kind::Stream] {
        if named == kind.name() || named == kind.erlang_module_name() {
            return Ok(kind.name());
        }
    }
    Err(entry.error(format!("unsupported queue type '{named}'")))
}

fn allows_queues(limits: &Limits, count: usize) -> bool {
    limits.queues_max().is_none_or(|max| count as u64 <= max)
}

impl Importer<'_> {
    pub(super) fn vhost(&mut self, entry: &Entry<'_>) -> Checked<()> {
        let name = entry.name("name")?;
        if name.is_empty() {
            self.plan
                .note("a virtual host without a name left out".to_owned());
            return Ok(());
        }

        let known = self.catalog.vhost(name);
        let mut vhost = known.map(|known| Vhost::clone(known)).unwrap_or_default();
        read_attributes(entry, &mut vhost)?;
        let is_changed = known.is_some_and(|known| **known != vhost);
        let is_new = !self.vhosts.contains_key(name);
        self.vhosts
            .insert(name.to_owned(), vhost.default_queue_type.clone());

        let attributes = VhostAttributes {
            name: name.into(),
            description: vhost.description,
            tags: vhost.tags,
            default_queue_type: vhost.default_queue_type,
            is_protected: vhost.is_protected,
            defaults: self.target.rules.defaults(name),
        };
        if is_new {
            for (user, _) in &attributes.defaults.users {
                self.users.insert(user.name.to_string());
            }
            let change = Change::AddVhost(attributes);
            self.plan.ensure(Phase::Vhosts, entry.label(), change);
        } else if is_changed {
            let change = Change::SetVhost(attributes);
            self.plan.require(Phase::Vhosts, entry.label(), change);
        }

        // Invalid limits only cause a note: RabbitMQ does not read this field, so it accepts any
        // value.
        if let Err(error) = self.read_limits(entry, "limits", name) {
            self.plan.note(format!("limits left out of {error}"));
        }
        Ok(())
    }

    /// Keeps the limits in the field `key` for [`Self::plan_limits`].
    pub(super) fn read_limits(&mut self, entry: &Entry<'_>, key: &str, vhost: &str) -> Checked<()> {
        if let Some(limits) = entry.limits(key, VHOST_LIMIT_NAMES)? {
            let label = entry.label();
            self.limits
                .insert(vhost.to_owned(), PendingLimits { label, limits });
        }
        Ok(())
    }

    /// Vhost limits restrict clients, not the queues of the same document. So they are set last,
    /// unless the document's queues only fit under the new limits.
    pub(super) fn plan_limits(&mut self) -> Checked<()> {
        for (vhost, new_queues) in &self.new_queues {
            let existing = self.catalog.queues(vhost).count();
            let added = new_queues.len();
            let present_limits = match self.catalog.vhost(vhost) {
                Some(known) => known.limits.clone(),
                None => self.target.rules.defaults(vhost).limits,
            };
            if allows_queues(&present_limits, existing + added) {
                continue;
            }

            if let Some(PendingLimits { label, limits }) = self.limits.remove(vhost)
                && allows_queues(&limits, existing + added)
            {
                let vhost = vhost.as_str().into();
                let change = Change::SetVhostLimits { vhost, limits };
                self.plan.require(Phase::Limits, label, change);
                continue;
            }

            let max = present_limits.queues_max().unwrap_or_default();
            return Err(format!(
                "Adding {added} queue(s) to virtual host \"{vhost}\" would exceed the limit of \
                 {max} queue(s).\n\
                 \n\
                 This virtual host currently has {existing} queue(s) defined.\n\
                 \n\
                 Import aborted!"
            ));
        }

        for (vhost, PendingLimits { label, limits }) in std::mem::take(&mut self.limits) {
            let vhost = vhost.into();
            let change = Change::SetVhostLimits { vhost, limits };
            self.plan.require(Phase::LastLimits, label, change);
        }
        Ok(())
    }
}
