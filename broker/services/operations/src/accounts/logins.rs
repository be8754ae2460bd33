//! Logins: who the caller is, whether a password is right, and the cache of the login backends.

use std::net::{IpAddr, Ipv4Addr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Document, Effect, Failure, Handlers, Operation, Query, Scope,
};
use warren_machines::auth::{Credentials, HashAlgorithm, Password, PasswordHash};

use crate::{Broker, peers};

/// The address of a login that an operator tries, unless the operator names one.
pub(super) const LOCAL_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<WhoAmI>(broker);
    handlers.add::<AuthenticateUser>(broker);
    handlers.add::<HashPassword>(broker);
    handlers.add::<ClearAuthBackendCache>(broker);
    handlers.add_query::<ClearLoginCache>(broker);
}

/// Shows the user whose credentials were sent.
#[derive(Deserialize, JsonSchema)]
pub struct WhoAmI {}

#[derive(Serialize, JsonSchema)]
pub struct CurrentUser {
    pub name: String,
    /// The tags from all login backends.
    pub tags: Vec<String>,
    /// Whether the broker itself keeps the user's account.
    pub is_internal_user: bool,
}

impl Document for CurrentUser {}

impl Operation for WhoAmI {
    const NAME: &str = "whoami";
    const ACCESS: Access = Access::Management;
    type Reply = CurrentUser;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, caller: &Caller) -> Result<CurrentUser, Failure> {
        let user = caller.required_user()?;
        Ok(CurrentUser {
            name: user.principal.name.to_string(),
            tags: user.tags.clone(),
            is_internal_user: user.principal.is_internal_user(),
        })
    }
}

/// Succeeds if a client on the node's machine could log in with this name and password.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AuthenticateUser {
    pub user: String,
    #[serde(default)]
    pub password: String,
}

impl Operation for AuthenticateUser {
    const NAME: &str = "authenticate_user";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let credentials = Credentials {
            client_address: LOCAL_CLIENT,
            user: self.user,
            password: Some(Password(self.password.into())),
            is_http_api_login: false,
            vhost: None,
            client_id: None,
        };
        match broker.logins.log_in(&broker.view, &credentials).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Failure::invalid(format!(
                "Error: failed to authenticate user \"{}\"",
                credentials.user
            ))),
        }
    }
}

/// Computes a salted SHA-256 hash of a password.
#[derive(Deserialize, JsonSchema)]
pub struct HashPassword {
    pub password: String,
}

#[derive(Serialize, JsonSchema)]
pub struct HashedPassword {
    /// Salt and digest in base64.
    pub ok: String,
}

impl Document for HashedPassword {}

impl Operation for HashPassword {
    const NAME: &str = "hash_password";
    const ACCESS: Access = Access::Administrator;
    type Reply = HashedPassword;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<HashedPassword, Failure> {
        let salt = rand::random();
        let hash = PasswordHash::new(HashAlgorithm::Sha256, salt, self.password.as_bytes());
        Ok(HashedPassword {
            ok: hash.to_base64(),
        })
    }
}

/// Makes all nodes forget what LDAP and the HTTP service have answered.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ClearAuthBackendCache {}

impl Operation for ClearAuthBackendCache {
    const NAME: &str = "clear_auth_backend_cache";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        peers::ask_all(broker, &ClearLoginCache).await;
        Ok(())
    }
}

/// Tells a node to forget what its login backends have answered.
#[derive(Serialize, Deserialize)]
struct ClearLoginCache;

impl Query for ClearLoginCache {
    const NAME: &str = "clear_login_cache";
    type Row = ();
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<()> {
        broker.logins.clear_cache();
        Vec::new()
    }
}
