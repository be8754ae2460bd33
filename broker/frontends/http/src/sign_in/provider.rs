//! The node's requests to the console's OAuth 2 provider: for its discovery document, and to its
//! token endpoint. Strangers can cause both, so both are limited in rate.

use std::cell::RefCell;
use std::fmt::Display;
use std::net::IpAddr;
use std::rc::Rc;

use futures_util::future::{FutureExt as _, LocalBoxFuture, Shared};
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_local;
use tokio::time::{Duration, Instant, sleep, timeout};
use warren_api::log_limit::may_log;
use warren_api::permits::{Permit, Permits};
use warren_cluster::admission::source_address_of;
use warren_config::auth::console::ConsoleOAuth;
use warren_config::auth::oauth2::OAuth2;
use warren_config::{Config, Secret};
use warren_login::oauth2::{Endpoints, discover_endpoints, discovery_url};
use warren_machines::auth::UserKey;
use warren_model::name::percent_encode;
use warren_web::{Client, Request, Retry, append_query};

use crate::response::Response;

/// How much of a provider's error is shown.
const REASON_CHARS_MAX: usize = 300;

/// For how long the discovery document is used.
const DISCOVERY_TTL: Duration = Duration::from_secs(600);
/// For how long a failure to get the discovery document is remembered.
const FAILURE_TTL: Duration = Duration::from_secs(10);

/// How many codes are exchanged at a time, and how many refresh tokens.
const EXCHANGES_MAX: usize = 16;
/// How many codes are exchanged at a time for one address, and refresh tokens for one user.
const EXCHANGES_PER_CLIENT_MAX: usize = 4;
/// An exchange keeps its permit at least this long, so those limits are also rates.
const EXCHANGE_PERIOD: Duration = Duration::from_secs(1);

/// The parameters of a request to the provider, in order.
type Parameters<'a> = Vec<(&'a str, &'a str)>;

pub(crate) struct Provider {
    pub(super) console: ConsoleOAuth,
    pub(super) backend: OAuth2,
    client: Client,
    latest_discovery: RefCell<Option<Discovery>>,
    sign_ins: Permits<IpAddr>,
    /// Separate from `sign_ins`, which strangers can use up.
    renewals: Permits<UserKey>,
}

/// A request for the discovery document, which all sign-ins share.
#[derive(Clone)]
struct Discovery {
    /// Resolves to `None` if the request fails.
    endpoints: Shared<LocalBoxFuture<'static, Option<Endpoints>>>,
    started: Instant,
}

/// The answer of the token endpoint.
#[derive(Deserialize)]
pub(super) struct Grant {
    pub(super) access_token: String,
    pub(super) refresh_token: Option<String>,
    pub(super) id_token: Option<String>,
}

impl Discovery {
    fn is_current(&self) -> bool {
        let has_failed = matches!(self.endpoints.peek(), Some(None));
        let ttl = if has_failed {
            FAILURE_TTL
        } else {
            DISCOVERY_TTL
        };
        self.started.elapsed() < ttl
    }
}

impl Provider {
    pub(crate) fn new(config: &Config, client: Client) -> Self {
        Self {
            console: config.management.oauth.clone(),
            backend: config.oauth2.clone(),
            client,
            latest_discovery: RefCell::default(),
            sign_ins: Permits::new(EXCHANGES_MAX, EXCHANGES_PER_CLIENT_MAX),
            renewals: Permits::new(EXCHANGES_MAX, EXCHANGES_PER_CLIENT_MAX),
        }
    }

    /// The URL of the discovery document. As in RabbitMQ, the issuer's document comes before that
    /// of `provider_url`.
    pub(super) fn metadata_url(&self) -> Option<String> {
        if let Some(url) = &self.console.metadata_url {
            return Some(url.clone());
        }
        let issuer = self.backend.issuer.as_ref();
        let issuer = issuer.or(self.console.provider_url.as_ref())?;
        Some(discovery_url(&self.backend, issuer))
    }

    /// The URL at which the user signs in, with these parameters and the configured ones.
    pub(super) async fn authorization_url(&self, own: &[(&str, &str)]) -> Result<String, Response> {
        let Some(endpoint) = self.endpoints().await?.authorization_endpoint else {
            return Err(report_failure("it names no authorization_endpoint"));
        };
        let query = self.parameters(own, &self.console.authorization_endpoint_params);
        Ok(append_query(&endpoint, &query))
    }

    /// The URL at which the browser ends the user's session at the provider, if there is one.
    pub(super) async fn sign_out_url(
        &self,
        console_url: &str,
        id_token: Option<&str>,
    ) -> Option<String> {
        let endpoint = self.endpoints().await.ok()?.end_session_endpoint?;
        let mut query = self.parameters(&[("post_logout_redirect_uri", console_url)], &[]);
        if let Some(id_token) = id_token {
            query.push(("id_token_hint", id_token));
        }
        Some(append_query(&endpoint, &query))
    }

    /// Exchanges an authorization code, which `grant` has, for a client at the address `peer`.
    pub(super) async fn redeem_code(
        &self,
        peer: IpAddr,
        console_url: &str,
        grant: &[(&str, &str)],
    ) -> Result<Grant, Response> {
        let permit = self.sign_ins.acquire(source_address_of(peer), 1);
        let permit = self.wait_for(permit).await?;
        self.request_token(permit, console_url, grant).await
    }

    /// Exchanges a user's refresh token.
    pub(super) async fn refresh(
        &self,
        user: UserKey,
        console_url: &str,
        refresh_token: &str,
    ) -> Result<Grant, Response> {
        let permit = self.wait_for(self.renewals.acquire(user, 1)).await?;
        let grant = [
            ("grant_type", "refresh_token"),
            ("refresh_token", refresh_token),
        ];
        self.request_token(permit, console_url, &grant).await
    }

