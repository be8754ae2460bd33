//! RabbitMQ's management HTTP API, which its tools, exporters and operators use.
//!
//! ```text
//!  socket ── server ── routes ── access ── a handler ──┬── admin: the operator's commands
//!                                                      └── client: a session of the requesting user
//! ```
//!
//! Every node answers for the whole cluster. [`Admin`] queries the other nodes in parallel; if one does not answer in
//! time, its rows have no statistics. The API runs on its own thread, so that monitoring does not slow down messaging.
//!
//! The web console uses the same API, see [`console`]. Metrics for Prometheus have ports of their own, see [`metrics`].
//!
//! Each endpoint is one line of the table in [`routes`], which names a verb of [`verbs`] or a handler of its own.
//! Message statistics come from [`figures`], which sums the counters of all nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::Mutex;
use tokio::time::{Duration, Instant};
use warren_admin::definitions::arguments::from_json;
use warren_admin::local::Replica;
use warren_admin::{Admin, NodeFacts};
use warren_config::{Config, HttpRules};
use warren_core::model::Table;
use warren_core::name::UserName;
use warren_core::queue::client::ChannelId;
use warren_runtime::files::Sockets;
use warren_runtime::internal::Client;
use warren_runtime::listener::InternalSessions;
use warren_runtime::session::{Progress, Refusal, Session};

use self::answer::Answer;
use self::cache::Cache;
use self::permits::Permits;
use self::request::{Call, Fields};

mod access;
mod accounts;
mod actions;
mod answer;
mod bindings;
mod body;
mod bridges;
mod cache;
mod client;
mod cluster;
mod connections;
mod console;
mod definitions;
mod description;
mod exchanges;
mod figures;
mod health;
mod list;
mod messages;
mod metrics;
mod objects;
mod origins;
mod outage;
mod permits;
mod policies;
mod queues;
mod replicas;
mod request;
mod routes;
mod server;
mod sign_in;
mod stream;
mod verbs;
mod vhosts;

pub use server::start;

/// The status of each queue's replicas, by the queue's group id.
type Replicas = BTreeMap<u64, Vec<Replica>>;

/// The cached result of a cluster-wide query, with its expiry time. Concurrent callers share one query.
///
/// A result is kept for [`CACHE_AGE_FACTOR`] times the query's duration, up to [`CACHE_AGE_MAX`]. So ten monitors cost little more than one,
/// and a small cluster's statistics stay fresh.
struct CachedQuery<T> {
    /// A result is kept for at least this long.
    min: Duration,
    last: Mutex<Option<(Instant, Rc<T>)>>,
}

const CACHE_AGE_FACTOR: u32 = 5;
const CACHE_AGE_MAX: Duration = Duration::from_secs(2);
/// How long queues' statistics are cached. Equal to the interval at which queues report them.
const STATISTICS_CACHE_AGE: Duration = Duration::from_secs(1);

impl<T> CachedQuery<T> {
    const fn new(min: Duration) -> Self {
        let last = Mutex::const_new(None);
        Self { min, last }
    }

    async fn get(&self, ask: impl Future<Output = T>) -> Rc<T> {
        let mut last = self.last.lock().await;
        let began = Instant::now();
        if let Some((until, seen)) = &*last
            && *until > began
        {
            return seen.clone();
        }
        let seen = Rc::new(ask.await);
        let now = Instant::now();
        let age_max = ((now - began) * CACHE_AGE_FACTOR).clamp(self.min, CACHE_AGE_MAX);
        *last = Some((now + age_max, seen.clone()));
        seen
    }

    async fn forget(&self) {
        *self.last.lock().await = None;
    }
}

/// The state shared by all handlers.
pub(crate) struct Api {
    admin: Admin,
    internal_sessions: InternalSessions,
    logins: access::Logins,
    path_prefix: String,
    rules: HttpRules,
    /// The nodes' status, for the listeners in the overview. Cached, because collecting it reads files in `/proc`.
    node_facts: CachedQuery<Vec<NodeFacts>>,
    queue_lists: Cache<queues::ListKey>,
    scrapes: Cache<metrics::ScrapeKey>,
    /// Lets only one Prometheus scrape of many queues be rendered at a time: each takes memory, and scrapes need no
    /// credentials.
    scraping: Mutex<()>,
    replicas: CachedQuery<Replicas>,
    leaders: CachedQuery<figures::Leaders>,
    /// The latest cached statistics of the queues' leaders, and when they were stored.
    latest_leaders: RefCell<Option<(Instant, Rc<figures::Leaders>)>>,
    queue_table: console::queues::Table,
    /// Limits how many replays run at once, per user and in total: each holds one permit. A replay is a background job
    /// that moves a queue's messages, such as dead letters, back to where they came from or elsewhere.
    replays: Permits<UserName>,
}

impl Api {
    fn new(config: &Config, admin: Admin, internal_sessions: InternalSessions) -> Self {
        let logins = access::Logins::new(
            admin.view().clone(),
            admin.passwords(),
            config.users.loopback_users.clone(),
            admin.own_statistics().clone(),
        );
        Self {
            admin,
            internal_sessions,
            logins,
            path_prefix: config.management.path_prefix.clone(),
            rules: config.management.rules.clone(),
            node_facts: CachedQuery::new(STATISTICS_CACHE_AGE),
            queue_lists: Cache::new(),
            scrapes: Cache::new(),
            scraping: Mutex::new(()),
            replicas: CachedQuery::new(Duration::ZERO),
            leaders: CachedQuery::new(STATISTICS_CACHE_AGE),
            latest_leaders: RefCell::default(),
            queue_table: console::queues::Table::default(),
            replays: console::replay::permits(Sockets::of_process().internal),
        }
    }

    /// The status of every replica that responds.
    async fn replicas(&self) -> Rc<Replicas> {
        self.replicas.get(self.admin.replicas(Vec::new(), false)).await
    }

    /// Clears the cached queue data, so that the next request sees a change just made through this API.
    async fn invalidate_caches(&self) {
        self.replicas.forget().await;
        self.leaders.forget().await;
        self.latest_leaders.take();
        self.queue_lists.clear();
        self.queue_table.forget();
    }

    /// Converts the `arguments` field of a request to declare or bind into an AMQP table, and checks its size.
    fn arguments(&self, fields: &Fields) -> Result<Table, Answer> {
        let arguments = from_json(&fields.object("arguments")?).map_err(Answer::bad_request)?;
        client::check_arguments(&arguments, &self.internal_sessions.shared().limits)?;
        Ok(arguments)
    }

    /// Opens a session as the requesting user.
    async fn client(&self, call: &Call, vhost: &str) -> Result<Client, Refusal> {
        client::open(&self.internal_sessions, call, vhost).await
    }

    /// Executes one request as the requesting user, in the virtual host from the path.
    async fn ask(
        &self,
        call: &Call,
        request: impl FnOnce(&mut Session, ChannelId) -> Result<Progress, Refusal>,
    ) -> Result<(), Refusal> {
        let mut client = self.client(call, call.name("vhost")).await?;
        client.ask(request).await?;
        client.close().await?;
        self.invalidate_caches().await;
        Ok(())
    }
}
