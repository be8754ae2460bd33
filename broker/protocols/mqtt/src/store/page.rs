//! What the leader of a store tells operators of its sessions and retained messages.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, SessionId};

use super::{Client, StoreMachine, Usage};
use crate::wire::{Hold, Limits};

/// A page ends after so many rows, or when its names have so many bytes.
const ROWS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;

/// The sessions of a page share this many subscriptions.
const SUBSCRIPTIONS_MAX: usize = 10_000;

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

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StorePage {
    pub sessions: Vec<SessionRow>,
    pub retained: Vec<RetainedRow>,
    /// The `from` of the next page, if there is one.
    pub next: Option<String>,
    /// The totals of the store.
    pub sessions_len: usize,
    pub retained_len: usize,
    /// How many messages sessions have not got because of a limit, if no dead-letter exchange has
    /// got them either.
    pub dropped: u64,
    pub usage: Usage,
    pub limits: Limits,
}

/// Times are in milliseconds since 1970.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionRow {
    pub client_id: ClientId,
    pub owner: Option<SessionId>,
    pub left_ms: u64,
    pub expiry_s: u32,
    pub ends_ms: Option<u64>,
    pub has_will: bool,
    pub holds: Vec<Hold>,
    /// The number of the subscriptions that the store has, and the first of them: each binding key
    /// with its QoS.
    pub subscriptions: (usize, Vec<(RoutingKey, u8)>),
    /// How many messages wait, the size of their bodies, and how many deliveries are unfinished.
    pub lengths: (u64, u64, u64),
    /// The limits for the first two while it is absent.
    pub limits: [Option<u64>; 2],
    pub dropped: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedRow {
    pub key: RoutingKey,
    /// Its number in the store's queue.
    pub number: u64,
    /// Its stored size, with topic and properties.
    pub len: u32,
    /// In milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl StorePage {
    /// How many subscriptions each of this many sessions shows.
    pub fn subscriptions_max(sessions: usize) -> usize {
        SUBSCRIPTIONS_MAX / sessions.max(1)
    }
}

impl SessionRow {
    fn of(id: &ClientId, client: &Client, defaults: &Limits, shown_max: usize) -> Self {
        let backlog = client.backlog.as_deref();
        let subscriptions = backlog.map(|backlog| {
            let shown = backlog
                .subscriptions()
                .take(shown_max)
                .map(|(key, it)| (key.clone(), it.options.qos as u8));
            (backlog.subscriptions().len(), shown.collect())
        });
        Self {
            client_id: id.clone(),
            owner: client.owner,
            left_ms: client.left_ms,
            expiry_s: client.expiry_s,
            ends_ms: client.ends_ms(),
            has_will: client.will.is_some(),
            holds: client.holds.clone(),
            subscriptions: subscriptions.unwrap_or_default(),
            lengths: backlog.map(|backlog| backlog.lengths()).unwrap_or_default(),
            limits: backlog
                .map(|backlog| backlog.limits(defaults))
                .unwrap_or_default(),
            dropped: backlog.map_or(0, |backlog| backlog.dropped),
        }
    }
}

impl StoreQuery {
    pub fn read(&self, machine @ StoreMachine { messages, store }: &StoreMachine) -> StorePage {
        let mut page = StorePage {
            sessions_len: store.clients.len(),
            retained_len: store.retained.len(),
            dropped: messages.base.totals.gone[Exit::MaxLen],
            usage: machine.usage(),
            limits: store.limits,
            ..StorePage::default()
        };
        let from = self.from.as_str().max(&self.prefix);
        let mut rows = 0;
        let mut bytes = 0;
        let mut takes = |name: &str, more_bytes: usize| {
            let is_wanted = name.starts_with(&self.prefix);
            let has_room = rows < self.count.min(ROWS_MAX) && bytes < BYTES_MAX;
            page.next = (is_wanted && !has_room).then(|| name.to_owned());
            rows += 1;
            bytes = bytes + name.len() + more_bytes;
            is_wanted && has_room
        };
        if self.is_for_retained {
            let all = store
                .retained
                .range::<str, _>((Bound::Included(from), Bound::Unbounded));
            let row = |(key, retained): (&RoutingKey, &super::Retained)| {
                let kept = messages.get(retained.message);
                let expires_ms = Some(kept.expires_ms).filter(|expires_ms| *expires_ms < u64::MAX);
                RetainedRow {
                    key: key.clone(),
                    number: retained.message,
                    len: kept.log_ref.len,
                    expires_ms,
                }
            };
            page.retained = all.take_while(|(key, _)| takes(key, 0)).map(row).collect();
        } else {
            let held = |client: &Client| {
                client
                    .holds
                    .iter()
                    .map(|hold| hold.queue.len() + hold.filter.len())
                    .sum()
            };
            let found = Vec::from_iter(
                store
                    .clients(from)
                    .take_while(|(id, client)| takes(id, held(client))),
            );
            let shown_max = StorePage::subscriptions_max(found.len());
            page.sessions = found
                .iter()
                .map(|(id, client)| SessionRow::of(id, client, &store.limits, shown_max))
                .collect();
        }
        page
    }
}
