//! What a backup has of the store: first the sessions, each with its will, and then all other
//! messages.
//!
//! It has no packet ids. By the restore a client has used its own for other messages, which would
//! be taken for repeats. And it may hold any of the broker's, so each of those is released before
//! it is used again: see [`crate::wire::Handout`].

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use warren_machines::base::LogRef;
use warren_machines::base::backup::SavedMessage;
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::queue::Restore;
use warren_proto::record::Exit;

use super::backlog::Item;
use super::fan_out::Unmatched;
use super::messages::{Messages, Summary};
use super::{Client, Store, StoreMachine};
use crate::wire::{Hold, Saved, SavedCopy, SavedSession, Subscribe};

impl StoreMachine {
    fn saved_clients(&self) -> impl Iterator<Item = (&ClientId, &Client)> {
        self.store
            .clients
            .iter()
            .filter(|(_, client)| client.expiry_s > 0 || client.will.is_some())
    }

    /// The number of [`StoreMachine::records`].
    pub(super) fn records_len(&self) -> u64 {
        (self.messages.len()
            + self
                .saved_clients()
                .filter(|(_, client)| client.will.is_none())
                .count()) as u64
    }

    pub(super) fn records(&self) -> impl Iterator<Item = SavedMessage> + use<> {
        let mut wills = BTreeSet::new();
        let mut copies = Vec::new();
        let mut sessions = Vec::new();
        for (id, client) in self.saved_clients() {
            let queues = client
                .holds
                .iter()
                .map(|hold| (hold.queue.clone(), hold.group))
                .collect();
            let saved = Saved {
                session: Some(self.saved_session(id, client)),
                ..Saved::default()
            };
            let will = client.will.as_ref().map(|will| will.message);
            let log_ref = will
                .map(|will| self.messages.get(will).log_ref)
                .unwrap_or_default();
            sessions.push(SavedMessage {
                log_ref,
                state: Restore {
                    own: saved.encode_to_vec().into(),
                    queues,
                    ..Restore::default()
                },
                modified: None,
            });
            wills.extend(will);
            let items = client.backlog.iter().flat_map(|backlog| backlog.items());
            copies.extend(items.map(|item| (item.message, id.clone(), item.qos)));
        }
        copies.sort_by_key(|(message, ..)| *message);
        let mut copies = copies.into_iter().peekable();
        let retained =
            BTreeMap::from_iter(self.store.retained.values().map(|it| (it.message, it.user)));
        let unmatched = BTreeSet::from_iter(self.store.unmatched.iter().map(|it| it.message));
        let others = self
            .messages
            .from(0)
            .filter(|(number, _)| !wills.contains(number));
        let others =
            Vec::from_iter(others.map(|(number, kept)| (number, kept.log_ref, kept.expires_ms)));
        sessions.into_iter().chain(
            others
                .into_iter()
                .map(move |(number, log_ref, expires_ms)| {
                    let own =
                        std::iter::from_fn(|| copies.next_if(|(message, ..)| *message == number));
                    let saved = Saved {
                        session: None,
                        retained_by: retained.get(&number).copied(),
                        copies: own
                            .map(|(_, id, qos)| SavedCopy {
                                client_id: (&id).into(),
                                qos: qos as u32,
                            })
                            .collect(),
                        is_unmatched: unmatched.contains(&number),
                    };
                    let expires_ms = if expires_ms == u64::MAX {
                        0
                    } else {
                        expires_ms
                    };
                    SavedMessage {
                        log_ref,
                        state: Restore {
                            expires_ms,
                            own: saved.encode_to_vec().into(),
                            ..Restore::default()
                        },
                        modified: None,
                    }
                }),
        )
    }

