//! Authorisation: user tags, and access to virtual hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use warren_machines::auth::{DenialReason, HttpCaller, PermissionCheck, PermissionSource};
use warren_machines::metadata::{self, Catalog};
use warren_session::logins::LoginTrace;

use super::Api;
use super::login::backend_failed;
use super::request::Call;
use super::response::Response;
use super::routes::Route;

/// How many questions one request may have in flight: a small part of what a backend takes from all
/// clients.
const QUESTIONS_MAX: usize = 8;
/// The time for all of them. The console waits 20 s for a response.
const QUESTIONS_TIMEOUT: Duration = Duration::from_secs(15);

/// The access level that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No credentials are needed.
    Anybody,
    /// A user with any of the tags that the management API knows.
    Management,
    /// Like `Management`, with access to the virtual host in the path.
    Vhost,
    /// Like `Vhost`, but a user with the tag monitoring needs no access to the virtual host.
    VhostOrMonitoring,
    Monitoring,
    /// A policymaker with access to the virtual host in the path.
    Policymaker,
    /// Like `Policymaker`, but the tag monitoring will do as well.
    PolicymakerOrMonitoring,
    Administrator,
}

impl Access {
    /// Describes this access level for the OpenAPI document.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Anybody => "No credentials needed.",
            Self::Management => "For users with any management tag.",
            Self::Vhost => "For users with any management tag and access to the virtual host.",
            Self::VhostOrMonitoring => {
                "For users with access to the virtual host and any management tag, or with the tag \
                 monitoring."
            }
            Self::Monitoring => "For users with the tag monitoring or administrator.",
            Self::Policymaker => "For users with the tag policymaker or administrator.",
            Self::PolicymakerOrMonitoring => {
                "For users with the tag monitoring, policymaker or administrator."
            }
            Self::Administrator => "For users with the tag administrator.",
        }
    }

    /// Whether the user's tags suffice.
    pub(super) fn check_tags(self, user: &HttpCaller) -> Result<(), Response> {
        if !is_manager(user) {
            return Err(Response::not_authorised("Not management user"));
        }
        let refused = match self {
            Self::Monitoring if !is_monitor(user) => Some("Not monitor user"),
            Self::Policymaker if !is_policymaker(user) => {
                Some("User not authorised to access object")
            }
            Self::PolicymakerOrMonitoring if !is_policymaker(user) && !is_monitor(user) => {
                Some("Not monitor user")
            }
            Self::Administrator if !is_administrator(user) => Some("Not administrator user"),
            _ => None,
        };
        refused.map_or(Ok(()), |reason| Err(Response::not_authorised(reason)))
    }

    fn needs_vhost(self, user: &HttpCaller) -> bool {
        match self {
            Self::Vhost | Self::Policymaker | Self::PolicymakerOrMonitoring => true,
            Self::VhostOrMonitoring => !is_monitor(user),
            _ => false,
        }
    }
}

impl Api {
    /// Checks that the user's tags and permissions suffice for the call. A backend that has to be
    /// asked is asked here about every virtual host that the response may show, so that
    /// [`HttpCaller::may_see_vhost`] need not wait.
    pub(super) async fn authorize(&self, route: &Route, call: &mut Call) -> Result<(), Response> {
        let in_path = call
            .names
            .iter()
            .filter(|(key, _)| *key == "vhost")
            .map(|(_, vhost)| vhost.as_str());
        let named: Vec<String> = in_path
            .chain(call.header("x-vhost"))
            .map(str::to_owned)
            .collect();
        let needs_all = call.name("vhost").is_empty() && route.shows_vhosts();
        let Some(user) = call.login.as_mut().map(|login| &mut login.user) else {
            return Ok(());
        };
        route.access.check_tags(user)?;
        let catalog = self.admin.catalog();
        if is_remote(user) && !is_administrator(user) {
            let all = catalog.vhosts().map(|vhost| vhost.name.to_string());
            let asking = self.allowed_vhosts(
                user,
                all.filter(|vhost| needs_all || named.contains(vhost))
                    .collect(),
            );
            let allowed = tokio::time::timeout(QUESTIONS_TIMEOUT, asking).await;
            user.allowed_vhosts = allowed
                .map_err(|_| backend_failed("too slow for the number of virtual hosts"))??;
        }
        if route.access.needs_vhost(user)
            && !named
                .iter()
                .all(|vhost| user.may_see_vhost(vhost, &catalog))
        {
            return Err(Response::missing("Not Found"));
        }
        Ok(())
    }

