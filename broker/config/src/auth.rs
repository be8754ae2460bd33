//! The options of the login backends.

use warren_core::auth::{BackendKind, BackendPair};

use crate::options::parsers::*;
use crate::options::{Opt, fields, sections};
use crate::rabbitmq::Spelling::{Same, Switch};

sections! {
    pub struct Auth {
        /// What checks logins, in this order: internal, oauth2, http, ldap, or a pair such as ldap+internal
        /// In a pair, the first backend checks the login and the second one the permissions.
        backends: Vec<BackendPair> = vec![BackendKind::Internal.into()] => list("NAME,...", pair),
        /// The same for the HTTP API and the console; empty: auth.backends
        management_backends: Vec<BackendPair> => list("NAME,...", pair),
        /// For how long a node remembers what LDAP or the HTTP service has allowed
        cache_ttl_ms: u64 = 15_000 => number("MS", 0..=i32::MAX.into()).rabbitmq("auth_cache.cache_ttl", Same),
        /// Whether refusals are remembered as long, instead of for a second
        cache_refusals: bool => switch().rabbitmq("auth_cache.cache_refusals", Switch),
    }
}

impl Auth {
    /// The backends that are in use, perhaps repeated.
    pub fn kinds(&self) -> impl Iterator<Item = BackendKind> {
        self.backends.iter().chain(&self.management_backends).flat_map(|pair| [pair.authn, pair.authz])
    }

    pub fn uses(&self, kind: BackendKind) -> bool {
        self.kinds().any(|used| used == kind)
    }
}

fn pair(text: &str) -> Result<BackendPair, String> {
    let kind = |name| {
        let known = BackendKind::ALL.into_iter().find(|kind| kind.name() == name);
        known.ok_or("must be a list of internal, oauth2, http, ldap, or pairs of them such as ldap+internal")
    };
    let (authn, authz) = text.split_once('+').unwrap_or((text, text));
    Ok(BackendPair { authn: kind(authn)?, authz: kind(authz)? })
}
