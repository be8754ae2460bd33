//! The rules for the requests of `schema/mqtt.proto`, and for the beginning and the end of an MQTT
//! session.
//!
//! A request is first applied to the state (*performed*), and then answered from the resulting
//! state. So the answer can be repeated after a change of leader, without performing the request
//! again.
//!
//! A client id's *owner* is the connection that is using it. A *hold* records that an MQTT session
//! uses a queue. A *backlog* has a persistent session's subscriptions and messages.

use warren_machines::base::Effect;
use warren_model::name::ClientId;
use warren_proto::record::{RemovalReason, SessionId};
use warren_proto::{GroupId, MessageNumber};

use super::messages::{IncomingMessage, MessageTable};
use super::usage::UsageKind;
use super::{ClientSession, Store};
use crate::wire::{self as mqtt, Status, answer, answer::Kind as Answer, request::Kind as Request};

/// What has become of a request.
pub(super) enum RequestOutcome {
    /// The request is confirmed, or its answer follows from the new state.
    Accepted,
    /// The request was not performed, and this status is its answer.
    Failed(Status),
    /// Nothing has changed, and the request is refused as a publish is.
    Refused,
}

impl RequestOutcome {
    /// The outcome of a request that only the connection that owns a client id may make. `change`
    /// is the result of [`MessageTable::update_client_of_connection`].
    fn accepted_if_owner(change: Option<()>) -> Self {
        if change.is_some() {
            Self::Accepted
        } else {
            Self::Refused
        }
    }
}

impl Store {
    /// Whether the request would add a subscription or a queue to a persistent session, although
    /// the memory limit for sessions is reached.
    fn exceeds_session_memory_limit(&self, session: SessionId, request: &Request) -> bool {
        let Some((_, client)) = self.client_of_connection(session) else {
            return false;
        };
        let Some(backlog) = &client.backlog else {
            return false;
        };

        let grows = match request {
            Request::Hold(hold) => client
                .queue_holds
                .iter()
                .all(|known| known.queue != hold.queue),
            Request::Subscribe(wanted) => wanted
                .added
                .iter()
                .any(|filter| !backlog.has_subscription(&filter.key)),
            _ => false,
        };
        grows && self.is_memory_limit_reached(client.user_digest, UsageKind::SessionMemory)
    }

    /// Checks that a Connect stays within the store's limits, and takes no other user's session
    /// without permission.
    fn check_connect_allowed(
        &self,
        session: SessionId,
        id: &ClientId,
        connect: &mqtt::Connect,
        will: Option<&IncomingMessage>,
    ) -> Result<(), Status> {
        let existing = self.clients.get(id);
        let has_too_many_sessions =
            existing.is_none() && self.clients.len() as u64 >= self.limits.sessions;
        let becomes_persistent =
            connect.expiry_s > 0 && existing.is_none_or(|client| client.expiry_interval_s == 0);
        let lacks_memory = becomes_persistent
            && self.is_memory_limit_reached(connect.user, UsageKind::SessionMemory);
        let owns_other_id = self
            .client_ids_by_connection
            .get(&session)
            .is_some_and(|owned| owned != id);
        if has_too_many_sessions || lacks_memory || owns_other_id {
            return Err(Status::Full);
        }

        if let Some(will) = will
            && !self.has_room_for_will(connect.user, will.log_ref.len, existing)
        {
            return Err(Status::NoRoomForWill);
        }

        let is_foreign = existing.is_some_and(|client| {
            client.user_digest != connect.user && !client.is_unused_and_empty()
        });
        if is_foreign && !connect.may_replace {
            return Err(Status::Foreign);
        }
        Ok(())
    }

