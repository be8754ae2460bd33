//! RabbitMQ's management HTTP API, which its tools, exporters and operators use.
//!
//! ```text
//!  socket ── server ── routes ── access ── a handler ──┬── admin: the operator's commands
//!                                                      └── client: a session of the requesting user
//! ```
//!
//! Every node answers for the whole cluster. [`Broker`] queries the other nodes in parallel; if one
//! does not answer in time, its rows have no statistics. The API runs on its own thread, so that
//! monitoring does not slow down messaging.
//!
//! The web console uses the same API, see [`console`]. Metrics for Prometheus have ports of their
//! own, see `metrics`.
//!
//! Each route is one line of the table in `routes`, which names an operation and perhaps a
//! handler of its own. Message statistics come from `statistics`, which sums the counters of all
//! nodes.

use std::cell::OnceCell;
use std::sync::Arc;

use warren_config::{Config, HttpRules};
use warren_machines::auth::HttpCaller;
use warren_model::types::Table;
use warren_operations::Broker;
use warren_operations::user_sessions as client;
use warren_session::internal::Client;
use warren_session::session::{Refusal, Request};

use self::body::StaticBody;
use self::cache::Caches;
use self::permits::Budget;
use self::request::{Call, Fields};
use self::response::Response;
use self::route::Route;
use self::sign_in::provider::Provider;

pub mod access;
mod body;
mod cache;
pub mod console;
mod description;
mod legacy_routes;
mod list;
mod login;
mod metrics;
mod objects;
pub mod outage;
mod permits;
mod queues;
pub mod request;
pub mod response;
pub mod route;
pub mod routes;
mod server;
mod sign_in;

pub use server::start;

/// The state shared by all handlers.
pub struct Api {
    pub broker: Broker,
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

    // LEGACY: all below goes. Operations use `user_sessions`.
    fn arguments(&self, fields: &Fields) -> Result<Table, Response> {
        Ok(client::arguments_of(
            &self.broker,
            &fields.object("arguments")?,
        )?)
    }

    async fn client(&self, call: &Call, vhost: &str) -> Result<Client, Refusal> {
        client::open(&self.broker, &call.caller(), vhost).await
    }

    async fn ask(&self, call: &Call, request: Request<'_>) -> Result<(), Response> {
        Ok(client::execute(&self.broker, &call.caller(), call.name("vhost"), request).await?)
    }
}
