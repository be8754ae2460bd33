//! Logins with a JSON Web Token as the password (RFC 7519). Tokens are verified locally. The OAuth
//! 2 provider is only asked for its signing keys, never about a token.
//!
//! No claim is read before the signature is verified. A token's header can only select one of the
//! trusted keys, and one of that key's own algorithms. Keys and URLs that the header itself
//! contains are ignored.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use jsonwebtoken::Algorithm;
use jsonwebtoken::errors::ErrorKind;
use serde_json::{Map, Value};
use warren_config::auth::oauth2::OAuth2;
use warren_machines::auth::{Credentials, DenialReason, Principal, looks_like_jwt};
use warren_session::logins::{Backend, LoginTrace};

pub use self::discovery::{
    Endpoints, FetchError, discover_endpoints, discovery_url, provider_http_client,
};
use self::key::VerificationKey;
use self::provider::Provider;
use self::refusal::TokenRefusal;

mod claims;
mod discovery;
mod key;
mod provider;
mod refusal;
#[cfg(test)]
mod tests;

/// The maximum size of a token. It has room for the maximum number of scopes, with 48 bytes each.
const TOKEN_BYTES_MAX: usize = 128 << 10;

/// The login backend that verifies tokens, and takes the user's name and rights from their claims.
pub(crate) struct TokenBackend {
    settings: OAuth2,
    /// The keys from the configuration. Each overrides a provider's key with the same id.
    configured_keys: Vec<VerificationKey>,
    provider: Option<Arc<Provider>>,
}

/// The key id and algorithm that a token's header names for its signature. Neither is verified yet.
struct TokenHeader {
    key_id: String,
    algorithm: Algorithm,
}

impl TokenBackend {
    /// Creates the backend, and reads the configured keys. The provider is first asked when a token
    /// needs one of its keys.
    pub(crate) fn new(settings: &OAuth2) -> anyhow::Result<Self> {
        let configured_keys = read_configured_keys(settings)?;
        let provider = if settings.has_provider() {
            Some(Provider::new(settings)?)
        } else {
            None
        };
        Ok(Self {
            settings: settings.clone(),
            configured_keys,
            provider,
        })
    }

    /// Checks a token's header, then its signature, then its claims. Returns the user that the
    /// token identifies, with that user's tags and permissions.
    async fn verify_token(
        &self,
        token: &str,
        trace: &LoginTrace,
    ) -> Result<Principal, DenialReason> {
        let header = self.check_header(token, trace)?;
        let id = &header.key_id;

        let is_configured = self.configured_keys.iter().any(|key| key.id == *id);
        let provider_keys;
        let (keys, origin) = match &self.provider {
            Some(provider) if !is_configured => {
                provider_keys = provider.wait_for_keys(id, token.len(), trace).await?;
                (&*provider_keys, "provider's")
            }
            _ => (&*self.configured_keys, "configured"),
        };
        trace.record_step(|| {
            let ids: Vec<_> = keys.iter().map(|key| &key.id).collect();
            format!("the {origin} keys are {ids:?}")
        });

        let claims = verify_signature(token, &header, keys)?;
        trace.record_step(|| format!("the signature is valid for the {origin} key {id:?}"));

        // If the clock is before 1970, every token with an expiry counts as expired.
        let now_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(u64::MAX, |since| since.as_secs());
        Ok(claims::principal_from_claims(
            &self.settings,
            &claims,
            now_s,
            trace,
        )?)
    }

