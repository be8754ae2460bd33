//! The options of the OAuth 2 backend.

use warren_proto::tls::Settings as TlsSettings;

use crate::error::{Conflict, require};
use crate::options::Spelling::{Same, Switch, Words};
use crate::options::parsers::*;
use crate::options::{Opt, fields, sections};
use crate::sections::tls;
use crate::values::Secret;

const ALGORITHMS: &str = "RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 EdDSA HS256 HS384 HS512";

sections! {
    pub struct OAuth2 {
        /// The broker's name at the provider, which a token's audience must include
        resource_server_id: String => text("NAME").rabbitmq("auth_oauth2.resource_server_id", Same),
        /// Whether tokens for other audiences are refused
        verify_aud: bool = true => switch().rabbitmq("auth_oauth2.verify_aud", Switch),
        /// Whether tokens that never expire are refused
        require_exp: bool = true => switch().rabbitmq("auth_oauth2.require_exp", Switch),
        /// The provider, whose discovery document names its keys and endpoints
        issuer: Option<String> => optional("URL").rabbitmq("auth_oauth2.issuer", Same),
        /// Whether tokens that name another issuer are refused
        verify_issuer: bool => switch().rabbitmq("auth_oauth2.verify_issuer", Switch),
        /// Where the discovery document is, below the issuer
        discovery_endpoint_path: String = ".well-known/openid-configuration".into() =>
            text("PATH").rabbitmq("auth_oauth2.discovery_endpoint_path", Same),
        /// The query for the discovery document
        discovery_endpoint_params: Vec<(String, String)> => list("NAME=VALUE,...", |item| pair(item.split_once('='))),
        /// The provider's key set; empty: as discovered
        jwks_uri: Option<String> =>
            optional("URL").rabbitmq("auth_oauth2.jwks_url", Same).rabbitmq("auth_oauth2.jwks_uri", Same),
        /// Where the console's users sign in; empty: as discovered
        authorization_endpoint: Option<String> => optional("URL").rabbitmq("auth_oauth2.authorization_endpoint", Same),
        /// Where the node gets their tokens; empty: as discovered
        token_endpoint: Option<String> => optional("URL").rabbitmq("auth_oauth2.token_endpoint", Same),
        /// Where they sign out; empty: as discovered
        end_session_endpoint: Option<String> => optional("URL").rabbitmq("auth_oauth2.end_session_endpoint", Same),
        /// The time limit for a request to the provider, and for a login that waits for keys
        timeout_ms: u64 = 8_000 => number("MS", 100..=600_000),
        /// Fixed keys by their ids: files with a public key or a certificate in PEM, or with a JWK
        signing_keys: Vec<(String, String)> => list("ID=FILE,...", |item| pair(item.rsplit_once('='))),
        /// More fixed keys: a JSON object that has a JWK or a PEM text for each id
        inline_keys: Secret => text("JSON").secret().rabbitmq("auth_oauth2.key_config.signing_keys", Same),
        /// The id of the key for tokens that name none
        default_key: String => text("ID").rabbitmq("auth_oauth2.default_key", Same),
        /// The allowed algorithms; empty: all that fit the key
        algorithms: Vec<String> => texts("NAME,..."),
        /// Only scopes that begin with this count
        /// See [`OAuth2::prefix`].
        scope_prefix: String = "{resource_server_id}.".into() =>
            text("TEXT").rabbitmq("auth_oauth2.scope_prefix", Words(&[("\"\"", "")])),
        /// Further claims with scopes, separated by spaces; each may be a path such as
        /// realm_access.roles
        additional_scopes_key: String => text("CLAIMS").rabbitmq("auth_oauth2.additional_scopes_key", Same),
        /// Scopes or roles that stand for other scopes, which are separated by spaces
        scope_aliases: Vec<(String, String)> => list("ALIAS=SCOPES,...", |item| pair(item.rsplit_once('='))),
        /// The first of these claims that a token has is the user's name
        preferred_username_claims: Vec<String> = vec!["sub".into(), "client_id".into()] => texts("CLAIM,..."),
        /// For connections to the provider.
        tls: TlsSettings = TlsSettings::with_peer_verification() =>
            tls::options("tls_", &["fail_if_no_peer_cert", "honor_cipher_order", "dh_file"]),
    }
}

impl OAuth2 {
    /// `scope_prefix` with the id filled in.
    pub fn prefix(&self) -> String {
        self.scope_prefix
            .replace("{resource_server_id}", &self.resource_server_id)
    }

    /// Whether keys are fetched from a provider.
    pub fn has_provider(&self) -> bool {
        self.issuer.is_some() || self.jwks_uri.is_some()
    }

    /// Checks the options of a backend that is in use.
    pub(crate) fn check(&self) -> Result<(), Conflict> {
        for (name, url) in [
            ("issuer", &self.issuer),
            ("jwks_uri", &self.jwks_uri),
            ("authorization_endpoint", &self.authorization_endpoint),
            ("token_endpoint", &self.token_endpoint),
            ("end_session_endpoint", &self.end_session_endpoint),
        ] {
            require(
                url.as_deref().is_none_or(is_https),
                &format!("oauth2.{name}"),
                "must be an https:// URL",
            )?;
        }
        let is_known = |name: &String| ALGORITHMS.split(' ').any(|known| known == name);
        require(
            self.algorithms.iter().all(is_known),
            "oauth2.algorithms",
            format!("must be some of {ALGORITHMS}"),
        )?;
        let needs_id = self.verify_aud || self.prefix() != self.scope_prefix;
        let reason = "must be given for the login backend oauth2";
        require(
            !needs_id || !self.resource_server_id.is_empty(),
            "oauth2.resource_server_id",
            reason,
        )?;
        require(
            !self.verify_issuer || self.issuer.is_some(),
            "oauth2.verify_issuer",
            "needs oauth2.issuer",
        )?;
        let has_keys =
            self.has_provider() || !self.signing_keys.is_empty() || !self.inline_keys.is_empty();
        require(
            has_keys,
            "oauth2.issuer",
            "the login backend oauth2 needs this, jwks_uri or signing_keys",
        )
    }
}

/// Whether a provider may have this URL.
pub fn is_https(url: &str) -> bool {
    url.strip_prefix("https://")
        .is_some_and(|rest| !rest.is_empty() && rest.chars().all(|c| c.is_ascii_graphic()))
}

fn pair(parts: Option<(&str, &str)>) -> Result<(String, String), String> {
    let (name, value) = parts
        .filter(|(name, _)| !name.trim().is_empty())
        .ok_or("each must be NAME=VALUE")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}
