//! The messages that the store publishes: wills, retained messages, and a persistent session's
//! publishes with QoS 2.
//!
//! In one command, the store retains such a message, queues it for its own sessions, and makes a
//! dead letter of it for all other queues. So all subscribers get the retained messages of a topic
//! in the order in which they are stored, and each gets them once.
//!
//! Such a *dead letter* has not failed: the store only uses the mechanism by which queues pass
//! messages on to each other. A connection *forwards* a publish when it sends it through the store
//! instead of straight to the exchange.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use warren_machines::base::{DeadLetterReason, DeadLetterRoute, Effect};
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::MessageNumber;
use warren_proto::record::{RemovalReason, SessionId};

use super::fan_out::UnmatchedMessage;
use super::messages::{IncomingMessage, MessageSummary, MessageTable};
use super::requests::RequestOutcome;
use super::usage::{self, MESSAGE_MEMORY_BYTES, Usage, UsageKind};
use super::{ClientSession, Store};
use crate::names::SMALL_WILL_BYTES_MAX;
use crate::wire::{self as mqtt, WillLease, answer, answer::Kind as Answer};

/// How many QoS 2 packet ids a session may have waiting for PUBREL while the memory limit for
/// sessions is reached. That many ids take as much memory as the session itself.
const UNRELEASED_IDS_MAX_WHEN_FULL: usize = 64;

/// The longest time for which a reconnecting client waits for its previous will to reach all
/// queues. Wills can be held up by the inbox queue of an unreachable node, until that is deleted
/// after five seconds.
const PREVIOUS_WILL_TIMEOUT_MS: u64 = 8_000;

/// A client's will: a message that is published after its connection has ended. The will is one of
/// the counted references that keep that message in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Will {
    pub(super) delay_s: u32,
    pub(super) message_number: MessageNumber,
    /// The size of its publish payload.
    pub(super) payload_bytes: u32,
    pub(super) summary: MessageSummary,
    /// What is needed to check that the user may still publish the will.
    pub(super) lease: WillLease,
}

/// A will or a publish that the store is passing on to other queues. It travels as a dead letter,
/// and this record stays until all those queues have it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ForwardedMessage {
    client_id: ClientId,
    user_digest: u64,
    /// For a will: the size of its publish payload. `None` for a publish.
    will_payload_bytes: Option<u32>,
}

/// What the store decides about a publish that a connection has sent through it.
enum ForwardDecision {
    /// The publish is new, and is published.
    Publish,
    /// The packet id shows that the publish is a repeat. It is confirmed, and not published again.
    Duplicate,
    Refuse,
}

impl ForwardedMessage {
    /// The memory and the payload bytes that the message counts towards its user's limits until all
    /// its queues have it.
    fn counted_usage(&self) -> Usage {
        let memory = MESSAGE_MEMORY_BYTES + usage::name_memory_bytes(self.client_id.len());
        match self.will_payload_bytes {
            Some(len) => Usage::from_amounts([
                (UsageKind::WillMemory, memory),
                (UsageKind::WillPayloads, len.into()),
            ]),
            None => Usage::from_amounts([(UsageKind::ForwardMemory, memory)]),
        }
    }
}

impl Store {
    /// Records a will or a forwarded publish that is on its way to other queues as the dead letter
    /// with this number. Updates the usage counts and the indexes.
    pub(super) fn add_forwarded_message(&mut self, number: u64, forwarded: ForwardedMessage) {
        self.usage_counters
            .add(forwarded.user_digest, forwarded.counted_usage());
        if forwarded.will_payload_bytes.is_some() {
            self.wills_in_flight
                .insert((forwarded.client_id.clone(), number));
        } else {
            *self
                .forward_counts
                .entry(forwarded.client_id.clone())
                .or_default() += 1;
        }
        self.forwarded_messages.insert(number, forwarded);
    }

    /// Removes the records of the wills and publishes whose dead letters, which have these numbers,
    /// are done. Tells the publishers' connections how many of their publishes are still in flight.
    pub(super) fn remove_forwarded_messages(
        &mut self,
        numbers: RangeInclusive<u64>,
        out: &mut Vec<Effect>,
    ) {
        let mut senders = Vec::new();
        for (number, letter) in self.forwarded_messages.extract_if(numbers, |_, _| true) {
            self.usage_counters
                .remove(letter.user_digest, letter.counted_usage());
            if letter.will_payload_bytes.is_some() {
                self.wills_in_flight.remove(&(letter.client_id, number));
                continue;
            }
            let left = self
                .forward_counts
                .get_mut(&letter.client_id)
                .expect("each forwarded message is counted");
            *left -= 1;
            if *left == 0 {
                self.forward_counts.remove(&letter.client_id);
            }
            senders.push(letter.client_id);
        }
        senders.sort_unstable();
        senders.dedup();
        for id in &senders {
            self.send_forward_progress(id, out);
        }
    }

