//! What a user may configure, write and read in a virtual host.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Operation, Removal, Row, Scope, Written,
};
use warren_machines::metadata::{self, Catalog, Change, Permission};

use super::Selection;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListPermissions>(broker);
    handlers.add::<SetPermissions>(broker);
    handlers.add::<SetPermissionsGlobally>(broker);
    handlers.add::<ClearPermissions>(broker);
}

/// Regular expressions for the names of queues and exchanges.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Patterns {
    /// What the user may declare and delete.
    pub configure: String,
    /// What the user may publish to.
    pub write: String,
    /// What the user may consume from.
    pub read: String,
}

impl Patterns {
    fn details(&self, user: &str) -> Details {
        Details::new()
            .with("user", user)
            .with("configure", &self.configure)
            .with("write", &self.write)
            .with("read", &self.read)
    }

    async fn grant(self, broker: &Broker, user: &str, vhost: &str) -> Result<(), Failure> {
        Permission::new(&self.configure, &self.write, &self.read)
            .check_patterns_compile()
            .map_err(|refusal| Failure::refused(refusal.to_string()))?;
        let permissions = metadata::SetPermissions {
            user: user.into(),
            vhost: vhost.into(),
            configure: self.configure,
            write: self.write,
            read: self.read,
        };
        broker.submit(Change::SetPermissions(permissions)).await
    }
}

/// Lists the permissions of users in virtual hosts.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListPermissions {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
    /// Only those of this user.
    pub user: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct PermissionRow {
    pub user: String,
    pub vhost: String,
    #[serde(flatten)]
    pub patterns: Patterns,
}

impl Row for PermissionRow {
    fn name(&self) -> &str {
        &self.user
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

pub(crate) fn permission_rows(catalog: &Catalog, selection: Selection<'_>) -> Vec<PermissionRow> {
    let mut rows = Vec::new();
    for (user, vhost, granted) in catalog.permissions() {
        if !selection.includes(user, vhost) {
            continue;
        }
        let pattern = |access| granted.pattern_text(access).to_owned();
        rows.push(PermissionRow {
            user: user.to_string(),
            vhost: vhost.to_string(),
            patterns: Patterns {
                configure: pattern(metadata::Access::Configure),
                write: pattern(metadata::Access::Write),
                read: pattern(metadata::Access::Read),
            },
        });
    }
    rows
}

impl Operation for ListPermissions {
    const NAME: &str = "list_permissions";
    const ACCESS: Access = Access::Administrator;
    type Reply = Vec<PermissionRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let selection = Selection {
            user: self.user.as_deref(),
            vhost: self.vhost.as_deref(),
        };
        selection.check_exists(broker)?;
        Ok(permission_rows(&broker.catalog(), selection))
    }
}

/// Sets the permissions of a user in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetPermissions {
    pub vhost: String,
    pub user: String,
    #[serde(flatten)]
    pub patterns: Patterns,
}

impl Operation for SetPermissions {
    const NAME: &str = "set_permissions";
    const ACCESS: Access = Access::Administrator;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(self.patterns.details(&self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Written, Failure> {
        let before = permission_rows(&broker.catalog(), Selection::of(&self.user, &self.vhost));
        self.patterns.grant(broker, &self.user, &self.vhost).await?;
        Ok(Written::over(!before.is_empty()))
    }
}

/// Sets the permissions of a user in all virtual hosts that exist now.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetPermissionsGlobally {
    pub user: String,
    #[serde(flatten)]
    pub patterns: Patterns,
}

impl Operation for SetPermissionsGlobally {
    const NAME: &str = "set_permissions_globally";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(self.patterns.details(&self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let catalog = broker.catalog();
        for vhost in catalog.vhosts() {
            let patterns = self.patterns.clone();
            let granted = patterns.grant(broker, &self.user, &vhost.name).await;
            // Ignore the error if the virtual host was deleted in the meantime.
            if granted.is_err() && broker.view.vhost_exists(&vhost.name) {
                return granted;
            }
        }
        Ok(())
    }
}

/// Removes the permissions of a user in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearPermissions {
    pub vhost: String,
    pub user: String,
}

impl Operation for ClearPermissions {
    const NAME: &str = "clear_permissions";
    const ACCESS: Access = Access::Administrator;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("user", &self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Removal, Failure> {
        let selection = Selection::of(&self.user, &self.vhost);
        if selection.check_exists(broker).is_err() {
            return Ok(Removal::Absent);
        }

        // The change is submitted in any case, because this node may not have the latest grant yet.
        let before = permission_rows(&broker.catalog(), selection);
        let change = Change::ClearPermissions {
            user: self.user.into(),
            vhost: self.vhost.into(),
        };
        broker.submit(change).await?;
        Ok(Removal::of(!before.is_empty()))
    }
}
