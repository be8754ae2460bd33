//! The retained messages for a clean session's new subscriptions, which the connection looks up in
//! the store, page by page.
//!
//! A *lookup* is that search for one subscription. A persistent session needs none here: the store
//! sends it the retained messages with its other messages.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_model::name::RoutingKey;
use warren_proto::record::Delivery;
use warren_session::session::Expect;

use super::deliver::{TEXT_BYTES, WAITING_BYTES, Waiting};
use super::job::{Awaits, Stop};
use super::{Connection, LOOKUP};
use crate::wire::{self as mqtt, Found, PagePart, Subscription, request::Kind as QueueRequest};

/// The most filters in one request for retained messages.
const FILTERS_MAX: usize = 512;

/// A value for `Lookup::before` that no message number is below, so that the search finds nothing.
const BEFORE_ALL_MESSAGES: u64 = 1;

/// A clean session's searches for the retained messages of new subscriptions, and the messages that
/// they have found.
#[derive(Default)]
pub(super) struct Retained {
    /// The lookups that are not finished. While there are any, no other message is sent.
    lookups: VecDeque<Lookup>,
    /// The routing key at which the first lookup goes on.
    from: String,
    /// How many lookups there were when the store was asked; 0 unless its answer is awaited.
    asked: usize,
    /// The retained messages that have arrived so far for the page whose answer is awaited.
    parts: Vec<(PagePart, Bytes)>,
    /// The retained messages that were found, and are not sent to the client yet.
    pub(super) page: VecDeque<Waiting>,
}

/// The search for the retained messages of one new subscription.
struct Lookup {
    key: RoutingKey,
    /// `None` if the subscription was replaced or has ended.
    subscription: Option<Subscription>,
    /// Only messages with a lower number are wanted; 0 until the store has named that number. A
    /// message that is retained after the subscription has begun arrives as an ordinary message.
    before: u64,
}

impl Retained {
    pub(super) fn is_empty(&self) -> bool {
        self.lookups.is_empty() && self.page.is_empty()
    }

    /// Whether nothing can be sent until the store has answered a lookup.
    pub(super) fn awaits_store(&self) -> bool {
        self.asked > 0 && self.page.is_empty()
    }

    /// The estimated memory in bytes, without the messages, which the session counts separately.
    pub(super) fn memory(&self) -> usize {
        self.lookups.len() * TEXT_BYTES
    }

    pub(super) fn add_lookup(&mut self, key: RoutingKey, subscription: Subscription) {
        self.lookups.push_back(Lookup {
            key,
            subscription: Some(subscription),
            before: 0,
        });
    }

    /// Ends the searches for retained messages of the subscriptions that are replaced or removed.
    pub(super) fn cancel_lookups(&mut self, is_ended: impl Fn(&str) -> bool) {
        for lookup in &mut self.lookups {
            if is_ended(&lookup.key) {
                lookup.subscription = None;
            }
        }

        // An answer that is awaited goes by the positions of the lookups, and `from` belongs to the
        // first one. So those stay in the list.
        let pinned = self.asked.max(1);
        let mut position = 0;
        self.lookups.retain(|lookup| {
            let is_pinned = position < pinned;
            position += 1;
            is_pinned || lookup.subscription.is_some()
        });
    }

    /// Collects one retained message of the page that the store is sending, if it is the page's
    /// next one. A part of a page may be lost between two nodes, and a repeated request sends
    /// another page.
    pub(super) fn add_part(&mut self, delivery: &Delivery) {
        let part = PagePart::from_delivery(delivery);
        if part.position == 0 {
            self.parts.clear();
        }

        let is_next = part.position as usize == self.parts.len();
        let is_same_page = self
            .parts
            .first()
            .is_none_or(|(first, _)| first.index == part.index);
        if is_next && is_same_page {
            // A slice would keep its whole log entry in memory.
            let payload = Bytes::copy_from_slice(&delivery.payload);
            self.parts.push((part, payload));
        }
    }
}

impl Connection {
    /// Makes a SUBACK wait until the store has named the [message number](Lookup::before) at which
    /// the new subscriptions' searches for retained messages end. Otherwise a message that is
    /// retained later could arrive twice.
    pub(super) fn await_lookups(&mut self) -> Result<(), Stop> {
        let last = self.retained.lookups.back();
        if last.is_none_or(|lookup| lookup.before > 0) {
            return Ok(());
        }
        if self.retained.asked == 0 {
            self.ask_for_page();
        }
        Err(Stop::Wait(Awaits::Page))
    }

    /// Asks the store for the next page of retained messages. While the last page is not sent to
    /// the client, asks for an empty one, which only brings the store's next message number.
    pub(super) fn ask_for_page(&mut self) {
        let retained = &mut self.retained;
        let filters_max = if retained.page.is_empty() {
            FILTERS_MAX
        } else {
            0
        };
        let mut request = mqtt::Lookup {
            from: retained.from.clone(),
            ..mqtt::Lookup::default()
        };
        for lookup in retained.lookups.iter().take(filters_max) {
            // A cancelled lookup keeps its position, and finds nothing.
            let before = if lookup.subscription.is_some() {
                lookup.before
            } else {
                BEFORE_ALL_MESSAGES
            };
            request.keys.push(String::from(&lookup.key));
            request.before.push(before);
        }

        retained.asked = retained.lookups.len();
        let request = QueueRequest::Lookup(request);
        self.call(self.store, request, None, Expect::Reply(LOOKUP));
    }

    /// Takes the store's answer to a request for retained messages, and queues the page's messages
    /// for the client. If a part of the page is missing, the page is dropped and requested again
    /// later.
    pub(super) fn on_found(&mut self, found: Found) {
        let Retained {
            lookups,
            from,
            asked,
            parts,
            page,
        } = &mut self.retained;
        let asked = std::mem::take(asked);
        let mut parts = std::mem::take(parts);
        parts.retain(|(part, _)| part.index == found.index);
        if parts.len() != found.count as usize {
            return;
        }

        for lookup in lookups.iter_mut().take(asked) {
            if lookup.before == 0 {
                lookup.before = found.next_number;
            }
        }
        for (part, payload) in parts {
            if let Some(lookup) = lookups.get(part.filter as usize)
                && let Some(subscription) = lookup.subscription
            {
                self.session.count_untaken(WAITING_BYTES + payload.len(), 0);
                page.push_back(Waiting::Retained(payload, subscription));
            }
        }
        if found.done > 0 || !found.next.is_empty() {
            lookups.drain(..lookups.len().min(found.done as usize));
            *from = found.next;
        }
        if lookups.is_empty() {
            // Frees the list's memory.
            *lookups = VecDeque::new();
        }
    }
}
