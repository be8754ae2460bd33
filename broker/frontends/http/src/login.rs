//! Authentication: Basic, a provider's bearer tokens, and the console's.
//!
//! Every request logs in anew. The chain caches what is expensive, and slows down guessing, as for
//! AMQP.

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use warren_api::log_limit::may_log;
use warren_directory::client_text::hide_tokens;
use warren_directory::clock;
use warren_machines::auth::{
    BackendKind, Credentials, DenialReason, HttpCaller, Password, Principal, may_connect_from,
};
use warren_machines::metadata::User;
use warren_session::logins::LoginTrace;

use super::Api;
use super::response::Response;
use super::sign_in::{sealed, signed};

/// How much of a refused user name is logged. A stranger chooses it, and it may be a misplaced token.
const LOGGED_NAME_CHARS_MAX: usize = 128;
/// How much of the reason for a refusal is logged. It may quote the name.
const LOGGED_REASON_CHARS_MAX: usize = 512;

/// The authenticated user of a request.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) user: HttpCaller,
    /// The user's entry, if the user table alone has accepted a password. It is read before the
    /// password is checked. Otherwise, if the password changes meanwhile, the old one could get a
    /// token that is bound to the new one.
    pub(super) account: Option<Arc<User>>,
}

/// The contents of a header for basic authentication.
pub(super) struct BasicCredentials {
    pub(super) user: String,
    pub(super) password: String,
}