    /// Checks a token's size, form and header, and returns the key id and algorithm that it names.
    fn check_header(&self, token: &str, trace: &LoginTrace) -> Result<TokenHeader, TokenRefusal> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenRefusal::TooLarge);
        }
        if has_text_around_token(token) {
            return Err(TokenRefusal::SurroundingText);
        }
        let header = jsonwebtoken::decode_header(token).map_err(|error| match error.kind() {
            ErrorKind::Json(error) if error.is_data() => TokenRefusal::UnknownHeader,
            _ => TokenRefusal::NotAToken,
        })?;

        let name = format!("{:?}", header.alg);
        trace.record_step(|| match &header.kid {
            Some(id) => format!("the token names the algorithm {name} and the key {id:?}"),
            None => format!(
                "the token names the algorithm {name} and no key, so oauth2.default_key applies"
            ),
        });
        let allowed = &self.settings.algorithms;
        if !allowed.is_empty() && !allowed.contains(&name) {
            return Err(TokenRefusal::AlgorithmNotAllowed(header.alg));
        }
        // A critical extension that is not understood makes a token invalid (RFC 7515, 4.1.11).
        if header.crit.is_some() {
            return Err(TokenRefusal::CriticalExtension);
        }

        let default_key = &self.settings.default_key;
        Ok(TokenHeader {
            key_id: header.kid.unwrap_or_else(|| default_key.clone()),
            algorithm: header.alg,
        })
    }
}

impl Backend for TokenBackend {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a LoginTrace,
    ) -> BoxFuture<'a, Result<Principal, DenialReason>> {
        let token = credentials
            .password
            .as_ref()
            .and_then(|password| str::from_utf8(&password.0).ok());
        Box::pin(self.verify_token(token.unwrap_or_default(), trace))
    }
}

/// Reads the keys of `oauth2.signing_keys` and `oauth2.inline_keys`. An inline key replaces a
/// file's key with the same id.
fn read_configured_keys(settings: &OAuth2) -> anyhow::Result<Vec<VerificationKey>> {
    let mut keys = Vec::new();
    for (id, path) in &settings.signing_keys {
        let context = || format!("oauth2.signing_keys: {id}: {path}");
        let text = std::fs::read_to_string(path).with_context(context)?;
        keys.push(VerificationKey::from_text(id, &text).with_context(context)?);
    }
    if settings.inline_keys.is_empty() {
        return Ok(keys);
    }

    // The parser's error is dropped, because it may quote a secret key.
    let inline_keys: Map<String, Value> = serde_json::from_str(settings.inline_keys.reveal())
        .ok()
        .context("oauth2.inline_keys must be a JSON object")?;
    for (id, value) in &inline_keys {
        let parsed = match value.as_str() {
            Some(text) => VerificationKey::from_text(id, text),
            None => VerificationKey::from_jwk(id, value),
        };
        let context = || format!("oauth2.inline_keys (key_config.signing_keys): {id}");
        keys.retain(|key| key.id != *id);
        keys.push(parsed.with_context(context)?);
    }
    Ok(keys)
}

/// Whether a password is a token with whitespace, quotes or another word around it, as happens when
/// a token is pasted.
fn has_text_around_token(password: &str) -> bool {
    let is_separator = |c: char| c.is_whitespace() || c == '"';
    let mut words = password.split(is_separator);
    password.contains(is_separator) && words.any(|word| looks_like_jwt(word.as_bytes()))
}

/// Verifies the token's signature with the key that its header names, and only then decodes and
/// returns the claims. Keys of different types may share an id.
fn verify_signature(
    token: &str,
    header: &TokenHeader,
    keys: &[VerificationKey],
) -> Result<Value, TokenRefusal> {
    let id = &header.key_id;
    let algorithm = header.algorithm;

    let mut keys_with_id = keys.iter().filter(|key| key.id == *id).peekable();
    let Some(&first_key) = keys_with_id.peek() else {
        if id.is_empty() {
            return Err(TokenRefusal::NoKeyId);
        }
        return Err(TokenRefusal::UnknownKey { id: id.clone() });
    };
    let Some(key) = keys_with_id.find(|key| key.algorithms.contains(&algorithm)) else {
        return Err(TokenRefusal::WrongAlgorithm {
            algorithm,
            id: id.clone(),
            key_algorithms: first_key.algorithms.clone(),
        });
    };
    if !key.verifies_signature(token, algorithm) {
        return Err(TokenRefusal::InvalidSignature { id: id.clone() });
    }

    // "Insecure" only means that this call does not verify the signature again.
    match jsonwebtoken::dangerous::insecure_decode_claims(token) {
        Ok(claims) => Ok(Value::Object(claims)),
        Err(_) => Err(TokenRefusal::ClaimsNotAnObject),
    }
}
