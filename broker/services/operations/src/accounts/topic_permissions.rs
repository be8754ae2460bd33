//! The routing keys with which a user may write to and read from a topic exchange.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Operation, Removal, Row, Scope, Written,
};
use warren_machines::metadata::{self, Catalog, Change, TopicPermission};

use super::Selection;
use crate::Broker;
use crate::topology::known_vhost;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListTopicPermissions>(broker);
    handlers.add::<SetTopicPermissions>(broker);
    handlers.add::<ClearTopicPermissions>(broker);
}

/// Lists topic permissions, with a row for each user, virtual host and exchange.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListTopicPermissions {
    /// Only those in this virtual host.
    pub vhost: Option<String>,
    /// Only those of this user.
    pub user: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct TopicPermissionRow {
    pub user: String,
    pub vhost: String,
    pub exchange: String,
    /// A regular expression for the routing keys that the user may publish with.
    pub write: String,
    /// A regular expression for the routing keys that the user may bind with.
    pub read: String,
}

impl Row for TopicPermissionRow {
    fn name(&self) -> &str {
        &self.user
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

pub(crate) fn topic_permission_rows(
    catalog: &Catalog,
    selection: Selection<'_>,
) -> Vec<TopicPermissionRow> {
    let mut rows = Vec::new();
    for (user, vhost, permissions) in catalog.all_topic_permissions() {
        if !selection.includes(user, vhost) {
            continue;
        }
        for (exchange, granted) in permissions.iter() {
            rows.push(TopicPermissionRow {
                user: user.to_string(),
                vhost: vhost.to_string(),
                exchange: exchange.to_string(),
                write: granted.pattern_text(metadata::Access::Write).to_owned(),
                read: granted.pattern_text(metadata::Access::Read).to_owned(),
            });
        }
    }
    rows
}

impl Operation for ListTopicPermissions {
    const NAME: &str = "list_topic_permissions";
    const ACCESS: Access = Access::Administrator;
    type Reply = Vec<TopicPermissionRow>;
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
        Ok(topic_permission_rows(&broker.catalog(), selection))
    }
}

/// Sets the topic permissions of a user for one exchange.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetTopicPermissions {
    pub vhost: String,
    pub user: String,
    pub exchange: String,
    /// A regular expression for the routing keys that the user may publish with.
    pub write: String,
    /// A regular expression for the routing keys that the user may bind with.
    pub read: String,
}

impl Operation for SetTopicPermissions {
    const NAME: &str = "set_topic_permissions";
    const ACCESS: Access = Access::Administrator;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("user", &self.user)
            .with("exchange", &self.exchange)
            .with("write", &self.write)
            .with("read", &self.read);
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Written, Failure> {
        TopicPermission::new(&self.user, &self.vhost, &self.write, &self.read)
            .check_patterns_compile()
            .map_err(|refusal| Failure::invalid(refusal.to_string()))?;
        let selection = Selection::of(&self.user, &self.vhost);
        let before = topic_permission_rows(&broker.catalog(), selection);

        let permission = metadata::SetTopicPermission {
            vhost: known_vhost(broker, &self.vhost)?,
            user: self.user.into(),
            exchange: self.exchange.as_str().into(),
            write: self.write,
            read: self.read,
        };
        broker
            .submit(Change::SetTopicPermission(permission))
            .await?;
        Ok(Written::over(!before.is_empty()))
    }
}

/// Removes the topic permissions of a user in a virtual host.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearTopicPermissions {
    pub vhost: String,
    pub user: String,
    /// Only those for this exchange.
    pub exchange: Option<String>,
}

impl Operation for ClearTopicPermissions {
    const NAME: &str = "clear_topic_permissions";
    const ACCESS: Access = Access::Administrator;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("user", &self.user)
            .with_optional("exchange", self.exchange.as_ref());
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Removal, Failure> {
        let selection = Selection::of(&self.user, &self.vhost);
        if selection.check_exists(broker).is_err() {
            return Ok(Removal::Absent);
        }

        // The change is submitted in any case, because this node may not have the latest grant yet.
        let before = topic_permission_rows(&broker.catalog(), selection);
        let change = Change::ClearTopicPermission {
            user: self.user.into(),
            vhost: self.vhost.into(),
            exchange: self.exchange.as_deref().map(Into::into),
        };
        broker.submit(change).await?;
        Ok(Removal::of(!before.is_empty()))
    }
}
