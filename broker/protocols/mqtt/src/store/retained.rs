//! The retained messages: the latest one of each topic, its expiry, and the lookups by which new
//! subscriptions get them.
//!
//! A *lookup* is the search for the retained messages that match a new subscription.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_machines::base::{Effect, LogRef};
use warren_model::exchange::patterns;
use warren_model::mqtt::Qos;
use warren_model::name::RoutingKey;
use warren_proto::MessageNumber;
use warren_proto::record::{RemovalReason, SessionId};

use super::Store;
use super::messages::{MessageEntry, MessageSummary, MessageTable};
use super::usage::{self, MESSAGE_MEMORY_BYTES, Usage, UsageKind};
use crate::names::is_hidden_from_wildcard;
use crate::wire::{self as mqtt, RetainedPagePart};

/// The size at which a page of retained messages is full. Retained messages are sent to a new
/// subscription page by page.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// A search for retained messages ends its page when it has visited this many routing keys.
pub(super) const PAGE_KEYS_MAX: usize = 1_024;

/// The retained message of a topic. It holds one reference to that message in the store.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct RetainedMessage {
    pub(super) message_number: MessageNumber,
    pub(super) qos: Qos,
    /// The digest of the user towards whose limits the message counts.
    pub(super) user_digest: u64,
}

/// The memory and the payload bytes that a retained message counts towards its user's limits.
fn retained_usage(key: &str, kept: &MessageEntry) -> Usage {
    let memory = MESSAGE_MEMORY_BYTES + usage::name_memory_bytes(key.len());
    Usage::from_amounts([
        (UsageKind::RetainedMemory, memory),
        (UsageKind::RetainedPayloads, kept.log_ref.len.into()),
    ])
}

impl Store {
    /// Iterates over the routing keys of the retained messages that `filter` might match, ascending
    /// from `from` on. A key comes with its message only if the filter does match, and the
    /// message's number is below `before`.
    pub(super) fn scan_retained<'a>(
        &'a self,
        filter: &'a str,
        from: &'a str,
        before: MessageNumber,
    ) -> impl Iterator<Item = (&'a RoutingKey, Option<RetainedMessage>)> {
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
            let is_wanted = retained.message_number < before
                && patterns::matches(filter, key)
                && !is_hidden_from_wildcard(filter, key);
            (key, is_wanted.then_some(*retained))
        })
    }

    /// Adds a retained message to the index, to its user's usage counts and to the list of expiry
    /// times.
    pub(super) fn add_retained(
        &mut self,
        key: RoutingKey,
        retained: RetainedMessage,
        kept: &MessageEntry,
    ) {
        self.usage_counters
            .add(retained.user_digest, retained_usage(&key, kept));
        if kept.expires_at_ms < u64::MAX {
            self.retained_expiries
                .insert((kept.expires_at_ms, key.clone()));
        }
        self.retained.insert(key, retained);
    }

    /// Whether the limits for retained messages and wills let the user store a payload of `len`
    /// bytes in place of one of `replaced_len` bytes.
    pub(super) fn has_room_for_payload(&self, user: u64, len: u32, replaced_len: u32) -> bool {
        let growth = u64::from(len.saturating_sub(replaced_len));
        if growth == 0 {
            return true;
        }

        let store_bytes = self.usage_counters.total[UsageKind::RetainedPayloads] + growth;
        let user_bytes = self
            .usage_counters
            .bytes_used_by(user, UsageKind::RetainedPayloads)
            + growth;
        store_bytes <= self.limits.bytes && user_bytes <= self.limits.user_bytes
    }
}

impl MessageTable {
    /// Whether the limits let the user retain this message. An empty one only deletes, so it is
    /// always allowed.
    pub(super) fn may_retain(
        &self,
        store: &Store,
        user: u64,
        log_ref: LogRef,
        message: &MessageSummary,
    ) -> bool {
        let replaced = store
            .retained
            .get(&message.routing_key)
            .map(|old| self.get(old.message_number).log_ref.len);
        let has_slot = replaced.is_some()
            || ((store.retained.len() as u64) < store.limits.retained
                && !store.is_memory_limit_reached(user, UsageKind::RetainedMemory));
        message.body_bytes == 0
            || (has_slot && store.has_room_for_payload(user, log_ref.len, replaced.unwrap_or(0)))
    }

    /// Makes the message with this number the retained one of its topic, and adds a reference to
    /// it. An empty message only deletes the topic's previous retained message.
    pub(super) fn set_retained(
        &mut self,
        store: &mut Store,
        user_digest: u64,
        number: MessageNumber,
        message: &MessageSummary,
    ) {
        self.delete_retained(store, &message.routing_key, RemovalReason::Acknowledged);
        if message.body_bytes > 0 {
            self.add_reference(number);
            self.get_mut(number).is_retained = true;
            let retained = RetainedMessage {
                message_number: number,
                qos: message.qos,
                user_digest,
            };
            store.add_retained(message.routing_key.clone(), retained, self.get(number));
        }
    }

    /// Deletes the retained message with this routing key, if there is one.
    pub(super) fn delete_retained(&mut self, store: &mut Store, key: &str, removal: RemovalReason) {
        let Some((
            key,
            RetainedMessage {
                message_number,
                user_digest,
                ..
            },
        )) = store.retained.remove_entry(key)
        else {
            return;
        };
        let kept = self.get_mut(message_number);
        kept.is_retained = false;
        store
            .usage_counters
            .remove(user_digest, retained_usage(&key, kept));
        store.retained_expiries.remove(&(kept.expires_at_ms, key));
        self.release_reference(message_number, removal);
    }

    /// Removes the retained messages that have expired, until the work budget of the current log
    /// entry is used up.
    pub(super) fn expire_retained(&mut self, store: &mut Store) {
        while self.has_work_budget()
            && let Some((expires_ms, key)) = store.retained_expiries.first()
            && *expires_ms <= self.base.now_ms
        {
            let key = key.clone();
            self.spend_work_budget(1);
            self.delete_retained(store, &key, RemovalReason::Expired);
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
        let log_index = self.base.live_entries.current_index();
        let mut found = mqtt::Found {
            index: log_index,
            next_number: self.next_number().get(),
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
            let before = if *before == 0 {
                MessageNumber::MAX
            } else {
                MessageNumber(*before)
            };
            for (key, retained) in store.scan_retained(filter, from, before) {
                if bytes >= PAGE_BYTES_MAX || visited == PAGE_KEYS_MAX {
                    return mqtt::Found {
                        next: key.into(),
                        ..found
                    };
                }
                visited += 1;
                let Some(retained) = retained else {
                    continue;
                };

                let log_ref = self.get(retained.message_number).log_ref;
                let part = RetainedPagePart {
                    log_index,
                    position: found.count,
                    filter_position: found.done,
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