    async fn wait_for(&self, permit: impl Future<Output = Permit>) -> Result<Permit, Response> {
        let waiting = timeout(Duration::from_millis(self.backend.timeout_ms), permit);
        let too_many = |_| Response::unavailable("Too many sign-ins are under way. Try again.");
        waiting.await.map_err(too_many)
    }

    async fn endpoints(&self) -> Result<Endpoints, Response> {
        let discovery = match self.latest_discovery.take() {
            Some(latest) if latest.is_current() => latest,
            _ => self.begin_discovery(),
        };
        self.latest_discovery.replace(Some(discovery.clone()));
        discovery.endpoints.await.ok_or_else(provider_unavailable)
    }

    /// Requests the discovery document. The request goes on if its client disconnects.
    fn begin_discovery(&self) -> Discovery {
        let client = self.client.clone();
        let backend = self.backend.clone();
        let url = self.metadata_url();
        let request = async move {
            let outcome = discover_endpoints(&client, &backend, url.as_deref()).await;
            outcome.inspect_err(|error| log_failure(error)).ok()
        };

        let endpoints = request.boxed_local().shared();
        spawn_local(endpoints.clone());
        Discovery {
            endpoints,
            started: Instant::now(),
        }
    }

    /// Asks the token endpoint on behalf of the console at `console_url`.
    async fn request_token(
        &self,
        permit: Permit,
        console_url: &str,
        grant: &[(&str, &str)],
    ) -> Result<Grant, Response> {
        let Some(url) = self.endpoints().await?.token_endpoint else {
            return Err(report_failure("it names no token_endpoint"));
        };

        // The permit is released when both the request and the period have ended.
        let permit = Rc::new(permit);
        let held_for_period = Rc::clone(&permit);
        spawn_local(async move {
            sleep(EXCHANGE_PERIOD).await;
            drop(held_for_period);
        });

        let mut head = Request::post(url);
        let mut form = self.parameters(grant, &self.console.token_endpoint_params);
        let secret = self.console.client_secret.reveal();
        if !secret.is_empty() {
            form.push(("client_secret", secret));
        } else if let Some(origin) = origin_of(console_url) {
            // A client without a secret is registered as a single-page application, whose requests
            // a browser would send.
            head = head.header("origin", origin);
        }

        // A provider that gets a code or a refresh token twice may revoke what it has issued.
        let sending = self.client.send_form(head, &form, Retry::Never);
        let response = sending.await.map_err(report_failure)?;
        match response.status {
            // A parser's error could quote a token.
            200 => serde_json::from_slice(&response.body)
                .map_err(|_| report_failure("its answer has no access_token")),
            400..=403 => Err(report_refusal(&response.body, &form)),
            status => Err(report_failure(format!(
                "its token endpoint has answered with status {status}"
            ))),
        }
    }

    /// A request's `own` parameters, followed by the client id and the `configured` ones.
    fn parameters<'a>(
        &'a self,
        own: &[(&'a str, &'a str)],
        configured: &'a [(String, Secret)],
    ) -> Parameters<'a> {
        let mut parameters = own.to_vec();
        parameters.push(("client_id", &self.console.client_id));
        for (name, value) in configured {
            parameters.push((name, value.reveal()));
        }
        parameters
    }
}

/// The part of a URL before its path, such as `https://host:15671`.
fn origin_of(url: &str) -> Option<&str> {
    let (path_start, _) = url.match_indices('/').nth(2)?;
    Some(&url[..path_start])
}

/// Logs that the token endpoint has refused the request `form`, and returns the 401 that says why.
fn report_refusal(answer: &[u8], form: &[(&str, &str)]) -> Response {
    let reason = refusal_reason(answer, form);
    if may_log() {
        tracing::warn!(%reason, "the console's OAuth 2 provider has refused to issue a token");
    }
    Response::not_authorised(&format!(
        "The provider has refused to issue a token ({reason})."
    ))
}

/// A provider's error code and the first line of its description, without what the request may have
/// had as a secret.
fn refusal_reason(answer: &[u8], form: &[(&str, &str)]) -> String {
    // Not all providers keep to RFC 6749, section 5.2, so either field may be anything.
    let answer: Value = serde_json::from_slice(answer).unwrap_or_default();
    let parts: Vec<&str> = ["error", "error_description"]
        .into_iter()
        .filter_map(|field| answer.get(field)?.as_str()?.lines().next())
        .collect();

    let mut reason = parts.join(": ");
    for (name, value) in form {
        let is_public = matches!(*name, "grant_type" | "client_id" | "redirect_uri");
        if !is_public && value.len() > 3 {
            reason = reason.replace(value, "...");
            reason = reason.replace(&percent_encode(value).to_string(), "...");
        }
    }

    let printable = reason.chars().filter(|character| !character.is_control());
    let shown: String = printable.take(REASON_CHARS_MAX).collect();
    if shown.is_empty() {
        return "no reason given".to_owned();
    }
    shown
}

fn log_failure(reason: impl Display) {
    if may_log() {
        tracing::warn!(%reason, "the console cannot use its OAuth 2 provider");
    }
}

/// Logs why the provider cannot be used, and returns the 503 that does not tell a stranger why.
fn report_failure(reason: impl Display) -> Response {
    log_failure(reason);
    provider_unavailable()
}

fn provider_unavailable() -> Response {
    Response::unavailable(
        "The node gets no usable answer from the provider. The node's log says why.",
    )
}
