//! Users: their passwords and their tags.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Operation, Row, Scope, Written,
};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_machines::metadata::{self, Change, User};
use warren_session::passwords::PasswordVerifier;

use super::limits;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListUsers>(broker);
    handlers.add::<DescribeUsers>(broker);
    handlers.add::<AddUser>(broker);
    handlers.add::<PutUser>(broker);
    handlers.add::<ChangePassword>(broker);
    handlers.add::<ClearPassword>(broker);
    handlers.add::<SetUserTags>(broker);
    handlers.add::<DeleteUser>(broker);
    handlers.add::<DeleteUsers>(broker);
}

/// Lists the users and their tags.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListUsers {}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct UserTags {
    pub user: String,
    pub tags: Vec<String>,
}

impl Row for UserTags {
    fn name(&self) -> &str {
        &self.user
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListUsers {
    const NAME: &str = "list_users";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<UserTags>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let rows = catalog.users().map(|user| UserTags {
            user: user.name.to_string(),
            tags: user.tags.clone(),
        });
        Ok(rows.collect())
    }
}

/// Lists users with their password hashes, tags and limits.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeUsers {
    /// Only the user with this name.
    pub user: Option<String>,
    /// Only users who have no permissions in any virtual host.
    #[serde(default)]
    pub without_permissions: bool,
}

#[derive(Serialize, JsonSchema)]
pub struct UserRow {
    pub name: String,
    /// Salt and digest in base64; empty if the user has no password.
    pub password_hash: String,
    pub hashing_algorithm: &'static str,
    pub tags: Vec<String>,
    /// `max-connections` and `max-channels`, if they are set.
    pub limits: BTreeMap<String, i64>,
}

impl UserRow {
    pub(crate) fn of(user: &User) -> Self {
        let password = user.password.as_ref();
        let algorithm = password.map(PasswordHash::algorithm).unwrap_or_default();
        Self {
            name: user.name.to_string(),
            password_hash: password.map(PasswordHash::to_base64).unwrap_or_default(),
            hashing_algorithm: algorithm.name(),
            tags: user.tags.clone(),
            limits: user.limits.0.clone(),
        }
    }
}

impl Row for UserRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for DescribeUsers {
    const NAME: &str = "describe_users";
    const ACCESS: Access = Access::Administrator;
    type Reply = Vec<UserRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let mut rows = Vec::new();
        for user in catalog.users() {
            if self.user.as_ref().is_some_and(|name| name != &*user.name) {
                continue;
            }
            if self.without_permissions && catalog.permissions().any(|(of, ..)| *of == user.name) {
                continue;
            }
            rows.push(UserRow::of(user));
        }
        Ok(rows)
    }
}

/// Adds a user without tags or permissions.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AddUser {
    pub user: String,
    pub password: String,
    /// The password is a salted hash in base64.
    #[serde(default)]
    pub pre_hashed_password: bool,
}

impl Operation for AddUser {
    const NAME: &str = "add_user";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("user", &self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let hash = hash_to_store(broker, &self.password, self.pre_hashed_password).await?;
        let user = metadata::AddUser {
            name: self.user.into(),
            password: Some(hash),
            tags: Vec::new(),
        };
        broker.submit(Change::AddUser(user)).await
    }
}

/// Creates a user, or replaces the password and the tags of one.
#[derive(Deserialize, JsonSchema)]
pub struct PutUser {
    pub user: String,
    /// Required. Such as `administrator` and `monitoring`.
    pub tags: Option<Vec<String>>,
    /// Without this and `password_hash`, the user cannot log in with a password.
    pub password: Option<String>,
    /// Salt and digest in base64.
    pub password_hash: Option<String>,
    /// The algorithm of `password_hash`, such as `rabbit_password_hashing_sha256`.
    #[serde(default)]
    pub hashing_algorithm: String,
    /// Limits to add: `max-connections` and `max-channels`.
    pub limits: Option<Map<String, Value>>,
}

impl PutUser {
    /// The hash to store; `None` clears the user's password.
    async fn new_password(&self, broker: &Broker) -> Result<Option<PasswordHash>, Failure> {
        match (self.password.as_deref(), self.password_hash.as_deref()) {
            (Some(_), Some(_)) => Err(Failure::invalid(
                "both_password_and_password_hash_are_provided",
            )),
            (None, None | Some("")) => Ok(None),
            (Some(password), None) => {
                // The rules for passwords apply to an empty one too.
                let hash = hash_password(broker, password).await?;
                Ok(if password.is_empty() {
                    None
                } else {
                    Some(hash)
                })
            }
            (None, Some(hash)) => PasswordHash::from_definitions(self.algorithm()?, hash)
                .map_err(|_| Failure::invalid("password_hash is not base64")),
        }
    }

    fn algorithm(&self) -> Result<Option<HashAlgorithm>, Failure> {
        let name = &self.hashing_algorithm;
        if name.is_empty() {
            return Ok(None);
        }
        let unknown = || Failure::invalid(format!("{name} is not a known hashing_algorithm"));
        HashAlgorithm::from_name(name).map(Some).ok_or_else(unknown)
    }
}

