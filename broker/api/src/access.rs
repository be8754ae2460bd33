//! Who may call an operation: the tags of users, and their access to virtual hosts.
//!
//! The levels and the texts of refusals are those of RabbitMQ's management plugin.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use warren_machines::auth::{BackendKind, DenialReason, HttpCaller, PermissionCheck};
use warren_machines::metadata::{Catalog, View};
use warren_session::logins::{LoginBackends, LoginTrace};

use crate::caller::has_remote_permissions;
use crate::log_limit::may_log;
use crate::{Caller, Cause, Failure, Performing};

/// How many questions one request may have in flight: a small part of what a login backend takes
/// from all clients.
const QUESTIONS_MAX: usize = 8;
/// The time for all of them. The console waits 20 s for a response.
const QUESTIONS_TIMEOUT: Duration = Duration::from_secs(15);

/// The tags that a user needs for an operation. An operator with the cluster's secret needs none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No credentials are needed.
    Anybody,
    /// Any of the tags `management`, `policymaker`, `monitoring` and `administrator`.
    Management,
    /// As for `Management`. In addition, a user with the tag `monitoring` sees all virtual hosts.
    ManagementOrGlobalMonitoring,
    Monitoring,
    Policymaker,
    PolicymakerOrMonitoring,
    Administrator,
    /// No tag is enough: only the command line and other nodes can call the operation.
    ClusterSecret,
}

/// The virtual hosts that a request or a row is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope<'a> {
    /// It belongs to no virtual host, so the caller's tags alone decide.
    Cluster,
    /// The caller must have access to this virtual host.
    Vhost(&'a str),
    /// It covers all virtual hosts to which the caller has access. The rows of others are removed
    /// from the reply. A reply that is no list has to leave them out itself.
    VisibleVhosts,
    /// A row about a user's connection. Only that user sees it, and users with the tag
    /// `monitoring`. A namesake from another login backend is another user.
    Owner { realm: BackendKind, user: &'a str },
}

impl<'a> Scope<'a> {
    /// The scope of a listing that may be limited to one virtual host.
    pub fn one_or_visible(vhost: Option<&'a str>) -> Self {
        vhost.map_or(Self::VisibleVhosts, Self::Vhost)
    }
}

impl Access {
    /// One sentence for the OpenAPI description.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Anybody => "No credentials needed.",
            Self::Management => "For users with any management tag.",
            Self::ManagementOrGlobalMonitoring => {
                "For users with any management tag. The tag monitoring shows all virtual hosts."
            }
            Self::Monitoring => "For users with the tag monitoring or administrator.",
            Self::Policymaker => "For users with the tag policymaker or administrator.",
            Self::PolicymakerOrMonitoring => {
                "For users with the tag monitoring, policymaker or administrator."
            }
            Self::Administrator => "For users with the tag administrator.",
            Self::ClusterSecret => "Only for operators with the cluster's secret.",
        }
    }

    /// Checks that the caller's tags suffice.
    ///
    /// # Errors
    ///
    /// [`Cause::NotAuthorised`] if they do not.
    pub fn check_tags(self, caller: &Caller) -> Result<(), Failure> {
        if self == Self::Anybody || caller.is_operator() {
            return Ok(());
        }
        if !caller.has_management_tag() {
            return Err(Failure::not_authorised("Not management user"));
        }

        let refusal = match self {
            Self::Anybody | Self::Management | Self::ManagementOrGlobalMonitoring => return Ok(()),
            Self::Monitoring if caller.is_monitor() => return Ok(()),
            Self::Monitoring => "Not monitor user",
            Self::Policymaker if caller.is_policymaker() => return Ok(()),
            Self::Policymaker => "User not authorised to access object",
            Self::PolicymakerOrMonitoring if caller.is_policymaker() || caller.is_monitor() => {
                return Ok(());
            }
            Self::PolicymakerOrMonitoring => "Not monitor user",
            Self::Administrator if caller.is_administrator() => return Ok(()),
            Self::Administrator => "Not administrator user",
            Self::ClusterSecret => "Only the command line can do this",
        };
        Err(Failure::not_authorised(refusal))
    }

    /// Whether a caller who has passed [`Authority::authorize`] may see what lies in `scope`.
    pub fn shows(self, scope: Scope<'_>, caller: &Caller, catalog: &Catalog) -> bool {
        match scope {
            Scope::Cluster => true,
            Scope::Vhost(vhost) => {
                self.shows_all_vhosts(caller) || caller.may_see_vhost(vhost, catalog)
            }
            Scope::VisibleVhosts => self.shows_all_vhosts(caller),
            Scope::Owner { realm, user } => caller.is_monitor() || caller.is_user(realm, user),
        }
    }

    fn shows_all_vhosts(self, caller: &Caller) -> bool {
        match self {
            Self::Monitoring | Self::ManagementOrGlobalMonitoring => caller.is_monitor(),
            _ => caller.is_administrator(),
        }
    }
}

/// Decides what callers may do, by the metadata and the login backends.
#[derive(Clone)]
pub struct Authority {
    view: View,
    logins: Arc<LoginBackends>,
}

