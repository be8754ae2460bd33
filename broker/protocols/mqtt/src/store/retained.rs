//! The retained messages.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_machines::base::{Effect, LogRef};
use warren_model::exchange::patterns;
use warren_model::mqtt::Qos;
use warren_model::name::RoutingKey;
use warren_proto::record::{Exit, SessionId};

use super::Store;
use super::accounts::{self, Account, MESSAGE_BYTES, Usage};
use super::messages::{Kept, Messages, Summary};
use crate::names::is_hidden;
use crate::wire::{self as mqtt, PagePart};

/// A page of a lookup ends at this size, or when it has visited this many routing keys.
const PAGE_BYTES: usize = 256 << 10;
pub(super) const PAGE_KEYS: usize = 1_024;

/// A holder of a message.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Retained {
    pub(super) message: u64,
    pub(super) qos: Qos,
    /// Whose accounts it is on.
    pub(super) user: u64,
}

fn usage(key: &str, kept: &Kept) -> Usage {
    let memory = MESSAGE_BYTES + accounts::name(key.len());
    Usage::of([
        (Account::Retained, memory),
        (Account::RetainedPayloads, kept.log_ref.len.into()),
    ])
}

impl Store {
    /// The routing keys from `from` on that a filter may match, ascending. Each has its message if
    /// the filter does match, and if that has a number below `before`.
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

    pub(super) fn add_retained(&mut self, key: RoutingKey, retained: Retained, kept: &Kept) {
        self.accounts.add(retained.user, usage(&key, kept));
        self.expiries
            .extend((kept.expires_ms < u64::MAX).then(|| (kept.expires_ms, key.clone())));
        self.retained.insert(key, retained);
    }

    /// Whether the user's retained messages and wills may grow by a message that replaces one of
    /// this size.
    pub(super) fn has_room_for(&self, user: u64, len: u32, replaced_len: u32) -> bool {
        let more = u64::from(len.saturating_sub(replaced_len));
        more == 0
            || (self.accounts.total[Account::RetainedPayloads] + more <= self.limits.bytes
                && self.accounts.of(user, Account::RetainedPayloads) + more
                    <= self.limits.user_bytes)
    }
}

impl Messages {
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

    /// Makes the message with this number the retained one, as a new holder. An empty one only
    /// deletes its predecessor.
    pub(super) fn retain(&mut self, store: &mut Store, user: u64, number: u64, message: &Summary) {
        self.delete_retained(store, &message.key, Exit::Acknowledged);
        if message.size > 0 {
            self.share(number);
            self.get_mut(number).is_retained = true;
            let retained = Retained {
                message: number,
                qos: message.qos,
                user,
            };
            store.add_retained(message.key.clone(), retained, self.get(number));
        }
    }

    pub(super) fn delete_retained(&mut self, store: &mut Store, key: &str, exit: Exit) -> bool {
        let Some((key, Retained { message, user, .. })) = store.retained.remove_entry(key) else {
            return false;
        };
        let kept = self.get_mut(message);
        kept.is_retained = false;
        store.accounts.remove(user, usage(&key, kept));
        store.expiries.remove(&(kept.expires_ms, key));
        self.release(message, exit);
        true
    }

    /// Removes the retained messages that have expired, as far as the entry has steps left.
    pub(super) fn expire_retained(&mut self, store: &mut Store) {
        while self.has_steps()
            && let Some((_, key)) = store
                .expiries
                .first()
                .filter(|(due_ms, _)| *due_ms <= self.base.now_ms)
                .cloned()
        {
            self.spend(1);
            self.delete_retained(store, &key, Exit::Expired);
            self.base.totals.expired += 1;
        }
    }

    /// Delivers one page of retained messages to a clean session.
    pub(super) fn look_up(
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
            for (key, retained) in
                store.retained_for(filter, from, if *before == 0 { u64::MAX } else { *before })
            {
                if bytes >= PAGE_BYTES || visited == PAGE_KEYS {
                    return mqtt::Found {
                        next: key.into(),
                        ..found
                    };
                }
                visited += 1;
                let Some(log_ref) = retained.map(|retained| self.get(retained.message).log_ref)
                else {
                    continue;
                };
                out.push(
                    PagePart {
                        index,
                        position: found.count,
                        filter: found.done,
                    }
                    .to_effect(session, log_ref),
                );
                found.count += 1;
                bytes += log_ref.len as usize;
            }
            found.done += 1;
        }
        found
    }
}
