//! What the leader of a store tells operators of its sessions and retained messages.

use serde::{Deserialize, Serialize};
use warren_model::name::{ClientId, RoutingKey};

use super::{Accounts, Client, StoreMachine};

/// A page ends after so many rows, or when its names have so many bytes.
const ROWS_MAX: usize = 1_000;
const BYTES_MAX: usize = 1 << 20;

/// Asks for sessions in the order of their client ids, or for retained messages in the order of their routing keys.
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
    pub sessions: Vec<(ClientId, Client)>,
    pub retained: Vec<Retained>,
    /// The `from` of the next page, if there is one.
    pub next: Option<String>,
    /// The totals of the store.
    pub sessions_len: usize,
    pub retained_len: usize,
    /// Its memory, and the limit for each account.
    pub accounts: Accounts,
    pub account_max: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Retained {
    pub key: RoutingKey,
    /// Its number in the store's queue.
    pub number: u64,
    /// Its stored size, with topic and properties.
    pub len: u32,
    /// In milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl StoreQuery {
    pub fn read(&self, machine: &StoreMachine) -> StorePage {
        let store = &machine.store;
        let (sessions_len, retained_len) = (store.sessions_len().0, store.retained_len());
        let (accounts, account_max) = store.accounts();
        let mut page = StorePage { sessions_len, retained_len, accounts, account_max, ..StorePage::default() };
        let (from, mut rows, mut bytes) = (self.from.as_str().max(&self.prefix), 0, 0);
        let mut takes = |name: &str, more_bytes: usize| {
            let is_wanted = name.starts_with(&self.prefix);
            let has_room = rows < self.count.min(ROWS_MAX) && bytes < BYTES_MAX;
            page.next = (is_wanted && !has_room).then(|| name.to_owned());
            (rows, bytes) = (rows + 1, bytes + name.len() + more_bytes);
            is_wanted && has_room
        };
        if self.is_for_retained {
            let found = machine.retained(from).take_while(|(key, ..)| takes(key, 0));
            page.retained = found
                .map(|(key, number, at, expires_ms)| Retained { key: key.clone(), number, len: at.len, expires_ms })
                .collect();
        } else {
            let held = |client: &Client| client.holds.iter().map(|hold| hold.queue.len() + hold.filter.len()).sum();
            let found = store.clients(from).take_while(|(id, client)| takes(id, held(client)));
            // No listing shows what is pending, and JSON has no form for its keys.
            let listed = |client: &Client| Client { pending: Default::default(), ..client.clone() };
            page.sessions = found.map(|(id, client)| (id.clone(), listed(client))).collect();
        }
        page
    }
}