    /// The progress of the publishes that a client has sent through the store: the number of the
    /// last one, and how many have not reached all their queues.
    pub(super) fn forward_progress(
        &self,
        id: &ClientId,
        client: &ClientSession,
    ) -> mqtt::Forwarded {
        mqtt::Forwarded {
            number: client.last_forward_number,
            left: self.forward_counts.get(id).copied().unwrap_or(0),
        }
    }

    /// Tells a client's connection how far the publishes have come that the client has sent through
    /// the store, if there were any.
    pub(super) fn send_forward_progress(&self, id: &ClientId, out: &mut Vec<Effect>) {
        if let Some(client) = self.clients.get(id)
            && let Some(owner) = client.owner
            && client.last_forward_number > 0
        {
            let progress = self.forward_progress(id, client);
            out.push(answer(owner, 0, Answer::Forwarded(progress)));
        }
    }

    /// The wills that wait for their delays, and that are due before this time, each with its
    /// client id.
    pub(super) fn wills_due_before(
        &self,
        time_ms: u64,
    ) -> impl Iterator<Item = (&ClientId, &Will)> {
        let due = self
            .client_deadlines
            .iter()
            .take_while(move |(due_ms, _)| *due_ms < time_ms);
        let absent = due.filter(|(_, id)| self.clients[id].owner.is_none());
        absent.filter_map(|(_, id)| self.clients[id].will.as_deref().map(|will| (id, will)))
    }

    /// Whether the limits let the user store a will whose payload has `len` bytes, in place of the
    /// will of the existing session `known`. A will that is stored is not checked against the
    /// limits again, so it can only be refused now.
    pub(super) fn has_room_for_will(
        &self,
        user: u64,
        len: u32,
        existing: Option<&ClientSession>,
    ) -> bool {
        let replaced_len = existing
            .and_then(|known| known.will.as_ref())
            .map_or(0, |will| will.payload_bytes);
        let has_room = self.usage_counters.total[UsageKind::WillPayloads] < self.limits.bytes
            && self.has_room_for_payload(user, len, replaced_len);
        !self.is_memory_limit_reached(user, UsageKind::WillMemory)
            && (has_room || len <= SMALL_WILL_BYTES_MAX)
    }
}

impl MessageTable {
    /// Publishes a will or a forwarded message: retains it if it has that flag, sends it to the
    /// other queues by the dead-letter mechanism, and queues it for the store's own subscribers.
    fn publish_forwarded_message(
        &mut self,
        store: &mut Store,
        unmatched: UnmatchedMessage,
        forwarded: ForwardedMessage,
    ) {
        let message = unmatched.message_number;
        let summary = &unmatched.summary;
        if summary.retain {
            self.set_retained(store, forwarded.user_digest, message, summary);
        }

        // A full queue may refuse a message with QoS 0, as it does when the message comes from its
        // publisher.
        let is_at_least_once =
            summary.qos > Qos::AtMostOnce || forwarded.will_payload_bytes.is_some();
        let route = DeadLetterRoute {
            is_at_least_once,
            ..DeadLetterRoute::default()
        };
        self.add_reference(message);
        let letter_number = self.dead_letter_reference(message, DeadLetterReason::Expired, route);
        store.add_forwarded_message(letter_number, forwarded);

        self.enqueue_for_matching(store, unmatched);
    }

    /// Publishes a message that a connection has sent through the store, unless a limit refuses it
    /// or its packet id shows that it is a repeat.
    pub(super) fn apply_forward(
        &mut self,
        store: &mut Store,
        session: SessionId,
        forward: &mqtt::Forward,
        message: IncomingMessage,
    ) -> RequestOutcome {
        let IncomingMessage {
            log_ref,
            mut summary,
        } = message;
        let client_id = store.client_ids_by_connection.get(&session).cloned();
        let user_digest = client_id
            .as_ref()
            .map_or(0, |id| store.clients[id].user_digest);
        let mut was_publish_refused = false;

        // While the log is salvaged after a lost entry, nothing is checked: that entry may have had
        // the Connect or a Release, and the publish was confirmed.
        if self.base.salvage_start_index.is_none() {
            let cannot_retain =
                summary.retain && !self.may_retain(store, user_digest, log_ref, &summary);
            was_publish_refused = store.is_refused_by_full_session(&summary, self);
            let breaks_qos =
                summary.qos > Qos::AtMostOnce && (cannot_retain || was_publish_refused);
            let is_full = store.is_memory_limit_reached(user_digest, UsageKind::ForwardMemory)
                || self.has_too_many_dead_letters(store)
                || breaks_qos;
            if cannot_retain {
                summary.retain = false;
            }

            let unreleased_max =
                if store.is_memory_limit_reached(user_digest, UsageKind::SessionMemory) {
                    UNRELEASED_IDS_MAX_WHEN_FULL
                } else {
                    usize::MAX
                };
            let admission = self.update_client_of_connection(store, session, |_, _, client| {
                client.admit_forward(forward, is_full, unreleased_max)
            });
            match admission {
                Some(ForwardDecision::Publish) => {}
                Some(ForwardDecision::Duplicate) => return RequestOutcome::Accepted,
                Some(ForwardDecision::Refuse) | None => return RequestOutcome::Refused,
            }
        }

        let letter = ForwardedMessage {
            client_id: client_id.unwrap_or_default(),
            user_digest,
            will_payload_bytes: None,
        };
        let unmatched = UnmatchedMessage {
            message_number: self.add_message(log_ref, &summary),
            summary,
            was_publish_refused,
        };
        self.publish_forwarded_message(store, unmatched, letter);
        RequestOutcome::Accepted
    }

