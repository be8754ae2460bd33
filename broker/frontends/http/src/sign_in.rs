//! Signing in to the console, which exchanges the user's password for a bearer token.
//!
//! A local user gets a [`signed`] token. The users of other backends get a [`sealed`] one, for their
//! password or through [`oauth`].

use std::net::IpAddr;
use std::rc::Rc;

use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::Access;
use warren_directory::client_text::{Quoted, shortened};
use warren_directory::clock;
use warren_directory::events::audit::TEXT_LEN_MAX;
use warren_directory::log_limit;
use warren_machines::auth::BackendKind;
use warren_machines::metadata::Change;

use self::sealed::{SignIn, Token};
use crate::Api;
use crate::login::{Login, basic, bearer, refused};
use crate::request::Call;
use crate::response::Response;
use crate::route::Endpoint;

pub(crate) mod oauth;
pub(crate) mod provider;
pub(crate) mod sealed;
pub(crate) mod signed;

/// Exchanges the password for a bearer token that expires. The request needs basic authentication.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct BeginSession {
    /// For how many seconds the token should be valid. The default and the maximum is the node's
    /// `management.session_timeout_min`.
    expires_in: Option<i64>,
}

/// A sign-in with a password.
#[derive(Serialize, JsonSchema)]
pub(crate) struct PasswordSession {
    /// The bearer token for the API.
    token: String,
    /// For how many seconds the token is valid.
    expires_in: u64,
    name: String,
    tags: Vec<String>,
}

impl From<PasswordSession> for Response {
    fn from(session: PasswordSession) -> Self {
        secret_response(&session)
    }
}

impl Endpoint for BeginSession {
    const NAME: &'static str = "begin_session";
    const ACCESS: Access = Access::Management;
    type Reply = PasswordSession;

    async fn handle(self, api: Rc<Api>, call: Call) -> Result<PasswordSession, Response> {
        // A token cannot be exchanged for a new one, or a stolen token could be renewed for ever.
        let needs_password = || Response::not_authorised("Signing in needs a password");
        let typed = call
            .header("authorization")
            .and_then(basic)
            .ok_or_else(needs_password)?;
        let Login { user, account } = call.login.ok_or_else(needs_password)?;
        let principal = &user.principal;

        let now_ms = clock::now_ms();
        let mut lifetime_s = api.session_timeout_s();
        if let Some(wanted_s) = self.expires_in {
            lifetime_s = lifetime_s.min(wanted_s.max(1).unsigned_abs());
        }
        if let Some(expires_ms) = principal.expires_ms {
            lifetime_s = lifetime_s.min(expires_ms.saturating_sub(now_ms) / 1_000);
        }

        let catalog = api.broker.catalog();
        let token = match account {
            Some(account) => {
                signed::issue(&catalog, &account, now_ms, lifetime_s).ok_or_else(no_key)?
            }
            None => {
                let token = Token {
                    sign_in: SignIn::new(&catalog, principal.user_key(), now_ms, lifetime_s)?,
                    authn: principal.authn,
                    user: typed.user,
                    secret: typed.password,
                };
                sealed::seal(&catalog, &token)?
            }
        };

        log_sign_in(call.peer, &principal.name, principal.authn);
        Ok(PasswordSession {
            token,
            expires_in: lifetime_s,
            name: principal.name.to_string(),
            tags: user.tags,
        })
    }
}

/// Invalidates the console's bearer token that this request has.
///
/// No login backend is asked, so that a user can sign out who has lost all tags, or whose backend is
/// down.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct EndSession {
    /// The `renewal` of a sign-in through the OAuth 2 provider.
    #[serde(default)]
    renewal: String,
}

/// The token has ended, but the user still has a session at the OAuth 2 provider.
#[derive(Serialize, JsonSchema)]
pub(crate) struct EndedSession {
    /// Where the browser goes to end that session.
    #[schemars(with = "String")]
    url: Option<String>,
}

impl From<EndedSession> for Response {
    fn from(ended: EndedSession) -> Self {
        if ended.url.is_some() {
            secret_response(&ended)
        } else {
            Self::done()
        }
    }
}

impl Endpoint for EndSession {
    const NAME: &'static str = "end_session";
    const ACCESS: Access = Access::Anybody;
    type Reply = EndedSession;

    async fn handle(self, api: Rc<Api>, call: Call) -> Result<EndedSession, Response> {
        let token = call
            .header("authorization")
            .and_then(bearer)
            .ok_or_else(refused)?;
        let catalog = api.broker.catalog();
        let now_ms = clock::now_ms();

        if let Some(valid) = signed::verify(&catalog, token, now_ms) {
            let revocation = Change::RevokeToken {
                user: valid.user.name.clone(),
                token: valid.id,
            };
            api.broker.submit(revocation).await?;
            log_sign_out(call.peer, &valid.user.name, BackendKind::Internal);
            return Ok(EndedSession { url: None });
        }

        let Token { sign_in, authn, .. } = sealed::open(&catalog, token).ok_or_else(refused)?;
        sign_in.check(&catalog, now_ms)?;
        api.broker.submit(sign_in.revocation()).await?;
        let (_realm, name) = &sign_in.user_key;
        log_sign_out(call.peer, name, authn);

        let url = oauth::sign_out_url(&api, &self.renewal, &sign_in).await;
        Ok(EndedSession { url })
    }
}

impl Api {
    /// How long a sign-in may last.
    fn session_timeout_s(&self) -> u64 {
        60 * self.rules.session_timeout_min.unsigned_abs()
    }
}

/// 200 with a document that no cache may keep.
fn secret_response(document: &impl Serialize) -> Response {
    Response::document(document).with("cache-control", "no-store")
}

fn no_key() -> Response {
    Response::unavailable("the cluster has no key to sign tokens with")
}

fn log_sign_in(peer: IpAddr, user: &str, backend: BackendKind) {
    log_within_limit("a user has signed in to the HTTP API", peer, user, backend);
}

fn log_sign_out(peer: IpAddr, user: &str, backend: BackendKind) {
    log_within_limit("a user has signed out of the HTTP API", peer, user, backend);
}

fn log_within_limit(what: &str, peer: IpAddr, user: &str, backend: BackendKind) {
    let user = shortened(user, TEXT_LEN_MAX);
    if log_limit::SIGN_INS.admit(&format!("user {}", Quoted(&user)), &[]) {
        tracing::info!(%peer, user, backend = backend.name(), "{what}");
    }
}
