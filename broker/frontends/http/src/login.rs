//! Authentication: Basic, a provider's bearer tokens, and the console's.
//!
//! Every request logs in anew. The chain caches what is expensive, and slows down guessing, as for
//! AMQP.

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
pub(super) use warren_api::log_limit::may_log;
use warren_directory::clock;
use warren_machines::auth::{
    BackendKind, Credentials, DenialReason, HttpCaller, Password, Principal, may_connect_from,
};
use warren_machines::metadata::User;
use warren_session::logins::LoginTrace;

use super::Api;
use super::response::Response;
use super::sign_in::{self, sealed};

/// The authenticated user of a request.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) user: HttpCaller,
    /// The user's entry, if the user table alone has accepted a password. It is read before the
    /// password is checked. Otherwise, if the password changes meanwhile, the old one could get a
    /// token that is bound to the new one.
    pub(super) account: Option<Arc<User>>,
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
            return Err(refused().with(
                "www-authenticate",
                format!(r#"{scheme} realm="RabbitMQ Management""#),
            ));
        };
        if let Some(token) = bearer(header) {
            return Ok(Login {
                user: self.admit(self.check_bearer(peer, vhost, token).await?, peer)?,
                account: None,
            });
        }
        let (name, password) = basic(header).ok_or_else(refused)?;
        if !takes_basic {
            return Err(Response::not_authorised(
                "HTTP access denied: basic auth disabled",
            ));
        }
        let account = self.broker.view().user(&name);
        let outcome = self
            .broker
            .logins()
            .log_in(
                self.broker.view(),
                &credentials(peer, vhost, &name, &password),
            )
            .await;
        let counted = outcome
            .as_ref()
            .map_or(name.as_str(), |principal| principal.name.as_str());
        self.broker
            .own_statistics()
            .count_http_login(peer, counted, outcome.is_ok());
        let principal = outcome.map_err(|error| refused_because(peer, &error.to_string()))?;
        Ok(Login {
            account: account.filter(|_| principal.is_fully_internal_user()),
            user: self.admit(principal, peer)?,
        })
    }

    async fn check_bearer(
        &self,
        peer: IpAddr,
        vhost: Option<&str>,
        token: &str,
    ) -> Result<Principal, Response> {
        let catalog = self.broker.catalog();
        if let Some((user, _)) = sign_in::verify(&catalog, token, clock::now_ms()) {
            let is_in_chain = self
                .broker
                .logins()
                .http_chain
                .contains(&BackendKind::Internal.into());
            return is_in_chain
                .then(|| Principal::internal_user(user.name.clone()))
                .ok_or_else(refused);
        }
        if let Some(sealed::Token {
            sign_in,
            authn,
            user,
            secret,
        }) = sealed::open(&catalog, token)
        {
            sign_in.check(&catalog, clock::now_ms())?;
            let principal = self
                .try_backend(authn, &credentials(peer, vhost, &user, &secret))
                .await?;
            return (principal.user_key() == sign_in.user_key)
                .then_some(principal)
                .ok_or_else(refused);
        }
        // A stranger learns nothing about the provider's health.
        let outcome = self
            .try_backend(BackendKind::OAuth2, &credentials(peer, None, "", token))
            .await
            .map_err(|_| refused());
        let counted = outcome
            .as_ref()
            .map_or("", |principal| principal.name.as_str());
        self.broker
            .own_statistics()
            .count_http_login(peer, counted, outcome.is_ok());
        outcome
    }

    /// Tries only the entries of the chain whose logins `authn` checks, so that no other server
    /// sees the secret.
    pub(super) async fn try_backend(
        &self,
        authn: BackendKind,
        credentials: &Credentials,
    ) -> Result<Principal, Response> {
        let (logins, mut last) = (self.broker.logins(), None);
        for pair in logins.http_chain.iter().filter(|pair| pair.authn == authn) {
            match logins
                .try_backend_pair(
                    self.broker.view(),
                    *pair,
                    credentials,
                    &LoginTrace::default(),
                )
                .await
            {
                Ok(principal) => return Ok(principal),
                Err(_) if matches!(last, Some(DenialReason::NoUsableAnswer(_))) => {}
                Err(error) => last = Some(error.denial),
            }
        }
        Err(match last {
            Some(DenialReason::NoUsableAnswer(reason)) => backend_failed(&reason),
            Some(denial) => refused_because(credentials.client_address, &denial.to_string()),
            None => refused(),
        })
    }

    /// Checks what the chain leaves to its callers.
    pub(super) fn admit(&self, principal: Principal, peer: IpAddr) -> Result<HttpCaller, Response> {
        if principal.has_expired(clock::now_ms()) {
            return Err(refused());
        }
        if !may_connect_from(&principal.name, peer, &self.limits().loopback_users) {
            return Err(Response::not_authorised(
                "User can only log in via localhost",
            ));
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

fn refused_because(peer: IpAddr, reason: &str) -> Response {
    if may_log() {
        tracing::info!(%peer, %reason, "a login to the HTTP API was refused");
    }
    refused()
}

/// 503, for a user who has proved who it is. The reason may name internal servers, so only the log
/// has it.
pub(super) fn backend_failed(reason: &str) -> Response {
    warren_api::backend_failed(reason).into()
}

/// The value of an `Authorization` header that has this scheme.
fn value_of<'a>(wanted: &str, header: &'a str) -> Option<&'a str> {
    let (scheme, value) = header.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case(wanted).then(|| value.trim())
}

pub(super) fn bearer(header: &str) -> Option<&str> {
    value_of("bearer", header)
}

/// User and password of Basic authentication.
pub(super) fn basic(header: &str) -> Option<(String, String)> {
    let text = String::from_utf8(BASE64.decode(value_of("basic", header)?).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}
