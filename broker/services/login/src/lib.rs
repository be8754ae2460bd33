//! The login backends outside the broker: OAuth 2 tokens, LDAP and an HTTP service.
//!
//! A backend only talks to its server. The order in which backends are tried, the cache, the limits
//! and the metrics are in [`warren_session::logins`]. No password or token appears in an error, a
//! log or a *trace*, which is the step-by-step explanation of a login for an operator.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};
use warren_config::Config;
use warren_machines::auth::BackendKind;
use warren_session::logins::{Backend, BackendGate, CachePolicy, LoginBackends};

mod http;
mod ldap;
pub mod oauth2;

/// The largest HTTP response that a backend reads. The key sets of large providers have some tens
/// of KiB.
const HTTP_RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The runtime of all login backends. It has its own thread, so that signature checks and TLS
/// handshakes delay no message.
static LOGIN_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("logins")
        .enable_all()
        .build();
    runtime.expect("a starting node can create a thread")
});

/// Sets up the configured backends. None of their servers has to be reachable yet.
///
/// # Errors
///
/// Fails if a backend's options are invalid, or a key or certificate file cannot be read.
pub fn set_up_backends(config: &Config) -> anyhow::Result<LoginBackends> {
    let auth = &config.auth;
    let http_chain = if auth.management_backends.is_empty() {
        &auth.backends
    } else {
        &auth.management_backends
    };
    let mut logins = LoginBackends {
        chain: auth.backends.clone(),
        http_chain: http_chain.clone(),
        outage_grace_ms: auth.outage_grace_ms,
        ..LoginBackends::default()
    };

    let kinds: BTreeSet<_> = auth.kinds().collect();
    for kind in kinds {
        let gate = create_gate(kind, config)
            .with_context(|| format!("cannot set up the login backend {}", kind.name()))?;
        if let Some(gate) = gate {
            logins.gates.insert(kind, gate);
        }
    }
    Ok(logins)
}

/// A backend, with the limits and the caching that its [`BackendGate`] applies to it.
struct BackendSetup {
    backend: Arc<dyn Backend>,
    timeout_ms: u64,
    in_flight_max: usize,
    caching: CachePolicy,
}

/// Creates the backend of this kind behind a [`BackendGate`], which limits and caches the requests
/// to it. Returns `None` for the internal user table, which needs no gate.
fn create_gate(kind: BackendKind, config: &Config) -> anyhow::Result<Option<Arc<BackendGate>>> {
    let configured_caching = CachePolicy {
        ttl: Duration::from_millis(config.auth.cache_ttl_ms),
        caches_refusals: config.auth.cache_refusals,
        caches_logins: config.auth.cache_logins,
    };
    let setup = match kind {
        BackendKind::Internal => return Ok(None),
        BackendKind::OAuth2 => BackendSetup {
            backend: Arc::new(oauth2::TokenBackend::new(&config.oauth2)?),
            timeout_ms: config.oauth2.timeout_ms,
            // With a limit, logins that wait for a key would hold up those whose key is known.
            in_flight_max: usize::MAX,
            caching: CachePolicy::default(),
        },
        BackendKind::Http => BackendSetup {
            backend: Arc::new(http::HttpBackend::new(&config.auth_http)?),
            timeout_ms: config.auth_http.timeout_ms,
            in_flight_max: config.auth_http.requests_max,
            caching: configured_caching,
        },
        BackendKind::Ldap => BackendSetup {
            backend: Arc::new(ldap::LdapBackend::new(config)?),
            timeout_ms: ldap::LdapBackend::total_timeout_ms(&config.ldap),
            in_flight_max: (config.ldap.pool_size / 2).max(1),
            caching: configured_caching,
        },
    };

    Ok(Some(BackendGate::new(
        kind,
        setup.backend,
        LOGIN_RUNTIME.handle().clone(),
        Duration::from_millis(setup.timeout_ms),
        setup.in_flight_max,
        setup.caching,
    )))
}