    /// Whether the will of the client's previous connection is still on its way to other queues, so
    /// that the client's Connect has to wait.
    pub(super) fn is_previous_will_in_flight(&self, store: &Store, id: &ClientId) -> bool {
        let last = store
            .wills_in_flight
            .range((id.clone(), 0)..=(id.clone(), u64::MAX))
            .next_back();
        let found = last.and_then(|(_, letter)| self.base.dead_letter(*letter));
        found.is_some_and(|(will, _)| {
            self.base.now_ms.abs_diff(will.dead_lettered_at_ms) < PREVIOUS_WILL_TIMEOUT_MS
        })
    }

    /// Keeps a message as a will, which is sent `delay_s` seconds after its connection has ended.
    pub(super) fn store_will(
        &mut self,
        message: IncomingMessage,
        delay_s: u32,
        lease: WillLease,
    ) -> Box<Will> {
        let IncomingMessage { log_ref, summary } = message;
        Box::new(Will {
            delay_s,
            message_number: self.add_message(log_ref, &summary),
            payload_bytes: log_ref.len,
            summary,
            lease,
        })
    }

    /// Drops the client's will without publishing it, if there is one.
    pub(super) fn cancel_will(&mut self, client: &mut ClientSession) {
        if let Some(will) = client.will.take() {
            self.release_reference(will.message_number, RemovalReason::Acknowledged);
        }
    }

    /// Publishes the client's will, if there is one. It is dropped if the user's token has expired.
    pub(super) fn publish_will(
        &mut self,
        store: &mut Store,
        id: &ClientId,
        client: &mut ClientSession,
    ) {
        let Some(will) = client.will.take() else {
            return;
        };
        let agreed_ms = self.base.clock_lag.to_cluster_time_ms(self.base.now_ms);
        if will
            .lease
            .expires_ms
            .is_some_and(|expires_ms| expires_ms <= agreed_ms)
        {
            self.release_reference(will.message_number, RemovalReason::Acknowledged);
            return;
        }

        let log_ref = self.get(will.message_number).log_ref;
        let mut summary = will.summary;
        // A will may always replace a retained value, such as "online".
        let may_retain = store.retained.contains_key(&summary.routing_key)
            || self.may_retain(store, client.user_digest, log_ref, &summary);
        if !may_retain {
            summary.retain = false;
        }

        // The will gets the number and the expiry of a message that arrives now.
        let message_number = self.add_message(log_ref, &summary);
        self.release_reference(will.message_number, RemovalReason::Acknowledged);
        let letter = ForwardedMessage {
            client_id: id.clone(),
            user_digest: client.user_digest,
            will_payload_bytes: Some(will.payload_bytes),
        };
        let unmatched = UnmatchedMessage {
            message_number,
            summary,
            was_publish_refused: false,
        };
        self.publish_forwarded_message(store, unmatched, letter);
    }
}

impl ClientSession {
    /// Decides on a publish that the client's connection has sent through the store, and records
    /// its number and its packet id. `is_store_full` says whether a limit of the store refuses a
    /// new publish.
    fn admit_forward(
        &mut self,
        forward: &mqtt::Forward,
        is_store_full: bool,
        unreleased_max: usize,
    ) -> ForwardDecision {
        let packet_id = Some(forward.packet_id as u16).filter(|id| *id > 0);
        let is_repeat = packet_id.is_some_and(|id| self.unreleased_packet_ids.contains(&id));
        let has_too_many_ids =
            packet_id.is_some() && self.unreleased_packet_ids.len() >= unreleased_max;
        let is_full = !is_repeat && (is_store_full || has_too_many_ids);
        if is_full && forward.is_repeated {
            self.has_refused_publish = true;
        }
        // After the refusal of a publish that the client will repeat, the connection's progress is
        // no longer updated. Otherwise the connection would conclude that its messages have
        // arrived, and send the next ones directly, past the refused one.
        if !self.has_refused_publish {
            self.last_forward_number = forward.number;
        }

        if is_repeat {
            return ForwardDecision::Duplicate;
        }
        if is_full || self.has_refused_publish {
            return ForwardDecision::Refuse;
        }
        if let Some(packet_id) = packet_id {
            self.unreleased_packet_ids.insert(packet_id);
        }
        ForwardDecision::Publish
    }
}