    fn saved_session(&self, id: &ClientId, client: &Client) -> SavedSession {
        let left_s = |seconds: u32| match client.owner.is_some() || seconds == u32::MAX {
            true => seconds,
            false => seconds.min(
                client
                    .after(seconds)
                    .saturating_sub(self.messages.base.now_ms)
                    .div_ceil(1_000) as u32,
            ),
        };
        let subscriptions = client.backlog.as_ref().map(|_| Subscribe {
            exchange: (&self.store.routes.exchange).into(),
            added: client.subscriptions().collect(),
            removed: Vec::new(),
        });
        SavedSession {
            client_id: id.into(),
            user: client.user,
            expiry_s: left_s(client.expiry_s),
            holds: client.holds.clone(),
            will_delay_s: client.will.as_ref().map(|will| left_s(will.delay_s)),
            will_lease: client.will.as_ref().map(|will| will.lease.clone()),
            subscriptions,
        }
    }
}

impl Messages {
    /// Adds a record of a backup. Limits do not refuse it, and what clients have stored meanwhile
    /// stays. Returns false if it is malformed.
    pub(super) fn restore(
        &mut self,
        store: &mut Store,
        (log_ref, mut summary): (LogRef, Summary),
        state: &Restore,
    ) -> bool {
        let Ok(saved) = Saved::decode(&state.own[..]) else {
            return false;
        };
        if let Some(session) = saved.session {
            self.restore_session(store, session, (log_ref, summary), state);
            return true;
        }
        if !state.renews_expiry {
            summary.ttl_ms =
                (state.expires_ms > 0).then(|| state.expires_ms.saturating_sub(self.base.now_ms));
        }
        let message = self.keep(log_ref, &summary);
        if let Some(user) = saved
            .retained_by
            .filter(|_| !store.retained.contains_key(&summary.key))
        {
            self.retain(store, user, message, &summary);
        }
        for SavedCopy { client_id, qos } in &saved.copies {
            let id = ClientId::from(client_id.as_str());
            let qos = Qos::from_level(*qos as u8).unwrap_or_default();
            // The client may have got a message with QoS 0 already.
            let Some(mut client) = (qos > Qos::AtMostOnce).then(|| store.take(&id)).flatten()
            else {
                continue;
            };
            // A client that has come back as another user, or with a clean session, has not got
            // this subscription.
            let subscriber = client
                .backlog
                .as_deref_mut()
                .filter(|backlog| backlog.is_restored());
            subscriber
                .into_iter()
                .for_each(|backlog| backlog.push(Item::new(message, qos), self));
            self.serve(store, id, client);
        }
        match saved.is_unmatched {
            true => self.enqueue(
                store,
                Unmatched {
                    message,
                    summary,
                    is_refused: false,
                },
            ),
            false => self.release(message, Exit::Acknowledged),
        }
        true
    }

    /// A session comes back as if its connection had just been lost. One that its client has begun
    /// anew gets the subscriptions.
    fn restore_session(
        &mut self,
        store: &mut Store,
        saved: SavedSession,
        will: (LogRef, Summary),
        state: &Restore,
    ) {
        let SavedSession {
            client_id,
            expiry_s,
            holds,
            will_delay_s,
            will_lease,
            user,
            subscriptions,
        } = saved;
        let id = ClientId::from(client_id);
        let mut client = store.take(&id).unwrap_or_else(|| {
            let will = will_delay_s
                .map(|delay_s| self.keep_will(will, delay_s, will_lease.unwrap_or_default()));
            let backlog = subscriptions.as_ref().map(|_| Box::default());
            let mut client = Client {
                left_ms: self.base.now_ms,
                expiry_s,
                user,
                will,
                backlog,
                ..Client::default()
            };
            for hold in holds {
                if let Some(&group) = state.queues.get(&hold.queue) {
                    store.hold(&mut client.holds, &Hold { group, ..hold });
                }
            }
            client
        });
        if let Some((backlog, mut wanted)) = client
            .backlog
            .as_deref_mut()
            .zip(subscriptions)
            .filter(|_| client.user == user)
        {
            backlog.doubt_ids();
            wanted
                .added
                .retain(|subscription| !backlog.has_subscription(&subscription.key));
            store.subscribe(&id, backlog, &wanted, 0);
        }
        self.serve(store, id, client);
    }
}