impl Authority {
    pub fn new(view: View, logins: Arc<LoginBackends>) -> Self {
        Self { view, logins }
    }

    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.view.catalog()
    }

    /// Checks the caller's tags, and its access to the virtual host of `scope`.
    ///
    /// If a login backend decides about the caller's virtual hosts, it is asked about all those in
    /// `scope`. The caller keeps the answers, so that [`Caller::may_see_vhost`] need not wait.
    ///
    /// # Errors
    ///
    /// [`Cause::NotAuthorised`] for missing tags, and [`Cause::Unavailable`] if the backend fails.
    /// Without access to the virtual host it is [`Cause::Missing`], whether that exists or not.
    pub fn authorize<'a>(
        &'a self,
        caller: &'a mut Caller,
        access: Access,
        scope: Scope<'a>,
    ) -> Performing<'a, ()> {
        Box::pin(self.check_access(caller, access, scope))
    }

    async fn check_access(
        &self,
        caller: &mut Caller,
        access: Access,
        scope: Scope<'_>,
    ) -> Result<(), Failure> {
        access.check_tags(caller)?;

        let catalog = self.view.catalog();
        if !caller.is_administrator()
            && let Caller::User(user) = caller
            && has_remote_permissions(user)
        {
            let mut unknown = existing_vhosts(&catalog, scope);
            unknown.retain(|vhost| !user.allowed_vhosts.contains(vhost));
            let asking = tokio::time::timeout(QUESTIONS_TIMEOUT, self.allowed_among(user, unknown));
            let Ok(allowed) = asking.await else {
                return Err(backend_failed("too slow for the number of virtual hosts"));
            };
            user.allowed_vhosts.extend(allowed?);
        }

        if matches!(scope, Scope::Vhost(_)) && !access.shows(scope, caller, &catalog) {
            return Err(Failure::missing("Not Found"));
        }
        Ok(())
    }

    /// Asks the user's login backend which of these virtual hosts the user may enter.
    async fn allowed_among(
        &self,
        user: &HttpCaller,
        vhosts: Vec<String>,
    ) -> Result<BTreeSet<String>, Failure> {
        let ask = |vhost: String| async move {
            let entry = PermissionCheck::Vhost(user.client_address);
            let answer = self.check(user, &vhost, entry).await;
            (vhost, answer)
        };
        let mut answers = stream::iter(vhosts)
            .map(ask)
            .buffer_unordered(QUESTIONS_MAX);

        let mut allowed = BTreeSet::new();
        let mut failure = None;
        while let Some((vhost, answer)) = answers.next().await {
            match answer {
                Ok(()) => {
                    allowed.insert(vhost);
                }
                Err(DenialReason::NoUsableAnswer(reason)) => failure = Some(reason),
                Err(DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_)) => {}
            }
        }

        // Some services answer with an error for the virtual hosts of other users.
        match failure {
            Some(reason) if allowed.is_empty() => Err(backend_failed(&reason)),
            _ => Ok(allowed),
        }
    }

    /// Checks that the caller may enter the virtual host, and has all these permissions there. An
    /// operator has all permissions, unless it acts as a user.
    ///
    /// # Errors
    ///
    /// [`Cause::NotAuthorised`] if a permission is missing, and [`Cause::Unavailable`] if a login
    /// backend fails.
    pub async fn check_permissions(
        &self,
        caller: &Caller,
        vhost: &str,
        permissions: &[PermissionCheck<&str>],
    ) -> Result<(), Failure> {
        let Some(user) = caller.user() else {
            return Access::ClusterSecret.check_tags(caller);
        };

        let entry = [PermissionCheck::Vhost(user.client_address)];
        for permission in entry.iter().chain(permissions) {
            match self.check(user, vhost, *permission).await {
                Ok(()) => {}
                Err(DenialReason::NoUsableAnswer(reason)) => return Err(backend_failed(&reason)),
                Err(DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_)) => {
                    return Err(Failure::not_authorised("Access refused."));
                }
            }
        }
        Ok(())
    }

    async fn check(
        &self,
        user: &HttpCaller,
        vhost: &str,
        permission: PermissionCheck<&str>,
    ) -> Result<(), DenialReason> {
        let trace = LoginTrace::default();
        self.logins
            .check_permission(&self.view, &user.principal, vhost, permission, &trace)
            .await
    }
}

/// The names of the virtual hosts in `scope` that exist.
fn existing_vhosts(catalog: &Catalog, scope: Scope<'_>) -> Vec<String> {
    match scope {
        Scope::Vhost(vhost) if catalog.vhost(vhost).is_some() => vec![vhost.to_owned()],
        Scope::Vhost(_) | Scope::Cluster | Scope::Owner { .. } => Vec::new(),
        Scope::VisibleVhosts => catalog
            .vhosts()
            .map(|vhost| vhost.name.to_string())
            .collect(),
    }
}

/// Logs why a login backend has failed. The caller is not told the reason.
pub fn backend_failed(reason: &str) -> Failure {
    if may_log() {
        tracing::warn!(%reason, "a login backend has failed a request to the HTTP API");
    }
    Failure::new(
        Cause::Unavailable,
        "the login backend gave no usable answer",
    )
}
