//! Signing in through an OAuth 2 provider: the authorization code flow (RFC 6749) with PKCE (RFC
//! 7636).
//!
//! ```text
//!  page ── start ──────────────────────▶ node             a Flow, which only this tab has
//!  page ── the user signs in ──────────────────▶ provider ── code, state ──▶ CALLBACK ──▶ page
//!  page ── finish: Flow, code, state ──▶ node ─▶ provider    a Token and a Renewal
//!  page ── renew: Renewal ─────────────▶ node ─▶ provider    a new Token and a new Renewal
//! ```
//!
//! All state is sealed and kept by the page, so each step may reach another node. The page says
//! what its URL is, because a proxy may hide that from the node. The provider checks it against the
//! client's registered redirect URIs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use base64::Engine as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use warren_api::{Access, Caller};
use warren_directory::clock;
use warren_machines::auth::BackendKind;

use super::provider::{Grant, Provider};
use super::sealed::{Sealed, SignIn, Token, open, seal};
use super::{BASE64, log_sign_in, secret_response};
use crate::Api;
use crate::login::{credentials, log_refusal, refused};
use crate::request::Call;
use crate::response::Response;
use crate::route::Endpoint;

/// The redirect URI, relative to the console. It is RabbitMQ's, so that a registered client needs
/// no change.
pub(crate) const CALLBACK: &str = "js/oidc-oauth/login-callback.html";

/// How long a user may take at the provider: as long as Keycloak allows by default.
const FLOW_MS: u64 = 30 * 60_000;

/// A sign-in that has begun.
#[derive(Serialize, Deserialize)]
struct Flow {
    state: String,
    verifier: String,
    console_url: String,
    ends_ms: u64,
}

impl Sealed for Flow {
    const PURPOSE: &str = "flow";
}

/// What renewing and signing out need. It is not in the [`Token`], because proxies limit a header
/// to about 8 KiB.
#[derive(Serialize, Deserialize)]
struct Renewal {
    sign_in: SignIn,
    console_url: String,
    refresh_token: Option<String>,
    id_token: Option<String>,
}

impl Sealed for Renewal {
    const PURPOSE: &str = "renewal";
}

impl Renewal {
    async fn sign_out_url(&self, api: &Api) -> Option<String> {
        let provider = api.provider.as_ref()?;
        provider
            .sign_out_url(&self.console_url, self.id_token.as_deref())
            .await
    }
}

/// Shows the settings of single sign-on.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct GetAuthSettings {}

/// The ways to sign in. Only `oauth_enabled` is present if it is false.
#[derive(Default, Serialize, JsonSchema)]
pub(crate) struct AuthSettings {
    /// Whether users can sign in through an OAuth 2 provider.
    oauth_enabled: bool,
    /// Whether the console offers no sign-in with a password.
    #[serde(skip_serializing_if = "Option::is_none")]
    oauth_disable_basic_auth: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    oauth_client_id: Option<String>,
    /// The scopes that the console asks for, separated by spaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    oauth_scopes: Option<String>,
    /// The resource servers by their ids.
    #[serde(skip_serializing_if = "Option::is_none")]
    oauth_resource_servers: Option<BTreeMap<String, OAuthResourceServer>>,
}

#[derive(Serialize, JsonSchema)]
struct OAuthResourceServer {
    id: String,
    oauth_provider_url: Option<String>,
    /// The URL of the provider's discovery document.
    oauth_metadata_url: Option<String>,
}

impl From<AuthSettings> for Response {
    fn from(settings: AuthSettings) -> Self {
        Self::document(&settings)
    }
}

impl Endpoint for GetAuthSettings {
    const NAME: &'static str = "get_auth_settings";
    const ACCESS: Access = Access::Anybody;
    type Reply = AuthSettings;

    async fn handle(self, api: Rc<Api>, _: Call) -> Result<AuthSettings, Response> {
        let Some(provider) = &api.provider else {
            return Ok(AuthSettings::default());
        };
        let Provider {
            console, backend, ..
        } = provider;

        let server = OAuthResourceServer {
            id: backend.resource_server_id.clone(),
            oauth_provider_url: console
                .provider_url
                .as_ref()
                .or(backend.issuer.as_ref())
                .cloned(),
            oauth_metadata_url: provider.metadata_url(),
        };
        Ok(AuthSettings {
            oauth_enabled: true,
            oauth_disable_basic_auth: Some(
                console.disable_basic_auth || api.rules.disable_basic_auth,
            ),
            oauth_client_id: Some(console.client_id.clone()),
            oauth_scopes: Some(console.scopes.clone()),
            oauth_resource_servers: Some(BTreeMap::from([(server.id.clone(), server)])),
        })
    }
}

