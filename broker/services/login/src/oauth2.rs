//! Logins with a JSON Web Token as the password (RFC 7519). The provider is asked for keys, never
//! about a token.
//!
//! No claim is read before the signature is verified. The header only chooses among the trusted
//! keys and their own algorithms: the keys and URLs in it are ignored.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use jsonwebtoken::Algorithm;
use jsonwebtoken::errors::ErrorKind;
use serde_json::{Map, Value};
use warren_config::auth::oauth2::OAuth2;
use warren_machines::auth::{Credentials, Denial, Principal, is_token};
use warren_session::logins::{Backend, Trace};

pub use self::discovery::{Endpoints, client, discover, discovery_url};
use self::key::Key;
use self::provider::Provider;

mod claims;
mod discovery;
mod key;
mod provider;
#[cfg(test)]
mod tests;

/// It has room for the most scopes that a token may have, with 48 bytes each.
const TOKEN_BYTES_MAX: usize = 128 << 10;

const NO_TOKEN: &str = "the password is not a JSON Web Token";

pub(crate) struct Tokens {
    settings: OAuth2,
    /// A provider's key with the id of one of these is not used.
    fixed: Vec<Key>,
    provider: Option<Arc<Provider>>,
}

impl Tokens {
    /// Reads the fixed keys. The provider is first asked when a token needs it.
    pub(crate) fn new(settings: &OAuth2) -> anyhow::Result<Self> {
        let mut fixed = Vec::new();
        for (id, path) in &settings.signing_keys {
            let place = || format!("oauth2.signing_keys: {id}: {path}");
            fixed.push(
                Key::from_text(id, &std::fs::read_to_string(path).with_context(place)?)
                    .with_context(place)?,
            );
        }
        if !settings.inline_keys.is_empty() {
            // The parser's error may quote the text.
            let all =
                serde_json::from_str::<Map<String, Value>>(settings.inline_keys.reveal()).ok();
            for (id, value) in &all.context("oauth2.inline_keys must be a JSON object")? {
                let key = value
                    .as_str()
                    .map_or_else(|| Key::from_jwk(id, value), |text| Key::from_text(id, text));
                fixed.retain(|key| key.id != *id);
                fixed.push(key.with_context(|| {
                    format!("oauth2.inline_keys (key_config.signing_keys): {id}")
                })?);
            }
        }
        let provider = settings
            .has_provider()
            .then(|| Provider::new(settings))
            .transpose()?;
        Ok(Self {
            settings: settings.clone(),
            fixed,
            provider,
        })
    }

    async fn check(&self, token: &str, trace: &Trace) -> Result<Principal, Denial> {
        let (id, algorithm) = self.header(token, trace).map_err(Denial::Refused)?;
        let fetched;
        let (keys, origin) = match &self.provider {
            Some(provider) if self.fixed.iter().all(|key| key.id != id) => {
                fetched = provider.keys_for(&id, token.len(), trace).await?;
                (&*fetched, "provider's")
            }
            _ => (&*self.fixed, "configured"),
        };
        let ids = keys.iter().map(|key| &key.id);
        trace.note(|| format!("the {origin} keys are {:?}", ids.collect::<Vec<_>>()));
        let claims = verify(token, &id, algorithm, keys).map_err(Denial::Refused)?;
        trace.note(|| format!("the signature is valid for the {origin} key {id:?}"));
        let now_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(u64::MAX, |since| since.as_secs());
        claims::principal(&self.settings, &claims, now_s, trace).map_err(Denial::Refused)
    }

    /// The id of the key that the token asks for, and its algorithm.
    fn header(&self, token: &str, trace: &Trace) -> Result<(String, Algorithm), String> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(format!("the token has more than {TOKEN_BYTES_MAX} bytes"));
        }
        let is_stray = |c: char| c.is_whitespace() || c == '"';
        if token.contains(is_stray) && token.split(is_stray).any(|word| is_token(word.as_bytes())) {
            return Err(
                "the token has a line break, a space, quotes or another word around it".into(),
            );
        }
        let header = jsonwebtoken::decode_header(token).map_err(|error| match error.kind() {
            ErrorKind::Json(error) if error.is_data() => {
                "the token is unsigned, or its algorithm or header is unknown"
            }
            _ => NO_TOKEN,
        })?;
        let name = format!("{:?}", header.alg);
        let allowed = &self.settings.algorithms;
        trace.note(|| match &header.kid {
            Some(id) => format!("the token names the algorithm {name} and the key {id:?}"),
            None => format!(
                "the token names the algorithm {name} and no key, so oauth2.default_key applies"
            ),
        });
        if !allowed.is_empty() && !allowed.contains(&name) {
            return Err(format!(
                "the token's algorithm {name} is not in oauth2.algorithms"
            ));
        }
        // RFC 7515, section 4.1.11.
        if header.crit.is_some() {
            return Err("the token's header demands an extension with crit".into());
        }
        Ok((
            header
                .kid
                .unwrap_or_else(|| self.settings.default_key.clone()),
            header.alg,
        ))
    }
}

impl Backend for Tokens {
    fn authenticate<'a>(
        &'a self,
        credentials: &'a Credentials,
        trace: &'a Trace,
    ) -> BoxFuture<'a, Result<Principal, Denial>> {
        let token = credentials
            .password
            .as_ref()
            .and_then(|password| str::from_utf8(&password.0).ok());
        Box::pin(self.check(token.unwrap_or_default(), trace))
    }
}

/// The token's claims, if the key with this id has signed them. Keys of different types may share
/// an id.
fn verify(token: &str, id: &str, algorithm: Algorithm, keys: &[Key]) -> Result<Value, String> {
    let mut named = keys.iter().filter(|key| key.id == id);
    let first = named.clone().next().ok_or_else(|| match id {
        "" => "the token names no key, and oauth2.default_key is not set".to_owned(),
        _ => format!(
            "the token's key {id:?} is unknown; see oauth2.issuer, jwks_uri and signing_keys"
        ),
    })?;
    let Some(key) = named.find(|key| key.algorithms.contains(&algorithm)) else {
        return Err(format!(
            "the token names {algorithm:?}, but the key {id:?} is for {:?}",
            first.algorithms
        ));
    };
    if !key.has_signed(token, algorithm) {
        return Err(format!(
            "the token's signature is not valid for the key {id:?}"
        ));
    }
    let claims = jsonwebtoken::dangerous::insecure_decode_claims(token).map(Value::Object);
    claims.map_err(|_| "the token's claims are not a JSON object".into())
}
