//! The options of the login backends.

use warren_machines::auth::{AuthBackendPair, BackendKind};
use warren_proto::tls::Settings as TlsSettings;

use crate::options::Spelling::{Limit, Same, Switch};
use crate::options::parsers::*;
use crate::options::{Opt, fields, sections};
use crate::sections::tls;
use crate::values::Secret;

pub mod console;
pub mod ldap;
pub mod oauth2;

sections! {
    pub struct Auth {
        /// What checks logins, in this order: internal, oauth2, http, ldap, or a pair such as
        /// ldap+internal In a pair, the first backend checks the login and the second one the
        /// permissions.
        backends: Vec<AuthBackendPair> = vec![BackendKind::Internal.into()] => list("NAME,...", pair),
        /// The same for the HTTP API and the console; empty: auth.backends
        management_backends: Vec<AuthBackendPair> => list("NAME,...", pair),
        /// For how long a node remembers the permissions that LDAP or the HTTP service has allowed
        cache_ttl_ms: u64 = 15_000 => number("MS", 0..=i32::MAX.into()).rabbitmq("auth_cache.cache_ttl", Same),
        /// Whether accepted logins are remembered too, so that an old password works for that long
        cache_logins: bool => switch(),
        /// For how long open connections go on with what LDAP or the HTTP service has allowed,
        /// while it gives no answer
        outage_grace_ms: u64 = 3_600_000 => number("MS", 0..=1 << 40),
        /// Whether refusals are remembered as long, instead of for a second
        cache_refusals: bool => switch().rabbitmq("auth_cache.cache_refusals", Switch),
    }

    /// The backend `http`. Its URLs may contain secrets.
    pub struct HttpService {
        /// Whether parameters are sent as a query or as a form
        method: Method = Method::Get =>
            one_of(&[("get", Method::Get), ("post", Method::Post)]).rabbitmq("auth_http.http_method", Same),
        /// Where logins are checked
        user_url: Secret = Secret::new("http://localhost:8000/auth/user") => service_url("auth_http.user_path"),
        /// Where access to a virtual host is checked
        vhost_url: Secret = Secret::new("http://localhost:8000/auth/vhost") => service_url("auth_http.vhost_path"),
        /// Where access to a queue or an exchange is checked
        resource_url: Secret = Secret::new("http://localhost:8000/auth/resource") =>
            service_url("auth_http.resource_path"),
        /// Where a routing key for a topic exchange is checked
        topic_url: Secret = Secret::new("http://localhost:8000/auth/topic") => service_url("auth_http.topic_path"),
        /// A check that takes longer refuses
        timeout_ms: u64 = 8_000 => number("MS", 1..=600_000).rabbitmq("auth_http.request_timeout", Limit),
        /// The same for making a TCP connection
        connect_timeout_ms: u64 = 8_000 => number("MS", 1..=600_000).rabbitmq("auth_http.connection_timeout", Limit),
        /// Logins that a node has checked at a time, and as many permissions
        requests_max: usize = 32 => number("N", 1..=10_000),
        /// Whether a client is told the service's reason for refusing a permission
        disclose_reasons: bool => switch().rabbitmq("auth_http.authorization_failure_disclosure", Switch),
        tls: TlsSettings = TlsSettings::with_peer_verification() =>
            tls::options("tls_", &["fail_if_no_peer_cert", "honor_cipher_order", "dh_file"]),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
}

fn service_url(key: &'static str) -> Opt<Secret> {
    let parse = |text: &str| {
        let rest = text
            .strip_prefix("http://")
            .or_else(|| text.strip_prefix("https://"))?;
        let is_plain = rest.chars().all(|c| c.is_ascii_graphic() && c != '#');
        (is_plain && rest.starts_with(|c| !"/:?".contains(c))).then(|| Secret::new(text))
    };
    let url = Opt::new("URL", move |value| {
        parse(value.text()?).ok_or_else(|| "must be an http or https URL".into())
    });
    url.secret().rabbitmq(key, Same)
}

impl Auth {
    /// The backends that are in use, perhaps repeated.
    pub fn kinds(&self) -> impl Iterator<Item = BackendKind> {
        self.backends
            .iter()
            .chain(&self.management_backends)
            .flat_map(|pair| [pair.authn, pair.authz])
    }

    pub fn uses(&self, kind: BackendKind) -> bool {
        self.kinds().any(|used| used == kind)
    }
}

fn pair(text: &str) -> Result<AuthBackendPair, String> {
    let kind = |name| {
        let known = BackendKind::ALL
            .into_iter()
            .find(|kind| kind.name() == name);
        known.ok_or("must be a list of internal, oauth2, http, ldap, or pairs of them such as ldap+internal")
    };
    let (authn, authz) = text.split_once('+').unwrap_or((text, text));
    Ok(AuthBackendPair {
        authn: kind(authn)?,
        authz: kind(authz)?,
    })
}
