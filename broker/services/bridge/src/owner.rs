//! Permission checks for the bridges of a *tenant*, a user who is no administrator. They limit what
//! the tenant may put into a shovel or an upstream, and stop its bridge when it loses access to the
//! vhost. The tenant is the bridge's *owner*.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::Instant;
use warren_codec::amqp091::ReplyCode;
use warren_codec::uri::Uri;
use warren_machines::auth::{
    BackendKind, BridgeOwner, DenialReason, HttpCaller, PermissionCheck, Principal,
};
use warren_machines::metadata::{Access, Parameter, View};
use warren_session::logins::{LoginBackends, LoginTrace};
use warren_session::session::host::NodeServices;

use crate::definition::{Bridge, UPSTREAM_COMPONENT, endpoints_of};
use crate::port::Error;

/// The client address with which bridges log in to this cluster, and under which their sessions are
/// counted.
pub(crate) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The keys of a URI's query that name files of the node.
const FILE_OPTIONS: [&str; 3] = ["cacertfile", "certfile", "keyfile"];

/// The timeout for all permission checks of one parameter: a little more than a login backend has
/// for one check by default.
const PERMISSION_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the access of a bridge's user to the bridge's vhost is checked again. The node's cache
/// spares the login backend most of these checks.
const ACCESS_RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a local URI stands for the user who owns the bridge, so that no login is needed. It does
/// if it names no user, or the owner without a password.
pub(crate) fn uri_means_owner(owner: &Principal, uri: &Uri) -> bool {
    !uri.has_user || (!uri.has_password && owner.name.as_str() == uri.user)
}

/// Why a user who is no administrator may not use a URI or a vhost in a bridge's parameter.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("only an administrator may set {key} in \"{uri}\"")]
    FileOption { key: &'static str, uri: String },
    #[error("the login backend cannot check the permissions of user '{user}': see the node's log")]
    BackendFailed { user: String },
    #[error("user \"{user}\" may not connect to vhost \"{vhost}\"")]
    NoVhostAccess { user: String, vhost: String },
    #[error("{access} access to '{name}' in vhost '{vhost}' refused for user '{user}'")]
    NoPermission {
        access: Access,
        name: String,
        vhost: String,
        user: String,
    },
}

/// Checks whether a user who is no administrator may set a bridge's parameter. Returns a line for
/// each reason against it.
pub async fn parameter_refusals(
    logins: &LoginBackends,
    view: &View,
    parameter: &Parameter,
    tenant: &HttpCaller,
) -> Vec<String> {
    // The permissions are checked as they will be for the running bridge, without the user's
    // password.
    let owner = BridgeOwner::from_principal(&tenant.principal).principal();
    let check = ParameterAuthorizer {
        logins,
        view,
        owner,
        vhost_check: PermissionCheck::Vhost(tenant.client_address),
    };
    match tokio::time::timeout(PERMISSION_CHECK_TIMEOUT, check.check_parameter(parameter)).await {
        Ok(refusals) => refusals.iter().map(Refusal::to_string).collect(),
        Err(_) => vec!["the login backend has not answered in time".to_owned()],
    }
}

/// Asks the login backends whether a user who is no administrator has the permissions that its
/// bridge will need.
struct ParameterAuthorizer<'a> {
    logins: &'a LoginBackends,
    view: &'a View,
    owner: Principal,
    /// The check for access to a virtual host, with the address from which the user sets the
    /// parameter.
    vhost_check: PermissionCheck,
}

