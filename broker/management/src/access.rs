//! Authentication and authorisation: Basic authentication, the console's tokens, user tags, and access to virtual hosts.
//!
//! Guessing is slowed down by [`Passwords`], as for AMQP.

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use warren_core::auth::may_connect_from;
use warren_core::metadata::{Catalog, User, View};
use warren_runtime::clock::wall_ms;
use warren_runtime::passwords::Passwords;
use warren_runtime::statistics::Statistics;

use super::request::{Call, Login};
use super::response::Response;
use super::sign_in;

/// The access level that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// No credentials are needed.
    Anybody,
    /// Any user, so that one who has lost all tags can still sign out.
    Authenticated,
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
            Self::Authenticated => "For any user.",
            Self::Management => "For users with any management tag.",
            Self::Vhost => "For users with any management tag and access to the virtual host.",
            Self::VhostOrMonitoring => {
                "For users with access to the virtual host and any management tag, or with the tag monitoring."
            }
            Self::Monitoring => "For users with the tag monitoring or administrator.",
            Self::Policymaker => "For users with the tag policymaker or administrator.",
            Self::PolicymakerOrMonitoring => "For users with the tag monitoring, policymaker or administrator.",
            Self::Administrator => "For users with the tag administrator.",
        }
    }

    /// Whether the user's tags and permissions suffice for the call.
    pub(super) fn check(self, user: &User, call: &Call, catalog: &Catalog) -> Result<(), Response> {
        if self != Self::Authenticated && !is_manager(user) {
            return Err(Response::not_authorised("Not management user"));
        }
        let refused = match self {
            Self::Monitoring if !is_monitor(user) => Some("Not monitor user"),
            Self::Policymaker if !is_policymaker(user) => Some("User not authorised to access object"),
            Self::PolicymakerOrMonitoring if !is_policymaker(user) && !is_monitor(user) => Some("Not monitor user"),
            Self::Administrator if !is_administrator(user) => Some("Not administrator user"),
            _ => None,
        };
        if let Some(reason) = refused {
            return Err(Response::not_authorised(reason));
        }
        let needs_vhost = match self {
            Self::Vhost | Self::Policymaker | Self::PolicymakerOrMonitoring => true,
            Self::VhostOrMonitoring => !is_monitor(user),
            _ => false,
        };
        if needs_vhost {
            let named = call.names.iter().filter(|(key, _)| *key == "vhost");
            let named = named.map(|(_, vhost)| vhost.as_str()).chain(call.header("x-vhost"));
            for vhost in named {
                if !may_see(user, vhost, catalog) {
                    return Err(Response::missing("Not Found"));
                }
            }
        }
        Ok(())
    }
}

fn is_manager(user: &User) -> bool {
    let tags = ["management", "policymaker", "monitoring", "administrator"];
    tags.iter().any(|tag| user.has_tag(tag))
}

/// Whether the user may see other users' objects, such as their connections.
pub(super) fn is_monitor(user: &User) -> bool {
    user.has_tag("monitoring") || is_administrator(user)
}

fn is_policymaker(user: &User) -> bool {
    user.has_tag("policymaker") || is_administrator(user)
}

pub(super) fn is_administrator(user: &User) -> bool {
    user.has_tag("administrator")
}

/// Whether the user may see the objects in the virtual host.
pub(super) fn may_see(user: &User, vhost: &str, catalog: &Catalog) -> bool {
    is_administrator(user) || catalog.permission(&user.name, vhost).is_some()
}

/// Whether the user may see the virtual host itself and its totals.
pub(super) fn may_list(user: &User, vhost: &str, catalog: &Catalog) -> bool {
    is_monitor(user) || may_see(user, vhost, catalog)
}

/// Authenticates requests.
pub(super) struct Logins {
    view: View,
    passwords: Arc<Passwords>,
    loopback_users: Vec<String>,
    statistics: Arc<Statistics>,
}

impl Logins {
    pub(super) fn new(
        view: View,
        passwords: Arc<Passwords>,
        loopback_users: Vec<String>,
        statistics: Arc<Statistics>,
    ) -> Self {
        Self { view, passwords, loopback_users, statistics }
    }

    /// Authenticates a request by its `Authorization` header.
    pub(super) async fn login(&self, peer: IpAddr, authorization: Option<&str>) -> Result<Login, Response> {
        let challenge = |answer: Response| answer.with("www-authenticate", r#"Basic realm="RabbitMQ Management""#);
        let Some(authorization) = authorization else {
            return Err(challenge(refused()));
        };
        if let Some(token) = sign_in::bearer(authorization) {
            let (user, _) = sign_in::verify(&self.view.catalog(), token, wall_ms()).ok_or_else(refused)?;
            self.check_address(user.name.as_str(), peer)?;
            return Ok(Login { user });
        }
        let Some((name, password)) = credentials(authorization) else {
            return Err(refused());
        };
        // Read the user before checking the password. Otherwise, if the password changes meanwhile, the old password
        // could get a token that is bound to the new one.
        let user = self.view.user(&name);
        let attempt = self.view.catalog().login_attempt(peer, &name, password.as_bytes());
        let is_right = self.passwords.check(attempt).await;
        // The user may have been deleted meanwhile.
        let user = user.filter(|_| is_right && self.view.user(&name).is_some());
        self.statistics.http_login(peer, &name, user.is_some());
        let Some(user) = user else {
            return Err(refused());
        };
        self.check_address(&name, peer)?;
        Ok(Login { user })
    }

    fn check_address(&self, user: &str, peer: IpAddr) -> Result<(), Response> {
        if !may_connect_from(user, peer, &self.loopback_users) {
            return Err(Response::not_authorised("User can only log in via localhost"));
        }
        Ok(())
    }
}

fn refused() -> Response {
    Response::error(401, "not_authorized", "Not_Authorized")
}

/// User and password of Basic authentication.
fn credentials(authorization: &str) -> Option<(String, String)> {
    let (scheme, value) = authorization.trim().split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(BASE64.decode(value.trim()).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

/// The authenticated user, or 401.
pub(super) fn user_of(call: &Call) -> Result<&Arc<User>, Response> {
    let login = call.login.as_ref();
    login.map(|login| &login.user).ok_or_else(|| Response::not_authorised("Not management user"))
}
