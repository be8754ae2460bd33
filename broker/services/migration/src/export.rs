//! The definitions that the source exports.

use serde_json::Value;
use warren_api::Failure;
use warren_machines::metadata::Permission;

use crate::source::{Api, items, text};

/// A definitions document with all virtual hosts of the source.
#[derive(Default)]
pub(crate) struct Export(Value);

impl Export {
    pub(crate) async fn fetch(api: &Api) -> Result<Self, Failure> {
        api.get("definitions").await.map(Self)
    }

    /// The version of RabbitMQ that has written the document.
    pub(crate) fn version(&self) -> &Value {
        &self.0["rabbit_version"]
    }

    /// All entries of a section such as `users`.
    pub(crate) fn section(&self, name: &str) -> &[Value] {
        items(&self.0[name])
    }

    /// The entries of a section that belong to one virtual host.
    pub(crate) fn section_of<'a>(
        &'a self,
        name: &str,
        vhost: &'a str,
    ) -> impl Iterator<Item = &'a Value> + use<'a> {
        let entries = self.section(name).iter();
        entries.filter(move |entry| entry["vhost"] == vhost)
    }

    pub(crate) fn vhost_names(&self) -> impl Iterator<Item = &str> {
        let vhosts = self.section("vhosts").iter();
        vhosts.map(|vhost| text(vhost, "name"))
    }

    pub(crate) fn queue_names<'a>(&'a self, vhost: &'a str) -> impl Iterator<Item = &'a str> {
        let queues = self.section_of("queues", vhost);
        queues.map(|queue| text(queue, "name"))
    }

    pub(crate) fn has_user(&self, name: &str) -> bool {
        let mut users = self.section("users").iter();
        users.any(|user| user["name"] == name)
    }

    /// What a user may write and read in a virtual host.
    pub(crate) fn permission(&self, vhost: &str, user: &str) -> Option<Permission> {
        let mut permissions = self.section_of("permissions", vhost);
        let entry = permissions.find(|entry| entry["user"] == user)?;
        Some(Permission::new(
            "",
            text(entry, "write"),
            text(entry, "read"),
        ))
    }

    /// Whether a user has permissions in another virtual host than this one.
    pub(crate) fn has_permission_outside(&self, vhost: &str, user: &str) -> bool {
        let mut permissions = self.section("permissions").iter();
        permissions.any(|entry| entry["user"] == user && entry["vhost"] != vhost)
    }

    /// The definition of each policy of a virtual host, with the policy's name.
    pub(crate) fn policies<'a>(
        &'a self,
        vhost: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Value)> {
        let policies = self.section_of("policies", vhost);
        policies.map(|policy| (text(policy, "name"), &policy["definition"]))
    }

    /// The destinations of the bindings that have an array or a table among their arguments.
    pub(crate) fn destinations_of_nested_bindings<'a>(
        &'a self,
        vhost: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        self.section_of("bindings", vhost)
            .filter(|binding| has_nested_value(&binding["arguments"]))
            .map(|binding| text(binding, "destination"))
    }
}

fn has_nested_value(arguments: &Value) -> bool {
    let Some(arguments) = arguments.as_object() else {
        return false;
    };
    let mut values = arguments.values();
    values.any(|value| value.is_array() || value.is_object())
}