    /// The answer to a Connect that was accepted: the state of the MQTT session, which the
    /// connection resumes.
    fn connected_answer(&self, id: &ClientId, client: &ClientSession) -> Answer {
        let received = client
            .backlog
            .iter()
            .flat_map(|backlog| backlog.awaiting_pubcomp());
        Answer::Connected(mqtt::Connected {
            is_present: client.was_session_present,
            holds: client.queue_holds.clone(),
            unreleased: client
                .unreleased_packet_ids
                .iter()
                .copied()
                .map(u32::from)
                .collect(),
            subscriptions: client.subscriptions().collect(),
            received: received.collect(),
            forwarded: Some(self.forward_progress(id, client)),
        })
    }

    /// The answer to a Subscribe: done if the client has all its subscriptions, or else the reason
    /// why it has not.
    fn subscribe_status(&self, client: &ClientSession, request: &mqtt::Subscribe) -> Status {
        let backlog = client.backlog.as_deref();
        let is_subscribed = |filter: &mqtt::Filter| {
            backlog.is_some_and(|backlog| backlog.has_subscription(&filter.key))
        };
        if request.added.iter().all(is_subscribed) {
            Status::Done
        } else if self.is_memory_limit_reached(client.user_digest, UsageKind::SessionMemory) {
            Status::Full
        } else {
            Status::Busy
        }
    }
}

impl MessageTable {
    /// Applies a connection's request with the sequence number `seq` to the store. `message` is the
    /// will, the publish or the rewritten message that comes with the request.
    pub(super) fn apply_request(
        &mut self,
        store: &mut Store,
        session: SessionId,
        seq: u64,
        request: &Request,
        message: Option<IncomingMessage>,
        out: &mut Vec<Effect>,
    ) -> RequestOutcome {
        match request {
            Request::Hold(_) | Request::Subscribe(_)
                if store.exceeds_session_memory_limit(session, request) =>
            {
                return RequestOutcome::Failed(Status::Full);
            }
            Request::Subscribe(wanted) if store.routes.must_defer_request(wanted.added.len()) => {
                return RequestOutcome::Failed(Status::Busy);
            }
            Request::Connect(connect) => {
                return self.apply_connect(store, session, connect, message, out);
            }
            Request::Disconnect(disconnect) => {
                return self.apply_disconnect(store, session, disconnect);
            }
            Request::Hold(hold) => {
                self.update_client_of_connection(store, session, |_, store, client| {
                    store.add_hold(&mut client.queue_holds, hold);
                });
            }
            Request::LetGo(queue) => {
                self.update_client_of_connection(store, session, |_, store, client| {
                    store.release_holds(&mut client.queue_holds, Some(queue));
                });
            }
            Request::Forward(forward) => {
                let Some(message) = message else {
                    return RequestOutcome::Refused;
                };
                return self.apply_forward(store, session, forward, message);
            }
            Request::Release(packet_id) => {
                let change = self.update_client_of_connection(store, session, |_, _, client| {
                    client.unreleased_packet_ids.remove(&(*packet_id as u16));
                });
                return RequestOutcome::accepted_if_owner(change);
            }
            Request::Subscribe(wanted) => self.apply_subscribe(store, session, seq, wanted),
            // While the log is salvaged after a lost entry, deliveries get other numbers, so the
            // numbers in a settlement mean nothing.
            Request::Settle(_) if self.base.salvage_start_index.is_some() => {}
            Request::Settle(settle) => {
                self.update_client_of_connection(store, session, |messages, _, client| {
                    if let Some(backlog) = &mut client.backlog {
                        backlog.settle(session, settle, messages);
                    }
                });
            }
            // A lookup of retained messages changes nothing. `MessageTable::answer_request` sends
            // the messages.
            Request::Lookup(_) => {}
            Request::Announce(name) => {
                if !store.has_room_for_announcement() {
                    return RequestOutcome::Failed(Status::Busy);
                }
                store.record_announcement(name, self.base.now_ms);
            }
            Request::CancelWill(cancel) => self.cancel_forbidden_will(store, cancel),
            Request::Checked(checked) => store.schedule_orphan_deletion(checked),
            Request::Routed(upto) => store.routes.on_changes_in_force(*upto, out),
            Request::Reroute(reroute) => store.routes.resync_filters(reroute),
            Request::Rewrite(original) => {
                if let Some(copy) = message {
                    self.apply_rewrite(store, original, copy);
                }
            }
            Request::EndSession(id) => return self.apply_end_session(store, id, out),
            Request::DeleteRetained(key) => {
                if !store.retained.contains_key(key.as_str()) {
                    return RequestOutcome::Failed(Status::NotFound);
                }
                self.delete_retained(store, key, RemovalReason::Deleted);
            }
            Request::QueuesDeleted(deleted) => {
                for group in &deleted.numbers {
                    store.pending_deletions.remove(&GroupId(*group));
                }
            }
            Request::Room(_) => return RequestOutcome::Refused,
        }
        RequestOutcome::Accepted
    }