    async fn allowed_vhosts(
        &self,
        user: &HttpCaller,
        vhosts: Vec<String>,
    ) -> Result<BTreeSet<String>, Response> {
        let ask = |vhost: String| async move {
            (
                self.check(user, &vhost, PermissionCheck::Vhost(user.client_address))
                    .await,
                vhost,
            )
        };
        let mut answers = stream::iter(vhosts)
            .map(ask)
            .buffer_unordered(QUESTIONS_MAX);
        let (mut allowed, mut failure) = (BTreeSet::new(), None);
        while let Some((answer, vhost)) = answers.next().await {
            match answer {
                Ok(()) => drop(allowed.insert(vhost)),
                Err(DenialReason::NoUsableAnswer(reason)) => failure = Some(reason),
                Err(_) => {}
            }
        }
        // Some services answer with an error for the virtual hosts of other users.
        failure
            .filter(|_| allowed.is_empty())
            .map_or(Ok(allowed), |reason| Err(backend_failed(&reason)))
    }

    /// Fails unless the user may read the queue.
    pub(super) async fn check_read(
        &self,
        user: &HttpCaller,
        vhost: &str,
        queue: &str,
    ) -> Result<(), Response> {
        self.check_all(
            user,
            vhost,
            &[PermissionCheck::Queue(metadata::Access::Read, queue)],
        )
        .await
    }

    /// Fails unless the user may enter the virtual host, and has all these permissions there.
    pub async fn check_all(
        &self,
        user: &HttpCaller,
        vhost: &str,
        all: &[PermissionCheck<&str>],
    ) -> Result<(), Response> {
        for question in [PermissionCheck::Vhost(user.client_address)]
            .iter()
            .chain(all)
        {
            self.check(user, vhost, *question)
                .await
                .map_err(|denial| match denial {
                    DenialReason::NoUsableAnswer(reason) => backend_failed(&reason),
                    DenialReason::Refused(_) | DenialReason::RefusedWithPublicReason(_) => {
                        Response::not_authorised("Access refused.")
                    }
                })?;
        }
        Ok(())
    }

    async fn check(
        &self,
        user: &HttpCaller,
        vhost: &str,
        question: PermissionCheck<&str>,
    ) -> Result<(), DenialReason> {
        self.admin
            .logins()
            .check_permission(
                self.admin.view(),
                &user.principal,
                vhost,
                question,
                &LoginTrace::default(),
            )
            .await
    }
}

/// Whether the user's requests may have to wait for a backend's server.
pub(super) fn is_remote(user: &HttpCaller) -> bool {
    matches!(user.principal.rights, PermissionSource::Remote(_))
}

fn is_manager(user: &HttpCaller) -> bool {
    let tags = ["management", "policymaker", "monitoring", "administrator"];
    tags.iter().any(|tag| user.has_tag(tag))
}

/// Whether the user may see other users' objects, such as their connections.
pub(super) fn is_monitor(user: &HttpCaller) -> bool {
    user.has_tag("monitoring") || is_administrator(user)
}

fn is_policymaker(user: &HttpCaller) -> bool {
    user.has_tag("policymaker") || is_administrator(user)
}

pub(super) fn is_administrator(user: &HttpCaller) -> bool {
    user.has_tag("administrator")
}

/// Whether the user may see the virtual host itself and its totals.
pub(super) fn may_list(user: &HttpCaller, vhost: &str, catalog: &Catalog) -> bool {
    is_monitor(user) || user.may_see_vhost(vhost, catalog)
}

/// The authenticated user, or 401.
pub fn user_of(call: &Call) -> Result<&HttpCaller, Response> {
    let login = call.login.as_ref();
    login
        .map(|login| &login.user)
        .ok_or_else(|| Response::not_authorised("Not management user"))
}
