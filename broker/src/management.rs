//! RabbitMQ's management HTTP API, which its tools, exporters and operators use.
//!
//! ```text
//!  socket ── server ── routes ── access ── a handler ──┬── admin: what the operator's commands ask and change
//!                                                      └── client: an AMQP connection of this process to itself
//! ```
//!
//! Every node answers for the whole cluster. What only other nodes know they are asked for at once, by
//! [`Admin`]; one that does not answer in time leaves its rows without figures. All of this runs on a thread of its own,
//! so that nobody who looks slows anybody who works.
//!
//! The web console uses the same API, see [`console`]. Metrics for Prometheus have ports of their own, see [`metrics`].
//!
//! Each endpoint is one line of the table in [`routes`], with its handler in the module of its subject. Figures that change
//! with every message come from [`figures`], which adds up what all nodes have counted.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::Mutex;
use tokio::time::{Duration, Instant};

use self::cache::Cache;
use self::client::Client;
use self::request::Call;
use crate::admin::local::Replica;
use crate::admin::{Admin, NodeFacts};
use crate::amqp::{Fault, Method};
use crate::config::Config;
use crate::listener::Inside;

mod access;
mod accounts;
mod answer;
mod bindings;
mod body;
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
mod outage;
mod policies;
mod queues;
mod replicas;
mod request;
mod routes;
mod server;
mod stream;
mod vhosts;

pub use server::start;

/// Replicas by group.
type Replicas = BTreeMap<u64, Vec<Replica>>;

/// What all queues' nodes were asked, and until when it counts. Who wants it while they are being asked waits with the first.
///
/// It counts for [`LOOK_COUNTS`] times as long as it took, but not for longer than [`LOOK_MAX`]: so ten who look cost little
/// more than one, and a small cluster's figures are fresh.
struct Look<T> {
    /// It counts for at least this long.
    min: Duration,
    last: Mutex<Option<(Instant, Rc<T>)>>,
}

const LOOK_COUNTS: u32 = 5;
const LOOK_MAX: Duration = Duration::from_secs(2);
/// Queues hand over their figures as often.
const FIGURES_COUNT: Duration = Duration::from_secs(1);

impl<T> Look<T> {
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
        let counts_for = ((now - began) * LOOK_COUNTS).clamp(self.min, LOOK_MAX);
        *last = Some((now + counts_for, seen.clone()));
        seen
    }

    async fn forget(&self) {
        *self.last.lock().await = None;
    }
}

/// What handlers work with.
pub(crate) struct Api {
    admin: Admin,
    inside: Inside,
    logins: access::Logins,
    path_prefix: String,
    /// For the listeners in the overview. Nodes read several files in `/proc` to collect their facts.
    node_facts: Look<Vec<NodeFacts>>,
    queue_lists: Cache<queues::ListKey>,
    scrapes: Cache<metrics::ScrapeKey>,
    /// Held while a scrape of many queues is rendered: each takes memory, and scrapes need no credentials.
    scraping: Mutex<()>,
    replicas: Look<Replicas>,
    leaders: Look<figures::Leaders>,
    /// The same as it was last, and when that was.
    latest_leaders: RefCell<Option<(Instant, Rc<figures::Leaders>)>>,
    queue_table: console::queues::Table,
}

impl Api {
    fn new(config: &Config, admin: Admin, inside: Inside) -> Self {
        let logins = access::Logins::new(
            admin.view().clone(),
            admin.passwords(),
            config.users.loopback_users.clone(),
            admin.own_statistics().clone(),
        );
        Self {
            admin,
            inside,
            logins,
            path_prefix: config.management.path_prefix.clone(),
            node_facts: Look::new(FIGURES_COUNT),
            queue_lists: Cache::new(),
            scrapes: Cache::new(),
            scraping: Mutex::new(()),
            replicas: Look::new(Duration::ZERO),
            leaders: Look::new(FIGURES_COUNT),
            latest_leaders: RefCell::default(),
            queue_table: console::queues::Table::default(),
        }
    }

    /// All replicas that answer, with what they say of their queues.
    async fn replicas(&self) -> Rc<Replicas> {
        self.replicas.get(self.admin.replicas(Vec::new(), false)).await
    }

    /// What this API has just done shows in the next look.
    async fn look_again(&self) {
        self.replicas.forget().await;
        self.leaders.forget().await;
        self.latest_leaders.take();
        self.queue_lists.clear();
        self.queue_table.forget();
    }

    /// A client that acts for the user of the call.
    async fn client(&self, call: &Call, vhost: &str) -> Result<Client, Fault> {
        Client::open(&self.inside, call, vhost).await
    }

    /// Has one method carried out for the user of the call, in the virtual host of its path.
    async fn ask(&self, call: &Call, method: &Method) -> Result<(), Fault> {
        let mut client = self.client(call, call.name("vhost")).await?;
        client.ask(method).await?;
        client.close().await?;
        self.look_again().await;
        Ok(())
    }
}
