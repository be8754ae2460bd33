//! The provider's discovery document (OpenID Connect Discovery 1.0, section 4).

use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use warren_config::auth::oauth2::{OAuth2, is_https};

use crate::web::{Client, shown, with_query};

/// What a provider offers. All are HTTPS URLs.
#[derive(Clone, Debug, Default)]
pub struct Endpoints {
    pub jwks_uri: Option<String>,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub end_session_endpoint: Option<String>,
}

/// A client with the TLS settings and the time limit for the provider.
pub fn client(settings: &OAuth2) -> anyhow::Result<Client> {
    let timeout = Duration::from_millis(settings.timeout_ms);
    Client::new(&settings.tls, timeout, timeout).context("oauth2.tls_*")
}

/// Where the discovery document of this issuer is.
pub fn discovery_url(settings: &OAuth2, issuer: &str) -> String {
    let path = settings.discovery_endpoint_path.trim_start_matches('/');
    let query: Vec<_> = settings
        .discovery_endpoint_params
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    with_query(&format!("{}/{path}", issuer.trim_end_matches('/')), &query)
}

/// Fetches the document at `url`, or else that of the configured issuer, if there is one. A
/// configured endpoint overrides the document's. Nothing is cached.
pub async fn discover(
    client: &Client,
    settings: &OAuth2,
    url: Option<&str>,
) -> Result<Endpoints, String> {
    let own = settings
        .issuer
        .as_ref()
        .map(|issuer| discovery_url(settings, issuer));
    let document = match url.or(own.as_deref()) {
        Some(url) => get_json(client, url).await?,
        None => Value::Null,
    };
    let endpoint = |configured: &Option<String>, name: &str| {
        configured
            .as_deref()
            .or_else(|| document[name].as_str())
            .filter(|url| is_https(url))
            .map(str::to_owned)
    };
    Ok(Endpoints {
        jwks_uri: endpoint(&settings.jwks_uri, "jwks_uri"),
        authorization_endpoint: endpoint(
            &settings.authorization_endpoint,
            "authorization_endpoint",
        ),
        token_endpoint: endpoint(&settings.token_endpoint, "token_endpoint"),
        end_session_endpoint: endpoint(&settings.end_session_endpoint, "end_session_endpoint"),
    })
}

pub(super) async fn get_json(client: &Client, url: &str) -> Result<Value, String> {
    let place = shown(&url.parse().unwrap_or_default());
    match client.get(url, &[]).await? {
        (200, body) => {
            serde_json::from_slice(&body).map_err(|_| format!("{place}: the answer is not JSON"))
        }
        (status, _) => Err(format!("{place}: the answer has the status {status}")),
    }
}
