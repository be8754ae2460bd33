//! What a backup has of the MQTT store: first the sessions, each with its will, and then all other
//! messages. A *backlog* has the messages of one persistent session.
//!
//! A backup has no packet ids. By the time of a restore, a client has reused its own ids for other
//! messages, which the store would mistake for repeats. And the client may hold any of the broker's
//! ids, so PUBREL releases each of those before it is used again: see
//! [`crate::wire::DeliveryDetails`].

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use warren_machines::base::CommandVerdict;
use warren_machines::base::backup::SavedMessage;
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::MessageNumber;
use warren_proto::queue::Restore;
use warren_proto::record::RemovalReason;

use super::backlog::BacklogMessage;
use super::fan_out::UnmatchedMessage;
use super::messages::{IncomingMessage, MessageTable};
use super::{ClientSession, Store, StoreMachine};
use crate::wire::{Hold, Saved, SavedCopy, SavedSession, Subscribe};

/// One persistent session's copy of a message.
struct BacklogCopy {
    message_number: MessageNumber,
    client_id: ClientId,
    qos: Qos,
}

impl StoreMachine {
    /// The sessions that belong in a backup: those that outlive a connection, or have a will.
    fn clients_to_back_up(&self) -> impl Iterator<Item = (&ClientId, &ClientSession)> {
        self.store
            .clients
            .iter()
            .filter(|(_, client)| client.expiry_interval_s > 0 || client.will.is_some())
    }

    /// The number of [`StoreMachine::backup_records`]. A session and its will share one record.
    pub(super) fn backup_record_count(&self) -> u64 {
        let without_will = self
            .clients_to_back_up()
            .filter(|(_, client)| client.will.is_none());
        (self.messages.len() + without_will.count()) as u64
    }

    /// The records of a backup: first the sessions, and then the messages other than wills.
    pub(super) fn backup_records(&self) -> impl Iterator<Item = SavedMessage> + use<> {
        let sessions: Vec<_> = self
            .clients_to_back_up()
            .map(|(id, client)| self.session_record(id, client))
            .collect();
        sessions.into_iter().chain(self.message_records())
    }

    /// The record of a session. Its message is the session's will, if there is one.
    fn session_record(&self, id: &ClientId, client: &ClientSession) -> SavedMessage {
        let queues = client
            .queue_holds
            .iter()
            .map(|hold| (hold.queue.clone(), hold.group))
            .collect();
        let saved = Saved {
            session: Some(self.saved_session(id, client)),
            ..Saved::default()
        };
        let will = client
            .will
            .as_ref()
            .map(|will| self.messages.get(will.message_number).log_ref);
        SavedMessage {
            log_ref: will.unwrap_or_default(),
            restore_state: Restore {
                own: saved.encode_to_vec().into(),
                queues,
                ..Restore::default()
            },
            consumer_annotations: None,
        }
    }

    /// The copies in the backlogs of all saved sessions, ascending by message and client id.
    fn backlog_copies(&self) -> Vec<BacklogCopy> {
        let mut copies = Vec::new();
        for (id, client) in self.clients_to_back_up() {
            let Some(backlog) = &client.backlog else {
                continue;
            };
            for item in backlog.all_messages() {
                copies.push(BacklogCopy {
                    message_number: item.message_number,
                    client_id: id.clone(),
                    qos: item.qos,
                });
            }
        }
        copies.sort_by_key(|copy| copy.message_number);
        copies
    }

    /// The backup records of the messages other than wills. Each says which sessions have the
    /// message, and whether it is retained. A record is encoded only when it is read.
    fn message_records(&self) -> impl Iterator<Item = SavedMessage> + use<> {
        let wills: BTreeSet<MessageNumber> = self
            .clients_to_back_up()
            .filter_map(|(_, client)| Some(client.will.as_ref()?.message_number))
            .collect();
        let retained_by: BTreeMap<MessageNumber, u64> = self
            .store
            .retained
            .values()
            .map(|retained| (retained.message_number, retained.user_digest))
            .collect();
        let unmatched: BTreeSet<MessageNumber> = self
            .store
            .unmatched_messages
            .iter()
            .map(|unmatched| unmatched.message_number)
            .collect();
        let messages: Vec<_> = self
            .messages
            .iter_from(MessageNumber::MIN)
            .filter(|(number, _)| !wills.contains(number))
            .map(|(number, kept)| (number, kept.log_ref, kept.expires_at_ms))
            .collect();
        let mut remaining_copies = self.backlog_copies().into_iter().peekable();

        messages
            .into_iter()
            .map(move |(number, log_ref, expires_ms)| {
                let mut copies = Vec::new();
                while let Some(copy) =
                    remaining_copies.next_if(|copy| copy.message_number == number)
                {
                    copies.push(SavedCopy {
                        client_id: (&copy.client_id).into(),
                        qos: copy.qos as u32,
                    });
                }
                let saved = Saved {
                    session: None,
                    retained_by: retained_by.get(&number).copied(),
                    copies,
                    is_unmatched: unmatched.contains(&number),
                };
                let restore_state = Restore {
                    // In a backup, 0 stands for "never".
                    expires_ms: if expires_ms == u64::MAX {
                        0
                    } else {
                        expires_ms
                    },
                    own: saved.encode_to_vec().into(),
                    ..Restore::default()
                };
                SavedMessage {
                    log_ref,
                    restore_state,
                    consumer_annotations: None,
                }
            })
    }

