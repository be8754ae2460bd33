//! The provider's discovery document (OpenID Connect Discovery 1.0, section 4).

use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use warren_cluster::tls::Credentials;
use warren_config::auth::oauth2::{OAuth2, is_https};
use warren_web::{Client, Limits, Response, append_query, redact_url};

use crate::HTTP_RESPONSE_BYTES_MAX;

/// Why a provider's discovery document or key set could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error(transparent)]
    Request(#[from] warren_web::Error),
    #[error("{url}: the answer has the status {status}")]
    Status { url: String, status: u16 },
    #[error("{url}: the answer is not JSON")]
    NotJson { url: String },
    #[error("the discovery document has no jwks_uri with HTTPS")]
    NoKeySetUrl,
    #[error("the answer is not a key set")]
    NotAKeySet,
}

/// The URLs of a provider's endpoints. An endpoint that is unknown, or not HTTPS, is `None`.
#[derive(Clone, Debug, Default)]
pub struct Endpoints {
    pub jwks_uri: Option<String>,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub end_session_endpoint: Option<String>,
}

/// Creates an HTTP client with the TLS settings and the time limit for the provider.
pub fn provider_http_client(settings: &OAuth2) -> anyhow::Result<Client> {
    let timeout = Duration::from_millis(settings.timeout_ms);
    let limits = Limits {
        connect_timeout: timeout,
        request_timeout: timeout,
        response_bytes_max: HTTP_RESPONSE_BYTES_MAX,
    };
    let tls = Credentials::load_for_client(settings.tls.clone()).context("oauth2.tls_*")?;
    Ok(Client::new(Some(tls), limits))
}

/// The URL of the discovery document of `issuer`, with the configured path and parameters.
pub fn discovery_url(settings: &OAuth2, issuer: &str) -> String {
    let path = settings.discovery_endpoint_path.trim_start_matches('/');
    let query: Vec<_> = settings
        .discovery_endpoint_params
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    append_query(&format!("{}/{path}", issuer.trim_end_matches('/')), &query)
}

/// Finds the provider's endpoints in the discovery document at `url`, or else in that of the
/// configured issuer, if there is one. A configured endpoint overrides the document's. Nothing is
/// cached.
pub async fn discover_endpoints(
    client: &Client,
    settings: &OAuth2,
    url: Option<&str>,
) -> Result<Endpoints, FetchError> {
    let issuer_url = settings
        .issuer
        .as_ref()
        .map(|issuer| discovery_url(settings, issuer));
    let document = match url.or(issuer_url.as_deref()) {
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

/// Fetches the JSON document at `url`. Any status but 200 is an error.
pub(super) async fn get_json(client: &Client, url: &str) -> Result<Value, FetchError> {
    let Response { status, body } = client.get(url, &[]).await?;

    let url = redact_url(&url.parse().unwrap_or_default());
    if status != 200 {
        return Err(FetchError::Status { url, status });
    }
    serde_json::from_slice(&body).map_err(|_| FetchError::NotJson { url })
}
