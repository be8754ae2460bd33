//! Creates, changes and deletes virtual hosts.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Scope, Written,
};
use warren_machines::metadata::{Change, Kind, Refusal, VhostAttributes, VhostDefaults};
use warren_proto::GroupId;

use super::{Deleted, count_messages, no_vhost};
use crate::Broker;
use crate::accounts::permissions::{Patterns, SetPermissions};
use crate::node::facts;

pub mod listing;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    listing::register(handlers, broker);
    handlers.add::<AddVhost>(broker);
    handlers.add::<UpdateVhostMetadata>(broker);
    handlers.add::<PutVhost>(broker);
    handlers.add::<DeleteVhost>(broker);
    handlers.add::<DescribeDeletionProtection>(broker);
    handlers.add::<SetDeletionProtection>(broker);
    handlers.add::<StartVhost>(broker);
}

/// Adds a virtual host. One that exists already stays as it is.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AddVhost {
    pub vhost: String,
    #[serde(default)]
    pub description: String,
    #[serde(default)]
    pub tags: Vec<String>,
    /// `classic`, `quorum` or `stream`; empty for the node's default.
    #[serde(default)]
    pub default_queue_type: String,
}

impl AddVhost {
    async fn add(self, broker: &Broker) -> Result<(), Failure> {
        if broker.view.vhost_exists(&self.vhost) {
            return Ok(());
        }
        check_queue_type(&self.default_queue_type)?;
        broker
            .catalog()
            .check_cluster_vhost_limit(&self.vhost, broker.info.vhosts_max)
            .map_err(|refusal| Failure::new(Cause::Usage, refusal.to_string()))?;

        let attributes = VhostAttributes {
            defaults: broker.info.rules.defaults(&self.vhost),
            name: self.vhost.into(),
            description: self.description,
            tags: self.tags,
            default_queue_type: self.default_queue_type,
            is_protected: false,
        };
        broker.submit(Change::AddVhost(attributes)).await
    }
}

impl Operation for AddVhost {
    const NAME: &str = "add_vhost";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("description", &self.description)
            .with("tags", self.tags.join(","))
            .with("default_queue_type", &self.default_queue_type);
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        self.add(broker).await
    }
}

/// Changes the attributes of a virtual host. Those that the request does not name stay as they are.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct UpdateVhostMetadata {
    pub vhost: String,
    pub description: Option<String>,
    pub tags: Option<Vec<String>>,
    /// `classic`, `quorum` or `stream`; empty for the node's default.
    pub default_queue_type: Option<String>,
    pub protected_from_deletion: Option<bool>,
}

impl UpdateVhostMetadata {
    fn details(&self) -> Details {
        Details::new()
            .with_optional("description", self.description.as_ref())
            .with_optional("tags", self.tags.as_ref().map(|tags| tags.join(",")))
            .with_optional("default_queue_type", self.default_queue_type.as_ref())
            .with_optional("protected_from_deletion", self.protected_from_deletion)
    }

    fn is_empty(&self) -> bool {
        self.description.is_none()
            && self.tags.is_none()
            && self.default_queue_type.is_none()
            && self.protected_from_deletion.is_none()
    }

    async fn update(self, broker: &Broker) -> Result<(), Failure> {
        let Some(known) = broker.view.vhost(&self.vhost) else {
            return Err(no_vhost(&self.vhost));
        };

        let attributes = VhostAttributes {
            name: known.name.clone(),
            description: self
                .description
                .unwrap_or_else(|| known.description.clone()),
            tags: self.tags.unwrap_or_else(|| known.tags.clone()),
            default_queue_type: self
                .default_queue_type
                .unwrap_or_else(|| known.default_queue_type.clone()),
            is_protected: self.protected_from_deletion.unwrap_or(known.is_protected),
            defaults: VhostDefaults::default(),
        };
        check_queue_type(&attributes.default_queue_type)?;
        broker.submit(Change::SetVhost(attributes)).await
    }
}

impl Operation for UpdateVhostMetadata {
    const NAME: &str = "update_vhost_metadata";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(self.details())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        self.update(broker).await
    }
}

/// Creates a virtual host, or changes those of its attributes that the request names. The creator
/// gets all permissions in it.
#[derive(Deserialize, JsonSchema)]
pub struct PutVhost {
    pub vhost: String,
    pub description: Option<String>,
    pub tags: Option<Vec<String>>,
    /// The type of queues that are declared without one: `classic`, `quorum` or `stream`. If it is
    /// empty or `undefined`, the node's default applies.
    pub default_queue_type: Option<String>,
    /// An older name of `default_queue_type`, for a new virtual host.
    #[serde(default, rename = "defaultqueuetype")]
    pub older_default_queue_type: String,
    /// Whether the running nodes copy its messages to the exchange `amq.rabbitmq.trace`.
    pub tracing: Option<bool>,
}

impl PutVhost {
    /// The default queue type under either of its names; empty if there is none.
    fn queue_type(&self) -> &str {
        match self.default_queue_type.as_deref() {
            Some("undefined") => "",
            None | Some("") => &self.older_default_queue_type,
            Some(named) => named,
        }
    }

