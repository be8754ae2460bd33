//! How many connections and channels a user may have in the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Row, Scope, json};
use warren_machines::auth::BackendKind;
use warren_machines::metadata::{Change, USER_LIMIT_NAMES, User};

use super::known_user;
use crate::Broker;
use crate::topology::limits::{check_limit_name, parse_limits};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListUserLimits>(broker);
    handlers.add::<DescribeUserLimits>(broker);
    handlers.add::<SetUserLimits>(broker);
    handlers.add::<SetUserLimit>(broker);
    handlers.add::<ClearUserLimits>(broker);
}

/// The users who have limits: all of them, or only the one with this name.
fn limited_users(broker: &Broker, name: Option<&str>) -> Result<Vec<Arc<User>>, Failure> {
    let mut users = match name {
        Some(name) => vec![known_user(broker, name)?],
        None => broker.catalog().users().cloned().collect(),
    };
    users.retain(|user| !user.limits.0.is_empty());
    Ok(users)
}

/// Sets the limits in `definition`, and keeps the user's other limits.
pub(super) async fn add_limits(
    broker: &Broker,
    user: &str,
    definition: &Value,
) -> Result<(), Failure> {
    let user = known_user(broker, user)?;
    let added = parse_limits(definition, USER_LIMIT_NAMES)?;
    let mut limits = user.limits.clone();
    limits.0.extend(added.0);
    let user = user.name.clone();
    broker.submit(Change::SetUserLimits { user, limits }).await
}

/// Lists the limits of users as rabbitmqctl does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListUserLimits {
    /// Only those of this user.
    pub user: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct UserLimitsText {
    pub user: String,
    /// A JSON object, as text.
    pub limits: String,
}

impl Row for UserLimitsText {
    fn name(&self) -> &str {
        &self.user
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListUserLimits {
    const NAME: &str = "list_user_limits";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<UserLimitsText>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let users = limited_users(broker, self.user.as_deref())?;
        let rows = users.iter().map(|user| UserLimitsText {
            user: user.name.to_string(),
            limits: json::write(&user.limits.0),
        });
        Ok(rows.collect())
    }
}

/// Lists the limits of users. Administrators may ask about all users, monitors about any single
/// user, and others only about themselves.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeUserLimits {
    /// Only those of this user.
    pub user: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct UserLimitsRow {
    pub user: String,
    /// `max-connections` and `max-channels`, if they are set.
    pub value: BTreeMap<String, i64>,
}

impl Row for UserLimitsRow {
    fn name(&self) -> &str {
        &self.user
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl DescribeUserLimits {
    fn check_caller(&self, caller: &Caller) -> Result<(), Failure> {
        let Some(name) = &self.user else {
            return Access::Administrator.check_tags(caller);
        };
        let is_own = caller
            .user()
            .is_some_and(|user| user.is_user(BackendKind::Internal, name));
        if is_own || caller.is_monitor() {
            return Ok(());
        }
        Err(Failure::not_authorised(
            "User not authorised to access object",
        ))
    }
}

impl Operation for DescribeUserLimits {
    const NAME: &str = "describe_user_limits";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<UserLimitsRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        self.check_caller(caller)?;
        let users = limited_users(broker, self.user.as_deref());
        let users = users.map_err(|_| Failure::not_found())?;
        let rows = users.iter().map(|user| UserLimitsRow {
            user: user.name.to_string(),
            value: user.limits.0.clone(),
        });
        Ok(rows.collect())
    }
}

/// Sets some limits of a user, and keeps the others.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetUserLimits {
    pub user: String,
    /// An object such as `{"max-connections": 10}`, or its JSON text.
    pub definition: Value,
}

impl Operation for SetUserLimits {
    const NAME: &str = "set_user_limits";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let limits = match &self.definition {
            Value::String(text) => text.clone(),
            object => object.to_string(),
        };
        let details = Details::new()
            .with("user", &self.user)
            .with("limits", limits);
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        add_limits(broker, &self.user, &self.definition).await
    }
}

/// Sets one limit of a user.
#[derive(Deserialize, JsonSchema)]
pub struct SetUserLimit {
    pub user: String,
    /// `max-connections` or `max-channels`.
    pub limit: String,
    pub value: i64,
}

impl Operation for SetUserLimit {
    const NAME: &str = "set_user_limit";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("user", &self.user)
            .with("limit", &self.limit)
            .with("value", self.value);
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_limit_name(&self.limit, USER_LIMIT_NAMES)?;
        let definition = Value::from_iter([(self.limit, self.value)]);
        add_limits(broker, &self.user, &definition).await
    }
}

/// Lifts a limit of a user.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearUserLimits {
    pub user: String,
    /// `max-connections`, `max-channels` or `all`.
    pub limit: String,
}

impl Operation for ClearUserLimits {
    const NAME: &str = "clear_user_limits";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("user", &self.user)
            .with("limit", &self.limit);
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let mut limits = known_user(broker, &self.user)?.limits.clone();
        if self.limit == "all" {
            limits.0.clear();
        } else {
            limits.0.remove(&self.limit);
        }
        let user = self.user.into();
        broker.submit(Change::SetUserLimits { user, limits }).await
    }
}
