//! What a *tenant*, a user who is no administrator, may put into a shovel or an upstream, and for
//! how long its bridge runs. The tenant is then the bridge's *owner*, whose permissions limit the
//! bridge.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::Instant;
use warren_codec::amqp091::ReplyCode;
use warren_codec::uri::Uri;
use warren_machines::auth::{BackendKind, Caller, Denial, Owner, Principal, Question};
use warren_machines::metadata::{Access, Parameter, View};
use warren_session::logins::{Logins, Trace};
use warren_session::session::host::Shared;

use crate::definition::{Bridge, UPSTREAM, ends};
use crate::port::Error;

/// The client address with which bridges log in to this cluster, and under which their sessions are
/// counted.
pub(crate) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The keys of a URI's query that name files of the node.
const FILE_OPTIONS: [&str; 3] = ["cacertfile", "certfile", "keyfile"];

/// The timeout for all permission checks of one parameter: a little more than a login backend has
/// for one check by default.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How often the access of a bridge's user to the bridge's vhost is checked again. The node's cache
/// spares the login backend most of these checks.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a local URI stands for the user who owns the bridge, so that no login is needed. It does
/// if it names no user, or the owner without a password.
pub(crate) fn acts_as(owner: &Principal, uri: &Uri) -> bool {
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
pub async fn refusals(
    logins: &Logins,
    view: &View,
    parameter: &Parameter,
    tenant: &Caller,
) -> Vec<String> {
    // The permissions are checked as they will be for the running bridge, without the user's
    // password.
    let owner = Owner::of(&tenant.principal).principal();
    let check = PermissionCheck {
        logins,
        view,
        owner,
        vhost_question: Question::Vhost(tenant.peer),
    };
    match tokio::time::timeout(TIMEOUT, check.check_parameter(parameter)).await {
        Ok(refusals) => refusals.iter().map(Refusal::to_string).collect(),
        Err(_) => vec!["the login backend has not answered in time".to_owned()],
    }
}

/// Asks the login backends whether a user who is no administrator has the permissions that its
/// bridge will need.
struct PermissionCheck<'a> {
    logins: &'a Logins,
    view: &'a View,
    owner: Principal,
    /// The check for access to a virtual host, with the address from which the user sets the
    /// parameter.
    vhost_question: Question,
}

impl PermissionCheck<'_> {
    /// Checks all URIs of a parameter and, for an upstream, the access to its own vhost.
    async fn check_parameter(&self, parameter: &Parameter) -> Vec<Refusal> {
        let mut refusals = Vec::new();
        if parameter.component == UPSTREAM {
            let answer = self
                .ask(&self.owner, &parameter.vhost, &self.vhost_question)
                .await;
            if let Err(refusal) = answer {
                refusals.push(refusal);
            }
        }
        for end in ends(parameter) {
            for uri in &end.uris {
                if let Err(refusal) = self.check_uri(uri, end.permission.as_ref()).await {
                    refusals.push(refusal);
                }
            }
        }
        refusals
    }

    /// Checks that the user who sets the parameter may use a URI, and that the user of a local URI
    /// has the `permission`.
    async fn check_uri(&self, uri: &Uri, permission: Option<&Question>) -> Result<(), Refusal> {
        for key in FILE_OPTIONS {
            if uri.option(key).is_some() {
                let uri = uri.shown.clone();
                return Err(Refusal::FileOption { key, uri });
            }
        }
        let is_remote = !uri.host.is_empty();
        if is_remote {
            return Ok(());
        }

        if acts_as(&self.owner, uri) {
            self.ask(&self.owner, &uri.vhost, &self.vhost_question)
                .await?;
            if let Some(permission) = permission {
                self.ask(&self.owner, &uri.vhost, permission).await?;
            }
        } else if self.logins.chain == [BackendKind::Internal.into()] {
            // With other backends, only the login tells who the URI's user is. That user's further
            // permissions are not disclosed to somebody who may not know the password.
            let user = Principal::local(uri.user.as_str().into());
            self.ask(&user, &uri.vhost, &self.vhost_question).await?;
        }
        Ok(())
    }

    /// Asks the login backends for one permission.
    async fn ask(
        &self,
        principal: &Principal,
        vhost: &str,
        question: &Question,
    ) -> Result<(), Refusal> {
        let trace = Trace::default();
        let borrowed = question.map(String::as_str);
        let answer = self
            .logins
            .ask(self.view, principal, vhost, borrowed, &trace)
            .await;
        let Err(denial) = answer else {
            return Ok(());
        };

        let user = principal.name.to_string();
        if let Denial::Failed(reason) = denial {
            tracing::warn!(%user, %reason, "the permissions for a bridge cannot be checked");
            return Err(Refusal::BackendFailed { user });
        }
        let vhost = vhost.to_owned();
        Err(match question {
            Question::Vhost(_) => Refusal::NoVhostAccess { user, vhost },
            Question::Queue(access, name)
            | Question::Exchange(access, name)
            | Question::Topic(access, name, _) => Refusal::NoPermission {
                access: *access,
                name: name.clone(),
                vhost,
                user,
            },
        })
    }
}

/// Keeps checking that the user who owns a bridge may enter the bridge's vhost. Unless that is an
/// administrator, the bridge runs only while that is so, whichever users its URIs name.
pub(crate) struct OwnerAccess<'a> {
    shared: &'a Shared,
    vhost: &'a str,
    /// `None` for an administrator's bridge, which needs no check.
    owner: Option<Principal>,
    renewed_at: Instant,
}

impl<'a> OwnerAccess<'a> {
    pub(crate) fn new(shared: &'a Shared, bridge: &'a Bridge) -> Self {
        Self {
            shared,
            vhost: &bridge.vhost,
            owner: bridge.user.as_ref().map(Owner::principal),
            renewed_at: Instant::now(),
        }
    }

    /// Checks again that the user who owns the bridge may enter its vhost.
    ///
    /// # Errors
    /// If the owner has lost the permission, its credential has expired, or its login backend has
    /// not answered for longer than the grace period.
    pub(crate) async fn renew(&mut self) -> Result<(), Error> {
        let Some(owner) = &self.owner else {
            return Ok(());
        };
        let limits = &self.shared.limits;
        let view = self.shared.metadata.view();
        let question = Question::Vhost(LOOPBACK);
        let trace = Trace::default();
        let answer = limits
            .logins
            .ask(view, owner, self.vhost, question, &trace)
            .await;

        let is_in_grace = self.renewed_at.elapsed().as_millis() < limits.logins.grace_ms.into();
        let reason = match answer {
            _ if owner.has_expired((limits.wall_ms)()) => "credential expired",
            Ok(()) => {
                self.renewed_at = Instant::now();
                return Ok(());
            }
            Err(Denial::Failed(_)) if is_in_grace => return Ok(()),
            Err(Denial::Failed(_)) => "its backend gives no answer",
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
    pub(crate) async fn wait_until_lost(&mut self) -> Error {
        while self.owner.is_some() {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
        std::future::pending().await
    }
}
