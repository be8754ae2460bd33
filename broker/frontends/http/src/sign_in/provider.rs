//! Signing in through an OAuth 2 provider: the authorization code flow (RFC 6749) with PKCE (RFC
//! 7636).
//!
//! ```text
//!  page ── start ──────────────────────▶ node             a Flow, which only this tab has
//!  page ── the user signs in ──────────────────▶ provider ── code, state ──▶ CALLBACK ──▶ page
//!  page ── finish: Flow, code, state ──▶ node ─▶ provider    a Token and a Renewal
//!  page ── renew: Renewal ─────────────▶ node ─▶ provider    the same
//! ```
//!
//! All state is sealed and kept by the page, so each step may reach another node. The page says
//! what its URL is, because a proxy may hide that from the node. The provider checks it against the
//! client's registered redirect URIs.

use std::cell::RefCell;
use std::net::IpAddr;
use std::rc::Rc;
use warren_model::name::percent_encode;

use base64::Engine as _;
use futures_util::future::{FutureExt as _, LocalBoxFuture, Shared};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::task::spawn_local;
use tokio::time::{Duration, Instant, sleep, timeout};
use warren_cluster::admission::source_address_of;
use warren_config::auth::console::ConsoleOAuth;
use warren_config::auth::oauth2::OAuth2;
use warren_config::{Config, Secret};
use warren_directory::clock;
use warren_login::oauth2::{Endpoints, discover_endpoints, discovery_url};
use warren_machines::auth::{BackendKind, UserKey};
use warren_web::{Client, Request, Retry, append_query};

use super::sealed::{Sealed, SignIn, Token, open, seal};
use super::{BASE64, secret_json};
use crate::Api;
use crate::access::Access;
use crate::login::{credentials, may_log, refused};
use crate::permits::{Permit, Permits};
use crate::request::Call;
use crate::response::{Handled, Response};

/// The redirect URI, relative to the console. It is RabbitMQ's, so that a registered client needs
/// no change.
pub(crate) const CALLBACK: &str = "js/oidc-oauth/login-callback.html";

/// How much of a provider's error is shown.
const REASON_CHARS_MAX: usize = 300;

/// How long a user may take at the provider: as long as Keycloak allows by default.
const FLOW_MS: u64 = 30 * 60_000;
/// For how long the discovery document is used, and for how long a failure to get it is.
const DISCOVERY_TTL: Duration = Duration::from_secs(600);
const FAILURE_TTL: Duration = Duration::from_secs(10);
/// How many codes are exchanged at a time, in total and for one address. The same for renewals and
/// their users.
const EXCHANGES_MAX: usize = 16;
const EXCHANGES_PER_CLIENT_MAX: usize = 4;
/// An exchange keeps its permit at least this long, so those limits are also rates.
const EXCHANGE_PERIOD: Duration = Duration::from_secs(1);

type Discovery = Shared<LocalBoxFuture<'static, Option<Endpoints>>>;

pub(crate) struct Provider {
    console: ConsoleOAuth,
    backend: OAuth2,
    client: Client,
    /// The latest request for the discovery document, with its start.
    discovery: RefCell<Option<(Discovery, Instant)>>,
    sign_ins: Permits<IpAddr>,
    /// Separate from `sign_ins`, which strangers can use up.
    renewals: Permits<UserKey>,
}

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

/// The answer of the token endpoint.
#[derive(Deserialize)]
struct Grant {
    access_token: String,
    refresh_token: Option<String>,
    id_token: Option<String>,
}

impl Provider {
    pub(crate) fn new(config: &Config, client: Client) -> Self {
        Self {
            console: config.management.oauth.clone(),
            backend: config.oauth2.clone(),
            client,
            discovery: RefCell::default(),
            sign_ins: Permits::new(EXCHANGES_MAX, EXCHANGES_PER_CLIENT_MAX),
            renewals: Permits::new(EXCHANGES_MAX, EXCHANGES_PER_CLIENT_MAX),
        }
    }

    fn of(api: &Api) -> Result<&Self, Response> {
        api.provider
            .as_ref()
            .ok_or_else(|| Response::missing("management.oauth_enabled is not set on this node"))
    }

    /// As in RabbitMQ, the issuer's document comes before that of `provider_url`.
    fn metadata_url(&self) -> Option<String> {
        let issuer = self
            .backend
            .issuer
            .as_ref()
            .or(self.console.provider_url.as_ref());
        self.console
            .metadata_url
            .clone()
            .or_else(|| Some(discovery_url(&self.backend, issuer?)))
    }

