//! RabbitMQ's management HTTP API, which its tools, exporters and operators use.
//!
//! ```text
//!  socket ── server ── login, access ── route ── the operation, in `warren_operations`
//! ```
//!
//! This crate only translates. Each route is one line in `routes`, which names an operation; `route`
//! makes the operation from the request, and the response from its reply. The OpenAPI description
//! follows from the same table.
//!
//! Every node answers for the whole cluster. The API runs on its own thread, so that monitoring does
//! not slow down messaging. The web console uses the same API, and `console` serves its files.
//! Metrics for Prometheus have ports of their own, see `metrics`.

use std::cell::OnceCell;
use std::sync::Arc;

use warren_config::{Config, HttpRules};
use warren_machines::auth::HttpCaller;
use warren_operations::Broker;

use self::body::StaticBody;
use self::cache::Caches;
use self::permits::Budget;
use self::route::Route;
use self::sign_in::provider::Provider;

mod access;
mod body;
mod cache;
mod console;
mod description;
mod list;
mod login;
mod metrics;
mod outage;
mod permits;
mod queues;
mod request;
mod response;
mod route;
mod routes;
mod server;
mod sign_in;

pub use server::start;

/// The state shared by all handlers.
struct Api {
    broker: Broker,
    path_prefix: String,
    rules: HttpRules,
    caches: Caches,
    budget: Budget,
    /// For users whose requests may wait for a login backend, so that a slow backend holds up
    /// nobody else.
    remote_budget: Budget,
    provider: Option<Provider>,
    routes: Vec<Arc<Route>>,
    /// The OpenAPI description of `routes`, once a client has asked for it.
    description: OnceCell<StaticBody>,
}

impl Api {
    fn new(
        config: &Config,
        broker: Broker,
        provider: Option<Provider>,
        routes: Vec<Arc<Route>>,
    ) -> Self {
        let rules = config.management.rules.clone();
        Self {
            caches: Caches::new(),
            broker,
            path_prefix: config.management.path_prefix.clone(),
            remote_budget: Budget::new(rules.body_size_max),
            budget: Budget::new(rules.body_size_max),
            rules,
            provider,
            routes,
            description: OnceCell::new(),
        }
    }

    fn budget_of(&self, user: &HttpCaller) -> &Budget {
        if warren_api::caller::has_remote_permissions(user) {
            &self.remote_budget
        } else {
            &self.budget
        }
    }
}
