//! The retained messages: the latest one of each topic, its expiry, and the lookups by which new
//! subscriptions get them.
//!
//! A *lookup* is the search for the retained messages that match a new subscription. A *holder* is
//! a counted reference to a stored message. An *account* counts memory or payload bytes against a
//! limit.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_machines::base::{Effect, LogRef};
use warren_model::exchange::patterns;
use warren_model::mqtt::Qos;
use warren_model::name::RoutingKey;
use warren_proto::record::{Exit, SessionId};

use super::Store;
use super::accounts::{self, Account, MESSAGE_BYTES, Usage};
use super::messages::{KeptMessage, Messages, Summary};
use crate::names::is_hidden;
use crate::wire::{self as mqtt, PagePart};

/// A page of the retained messages for new subscriptions ends when its messages have this many
/// bytes.
const PAGE_BYTES: usize = 256 << 10;

/// A search for retained messages ends its page when it has visited this many routing keys.
pub(super) const PAGE_KEYS: usize = 1_024;

/// The retained message of a topic. It is one of the counted references that keep that message in
/// the store.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Retained {
    pub(super) message: u64,
    pub(super) qos: Qos,
    /// The digest of the user towards whose limits the message counts.
    pub(super) user: u64,
}

/// The memory and the payload bytes that a retained message counts towards its user's limits.
fn usage(key: &str, kept: &KeptMessage) -> Usage {
    let memory = MESSAGE_BYTES + accounts::name_bytes(key.len());
    Usage::from_amounts([
        (Account::Retained, memory),
        (Account::RetainedPayloads, kept.log_ref.len.into()),
    ])
}

impl Store {
    /// Iterates over the routing keys of the retained messages that `filter` might match, ascending
    /// from `from` on. A key comes with its message only if the filter does match, and the
    /// message's number is below `before`.
    pub(super) fn retained_for<'a>(
        &'a self,
        filter: &'a str,
        from: &'a str,
        before: u64,
    ) -> impl Iterator<Item = (&'a RoutingKey, Option<Retained>)> {
        let prefix = patterns::literal_prefix(filter);
        let is_literal = prefix.len() == filter.len();
        let keys = self
            .retained
            .range::<str, _>((Bound::Included(prefix.max(from)), Bound::Unbounded));
        let keys = keys.take_while(move |(key, _)| {
            if is_literal {
                ***key == *prefix
            } else {
                key.starts_with(prefix)
            }
        });
        keys.map(move |(key, retained)| {
            let is_wanted = retained.message < before
                && patterns::matches(filter, key)
                && !is_hidden(filter, key);
            (key, is_wanted.then_some(*retained))
        })
    }

    /// Adds a retained message to the index, to its user's usage counts and to the list of expiry
    /// times.
    pub(super) fn add_retained(&mut self, key: RoutingKey, retained: Retained, kept: &KeptMessage) {
        self.accounts.add(retained.user, usage(&key, kept));
        if kept.expires_ms < u64::MAX {
            self.expiries.insert((kept.expires_ms, key.clone()));
        }
        self.retained.insert(key, retained);
    }

    /// Whether the limits for retained messages and wills let the user store a payload of `len`
    /// bytes in place of one of `replaced_len` bytes.
    pub(super) fn has_room_for(&self, user: u64, len: u32, replaced_len: u32) -> bool {
        let growth = u64::from(len.saturating_sub(replaced_len));
        if growth == 0 {
            return true;
        }

        let store_bytes = self.accounts.total[Account::RetainedPayloads] + growth;
        let user_bytes = self.accounts.used_by(user, Account::RetainedPayloads) + growth;
        store_bytes <= self.limits.bytes && user_bytes <= self.limits.user_bytes
    }
}

impl Messages {
    /// Whether the limits let the user retain this message. An empty one only deletes, so it is
    /// always allowed.
    pub(super) fn may_retain(
        &self,
        store: &Store,
        user: u64,
        log_ref: LogRef,
        message: &Summary,
    ) -> bool {
        let replaced = store
            .retained
            .get(&message.key)
            .map(|old| self.get(old.message).log_ref.len);
        let has_slot = replaced.is_some()
            || ((store.retained.len() as u64) < store.limits.retained
                && !store.is_full(user, Account::Retained));
        message.size == 0
            || (has_slot && store.has_room_for(user, log_ref.len, replaced.unwrap_or(0)))
    }

    /// Makes the message with this number the retained one of its topic, and adds a reference to
    /// it. An empty message only deletes the topic's previous retained message.
    pub(super) fn retain(&mut self, store: &mut Store, user: u64, number: u64, message: &Summary) {
        self.delete_retained(store, &message.key, Exit::Acknowledged);
        if message.size > 0 {
            self.add_holder(number);
            self.get_mut(number).is_retained = true;
            let retained = Retained {
                message: number,
                qos: message.qos,
                user,
            };
            store.add_retained(message.key.clone(), retained, self.get(number));
        }
    }

    /// Deletes the retained message with this routing key, if there is one.
    pub(super) fn delete_retained(&mut self, store: &mut Store, key: &str, exit: Exit) {
        let Some((key, Retained { message, user, .. })) = store.retained.remove_entry(key) else {
            return;
        };
        let kept = self.get_mut(message);
        kept.is_retained = false;
        store.accounts.remove(user, usage(&key, kept));
        store.expiries.remove(&(kept.expires_ms, key));
        self.release_holder(message, exit);
    }

    /// Removes the retained messages that have expired, until the work budget of the current log
    /// entry is used up.
    pub(super) fn expire_retained(&mut self, store: &mut Store) {
        while self.has_steps()
            && let Some((expires_ms, key)) = store.expiries.first()
            && *expires_ms <= self.base.now_ms
        {
            let key = key.clone();
            self.spend_steps(1);
            self.delete_retained(store, &key, Exit::Expired);
            self.base.totals.expired += 1;
        }
    }

    /// Delivers one page of retained messages to a clean session. Returns the answer that follows
    /// them, which says where the next page begins.
    pub(super) fn send_retained_page(
        &self,
        store: &Store,
        session: SessionId,
        lookup: &mqtt::Lookup,
        out: &mut Vec<Effect>,
    ) -> mqtt::Found {
        let index = self.base.live_entries.open_index();
        let mut found = mqtt::Found {
            index,
            next_number: self.next_number(),
            ..mqtt::Found::default()
        };
        let mut bytes = 0;
        let mut visited = 0;
        for (filter, before) in lookup.keys.iter().zip(&lookup.before) {
            let from = if found.done == 0 {
                lookup.from.as_str()
            } else {
                ""
            };
            let before = if *before == 0 { u64::MAX } else { *before };
            for (key, retained) in store.retained_for(filter, from, before) {
                if bytes >= PAGE_BYTES || visited == PAGE_KEYS {
                    return mqtt::Found {
                        next: key.into(),
                        ..found
                    };
                }
                visited += 1;
                let Some(retained) = retained else {
                    continue;
                };

                let log_ref = self.get(retained.message).log_ref;
                let part = PagePart {
                    index,
                    position: found.count,
                    filter: found.done,
                };
                out.push(part.to_effect(session, log_ref));
                found.count += 1;
                bytes += log_ref.len as usize;
            }
            found.done += 1;
        }
        found
    }
}