    async fn endpoints(&self) -> Result<Endpoints, Response> {
        let is_current = |(discovery, since): &(Discovery, Instant)| {
            since.elapsed()
                < if matches!(discovery.peek(), Some(None)) {
                    FAILURE_TTL
                } else {
                    DISCOVERY_TTL
                }
        };
        let latest = self
            .discovery
            .take()
            .filter(is_current)
            .unwrap_or_else(|| (self.discover(), Instant::now()));
        self.discovery.replace(Some(latest.clone()));
        latest.0.await.ok_or_else(unreachable)
    }

    /// The request goes on if its client disconnects.
    fn discover(&self) -> Discovery {
        let (client, backend, url) = (
            self.client.clone(),
            self.backend.clone(),
            self.metadata_url(),
        );
        let request = async move {
            discover_endpoints(&client, &backend, url.as_deref())
                .await
                .map_err(failed)
                .ok()
        };
        let discovery = request.boxed_local().shared();
        spawn_local(discovery.clone());
        discovery
    }

    /// Asks the token endpoint for the console at this URL, once there is a permit.
    async fn exchange(
        &self,
        permit: impl Future<Output = Permit>,
        console_url: &str,
        grant: &[(&str, &str)],
    ) -> Result<Grant, Response> {
        let permit = timeout(Duration::from_millis(self.backend.timeout_ms), permit).await;
        let permit =
            Rc::new(permit.map_err(|_| {
                Response::unavailable("Too many sign-ins are under way. Try again.")
            })?);
        let url = self
            .endpoints()
            .await?
            .token_endpoint
            .ok_or_else(|| failed("it names no token_endpoint"))?;
        let held = Rc::clone(&permit);
        spawn_local(sleep(EXCHANGE_PERIOD).map(|()| drop(held)));
        let secret = Some(self.console.client_secret.reveal()).filter(|secret| !secret.is_empty());
        let mut form = self.parameters(grant, &self.console.token_endpoint_params);
        form.extend(secret.map(|secret| ("client_secret", secret)));
        // A client without a secret is registered as a single-page application, whose requests a
        // browser would send.
        let origin = console_url
            .match_indices('/')
            .nth(2)
            .map(|(end, _)| &console_url[..end])
            .filter(|_| secret.is_none());
        let mut head = Request::post(url);
        if let Some(origin) = origin {
            head = head.header("origin", origin);
        }
        // A provider that gets a code or a refresh token twice may revoke what it has issued.
        let response = self
            .client
            .send_form(head, &form, Retry::Never)
            .await
            .map_err(failed)?;
        match (response.status, response.body) {
            // A parser's error could quote a token.
            (200, body) => {
                serde_json::from_slice(&body).map_err(|_| failed("its answer has no access_token"))
            }
            (400..=403, body) => {
                let reason = reason_of(&serde_json::from_slice(&body).unwrap_or_default(), &form);
                if may_log() {
                    tracing::warn!(%reason, "the console's OAuth 2 provider has refused to issue a token");
                }
                Err(Response::not_authorised(&format!(
                    "The provider has refused to issue a token ({reason})."
                )))
            }
            (status, _) => Err(failed(format!(
                "its token endpoint has answered with status {status}"
            ))),
        }
    }

    /// The parameters of a request to the provider.
    fn parameters<'a>(
        &'a self,
        own: &[(&'a str, &'a str)],
        extra: &'a [(String, Secret)],
    ) -> Vec<(&'a str, &'a str)> {
        let extra = extra
            .iter()
            .map(|(name, value)| (name.as_str(), value.reveal()));
        own.iter()
            .copied()
            .chain([("client_id", self.console.client_id.as_str())])
            .chain(extra)
            .collect()
    }
}

/// A provider's error code and the first line of its description, without what the request may have
/// had as a secret.
fn reason_of(answer: &Value, form: &[(&str, &str)]) -> String {
    let parts = ["error", "error_description"]
        .into_iter()
        .filter_map(|field| answer[field].as_str()?.lines().next());
    let mut reason = Vec::from_iter(parts).join(": ");
    let is_public = |name: &str| matches!(name, "grant_type" | "client_id" | "redirect_uri");
    for (_, secret) in form
        .iter()
        .filter(|(name, value)| !is_public(name) && value.len() > 3)
    {
        reason = reason
            .replace(secret, "...")
            .replace(&percent_encode(secret).to_string(), "...");
    }
    let shown = String::from_iter(
        reason
            .chars()
            .filter(|c| !c.is_control())
            .take(REASON_CHARS_MAX),
    );
    if shown.is_empty() {
        "no reason given".to_owned()
    } else {
        shown
    }
}