    /// The attributes that the request names.
    fn attributes(&self, is_new: bool) -> UpdateVhostMetadata {
        let mut attributes = UpdateVhostMetadata {
            vhost: self.vhost.clone(),
            description: self.description.clone(),
            ..UpdateVhostMetadata::default()
        };
        if let Some(tags) = &self.tags {
            let trimmed = tags.iter().map(|tag| tag.trim().to_owned());
            attributes.tags = Some(trimmed.filter(|tag| !tag.is_empty()).collect());
        }
        if is_new || self.default_queue_type.is_some() {
            attributes.default_queue_type = Some(self.queue_type().to_owned());
        }
        attributes
    }
}

impl Operation for PutVhost {
    const NAME: &str = "put_vhost";
    const ACCESS: Access = Access::Administrator;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = self.attributes(false).details();
        Effect::ChangesAccess(details.with_optional("tracing", self.tracing))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Written, Failure> {
        let queue_type = self.queue_type();
        if !is_default_queue_type(queue_type) {
            let text = format!("{queue_type} is not a valid queue type");
            return Err(Failure::invalid(text));
        }

        let is_new = !broker.view.vhost_exists(&self.vhost);
        let attributes = self.attributes(is_new);
        if is_new {
            let addition = AddVhost {
                vhost: attributes.vhost,
                description: attributes.description.unwrap_or_default(),
                tags: attributes.tags.unwrap_or_default(),
                default_queue_type: attributes.default_queue_type.unwrap_or_default(),
            };
            addition.add(broker).await?;
            grant_all_to_creator(broker, caller, &self.vhost).await?;
        } else if !attributes.is_empty() {
            attributes.update(broker).await?;
        }

        if let Some(is_traced) = self.tracing {
            facts::trace(broker, &self.vhost, is_traced).await;
        }
        Ok(Written::over(!is_new))
    }
}

/// Gives a user of the internal backend all permissions in the virtual host that it has created.
async fn grant_all_to_creator(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
) -> Result<(), Failure> {
    let Some(creator) = caller.user() else {
        return Ok(());
    };
    if !creator.principal.is_internal_user() {
        return Ok(());
    }

    // The grant is an operation of its own, so that the audit trail shows it.
    let grant = SetPermissions {
        vhost: vhost.to_owned(),
        user: creator.principal.name.to_string(),
        patterns: Patterns {
            configure: ".*".to_owned(),
            write: ".*".to_owned(),
            read: ".*".to_owned(),
        },
    };
    broker.handlers().perform(grant, caller.clone()).await?;
    Ok(())
}

/// Deletes a virtual host with all that it holds, unless it is protected from deletion.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteVhost {
    pub vhost: String,
}

impl Operation for DeleteVhost {
    const NAME: &str = "delete_vhost";
    const ACCESS: Access = Access::Administrator;
    type Reply = Deleted;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Deleted, Failure> {
        let Some(vhost) = broker.view.vhost(&self.vhost) else {
            let text = format!("virtual host '{}' does not exist", self.vhost);
            return Err(Failure::invalid(text));
        };
        if vhost.is_protected {
            return Err(Failure::invalid(Refusal::VhostProtected.to_string()));
        }

        let groups: Vec<GroupId> = broker
            .catalog()
            .all_queues()
            .filter(|queue| queue.vhost == vhost.name)
            .map(|queue| queue.group)
            .collect();
        let messages_removed = count_messages(broker, &groups).await;

        let name = vhost.name.clone();
        broker.submit(Change::DeleteVhost { name }).await?;
        Ok(Deleted { messages_removed })
    }
}

/// Tells whether a virtual host is protected from deletion.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeDeletionProtection {
    pub vhost: String,
}

#[derive(Serialize, JsonSchema)]
pub struct DeletionProtection {
    pub protected_from_deletion: bool,
}

impl Document for DeletionProtection {}

impl Operation for DescribeDeletionProtection {
    const NAME: &str = "describe_deletion_protection";
    const ACCESS: Access = Access::Administrator;
    type Reply = Option<DeletionProtection>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let vhost = broker.view.vhost(&self.vhost);
        Ok(vhost.map(|vhost| DeletionProtection {
            protected_from_deletion: vhost.is_protected,
        }))
    }
}

/// Protects a virtual host from deletion, or lifts that protection.
#[derive(Deserialize, JsonSchema)]
pub struct SetDeletionProtection {
    pub vhost: String,
    #[serde(default)]
    pub is_protected: bool,
}

impl Operation for SetDeletionProtection {
    const NAME: &str = "set_deletion_protection";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("protected_from_deletion", self.is_protected))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let attributes = UpdateVhostMetadata {
            vhost: self.vhost,
            protected_from_deletion: Some(self.is_protected),
            ..UpdateVhostMetadata::default()
        };
        attributes.update(broker).await
    }
}

/// Checks that a virtual host and a node exist. RabbitMQ starts the virtual host on that node, but
/// here every virtual host already runs on every node.
#[derive(Deserialize, JsonSchema)]
pub struct StartVhost {
    pub vhost: String,
    pub node: String,
}

impl Operation for StartVhost {
    const NAME: &str = "start_vhost";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let is_member = broker.nodes().values().any(|name| *name == self.node);
        if is_member && broker.view.vhost_exists(&self.vhost) {
            Ok(())
        } else {
            Err(Failure::not_found())
        }
    }
}

/// Whether a virtual host may have this default queue type. An empty name stands for none.
fn is_default_queue_type(name: &str) -> bool {
    name.is_empty() || Kind::from_name(name).is_some()
}

fn check_queue_type(name: &str) -> Result<(), Failure> {
    if is_default_queue_type(name) {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "unsupported queue type '{name}': there are classic, quorum and stream"
    )))
}