    /// Records a client's DISCONNECT: its last Session Expiry Interval, and whether its will stays.
    fn apply_disconnect(
        &mut self,
        store: &mut Store,
        session: SessionId,
        disconnect: &mqtt::Disconnect,
    ) -> RequestOutcome {
        let change = self.update_client_of_connection(store, session, |messages, _, client| {
            client.expiry_interval_s = disconnect.expiry_s;
            if !disconnect.keeps_will {
                messages.cancel_will(client);
            }
        });
        RequestOutcome::accepted_if_owner(change)
    }

    /// Changes the subscriptions of a connection's MQTT session, and defers the answer until all
    /// nodes route by the changed filters.
    fn apply_subscribe(
        &mut self,
        store: &mut Store,
        session: SessionId,
        seq: u64,
        request: &mqtt::Subscribe,
    ) {
        let id = store
            .client_ids_by_connection
            .get(&session)
            .cloned()
            .unwrap_or_default();
        let change = self.update_client_of_connection(store, session, |messages, store, client| {
            if let Some(backlog) = &mut client.backlog {
                store.change_subscriptions(&id, backlog, request, messages.next_number());
            }
        });

        // Anybody may send an empty request, in order to wait for all pending changes.
        if change.is_some() || *request == mqtt::Subscribe::default() {
            let added_keys = request.added.iter().map(|filter| &filter.key);
            let keys = added_keys.chain(&request.removed).map(String::as_str);
            store.routes.defer_until_in_force(session, seq, keys);
        }
    }

    /// Cancels a will that its user may no longer publish, unless the client has a newer one.
    fn cancel_forbidden_will(&mut self, store: &mut Store, cancel: &mqtt::CancelWill) {
        let id = ClientId::from(cancel.client_id.as_str());
        let Some(mut client) = store.take_client(&id) else {
            return;
        };
        if client
            .will
            .as_ref()
            .is_some_and(|will| will.message_number == MessageNumber(cancel.number))
        {
            self.cancel_will(&mut client);
        }
        store.put_client(id, client);
    }

    /// Ends an MQTT session at an operator's request, and tells its connection, if any, to close.
    fn apply_end_session(
        &mut self,
        store: &mut Store,
        id: &str,
        out: &mut Vec<Effect>,
    ) -> RequestOutcome {
        let id = ClientId::from(id);
        let Some(client) = store.take_client(&id) else {
            return RequestOutcome::Failed(Status::NotFound);
        };
        if let Some(owner) = client.owner {
            store.oust_connection(owner, out);
        }
        self.end_client_session(store, &id, client);
        RequestOutcome::Accepted
    }

    /// Applies `change` to the MQTT session whose client id a connection owns, and then sends or
    /// drops that session's messages as needed. Returns `None` if the connection owns no client id.
    pub(super) fn update_client_of_connection<T>(
        &mut self,
        store: &mut Store,
        session: SessionId,
        change: impl FnOnce(&mut Self, &mut Store, &mut ClientSession) -> T,
    ) -> Option<T> {
        let id = store.client_ids_by_connection.get(&session)?.clone();
        let mut client = store.take_client(&id).expect("an owner has a client");
        let result = change(self, store, &mut client);
        self.process_and_put_client(store, id, client);
        Some(result)
    }