fn unreachable() -> Response {
    Response::unavailable(
        "The node gets no usable answer from the provider. The node's log says why.",
    )
}

fn failed(reason: impl std::fmt::Display) -> Response {
    if may_log() {
        tracing::warn!(%reason, "the console cannot use its OAuth 2 provider");
    }
    unreachable()
}

/// The ways to sign in, in the form of RabbitMQ's `/api/auth`.
pub(crate) async fn settings(api: Rc<Api>, _: Call) -> Handled {
    let Some(
        provider @ Provider {
            console, backend, ..
        },
    ) = &api.provider
    else {
        return Ok(Response::json(&json!({"oauth_enabled": false})));
    };
    let (id, url) = (
        &backend.resource_server_id,
        console.provider_url.as_ref().or(backend.issuer.as_ref()),
    );
    let server =
        json!({"id": id, "oauth_provider_url": url, "oauth_metadata_url": provider.metadata_url()});
    Ok(Response::json(&json!({
        "oauth_enabled": true,
        "oauth_disable_basic_auth": console.disable_basic_auth || api.rules.disable_basic_auth,
        "oauth_client_id": console.client_id,
        "oauth_scopes": console.scopes,
        "oauth_resource_servers": {id: server},
    })))
}

pub(crate) async fn start(api: Rc<Api>, call: Call) -> Handled {
    let (provider, console_url) = (
        Provider::of(&api)?,
        call.fields()?.text("console_url")?.to_owned(),
    );
    let is_web = console_url.starts_with("https://") || console_url.starts_with("http://");
    if !is_web || !console_url.ends_with('/') || console_url.contains(['?', '#']) {
        return Err(Response::bad_request(
            "console_url must be the URL of the console, with a slash at its end",
        ));
    }
    let endpoint = provider.endpoints().await?.authorization_endpoint;
    let endpoint = endpoint.ok_or_else(|| failed("it names no authorization_endpoint"))?;
    let [state, verifier] = rand::random::<[[u8; 32]; 2]>().map(|bytes| BASE64.encode(bytes));
    let own = [
        ("response_type", "code"),
        ("redirect_uri", &format!("{console_url}{CALLBACK}")),
        ("scope", &provider.console.scopes),
        ("state", &state),
        ("code_challenge", &BASE64.encode(Sha256::digest(&verifier))),
        ("code_challenge_method", "S256"),
    ];
    let url = append_query(
        &endpoint,
        &provider.parameters(&own, &provider.console.authorization_endpoint_params),
    );
    let flow = Flow {
        state,
        verifier,
        console_url,
        ends_ms: clock::now_ms() + FLOW_MS,
    };
    Ok(secret_json(
        &json!({"url": url, "flow": seal(&api.broker.catalog(), &flow)?}),
    ))
}

/// Passes the provider's answer on to the page. The redirect is relative, for proxies that add a
/// prefix.
pub(crate) fn callback(query: &str) -> Response {
    let answer = Response::done()
        .with_status(303)
        .with("location", format!("../../?{query}"));
    answer.with("cache-control", "no-store")
}

pub(crate) async fn finish(api: Rc<Api>, call: Call) -> Handled {
    let provider = Provider::of(&api)?;
    let [flow, state, code] = texts(&call, ["flow", "state", "code"])?;
    let flow = open::<Flow>(&api.broker.catalog(), &flow)
        .filter(|flow| flow.state == state && clock::now_ms() < flow.ends_ms);
    let foreign = || {
        Response::not_authorised(
            "This sign-in did not begin in this tab, or took too long. Try again.",
        )
    };
    let Flow {
        verifier,
        console_url,
        ..
    } = flow.ok_or_else(foreign)?;
    let form = [
        ("grant_type", "authorization_code"),
        ("code", &code),
        ("code_verifier", &verifier),
        ("redirect_uri", &format!("{console_url}{CALLBACK}")),
    ];
    let grant = provider
        .exchange(
            provider.sign_ins.acquire(source_address_of(call.peer), 1),
            &console_url,
            &form,
        )
        .await?;
    accept(&api, call.peer, grant, console_url, None).await
}