/// Begins a sign-in through the OAuth 2 provider.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct StartOAuth {
    /// The URL of the console as the browser sees it, with a slash at its end.
    #[serde(default)]
    console_url: String,
}

/// A sign-in that has begun.
#[derive(Serialize, JsonSchema)]
pub(crate) struct StartedOAuth {
    /// Where the browser goes, for the user to sign in.
    url: String,
    /// What the page keeps, and sends back to finish the sign-in.
    flow: String,
}

impl From<StartedOAuth> for Response {
    fn from(started: StartedOAuth) -> Self {
        secret_response(&started)
    }
}

impl Endpoint for StartOAuth {
    const NAME: &'static str = "start_oauth";
    const ACCESS: Access = Access::Anybody;
    type Reply = StartedOAuth;

    async fn handle(self, api: Rc<Api>, _: Call) -> Result<StartedOAuth, Response> {
        let provider = provider_of(&api)?;
        let Self { console_url } = self;
        let is_web = console_url.starts_with("https://") || console_url.starts_with("http://");
        if !is_web || !console_url.ends_with('/') || console_url.contains(['?', '#']) {
            return Err(Response::bad_request(
                "console_url must be the URL of the console, with a slash at its end",
            ));
        }

        let state = random_text();
        let verifier = random_text();
        let parameters = [
            ("response_type", "code"),
            ("redirect_uri", &redirect_uri(&console_url)),
            ("scope", &provider.console.scopes),
            ("state", &state),
            ("code_challenge", &BASE64.encode(Sha256::digest(&verifier))),
            ("code_challenge_method", "S256"),
        ];
        let url = provider.authorization_url(&parameters).await?;

        let flow = Flow {
            state,
            verifier,
            console_url,
            ends_ms: clock::now_ms() + FLOW_MS,
        };
        let flow = seal(&api.broker.catalog(), &flow)?;
        Ok(StartedOAuth { url, flow })
    }
}

/// Exchanges the provider's code for a bearer token.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct FinishOAuth {
    /// The `flow` with which the sign-in has begun.
    flow: String,
    /// The parameter `state` of the provider's redirect.
    state: String,
    /// The parameter `code` of the provider's redirect.
    code: String,
}

/// A sign-in through the OAuth 2 provider.
#[derive(Serialize, JsonSchema)]
pub(crate) struct OAuthSession {
    /// The bearer token for the API.
    token: String,
    /// For how many seconds the token is valid.
    expires_in: u64,
    /// What the page keeps, to renew the token and to sign out at the provider.
    renewal: String,
    /// For how many seconds the sign-in can be kept by renewing; null if it ends with the token.
    renewable_for: Option<u64>,
    name: String,
    tags: Vec<String>,
}

impl From<OAuthSession> for Response {
    fn from(session: OAuthSession) -> Self {
        secret_response(&session)
    }
}

/// Why a sign-in through the OAuth 2 provider is refused.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SignInRefusal {
    error: &'static str,
    reason: &'static str,
    /// Present if the provider has accepted a user who has no management tag.
    #[serde(flatten)]
    user: Option<UserWithoutTag>,
}

#[derive(Serialize, JsonSchema)]
struct UserWithoutTag {
    name: String,
    /// Where the browser signs that user out at the provider, which would otherwise sign the same
    /// user in again without asking.
    url: Option<String>,
}

impl Endpoint for FinishOAuth {
    const NAME: &'static str = "finish_oauth";
    const ACCESS: Access = Access::Anybody;
    type Reply = OAuthSession;

    async fn handle(self, api: Rc<Api>, call: Call) -> Result<OAuthSession, Response> {
        let provider = provider_of(&api)?;
        let flow = match open::<Flow>(&api.broker.catalog(), &self.flow) {
            Some(flow) if flow.state == self.state && clock::now_ms() < flow.ends_ms => flow,
            _ => {
                return Err(Response::not_authorised(
                    "This sign-in did not begin in this tab, or took too long. Try again.",
                ));
            }
        };

        let form = [
            ("grant_type", "authorization_code"),
            ("code", &self.code),
            ("code_verifier", &flow.verifier),
            ("redirect_uri", &redirect_uri(&flow.console_url)),
        ];
        let grant = provider
            .redeem_code(call.peer, &flow.console_url, &form)
            .await?;
        let session = accept(&api, call.peer, grant, flow.console_url, None).await?;
        log_sign_in(call.peer, &session.name, BackendKind::OAuth2);
        Ok(session)
    }
}