impl Api {
    /// Authenticates a request by its `Authorization` header. As in RabbitMQ, backends are told the
    /// virtual host of its path.
    pub(super) async fn log_in(
        &self,
        peer: IpAddr,
        header: Option<&str>,
        vhost: Option<&str>,
        takes_basic: bool,
    ) -> Result<Login, Response> {
        let Some(header) = header else {
            let scheme = if takes_basic { "Basic" } else { "Bearer" };
            let challenge = format!(r#"{scheme} realm="RabbitMQ Management""#);
            return Err(refused().with("www-authenticate", challenge));
        };

        if let Some(token) = bearer(header) {
            let principal = self.check_bearer(peer, vhost, token).await?;
            return Ok(Login {
                user: self.admit(principal, peer)?,
                account: None,
            });
        }

        let typed = basic(header).ok_or_else(refused)?;
        if !takes_basic {
            let reason = "HTTP access denied: basic auth disabled";
            log_refusal(peer, &typed.user, reason);
            return Err(Response::not_authorised(reason));
        }
        self.check_password(&credentials(peer, vhost, &typed.user, &typed.password))
            .await
    }

    async fn check_password(&self, credentials: &Credentials) -> Result<Login, Response> {
        let peer = credentials.client_address;
        let view = self.broker.view();
        let statistics = self.broker.own_statistics();

        let mut account = view.user(&credentials.user);
        let principal = match self.broker.logins().log_in(view, credentials).await {
            Ok(principal) => principal,
            Err(error) => {
                statistics.count_http_login(peer, &credentials.user, false);
                log_refusal(peer, &credentials.user, &error.to_string());
                return Err(refused());
            }
        };
        statistics.count_http_login(peer, &principal.name, true);

        if !principal.is_fully_internal_user() {
            account = None;
        }
        let user = self.admit(principal, peer)?;
        Ok(Login { user, account })
    }

    async fn check_bearer(
        &self,
        peer: IpAddr,
        vhost: Option<&str>,
        token: &str,
    ) -> Result<Principal, Response> {
        let catalog = self.broker.catalog();
        if let Some(valid) = signed::verify(&catalog, token, clock::now_ms()) {
            let chain = &self.broker.logins().http_chain;
            if !chain.contains(&BackendKind::Internal.into()) {
                return Err(refused());
            }
            return Ok(Principal::internal_user(valid.user.name.clone()));
        }

        if let Some(token) = sealed::open::<sealed::Token>(&catalog, token) {
            token.sign_in.check(&catalog, clock::now_ms())?;
            let credentials = credentials(peer, vhost, &token.user, &token.secret);
            let principal = self.try_backend(token.authn, &credentials).await?;
            if principal.user_key() != token.sign_in.user_key {
                return Err(refused());
            }
            return Ok(principal);
        }

        let credentials = credentials(peer, None, "", token);
        let statistics = self.broker.own_statistics();
        match self.try_backend(BackendKind::OAuth2, &credentials).await {
            Ok(principal) => {
                statistics.count_http_login(peer, &principal.name, true);
                Ok(principal)
            }
            // A stranger learns nothing about the provider's health.
            Err(_) => {
                statistics.count_http_login(peer, "", false);
                Err(refused())
            }
        }
    }

    /// Tries only the entries of the chain whose logins `authn` checks, so that no other server
    /// sees the secret.
    pub(super) async fn try_backend(
        &self,
        authn: BackendKind,
        credentials: &Credentials,
    ) -> Result<Principal, Response> {
        let logins = self.broker.logins();
        let trace = LoginTrace::default();
        let mut denial = None;
        for pair in logins.http_chain.iter().filter(|pair| pair.authn == authn) {
            let attempt = logins.try_backend_pair(self.broker.view(), *pair, credentials, &trace);
            match attempt.await {
                Ok(principal) => return Ok(principal),
                // A backend's failure outweighs later refusals: that backend might have accepted.
                Err(_) if matches!(denial, Some(DenialReason::NoUsableAnswer(_))) => {}
                Err(error) => denial = Some(error.denial),
            }
        }

        match denial {
            Some(DenialReason::NoUsableAnswer(reason)) => {
                Err(warren_api::backend_failed(&reason).into())
            }
            Some(denial) => {
                log_refusal(
                    credentials.client_address,
                    &credentials.user,
                    &denial.to_string(),
                );
                Err(refused())
            }
            None => {
                let reason = "the token is not valid, and no backend takes tokens of its kind";
                log_refusal(credentials.client_address, &credentials.user, reason);
                Err(refused())
            }
        }
    }

    /// Checks what the chain leaves to its callers: the expiry, and the client's address.
    pub(super) fn admit(&self, principal: Principal, peer: IpAddr) -> Result<HttpCaller, Response> {
        if principal.has_expired(clock::now_ms()) {
            log_refusal(peer, &principal.name, "the credentials have expired");
            return Err(refused());
        }

        let loopback_users = &self.broker.user_sessions()?.limits().loopback_users;
        if !may_connect_from(&principal.name, peer, loopback_users) {
            let reason = "User can only log in via localhost";
            log_refusal(peer, &principal.name, reason);
            return Err(Response::not_authorised(reason));
        }
        Ok(HttpCaller::new(principal, peer, &self.broker.catalog()))
    }
}

pub(super) fn credentials(
    client_address: IpAddr,
    vhost: Option<&str>,
    user: &str,
    secret: &str,
) -> Credentials {
    Credentials {
        client_address,
        user: user.to_owned(),
        password: Some(Password(secret.into())),
        is_http_api_login: true,
        vhost: vhost.map(str::to_owned),
        client_id: None,
    }
}

/// 401: the credentials are not valid. The console ends its sign-in when it gets this.
pub(super) fn refused() -> Response {
    Response::error(401, "not_authorized", "Not_Authorized")
}

/// Logs a refused login, unless too many have been logged in this second.
pub(super) fn log_refusal(peer: IpAddr, user: &str, reason: &str) {
    if !may_log() {
        return;
    }
    // The log quotes and escapes fields that are strings.
    let user: String = hide_tokens(user)
        .chars()
        .take(LOGGED_NAME_CHARS_MAX)
        .collect();
    let reason: String = hide_tokens(reason)
        .chars()
        .take(LOGGED_REASON_CHARS_MAX)
        .collect();
    tracing::info!(%peer, user, reason, "a login to the HTTP API was refused");
}

/// The value of an `Authorization` header that has this scheme.
fn value_of<'a>(wanted: &str, header: &'a str) -> Option<&'a str> {
    let (scheme, value) = header.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case(wanted).then(|| value.trim())
}

pub(super) fn bearer(header: &str) -> Option<&str> {
    value_of("bearer", header)
}

pub(super) fn basic(header: &str) -> Option<BasicCredentials> {
    let text = String::from_utf8(BASE64.decode(value_of("basic", header)?).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some(BasicCredentials {
        user: user.to_owned(),
        password: password.to_owned(),
    })
}