pub(crate) async fn renew(api: Rc<Api>, call: Call) -> Handled {
    let (provider, old) = (
        Provider::of(&api)?,
        renewal_of(&api, &call).ok_or_else(refused)?,
    );
    old.sign_in.check(&api.broker.catalog(), clock::now_ms())?;
    let form = [
        ("grant_type", "refresh_token"),
        (
            "refresh_token",
            old.refresh_token.as_deref().ok_or_else(refused)?,
        ),
    ];
    let new = provider
        .exchange(
            provider.renewals.acquire(old.sign_in.user_key.clone(), 1),
            &old.console_url,
            &form,
        )
        .await?;
    let (refresh_token, id_token) = (
        new.refresh_token.or(old.refresh_token),
        new.id_token.or(old.id_token),
    );
    let grant = Grant {
        access_token: new.access_token,
        refresh_token,
        id_token,
    };
    accept(&api, call.peer, grant, old.console_url, Some(old.sign_in)).await
}

/// Some fields of the body. The parsed body is not kept, because a stranger's request may have to
/// wait.
fn texts<const N: usize>(call: &Call, keys: [&str; N]) -> Result<[String; N], Response> {
    let fields = call.fields()?;
    Ok(keys.map(|key| fields.text(key).unwrap_or_default().to_owned()))
}

fn renewal_of(api: &Api, call: &Call) -> Option<Renewal> {
    open(
        &api.broker.catalog(),
        call.fields().ok()?.text("renewal").ok()?,
    )
}

/// Checks the access token like any other, and seals the grant for the page.
async fn accept(
    api: &Api,
    peer: IpAddr,
    grant: Grant,
    console_url: String,
    renewed: Option<SignIn>,
) -> Handled {
    let (
        Grant {
            access_token,
            refresh_token,
            id_token,
        },
        authn,
    ) = (grant, BackendKind::OAuth2);
    let user = api.admit(
        api.try_backend(authn, &credentials(peer, None, "", &access_token))
            .await?,
        peer,
    )?;
    let (catalog, now_ms, principal) = (api.broker.catalog(), clock::now_ms(), &user.principal);
    let sign_in = match renewed {
        Some(sign_in) if sign_in.user_key != principal.user_key() => return Err(refused()),
        Some(sign_in) => sign_in,
        None => SignIn::new(
            &catalog,
            principal.user_key(),
            now_ms,
            60 * api.rules.session_timeout_min.unsigned_abs(),
        )?,
    };
    let left_s = |until_ms: u64| until_ms.min(sign_in.ends_ms).saturating_sub(now_ms) / 1_000;
    let expires_in = left_s(principal.expires_ms.unwrap_or(u64::MAX));
    let renewable_for = refresh_token
        .as_ref()
        .map(|_| left_s(u64::MAX))
        .filter(|left_s| *left_s > expires_in);
    let renewal = Renewal {
        sign_in: sign_in.clone(),
        console_url,
        refresh_token,
        id_token,
    };
    if Access::Management
        .check_tags(&warren_api::Caller::User(user.clone()))
        .is_err()
    {
        // The provider would sign the same user in again without asking, so the page offers to sign
        // out there.
        let url = renewal.sign_out_url(Provider::of(api)?).await;
        let body = json!({"error": "not_authorised", "reason": "Not management user", "name": principal.name, "url": url});
        return Err(secret_json(&body).with_status(401));
    }
    Ok(secret_json(&json!({
        "token": seal(&catalog, &Token { sign_in, authn, user: String::new(), secret: access_token })?,
        "expires_in": expires_in,
        "renewal": seal(&catalog, &renewal)?,
        "renewable_for": renewable_for,
        "name": principal.name,
        "tags": user.tags,
    })))
}

impl Renewal {
    async fn sign_out_url(&self, provider: &Provider) -> Option<String> {
        let endpoint = provider.endpoints().await.ok()?.end_session_endpoint?;
        let mut query =
            provider.parameters(&[("post_logout_redirect_uri", &self.console_url)], &[]);
        query.extend(
            self.id_token
                .as_deref()
                .map(|token| ("id_token_hint", token)),
        );
        Some(append_query(&endpoint, &query))
    }
}

/// Where the browser ends the user's session at the provider, if the request has the renewal of
/// this sign-in.
pub(super) async fn sign_out_url(api: &Api, call: &Call, sign_in: &SignIn) -> Option<String> {
    renewal_of(api, call)
        .filter(|renewal| renewal.sign_in == *sign_in)?
        .sign_out_url(api.provider.as_ref()?)
        .await
}