/// Renews the bearer token of a sign-in through the OAuth 2 provider.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct RenewOAuth {
    /// The `renewal` that came with the latest token.
    #[serde(default)]
    renewal: String,
}

impl Endpoint for RenewOAuth {
    const NAME: &'static str = "renew_oauth";
    const ACCESS: Access = Access::Anybody;
    type Reply = OAuthSession;

    async fn handle(self, api: Rc<Api>, call: Call) -> Result<OAuthSession, Response> {
        let provider = provider_of(&api)?;
        let old: Renewal = open(&api.broker.catalog(), &self.renewal).ok_or_else(refused)?;
        old.sign_in.check(&api.broker.catalog(), clock::now_ms())?;
        let refresh_token = old.refresh_token.as_deref().ok_or_else(refused)?;

        let user = old.sign_in.user_key.clone();
        let new = provider
            .refresh(user, &old.console_url, refresh_token)
            .await?;
        let grant = Grant {
            access_token: new.access_token,
            refresh_token: new.refresh_token.or(old.refresh_token),
            id_token: new.id_token.or(old.id_token),
        };
        accept(&api, call.peer, grant, old.console_url, Some(old.sign_in)).await
    }
}

/// Checks the access token like any other, and seals the grant for the page. `renewed` is the
/// sign-in that the grant continues.
async fn accept(
    api: &Api,
    peer: IpAddr,
    grant: Grant,
    console_url: String,
    renewed: Option<SignIn>,
) -> Result<OAuthSession, Response> {
    let credentials = credentials(peer, None, "", &grant.access_token);
    let principal = api.try_backend(BackendKind::OAuth2, &credentials).await?;
    let user = api.admit(principal, peer)?;
    let name = user.principal.name.to_string();

    let catalog = api.broker.catalog();
    let now_ms = clock::now_ms();
    let user_key = user.principal.user_key();
    let sign_in = match renewed {
        Some(sign_in) if sign_in.user_key == user_key => sign_in,
        Some(_) => return Err(refused()),
        None => SignIn::new(&catalog, user_key, now_ms, api.session_timeout_s())?,
    };
    let renewal = Renewal {
        sign_in: sign_in.clone(),
        console_url,
        refresh_token: grant.refresh_token,
        id_token: grant.id_token,
    };

    if Access::Management
        .check_tags(&Caller::User(user.clone()))
        .is_err()
    {
        let reason = "Not management user";
        log_refusal(peer, &name, reason);
        let url = renewal.sign_out_url(api).await;
        let refusal = SignInRefusal {
            error: "not_authorised",
            reason,
            user: Some(UserWithoutTag { name, url }),
        };
        return Err(secret_response(&refusal).with_status(401));
    }

    let token_ends_ms = user.principal.expires_ms.unwrap_or(u64::MAX);
    let token_left_s = token_ends_ms.min(sign_in.ends_ms).saturating_sub(now_ms) / 1_000;
    let sign_in_left_s = sign_in.ends_ms.saturating_sub(now_ms) / 1_000;
    let is_renewable = renewal.refresh_token.is_some() && sign_in_left_s > token_left_s;
    let token = Token {
        sign_in,
        authn: BackendKind::OAuth2,
        user: String::new(),
        secret: grant.access_token,
    };
    Ok(OAuthSession {
        token: seal(&catalog, &token)?,
        expires_in: token_left_s,
        renewal: seal(&catalog, &renewal)?,
        renewable_for: is_renewable.then_some(sign_in_left_s),
        name,
        tags: user.tags,
    })
}

/// Passes the provider's answer on to the page. The redirect is relative, for proxies that add a
/// prefix.
pub(crate) fn callback(query: &str) -> Response {
    Response::empty(303)
        .with("location", format!("../../?{query}"))
        .with("cache-control", "no-store")
}

/// Where the browser ends the user's session at the provider, if `renewal` belongs to `sign_in`.
pub(super) async fn sign_out_url(api: &Api, renewal: &str, sign_in: &SignIn) -> Option<String> {
    let renewal: Renewal = open(&api.broker.catalog(), renewal)?;
    if renewal.sign_in != *sign_in {
        return None;
    }
    renewal.sign_out_url(api).await
}

fn provider_of(api: &Api) -> Result<&Provider, Response> {
    let not_enabled = || Response::missing("management.oauth_enabled is not set on this node");
    api.provider.as_ref().ok_or_else(not_enabled)
}

fn redirect_uri(console_url: &str) -> String {
    format!("{console_url}{CALLBACK}")
}

/// 256 random bits in base64.
fn random_text() -> String {
    BASE64.encode(rand::random::<[u8; 32]>())
}