    /// What is left of an interval of `seconds` that begins when the client's connection ends.
    fn remaining_interval_s(&self, client: &ClientSession, seconds: u32) -> u32 {
        if client.owner.is_some() || seconds == u32::MAX {
            return seconds;
        }
        let remaining_ms = client
            .time_after_disconnect_ms(seconds)
            .saturating_sub(self.messages.base.now_ms);
        seconds.min(remaining_ms.div_ceil(1_000) as u32)
    }

    /// What a backup keeps of a session, without its messages.
    fn saved_session(&self, id: &ClientId, client: &ClientSession) -> SavedSession {
        let subscriptions = client.backlog.as_ref().map(|_| Subscribe {
            exchange: (&self.store.routes.exchange).into(),
            added: client.subscriptions().collect(),
            removed: Vec::new(),
        });
        SavedSession {
            client_id: id.into(),
            user: client.user_digest,
            expiry_s: self.remaining_interval_s(client, client.expiry_interval_s),
            holds: client.queue_holds.clone(),
            will_delay_s: client
                .will
                .as_ref()
                .map(|will| self.remaining_interval_s(client, will.delay_s)),
            will_lease: client.will.as_ref().map(|will| will.lease.clone()),
            subscriptions,
        }
    }
}

impl MessageTable {
    /// Restores one record of a backup: a session or a message. Limits do not refuse it, and what
    /// clients have stored meanwhile stays. Only a malformed record is refused.
    pub(super) fn restore_backup_record(
        &mut self,
        store: &mut Store,
        record: IncomingMessage,
        state: &Restore,
    ) -> CommandVerdict {
        let Ok(saved) = Saved::decode(&state.own[..]) else {
            return CommandVerdict::Refused;
        };
        if let Some(session) = saved.session {
            self.restore_session(store, session, record, state);
            return CommandVerdict::Accepted;
        }

        let IncomingMessage {
            log_ref,
            mut summary,
        } = record;
        if !state.renews_expiry {
            summary.ttl_ms =
                (state.expires_ms > 0).then(|| state.expires_ms.saturating_sub(self.base.now_ms));
        }
        let message_number = self.add_message(log_ref, &summary);
        if let Some(user) = saved.retained_by
            && !store.retained.contains_key(&summary.routing_key)
        {
            self.set_retained(store, user, message_number, &summary);
        }
        for copy in &saved.copies {
            self.restore_backlog_copy(store, message_number, copy);
        }

        if saved.is_unmatched {
            self.enqueue_for_matching(
                store,
                UnmatchedMessage {
                    message_number,
                    summary,
                    was_publish_refused: false,
                },
            );
        } else {
            self.release_reference(message_number, RemovalReason::Acknowledged);
        }
        CommandVerdict::Accepted
    }

    /// Appends a restored message to the backlog of one session that it has waited for.
    fn restore_backlog_copy(
        &mut self,
        store: &mut Store,
        message: MessageNumber,
        copy: &SavedCopy,
    ) {
        let qos = Qos::from_level(copy.qos as u8).unwrap_or_default();
        // The client may have got a message with QoS 0 already.
        if qos == Qos::AtMostOnce {
            return;
        }
        let id = ClientId::from(copy.client_id.as_str());
        let Some(mut client) = store.take_client(&id) else {
            return;
        };

        // A client that has come back as another user, or with a clean session, has not got this
        // subscription.
        if let Some(backlog) = &mut client.backlog
            && backlog.is_restored_from_backup()
        {
            backlog.push(BacklogMessage::new(message, qos), self);
        }
        self.process_and_put_client(store, id, client);
    }

    /// Restores a session as if its connection had just been lost. If its client has begun a new
    /// session meanwhile, that one only gets the subscriptions.
    fn restore_session(
        &mut self,
        store: &mut Store,
        saved: SavedSession,
        will: IncomingMessage,
        state: &Restore,
    ) {
        let SavedSession {
            client_id,
            expiry_s: expiry_interval_s,
            holds,
            will_delay_s,
            will_lease,
            user: user_digest,
            subscriptions,
        } = saved;
        let id = ClientId::from(client_id);
        let mut client = store.take_client(&id).unwrap_or_else(|| {
            let will = will_delay_s
                .map(|delay_s| self.store_will(will, delay_s, will_lease.unwrap_or_default()));
            let backlog = subscriptions.as_ref().map(|_| Box::default());
            let mut client = ClientSession {
                disconnected_at_ms: self.base.now_ms,
                expiry_interval_s,
                user_digest,
                will,
                backlog,
                ..ClientSession::default()
            };
            for hold in holds {
                if let Some(&group) = state.queues.get(&hold.queue) {
                    store.add_hold(&mut client.queue_holds, &Hold { group, ..hold });
                }
            }
            client
        });

        if client.user_digest == user_digest
            && let Some(backlog) = &mut client.backlog
            && let Some(mut wanted) = subscriptions
        {
            backlog.assume_packet_ids_in_use();
            wanted
                .added
                .retain(|subscription| !backlog.has_subscription(&subscription.key));
            store.change_subscriptions(&id, backlog, &wanted, MessageNumber::MIN);
        }
        self.process_and_put_client(store, id, client);
    }
}