impl ParameterAuthorizer<'_> {
    /// Checks all URIs of a parameter and, for an upstream, the access to its own vhost.
    async fn check_parameter(&self, parameter: &Parameter) -> Vec<Refusal> {
        let mut refusals = Vec::new();
        if parameter.component == UPSTREAM_COMPONENT {
            let answer = self
                .check_permission(&self.owner, &parameter.vhost, &self.vhost_check)
                .await;
            if let Err(refusal) = answer {
                refusals.push(refusal);
            }
        }
        for end in endpoints_of(parameter) {
            for uri in &end.uris {
                if let Err(refusal) = self.check_uri(uri, end.required_permission.as_ref()).await {
                    refusals.push(refusal);
                }
            }
        }
        refusals
    }

    /// Checks that the user who sets the parameter may use a URI, and that the user of a local URI
    /// has the `permission`.
    async fn check_uri(
        &self,
        uri: &Uri,
        permission: Option<&PermissionCheck>,
    ) -> Result<(), Refusal> {
        for key in FILE_OPTIONS {
            if uri.query_value(key).is_some() {
                let uri = uri.redacted.clone();
                return Err(Refusal::FileOption { key, uri });
            }
        }
        let is_remote = !uri.host.is_empty();
        if is_remote {
            return Ok(());
        }

        if uri_means_owner(&self.owner, uri) {
            self.check_permission(&self.owner, &uri.vhost, &self.vhost_check)
                .await?;
            if let Some(permission) = permission {
                self.check_permission(&self.owner, &uri.vhost, permission)
                    .await?;
            }
        } else if self.logins.chain == [BackendKind::Internal.into()] {
            // With other backends, only the login tells who the URI's user is. That user's further
            // permissions are not disclosed to somebody who may not know the password.
            let user = Principal::internal_user(uri.user.as_str().into());
            self.check_permission(&user, &uri.vhost, &self.vhost_check)
                .await?;
        }
        Ok(())
    }

    /// Asks the login backends for one permission.
    async fn check_permission(
        &self,
        principal: &Principal,
        vhost: &str,
        check: &PermissionCheck,
    ) -> Result<(), Refusal> {
        let trace = LoginTrace::default();
        let borrowed = check.map_names(String::as_str);
        let answer = self
            .logins
            .check_permission(self.view, principal, vhost, borrowed, &trace)
            .await;
        let Err(denial) = answer else {
            return Ok(());
        };

        let user = principal.name.to_string();
        if let DenialReason::NoUsableAnswer(reason) = denial {
            tracing::warn!(%user, %reason, "the permissions for a bridge cannot be checked");
            return Err(Refusal::BackendFailed { user });
        }
        let vhost = vhost.to_owned();
        Err(match check {
            PermissionCheck::Vhost(_) => Refusal::NoVhostAccess { user, vhost },
            PermissionCheck::Queue(access, name)
            | PermissionCheck::Exchange(access, name)
            | PermissionCheck::Topic(access, name, _) => Refusal::NoPermission {
                access: *access,
                name: name.clone(),
                vhost,
                user,
            },
        })
    }
}

/// Checks periodically that the user who owns a bridge still has access to the bridge's vhost. The
/// bridge fails without that access, even if its URIs name other users. An administrator's bridge
/// is not checked.
pub(crate) struct OwnerAccessMonitor<'a> {
    shared: &'a NodeServices,
    vhost: &'a str,
    /// `None` for an administrator's bridge, which needs no check.
    owner: Option<Principal>,
    last_granted_at: Instant,
}

impl<'a> OwnerAccessMonitor<'a> {
    pub(crate) fn new(shared: &'a NodeServices, bridge: &'a Bridge) -> Self {
        Self {
            shared,
            vhost: &bridge.vhost,
            owner: bridge.owner.as_ref().map(BridgeOwner::principal),
            last_granted_at: Instant::now(),
        }
    }

    /// Checks again that the user who owns the bridge may enter its vhost.
    ///
    /// # Errors
    /// If the owner has lost the permission, its credential has expired, or its login backend has
    /// not answered for longer than the grace period.
    pub(crate) async fn check_access(&mut self) -> Result<(), Error> {
        let Some(owner) = &self.owner else {
            return Ok(());
        };
        let limits = &self.shared.limits;
        let view = self.shared.metadata.view();
        let question = PermissionCheck::Vhost(LOOPBACK);
        let trace = LoginTrace::default();
        let answer = limits
            .login_backends
            .check_permission(view, owner, self.vhost, question, &trace)
            .await;

        let is_in_grace = self.last_granted_at.elapsed().as_millis()
            < limits.login_backends.outage_grace_ms.into();
        let reason = match answer {
            _ if owner.has_expired((limits.wall_clock_ms)()) => "credential expired",
            Ok(()) => {
                self.last_granted_at = Instant::now();
                return Ok(());
            }
            Err(DenialReason::NoUsableAnswer(_)) if is_in_grace => return Ok(()),
            Err(DenialReason::NoUsableAnswer(_)) => "its backend gives no answer",
            Err(_) => "it has no permission",
        };
        let text = format!(
            "access to vhost '{}' refused for user '{}', who owns the bridge: {reason}",
            self.vhost, owner.name
        );
        Err(Error::from_reply(
            ReplyCode::AccessRefused.code(),
            &format!("ACCESS_REFUSED - {text}"),
        ))
    }

    /// Checks periodically that the user who owns the bridge may enter its vhost, and returns the
    /// first error. Never returns for an administrator's bridge.
    pub(crate) async fn wait_until_access_lost(&mut self) -> Error {
        while self.owner.is_some() {
            tokio::time::sleep(ACCESS_RECHECK_INTERVAL).await;
            if let Err(error) = self.check_access().await {
                return error;
            }
        }
        std::future::pending().await
    }
}
