//! The login backends outside the broker: OAuth 2 tokens, LDAP and an HTTP service.
//!
//! A backend only talks to its server. The chain, the cache, the limits and the metrics are in
//! [`warren_session::logins`]. No password or token appears in an error, a trace or the log.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};
use warren_cluster::tls::Credentials;
use warren_config::Config;
use warren_machines::auth::BackendKind;
use warren_session::logins::{Backend, Caching, Gate, Logins};

mod http;
mod ldap;
pub mod oauth2;
pub mod web;

/// The backends' thread, so that signatures and TLS handshakes delay no message.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("logins")
        .enable_all()
        .build();
    runtime.expect("a starting node can create a thread")
});

/// Sets up the configured backends. It reads their files, and needs none of their servers.
pub fn start(config: &Config) -> anyhow::Result<Logins> {
    let auth = &config.auth;
    let http_chain = if auth.management_backends.is_empty() {
        &auth.backends
    } else {
        &auth.management_backends
    };
    let mut logins = Logins {
        chain: auth.backends.clone(),
        http_chain: http_chain.clone(),
        grace_ms: auth.outage_grace_ms,
        ..Logins::default()
    };
    for kind in auth.kinds().collect::<BTreeSet<_>>() {
        let gate = gate(kind, config)
            .with_context(|| format!("cannot set up the login backend {}", kind.name()))?;
        logins.gates.extend(gate.map(|gate| (kind, gate)));
    }
    Ok(logins)
}

fn gate(kind: BackendKind, config: &Config) -> anyhow::Result<Option<Arc<Gate>>> {
    let cached = Caching {
        ttl: Duration::from_millis(config.auth.cache_ttl_ms),
        refusals: config.auth.cache_refusals,
        logins: config.auth.cache_logins,
    };
    let gate = |backend: Arc<dyn Backend>, timeout_ms, in_flight_max, caching| {
        let timeout = Duration::from_millis(timeout_ms);
        Ok(Some(Gate::new(
            kind,
            backend,
            RUNTIME.handle().clone(),
            timeout,
            in_flight_max,
            caching,
        )))
    };
    match kind {
        BackendKind::Internal => Ok(None),

        BackendKind::OAuth2 => {
            // With a limit, logins that wait for a key would hold up those whose key is known.
            let options = &config.oauth2;
            gate(
                Arc::new(oauth2::Tokens::new(options)?),
                options.timeout_ms,
                usize::MAX,
                Caching::default(),
            )
        }

        BackendKind::Http => {
            let options = &config.auth_http;
            gate(
                Arc::new(http::Service::new(options)?),
                options.timeout_ms,
                options.requests_max,
                cached,
            )
        }

        BackendKind::Ldap => {
            let timeout_ms = ldap::Ldap::check_ms_max(&config.ldap);
            let in_flight_max = config.ldap.pool_size / 2;
            gate(
                Arc::new(ldap::Ldap::new(config)?),
                timeout_ms,
                in_flight_max.max(1),
                cached,
            )
        }
    }
}

/// Reads changed certificates before a new connection.
async fn reload(tls: &Credentials) {
    let tls = tls.clone();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || tls.reload()).await {
        tracing::warn!(%error, "a login backend keeps its previous certificates");
    }
}