impl Operation for PutUser {
    const NAME: &str = "put_user";
    const ACCESS: Access = Access::Administrator;
    type Reply = Written;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let secret = self.password.as_ref().or(self.password_hash.as_ref());
        let has_password = secret.is_some_and(|secret| !secret.is_empty());
        let details = Details::new()
            .with("user", &self.user)
            .with_optional("tags", self.tags.as_ref().map(|tags| tags.join(",")))
            .with("password", if has_password { "set" } else { "cleared" })
            .with_optional("limits", self.limits.clone().map(Value::Object));
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Written, Failure> {
        let Some(tags) = &self.tags else {
            return Err(Failure::invalid("tags_not_present"));
        };
        let tags = tags.iter().map(|tag| tag.trim().to_owned());
        let tags = tags.filter(|tag| !tag.is_empty()).collect();
        let password = self.new_password(broker).await?;

        let name = self.user.as_str().into();
        let has_existed = broker.view.user(&self.user).is_some();
        if has_existed {
            broker
                .submit(Change::ChangePassword { name, password })
                .await?;
            let name = self.user.as_str().into();
            broker.submit(Change::SetTags { name, tags }).await?;
        } else {
            let user = metadata::AddUser {
                name,
                password,
                tags,
            };
            broker.submit(Change::AddUser(user)).await?;
        }

        if let Some(added) = self.limits {
            limits::add_limits(broker, &self.user, &Value::Object(added)).await?;
        }
        Ok(Written::over(has_existed))
    }
}

/// Replaces a user's password.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ChangePassword {
    pub user: String,
    pub password: String,
    /// The password is a salted hash in base64.
    #[serde(default)]
    pub pre_hashed_password: bool,
}

impl Operation for ChangePassword {
    const NAME: &str = "change_password";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("user", &self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let hash = hash_to_store(broker, &self.password, self.pre_hashed_password).await?;
        let change = Change::ChangePassword {
            name: self.user.into(),
            password: Some(hash),
        };
        broker.submit(change).await
    }
}

/// Removes a user's password, so that the user cannot log in with one.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearPassword {
    pub user: String,
}

impl Operation for ClearPassword {
    const NAME: &str = "clear_password";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("user", &self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let change = Change::ChangePassword {
            name: self.user.into(),
            password: None,
        };
        broker.submit(change).await
    }
}

/// Replaces a user's tags.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SetUserTags {
    pub user: String,
    #[serde(default)]
    pub tags: Vec<String>,
}

impl Operation for SetUserTags {
    const NAME: &str = "set_user_tags";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("user", &self.user)
            .with("tags", self.tags.join(","));
        Effect::ChangesAccess(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let change = Change::SetTags {
            name: self.user.into(),
            tags: self.tags,
        };
        broker.submit(change).await
    }
}

/// Deletes a user, with the user's permissions.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteUser {
    pub user: String,
}

impl Operation for DeleteUser {
    const NAME: &str = "delete_user";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("user", &self.user))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        // As in RabbitMQ, it is no error if the user does not exist.
        if broker.view.user(&self.user).is_none() {
            return Ok(());
        }
        let name = self.user.into();
        broker.submit(Change::DeleteUser { name }).await
    }
}

/// Deletes several users. Those that do not exist are skipped.
#[derive(Deserialize, JsonSchema)]
pub struct DeleteUsers {
    pub users: Vec<String>,
}

impl Operation for DeleteUsers {
    const NAME: &str = "delete_users";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("count", self.users.len()))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        // Each deletion is an operation of its own, so that the audit trail names every user.
        for user in self.users {
            let deletion = DeleteUser {
                user: user.trim().to_owned(),
            };
            broker.handlers().perform(deletion, caller.clone()).await?;
        }
        Ok(())
    }
}

/// The hash of a new password. Fails if the password breaks the configured rules.
pub async fn hash_password(broker: &Broker, password: &str) -> Result<PasswordHash, Failure> {
    let rules = &broker.info.rules.passwords;
    rules.check(password).map_err(Failure::invalid)?;
    let algorithm = broker.info.password_hashing;
    Ok(PasswordVerifier::hash_password(algorithm, password.as_bytes().to_vec()).await)
}

/// The hash to store for a password from the command line, which may be a hash already.
async fn hash_to_store(
    broker: &Broker,
    password: &str,
    is_hashed: bool,
) -> Result<PasswordHash, Failure> {
    if is_hashed {
        read_hash(password)
    } else {
        hash_password(broker, password).await
    }
}

/// Reads salt and digest from base64. Their length tells the algorithm.
fn read_hash(text: &str) -> Result<PasswordHash, Failure> {
    PasswordHash::from_base64_any_algorithm(text).ok_or_else(|| {
        Failure::invalid(
            "the password is no salted hash of sha256, sha512, md5 or argon2id in base64",
        )
    })
}