    /// Answers a request that was applied, now or earlier, from the present state. Some requests
    /// have no answer, and a Subscribe that waits for the metadata is answered later.
    pub(super) fn answer_request(
        &self,
        store: &Store,
        session: SessionId,
        seq: u64,
        request: &Request,
        out: &mut Vec<Effect>,
    ) {
        let reply = match (request, store.client_of_connection(session)) {
            (Request::Connect(_), Some((id, client))) => store.connected_answer(id, client),
            (Request::Subscribe(_), _) if store.routes.has_waiting_request(session) => return,
            (Request::Subscribe(wanted), _) if *wanted == mqtt::Subscribe::default() => {
                Status::Done.into()
            }
            (
                Request::Hold(_) | Request::LetGo(_) | Request::Subscribe(_) | Request::Settle(_),
                None,
            ) => Status::Ousted.into(),
            (Request::Subscribe(wanted), Some((_, client))) => {
                store.subscribe_status(client, wanted).into()
            }
            (Request::Hold(hold), Some((_, client))) if client.queue_holds.contains(hold) => {
                Status::Done.into()
            }
            (Request::Hold(hold), _) if store.pending_deletions.contains(&GroupId(hold.group)) => {
                Status::PendingDeletion.into()
            }
            (Request::Announce(name), _) if store.is_last_announced(name) => Status::Done.into(),
            (Request::Connect(_) | Request::Hold(_) | Request::Announce(_), _) => {
                Status::Busy.into()
            }
            (Request::Lookup(lookup), _) => {
                Answer::Found(self.send_retained_page(store, session, lookup, out))
            }
            (
                Request::LetGo(_)
                | Request::Settle(_)
                | Request::EndSession(_)
                | Request::DeleteRetained(_),
                _,
            ) => Status::Done.into(),
            _ => return,
        };
        out.push(answer(session, seq, reply));
    }

    /// Handles a Connect: makes the connection the owner of its client id, and resumes or creates
    /// the MQTT session.
    ///
    /// A previous connection with that client id gets time to end in order: its last
    /// acknowledgements count, a DISCONNECT that it has read cancels its will, and subscribers get
    /// its will before the new connection's messages.
    fn apply_connect(
        &mut self,
        store: &mut Store,
        session: SessionId,
        connect: &mqtt::Connect,
        will: Option<IncomingMessage>,
        out: &mut Vec<Effect>,
    ) -> RequestOutcome {
        let id = ClientId::from(connect.client_id.as_str());
        if let Some(limits) = connect.limits {
            store.limits = limits;
        }
        if let Err(status) = store.check_connect_allowed(session, &id, connect, will.as_ref()) {
            return RequestOutcome::Failed(status);
        }

        if let Some(previous_owner) = store.clients.get(&id).and_then(|client| client.owner)
            && previous_owner != session
        {
            store.oust_connection(previous_owner, out);
            if !connect.is_forced {
                return RequestOutcome::Failed(Status::Busy);
            }
            self.detach_connection(store, previous_owner);
        }
        // The session's expiry or its will may be overdue, because each log entry handles only a
        // limited number of deadlines.
        self.handle_client_deadline(store, &id);

        let mut existing = store.take_client(&id);
        if connect.clean_start
            && let Some(mut discarded) = existing.take()
        {
            // An owner that starts over has not ended, so its will is not sent.
            if discarded.owner.is_some() {
                self.cancel_will(&mut discarded);
            }
            self.end_client_session(store, &id, discarded);
        }

        if self.is_previous_will_in_flight(store, &id) {
            if let Some(mut client) = existing {
                // The client is back, so its session must not expire meanwhile.
                client.disconnected_at_ms = self.base.now_ms;
                store.put_client(id, client);
            }
            return RequestOutcome::Failed(Status::Busy);
        }

        let mut client = self.resume_or_create_session(store, existing, connect);
        client.owner = Some(session);
        client.will = will.map(|will| {
            let lease = connect.will_lease.clone().unwrap_or_default();
            self.store_will(will, connect.will_delay_s, lease)
        });
        // If publishes that earlier connections have forwarded are still on their way, the new
        // connection has to be told when they have arrived. It is only told if this number is
        // above 0.
        client.last_forward_number = if store.forward_counts.contains_key(&id) {
            1
        } else {
            0
        };
        self.process_and_put_client(store, id, client);
        RequestOutcome::Accepted
    }

