//! The paged queries by which operators list the MQTT sessions and the retained messages of a
//! store. The store's leader answers them.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::MessageNumber;
use warren_proto::record::{RemovalReason, SessionId};

use super::{ClientSession, StoreMachine, Usage};
use crate::wire::{Hold, Limits};

/// The most rows of a page.
const PAGE_ROWS_MAX: usize = 1_000;

/// A page ends when its names have this many bytes.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The most subscriptions that a page shows, for all its sessions together.
const PAGE_SUBSCRIPTIONS_MAX: usize = 10_000;

/// Asks for sessions in the order of their client ids, or for retained messages in the order of
/// their routing keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoreQuery {
    pub is_for_retained: bool,
    /// Only names that begin with `prefix` and are not less than `from`.
    pub prefix: String,
    pub from: String,
    pub count: usize,
}

/// The answer to a [`StoreQuery`]: one page of rows, and the totals of the store.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StorePage {
    pub sessions: Vec<SessionRow>,
    pub retained: Vec<RetainedRow>,
    /// The `from` of the next page, if there is one.
    pub next: Option<String>,
    /// The number of sessions in the whole store.
    pub sessions_len: usize,
    /// The number of retained messages in the whole store.
    pub retained_len: usize,
    /// How many messages were dropped for sessions because of a limit, not counting those that went
    /// to a dead-letter exchange.
    pub dropped: u64,
    /// The memory and the payload bytes that all users together use.
    pub usage: Usage,
    pub limits: Limits,
}

/// What operators see of one MQTT session. Times are in milliseconds since 1970.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionRow {
    pub client_id: ClientId,
    /// The connection that is using the session, if any.
    pub owner: Option<SessionId>,
    /// When the client's last connection ended.
    pub left_ms: u64,
    pub expiry_s: u32,
    /// When the session expires; `None` while the client is connected, and if it never does.
    pub ends_ms: Option<u64>,
    pub has_will: bool,
    /// The queues that the session uses: those of shared subscriptions, and imported ones.
    pub holds: Vec<Hold>,
    /// How many subscriptions the store has for the session, and the first few of them, each as its
    /// binding key and its QoS.
    pub subscriptions: (usize, Vec<(RoutingKey, u8)>),
    /// How many messages wait, the size of their bodies, and how many deliveries are unfinished.
    pub lengths: (u64, u64, u64),
    /// The limits for the number and the size of the waiting messages while the client is absent.
    pub limits: [Option<u64>; 2],
    pub dropped: u64,
}

/// What operators see of one retained message.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedRow {
    pub key: RoutingKey,
    /// The message's number in the store's queue.
    pub number: MessageNumber,
    /// The message's stored size, with topic and properties.
    pub len: u32,
    /// When the message expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

/// Decides where a page ends, while it is offered names in ascending order.
struct PageBudget<'a> {
    query: &'a StoreQuery,
    row_count: usize,
    used_bytes: usize,
    /// The first wanted name for which the page had no room.
    next_page_start: Option<String>,
}

impl PageBudget<'_> {
    /// Counts a row that has `extra_bytes` beside its name. Returns false if the page ends before
    /// that row.
    fn try_add_row(&mut self, name: &str, extra_bytes: usize) -> bool {
        if !name.starts_with(&self.query.prefix) {
            return false;
        }
        if self.row_count >= self.query.count.min(PAGE_ROWS_MAX)
            || self.used_bytes >= PAGE_BYTES_MAX
        {
            self.next_page_start = Some(name.to_owned());
            return false;
        }
        self.row_count += 1;
        self.used_bytes += name.len() + extra_bytes;
        true
    }
}

impl StorePage {
    /// The most subscriptions that each row shows in a page of `sessions` rows.
    pub fn subscriptions_per_row_max(sessions: usize) -> usize {
        PAGE_SUBSCRIPTIONS_MAX / sessions.max(1)
    }
}

impl SessionRow {
    /// Describes a session, with at most `shown_max` of its subscriptions.
    fn new(id: &ClientId, client: &ClientSession, defaults: &Limits, shown_max: usize) -> Self {
        let backlog = client.backlog.as_deref();
        let subscriptions = backlog.map(|backlog| {
            let shown = backlog
                .subscriptions()
                .take(shown_max)
                .map(|(key, subscription)| (key.clone(), subscription.options.qos as u8));
            (backlog.subscriptions().len(), shown.collect())
        });
        let lengths = backlog.map(|backlog| backlog.lengths()).unwrap_or_default();
        let limits = backlog
            .map(|backlog| backlog.limits_while_absent(defaults))
            .unwrap_or_default();
        Self {
            client_id: id.clone(),
            owner: client.owner,
            left_ms: client.disconnected_at_ms,
            expiry_s: client.expiry_interval_s,
            ends_ms: client.expires_at_ms(),
            has_will: client.will.is_some(),
            holds: client.queue_holds.clone(),
            subscriptions: subscriptions.unwrap_or_default(),
            lengths: (
                lengths.waiting_count,
                lengths.waiting_bytes,
                lengths.in_flight_count,
            ),
            limits: [limits.len_max, limits.bytes_max],
            dropped: backlog.map_or(0, |backlog| backlog.dropped_count),
        }
    }
}

impl StoreQuery {
    /// Reads the page that this query asks for.
    pub fn read_page(&self, machine: &StoreMachine) -> StorePage {
        let StoreMachine { messages, store } = machine;
        let mut page = StorePage {
            sessions_len: store.clients.len(),
            retained_len: store.retained.len(),
            dropped: messages.base.totals.removed[RemovalReason::MaxLen],
            usage: machine.total_usage(),
            limits: store.limits,
            ..StorePage::default()
        };

        let from = self.from.as_str().max(&self.prefix);
        let mut budget = PageBudget {
            query: self,
            row_count: 0,
            used_bytes: 0,
            next_page_start: None,
        };
        if self.is_for_retained {
            page.retained = machine.retained_rows(from, &mut budget);
        } else {
            page.sessions = machine.session_rows(from, &mut budget);
        }
        page.next = budget.next_page_start;
        page
    }
}

impl StoreMachine {
    /// The rows of the retained messages from the routing key `from` on, until the page ends.
    fn retained_rows(&self, from: &str, budget: &mut PageBudget<'_>) -> Vec<RetainedRow> {
        let keys = (Bound::Included(from), Bound::Unbounded);
        let mut rows = Vec::new();
        for (key, retained) in self.store.retained.range::<str, _>(keys) {
            if !budget.try_add_row(key, 0) {
                break;
            }
            let kept = self.messages.get(retained.message_number);
            rows.push(RetainedRow {
                key: key.clone(),
                number: retained.message_number,
                len: kept.log_ref.len,
                expires_ms: (kept.expires_at_ms < u64::MAX).then_some(kept.expires_at_ms),
            });
        }
        rows
    }

    /// The rows of the sessions from the client id `from` on, until the page ends.
    fn session_rows(&self, from: &str, budget: &mut PageBudget<'_>) -> Vec<SessionRow> {
        let mut clients = Vec::new();
        for (id, client) in self.store.clients_from(from) {
            let hold_bytes = client
                .queue_holds
                .iter()
                .map(|hold| hold.queue.len() + hold.filter.len())
                .sum();
            if !budget.try_add_row(id, hold_bytes) {
                break;
            }
            clients.push((id, client));
        }

        let shown_max = StorePage::subscriptions_per_row_max(clients.len());
        clients
            .into_iter()
            .map(|(id, client)| SessionRow::new(id, client, &self.store.limits, shown_max))
            .collect()
    }
}
