//! The retained messages for a clean session's new subscriptions, which the connection looks up in
//! the store, page by page.
//!
//! A *lookup* is that search for one subscription. A persistent session needs none here: the store
//! sends it the retained messages with its other messages.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_model::name::RoutingKey;
use warren_proto::record::Delivery;
use warren_session::session::ExpectedResult;

use super::deliver::{TOPIC_ENTRY_MEMORY_BYTES, WAITING_MESSAGE_OVERHEAD_BYTES, WaitingMessage};
use super::pending_packet::{Interruption, WaitReason};
use super::{Connection, LOOKUP_REPLY_TAG};
use crate::wire::{
    self as mqtt, Found, RetainedPagePart, Subscription, request::Kind as QueueRequest,
};

/// The most filters in one request for retained messages.
const FILTERS_PER_REQUEST_MAX: usize = 512;

/// A value for `Lookup::end_message_number` that no message number is below, so that the search
/// finds nothing.
const BEFORE_ALL_MESSAGES: u64 = 1;

/// A clean session's searches for the retained messages of new subscriptions, and the messages that
/// they have found.
#[derive(Default)]
pub(super) struct RetainedLookups {
    /// The lookups that are not finished. While there are any, no other message is sent.
    lookups: VecDeque<RetainedLookup>,
    /// The routing key at which the first lookup goes on.
    next_routing_key: String,
    /// How many lookups there were when the pending request was sent to the store; 0 if no request
    /// is pending.
    requested_lookup_count: usize,
    /// The retained messages that have arrived so far for the page whose answer is awaited.
    incoming_page_parts: Vec<(RetainedPagePart, Bytes)>,
    /// The retained messages that were found, and are not sent to the client yet.
    pub(super) unsent_messages: VecDeque<WaitingMessage>,
}

/// The search for the retained messages of one new subscription.
struct RetainedLookup {
    binding_key: RoutingKey,
    /// `None` if the subscription was replaced or has ended.
    subscription: Option<Subscription>,
    /// Only messages with a lower number are wanted; 0 until the store has named that number. A
    /// message that is retained after the subscription has begun arrives as an ordinary message.
    end_message_number: u64,
}

impl RetainedLookups {
    pub(super) fn is_empty(&self) -> bool {
        self.lookups.is_empty() && self.unsent_messages.is_empty()
    }

    /// Whether nothing can be sent until the store has answered a lookup.
    pub(super) fn is_waiting_for_store(&self) -> bool {
        self.requested_lookup_count > 0 && self.unsent_messages.is_empty()
    }

    /// The estimated memory in bytes, without the messages, which the session counts separately.
    pub(super) fn memory_bytes(&self) -> usize {
        self.lookups.len() * TOPIC_ENTRY_MEMORY_BYTES
    }

    pub(super) fn add_lookup(&mut self, binding_key: RoutingKey, subscription: Subscription) {
        self.lookups.push_back(RetainedLookup {
            binding_key,
            subscription: Some(subscription),
            end_message_number: 0,
        });
    }

    /// Ends the searches for retained messages of the subscriptions that are replaced or removed.
    pub(super) fn cancel_lookups(&mut self, is_ended: impl Fn(&str) -> bool) {
        for lookup in &mut self.lookups {
            if is_ended(&lookup.binding_key) {
                lookup.subscription = None;
            }
        }

        // Remove the cancelled lookups, except those whose positions must not change: the store's
        // pending answer refers to lookups by position, and the next routing key belongs to the
        // first one.
        let pinned = self.requested_lookup_count.max(1);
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
    pub(super) fn add_page_part(&mut self, delivery: &Delivery) {
        let part = RetainedPagePart::from_delivery(delivery);
        if part.position == 0 {
            self.incoming_page_parts.clear();
        }

        let is_next = part.position as usize == self.incoming_page_parts.len();
        let is_same_page = self
            .incoming_page_parts
            .first()
            .is_none_or(|(first, _)| first.log_index == part.log_index);
        if is_next && is_same_page {
            // A slice would keep its whole log entry in memory.
            let payload = Bytes::copy_from_slice(&delivery.payload);
            self.incoming_page_parts.push((part, payload));
        }
    }
}

impl Connection {
    /// Makes a SUBACK wait until the store has named the [message
    /// number](RetainedLookup::end_message_number) at which the new subscriptions' searches for
    /// retained messages end. Otherwise a message that is retained later could arrive twice.
    pub(super) fn await_lookup_end_numbers(&mut self) -> Result<(), Interruption> {
        let last = self.retained.lookups.back();
        if last.is_none_or(|lookup| lookup.end_message_number > 0) {
            return Ok(());
        }
        if self.retained.requested_lookup_count == 0 {
            self.request_retained_page();
        }
        Err(Interruption::Wait(WaitReason::RetainedPage))
    }

    /// Asks the store for the next page of retained messages. While the last page is not sent to
    /// the client, asks for an empty one, which only brings the store's next message number.
    pub(super) fn request_retained_page(&mut self) {
        let retained = &mut self.retained;
        let filters_max = if retained.unsent_messages.is_empty() {
            FILTERS_PER_REQUEST_MAX
        } else {
            0
        };
        let mut request = mqtt::Lookup {
            from: retained.next_routing_key.clone(),
            ..mqtt::Lookup::default()
        };
        for lookup in retained.lookups.iter().take(filters_max) {
            // A cancelled lookup keeps its position, and finds nothing.
            let before = if lookup.subscription.is_some() {
                lookup.end_message_number
            } else {
                BEFORE_ALL_MESSAGES
            };
            request.keys.push(String::from(&lookup.binding_key));
            request.before.push(before);
        }

        retained.requested_lookup_count = retained.lookups.len();
        let request = QueueRequest::Lookup(request);
        self.send_queue_request(
            self.store_group,
            request,
            None,
            ExpectedResult::Reply(LOOKUP_REPLY_TAG),
        );
    }

    /// Takes the store's answer to a request for retained messages, and queues the page's messages
    /// for the client. If a part of the page is missing, the page is dropped and requested again
    /// later.
    pub(super) fn on_retained_page(&mut self, found: Found) {
        let RetainedLookups {
            lookups,
            next_routing_key,
            requested_lookup_count,
            incoming_page_parts,
            unsent_messages,
        } = &mut self.retained;
        let asked = std::mem::take(requested_lookup_count);
        let mut parts = std::mem::take(incoming_page_parts);
        parts.retain(|(part, _)| part.log_index == found.index);
        if parts.len() != found.count as usize {
            return;
        }

        for lookup in lookups.iter_mut().take(asked) {
            if lookup.end_message_number == 0 {
                lookup.end_message_number = found.next_number;
            }
        }
        for (part, payload) in parts {
            if let Some(lookup) = lookups.get(part.filter_position as usize)
                && let Some(subscription) = lookup.subscription
            {
                self.session.adjust_queued_delivery_bytes(
                    WAITING_MESSAGE_OVERHEAD_BYTES + payload.len(),
                    0,
                );
                unsent_messages.push_back(WaitingMessage::Retained(payload, subscription));
            }
        }
        if found.done > 0 || !found.next.is_empty() {
            lookups.drain(..lookups.len().min(found.done as usize));
            *next_routing_key = found.next;
        }
        if lookups.is_empty() {
            // Frees the list's memory.
            *lookups = VecDeque::new();
        }
    }
}