    /// Prepares the existing MQTT session, or a new one, for a Connect that is accepted. The result
    /// has no will, and the caller sets its connection.
    fn resume_or_create_session(
        &mut self,
        store: &mut Store,
        existing: Option<ClientSession>,
        connect: &mqtt::Connect,
    ) -> ClientSession {
        let has_existed = existing.is_some();
        let mut client = existing.unwrap_or_default();
        self.cancel_will(&mut client);

        for found in &connect.found {
            if !client
                .queue_holds
                .iter()
                .any(|hold| hold.queue == found.queue)
            {
                store.add_hold(&mut client.queue_holds, found);
            }
        }
        if connect.clean_start {
            store.release_holds(&mut client.queue_holds, None);
        }

        // A queue that was imported from RabbitMQ counts as a session.
        client.was_session_present = has_existed || !client.queue_holds.is_empty();
        let is_persistent = client.was_session_present || connect.expiry_s > 0;
        if is_persistent && client.backlog.is_none() {
            client.backlog = Some(Box::default());
        }
        client.expiry_interval_s = connect.expiry_s;
        client.user_digest = connect.user;
        client.has_no_permissions = connect.is_powerless;
        client.has_refused_publish = false;
        client
    }

    /// Detaches a connection from its MQTT session, which starts the will's delay and the session's
    /// expiry.
    pub(super) fn detach_connection(&mut self, store: &mut Store, session: SessionId) {
        let Some(id) = store.client_ids_by_connection.get(&session).cloned() else {
            return;
        };
        self.update_client_of_connection(store, session, |messages, _, client| {
            client.owner = None;
            client.disconnected_at_ms = messages.base.now_ms;
            if let Some(backlog) = &mut client.backlog {
                backlog.on_connection_ended(messages);
            }
        });
        self.handle_client_deadline(store, &id);
    }

    /// Ends an MQTT session, sends its will or drops its expired messages, if the time for that has
    /// come.
    pub(super) fn handle_client_deadline(&mut self, store: &mut Store, id: &ClientId) {
        let now_ms = self.base.now_ms;
        let has_passed = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        if !has_passed(
            store
                .clients
                .get(id)
                .and_then(ClientSession::next_deadline_ms),
        ) {
            return;
        }

        let mut client = store.take_client(id).expect("it has a deadline");
        if has_passed(client.expires_at_ms()) {
            self.end_client_session(store, id, client);
            return;
        }
        if has_passed(client.will_deadline_ms()) {
            self.publish_will(store, id, &mut client);
        }
        self.process_and_put_client(store, id.clone(), client);
    }

    /// Ends an MQTT session that was [taken](Store::take_client) from the store: sends its will,
    /// and removes its subscriptions, its messages and its holds on queues.
    fn end_client_session(&mut self, store: &mut Store, id: &ClientId, mut client: ClientSession) {
        self.publish_will(store, id, &mut client);
        store.release_holds(&mut client.queue_holds, None);
        let Some(mut backlog) = client.backlog else {
            return;
        };

        self.spend_work_budget(
            backlog.subscriptions().len() + backlog.lengths().waiting_count as usize,
        );
        for (key, _) in backlog.subscriptions() {
            store.routes.set_subscriber(key, id, None);
        }
        backlog.remove_messages(RemovalReason::Deleted, self, |_| true);
    }
}
