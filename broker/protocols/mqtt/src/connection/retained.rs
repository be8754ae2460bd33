//! The retained messages for a clean session's new subscriptions, which the connection looks up in
//! the store, page by page.
//!
//! A persistent session gets them with its other messages.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_model::name::RoutingKey;
use warren_proto::record::Delivery;
use warren_session::session::Expect;

use super::deliver::{TEXT_BYTES, WAITING_BYTES, Waiting};
use super::job::{Awaits, Stop};
use super::{Connection, LOOKUP};
use crate::wire::{self as mqtt, Found, PagePart, Subscription, request::Kind as Question};

/// The most filters of one request.
const FILTERS_MAX: usize = 512;

#[derive(Default)]
pub(super) struct Retained {
    /// While there are any, no other message is sent.
    lookups: VecDeque<Lookup>,
    /// The routing key at which the first one goes on.
    from: String,
    /// How many lookups there were when the store was asked; 0 unless its answer is awaited.
    asked: usize,
    /// The deliveries that have preceded that answer.
    parts: Vec<(PagePart, Bytes)>,
    /// What was found, and is not sent yet.
    pub(super) page: VecDeque<Waiting>,
}

struct Lookup {
    key: RoutingKey,
    /// `None` if the subscription was replaced or has ended.
    subscription: Option<Subscription>,
    /// See [`mqtt::Lookup::before`]. What is retained after the subscription has begun arrives as
    /// any other message.
    before: u64,
}

impl Retained {
    pub(super) fn is_empty(&self) -> bool {
        self.lookups.is_empty() && self.page.is_empty()
    }

    pub(super) fn awaits_store(&self) -> bool {
        self.asked > 0 && self.page.is_empty()
    }

    /// The memory without that of messages, which the session counts as untaken.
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

    /// Ends the lookups of the subscriptions that are replaced or removed.
    pub(super) fn cancel_lookups(&mut self, is_ended: impl Fn(&str) -> bool) {
        self.lookups
            .iter_mut()
            .filter(|lookup| is_ended(&lookup.key))
            .for_each(|lookup| lookup.subscription = None);
        // An answer that is awaited goes by the positions of the lookups, and `from` belongs to the
        // first one.
        let mut positions = 0..;
        self.lookups
            .retain(|it| positions.next() < Some(self.asked.max(1)) || it.subscription.is_some());
    }

    /// A peer link may lose a part of a page, and a repeated lookup sends another one.
    pub(super) fn add_part(&mut self, delivery: &Delivery) {
        let part = PagePart::of(delivery);
        if part.position == 0 {
            self.parts.clear();
        }
        if part.position as usize == self.parts.len()
            && self
                .parts
                .iter()
                .take(1)
                .all(|(it, _)| it.index == part.index)
        {
            // A slice would keep its whole log entry in memory.
            self.parts
                .push((part, Bytes::copy_from_slice(&delivery.payload)));
        }
    }
}

impl Connection {
    /// Makes a SUBACK wait until its lookups know their [ends](Lookup::before), or a later message
    /// could arrive twice.
    pub(super) fn await_lookups(&mut self) -> Result<(), Stop> {
        if self
            .retained
            .lookups
            .back()
            .is_none_or(|last| last.before > 0)
        {
            return Ok(());
        }
        if self.retained.asked == 0 {
            self.ask_for_page();
        }
        Err(Stop::Wait(Awaits::Page))
    }

    /// Asks for the next page, or for an empty one while the last one is not sent.
    pub(super) fn ask_for_page(&mut self) {
        let Retained {
            lookups,
            from,
            asked,
            page,
            ..
        } = &mut self.retained;
        let wanted = lookups
            .iter()
            .take(if page.is_empty() { FILTERS_MAX } else { 0 });
        // No message has a number below 1.
        let (keys, before) = wanted
            .map(|it| {
                (
                    String::from(&it.key),
                    it.subscription.map_or(1, |_| it.before),
                )
            })
            .unzip();
        *asked = lookups.len();
        let request = Question::Lookup(mqtt::Lookup {
            keys,
            before,
            from: from.clone(),
        });
        self.call(self.store, request, None, Expect::Reply(LOOKUP));
    }

    /// Takes the store's answer to a lookup. If a part of its page is missing, the lookup is
    /// repeated.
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
        lookups
            .iter_mut()
            .take(asked)
            .filter(|it| it.before == 0)
            .for_each(|lookup| lookup.before = found.next_number);
        for (part, payload) in parts {
            if let Some(subscription) = lookups
                .get(part.filter as usize)
                .and_then(|lookup| lookup.subscription)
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
            *lookups = VecDeque::new();
        }
    }
}
