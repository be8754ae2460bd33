//! RabbitMQ's management HTTP API, which its tools, exporters and operators use.
//!
//! ```text
//!  socket ── server ── routes ── access ── a handler ──┬── admin: the operator's commands
//!                                                      └── client: a session of the requesting user
//! ```
//!
//! Every node answers for the whole cluster. [`Admin`] queries the other nodes in parallel; if one
//! does not answer in time, its rows have no statistics. The API runs on its own thread, so that
//! monitoring does not slow down messaging.
//!
//! The web console uses the same API, see [`console`]. Metrics for Prometheus have ports of their
//! own, see `metrics`.
//!
//! Each endpoint is one line of the table in `routes`, which names a verb of [`verbs`] or a
//! handler of its own. Message statistics come from `statistics`, which sums the counters of all
//! nodes.

use warren_config::{Config, HttpRules};
use warren_machines::auth::HttpCaller;
use warren_model::types::Table;
use warren_net::listener::InternalSessions;
use warren_operations::Admin;
use warren_operations::definitions::arguments::table_from_json;
use warren_session::internal::Client;
use warren_session::session::{Limits, Reason, Refusal, Request};

use self::cache::Caches;
use self::permits::Budget;
use self::request::{Call, Fields};
use self::response::Response;
use self::sign_in::provider::Provider;

pub mod access;
mod accounts;
mod actions;
mod bindings;
mod body;
mod bridges;
mod cache;
mod client;
mod cluster;
pub mod connections;
pub mod console;
mod definitions;
mod description;
mod exchanges;
mod health;
mod list;
mod login;
mod messages;
mod metrics;
mod objects;
mod origins;
pub mod outage;
mod permits;
mod policies;
pub mod protocols;
mod queues;
mod replicas;
pub mod request;
pub mod response;
pub mod routes;
mod server;
mod sign_in;
mod statistics;
mod stream;
pub mod verbs;
mod vhosts;

pub use server::start;

/// The state shared by all handlers.
pub struct Api {
    pub admin: Admin,
    path_prefix: String,
    rules: HttpRules,
    caches: Caches,
    budget: Budget,
    /// For users whose requests may wait for a login backend, so that a slow backend holds up
    /// nobody else.
    remote_budget: Budget,
    provider: Option<Provider>,
}

impl Api {
    fn new(
        config: &Config,
        admin: Admin,
        sessions: InternalSessions,
        provider: Option<Provider>,
    ) -> Self {
        let rules = config.management.rules.clone();
        Self {
            admin,
            path_prefix: config.management.path_prefix.clone(),
            caches: Caches::new(),
            remote_budget: Budget::new(sessions.with_own_permits(), rules.body_size_max),
            budget: Budget::new(sessions, rules.body_size_max),
            rules,
            provider,
        }
    }

    fn budget_of(&self, user: &HttpCaller) -> &Budget {
        if access::is_remote(user) {
            &self.remote_budget
        } else {
            &self.budget
        }
    }

    fn limits(&self) -> &Limits {
        &self.budget.sessions.shared().limits
    }

    /// Converts the `arguments` field of a request to declare or bind into an AMQP table, and
    /// checks its size.
    fn arguments(&self, fields: &Fields) -> Result<Table, Response> {
        let arguments = table_from_json(&fields.object("arguments")?)
            .map_err(|error| Response::bad_request(error.to_string()))?;
        client::check_arguments(&arguments, self.limits())?;
        Ok(arguments)
    }

    /// Opens a session as the requesting user.
    async fn client(&self, call: &Call, vhost: &str) -> Result<Client, Refusal> {
        let login = call
            .login
            .as_ref()
            .ok_or_else(|| Refusal::new(Reason::AccessRefused, "nobody is logged in"))?;
        client::open(self, &login.user, vhost).await
    }

    /// Executes one request as the requesting user, in the virtual host from the path.
    async fn ask(&self, call: &Call, request: Request<'_>) -> Result<(), Refusal> {
        let mut client = self.client(call, call.name("vhost")).await?;
        client.request(request).await?;
        client.close().await?;
        self.caches.invalidate();
        Ok(())
    }
}
