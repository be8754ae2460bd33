//! Plans what a new cluster's first import does to its default user and vhost.

use serde_json::{Map, Value};
use warren_machines::metadata::{Catalog, Change, SetPermissions};

use super::{DefaultAccount, Importer, Phase};

impl DefaultAccount {
    /// Whether the cluster is new, and still waits for its first import.
    pub(super) fn is_untouched(&self, catalog: &Catalog) -> bool {
        let Some(user) = catalog.user(&self.user) else {
            return false;
        };
        catalog.users().count() == 1 && user.password.is_none() && user.tags.is_empty()
    }

    /// The changes that remove what the document does not want. The user and its permissions are
    /// deleted unless the document lists them. The vhost is deleted if it has no queues and the
    /// document lists only other vhosts.
    pub(super) fn removals(&self, catalog: &Catalog, document: &Map<String, Value>) -> Vec<Change> {
        let user = self.user.as_str();
        let vhost = self.vhost.as_str();
        let mut changes = Vec::new();

        // Several nodes import at once, so a default user that the document lists is updated in
        // place: deleting it could fail another node's import. A user whose entry has nested
        // permissions is still deleted first, because those are only imported for a new user.
        let keeps_user = entries(document, "users")
            .iter()
            .any(|entry| entry["name"] == user && entry["permissions"].is_null());
        let keeps_permissions = entries(document, "permissions")
            .iter()
            .any(|entry| entry["user"] == user && entry["vhost"] == vhost);
        if !keeps_user {
            changes.push(Change::DeleteUser { name: user.into() });
        } else if !keeps_permissions && catalog.permission(user, vhost).is_some() {
            changes.push(Change::ClearPermissions {
                user: user.into(),
                vhost: vhost.into(),
            });
        }

        let vhosts = entries(document, "vhosts");
        let keeps_vhost = vhosts.is_empty()
            || vhosts
                .iter()
                .any(|entry| *entry == vhost || entry["name"] == vhost);
        let is_unused = catalog.vhost(vhost).is_some() && catalog.queues(vhost).next().is_none();
        if is_unused && !keeps_vhost {
            changes.push(Change::DeleteVhost { name: vhost.into() });
        }
        changes
    }
}

/// The entries of a section, which have not been validated yet.
fn entries<'a>(document: &'a Map<String, Value>, section: &str) -> &'a [Value] {
    match document.get(section) {
        Some(Value::Array(entries)) => entries,
        _ => &[],
    }
}

impl Importer<'_> {
    /// Adds the configured default users of a new cluster's vhost, now that it is known to stay.
    pub(super) fn add_default_users(&mut self, vhost: &str) {
        for (user, [configure, write, read]) in self.target.rules.defaults(vhost).users {
            self.users.insert(user.name.to_string());
            let label = format!("the default user '{}'", user.name);
            let grant = Change::SetPermissions(SetPermissions {
                user: user.name.clone(),
                vhost: vhost.into(),
                configure,
                write,
                read,
            });
            self.plan
                .ensure(Phase::Vhosts, label.clone(), Change::AddUser(user));
            self.plan.ensure(Phase::DefaultPermissions, label, grant);
        }
    }
}
