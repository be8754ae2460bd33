//! Who has sent a request.

use std::net::IpAddr;

use warren_machines::auth::{BackendKind, HttpCaller, PermissionSource};
use warren_machines::metadata::Catalog;
use warren_model::name::UserName;

use crate::Failure;

/// The user whom events name for the command-line tools, as in RabbitMQ.
const OPERATOR_NAME: &str = "rmq-cli";

tokio::task_local! {
    /// The user who has made the current request.
    static AUTHOR: UserName;
}

/// The sender of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client of the HTTP API on a route that needs no credentials.
    Anonymous(IpAddr),
    /// A user who has logged in to the HTTP API.
    User(HttpCaller),
    /// The command line or another node, which has proved that it knows the cluster's secret.
    Operator {
        /// The user whose permissions and limits apply to what otherwise only clients do, such as
        /// declaring and publishing. That user needs neither a password nor a tag.
        acting_as: Option<HttpCaller>,
    },
}

impl Caller {
    /// An operator who acts as no user.
    pub const OPERATOR: Self = Self::Operator { acting_as: None };

    /// The name that events show as the author of a change; empty for an anonymous caller.
    pub fn name(&self) -> UserName {
        match self.user() {
            Some(user) => user.principal.name.clone(),
            None if self.is_operator() => OPERATOR_NAME.into(),
            None => UserName::default(),
        }
    }

    /// The user whose permissions apply, if there is one.
    pub fn user(&self) -> Option<&HttpCaller> {
        match self {
            Self::Anonymous(_) => None,
            Self::User(user) => Some(user),
            Self::Operator { acting_as } => acting_as.as_ref(),
        }
    }

    /// The user whose permissions apply, for an operation that cannot do without one.
    ///
    /// # Errors
    ///
    /// [`Cause::NotAuthorised`](crate::Cause::NotAuthorised) if the caller is no user.
    pub fn required_user(&self) -> Result<&HttpCaller, Failure> {
        self.user()
            .ok_or_else(|| Failure::not_authorised("Not management user"))
    }

    /// Whether the caller is the user of this name in this login backend.
    pub fn is_user(&self, realm: BackendKind, name: &str) -> bool {
        self.user().is_some_and(|user| user.is_user(realm, name))
    }

    /// Whether the caller knows the cluster's secret, and so counts as having all tags.
    pub fn is_operator(&self) -> bool {
        matches!(self, Self::Operator { .. })
    }

    pub fn is_administrator(&self) -> bool {
        self.has_tag("administrator")
    }

    /// Whether the caller may see other users' objects, such as their connections.
    pub fn is_monitor(&self) -> bool {
        self.has_tag("monitoring") || self.is_administrator()
    }

    pub fn is_policymaker(&self) -> bool {
        self.has_tag("policymaker") || self.is_administrator()
    }

    pub(crate) fn has_management_tag(&self) -> bool {
        self.has_tag("management") || self.is_policymaker() || self.is_monitor()
    }

    fn has_tag(&self, tag: &str) -> bool {
        match self {
            Self::Anonymous(_) => false,
            Self::User(user) => user.has_tag(tag),
            Self::Operator { .. } => true,
        }
    }

    /// Whether the caller has access to the virtual host. If a login backend decides that, only the
    /// virtual hosts in the operation's [`Scope`](crate::Scope) can be visible.
    pub fn may_see_vhost(&self, vhost: &str, catalog: &Catalog) -> bool {
        match self {
            Self::Anonymous(_) => false,
            Self::User(user) => user.may_see_vhost(vhost, catalog),
            Self::Operator { .. } => true,
        }
    }
}

/// Whether the user's requests may have to wait for a login backend's server.
pub fn has_remote_permissions(user: &HttpCaller) -> bool {
    matches!(user.principal.rights, PermissionSource::Remote(_))
}

/// Runs `work` so that the events of its changes name `user`.
pub async fn on_behalf_of<T>(user: UserName, work: impl Future<Output = T>) -> T {
    AUTHOR.scope(user, work).await
}

/// The user who has made the current request; empty if the broker acts by itself.
pub fn author() -> UserName {
    AUTHOR.try_with(UserName::clone).unwrap_or_default()
}
