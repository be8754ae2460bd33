//! Lists and deletes MQTT sessions and retained messages. They are in each virtual host's store, whose leader answers.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use warren_admin_api::{BrowsedRow, Cause, Request, Scan};
use warren_directory::directory::{Inbound, StorePage, StoreQuery};
use warren_machines::metadata::{Catalog, Destination, Queue};
use warren_machines::mqtt_settings::Settings;
use warren_machines::queue::machine::store::Client;
use warren_model::mqtt::client_id;
use warren_model::name::VhostName;
use warren_proto::mqtt::{Status, request::Kind};
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::{Command, SessionId};

use super::browse::Projection;
use super::local::Question;
use super::one_shot::ask_queue;
use super::{Admin, Failure, NODES_TIMEOUT, Rows, json};

/// The sessions of a page share this many subscriptions. Each row also says how many it has in all.
const SUBSCRIPTIONS_MAX: usize = 10_000;
/// A retained payload is truncated to this size.
const PAYLOAD_BYTES_MAX: u64 = 1 << 20;
/// How often a retained message is looked up, if it is replaced each time before it is read.
const ATTEMPTS_MAX: usize = 5;

/// The number of a session's subscriptions, and the first of them: each filter with its highest QoS.
type Subscriptions = (usize, Vec<(String, u8)>);

fn no_leader() -> Failure {
    Failure::new(Cause::Temporary, "the leader of the virtual host's MQTT store did not answer in time")
}

fn no_retained(topic: &str) -> Failure {
    Failure::new(Cause::NotFound, format!("topic '{topic}' has no retained message"))
}

impl Admin {
    pub fn mqtt_settings(&self) -> &Settings {
        &self.info.mqtt
    }

    /// The group id of the request's store; `None` if the virtual host has had no MQTT client.
    fn store_of(&self, request: &Request) -> Result<Option<u64>, Failure> {
        let (catalog, vhost) = (self.view.catalog(), request.name("vhost"));
        catalog.vhost(vhost).ok_or_else(|| Failure::invalid(format!("Virtual host '{vhost}' does not exist")))?;
        Ok(catalog.store(vhost).map(|store| store.group))
    }

    /// `None` unless this node leads the store.
    pub(super) async fn store_page_here(&self, group: u64, query: StoreQuery) -> Option<StorePage> {
        let (answer_tx, answer) = oneshot::channel();
        // The mailbox bound can be ignored: one message per admin call.
        self.directory.mailbox(group)?.force_send(Inbound::ListStore { query, answer: answer_tx });
        tokio::time::timeout(NODES_TIMEOUT / 2, answer).await.ok()?.ok()
    }

    /// The totals of the stores that this node leads.
    pub async fn own_stores(&self) -> Vec<(VhostName, StorePage)> {
        let catalog = self.view.catalog();
        let stores = catalog.vhosts().filter_map(|vhost| catalog.store(&vhost.name));
        let asked = stores.map(|store| async {
            Some((store.vhost.clone(), self.store_page_here(store.group, StoreQuery::default()).await?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn store_page(&self, request: &Request, is_for_retained: bool, prefix: &str) -> Result<StorePage, Failure> {
        let Some(group) = self.store_of(request)? else { return Ok(StorePage::default()) };
        let (prefix, from, count) = (prefix.into(), request.name("from").into(), request.parse("count")?);
        let query = StoreQuery { is_for_retained, prefix, from, count };
        self.read_all(Question::StorePage { group, query }).await.pop().ok_or_else(no_leader)
    }

    /// The row is a page: `items`, the `from` of the `next` page, and the `total` in the virtual host.
    pub(super) async fn list_mqtt_sessions(&self, request: &Request) -> Rows {
        let page = self.store_page(request, false, request.name("prefix")).await?;
        let each_max = SUBSCRIPTIONS_MAX / page.sessions.len().max(1);
        // Only its connection knows the subscriptions of a clean session.
        let sessions = page.sessions.iter().filter_map(|(_, client)| client.owner).collect();
        let answers = self.read_all(Question::Subscriptions { sessions, each_max }).await;
        let (mut live, catalog) = (BTreeMap::<SessionId, Subscriptions>::from_iter(answers), self.view.catalog());
        let items = page.sessions.iter().map(|(id, client)| {
            let known = client.owner.and_then(|owner| live.remove(&owner));
            let (count, shown) = known.unwrap_or_else(|| self.stored_subscriptions(&catalog, client, each_max));
            json!({
                "client_id": id,
                "connected": client.owner.is_some(),
                "node": client.owner.map(|owner| self.name_of(owner.node)),
                "connection": client.owner.map(|owner| self.pid(owner)),
                "disconnected_at": client.owner.is_none().then_some(client.left_ms),
                "expiry_s": client.expiry_s,
                "expires_at": client.ends_ms(),
                "has_will": client.will.is_some(),
                "queue": client.holds.iter().rfind(|hold| hold.filter.is_empty()).map(|hold| &hold.queue),
                "subscription_count": count,
                "subscriptions": Value::from_iter(shown.iter().map(|(filter, qos)| json!({"filter": filter, "qos": qos}))),
            })
        });
        Ok(vec![json!({"items": Value::from_iter(items), "next": page.next, "total": page.sessions_len}).to_string()])
    }

    /// The subscriptions that outlive a connection: the bindings of the session's queues, and its shares.
    fn stored_subscriptions(&self, catalog: &Catalog, client: &Client, shown_max: usize) -> Subscriptions {
        let (Settings { exchange, topics, .. }, (mut count, mut shown)) = (&self.info.mqtt, Subscriptions::default());
        for hold in &client.holds {
            let Some(Queue { vhost, name, .. }) = catalog.queue_by_group(hold.group).map(|queue| &**queue) else {
                continue;
            };
            let destination = Destination::Queue(name.clone());
            for binding in catalog.bindings_to(vhost, &destination).filter(|binding| *binding.source == **exchange) {
                count += 1;
                if count > shown_max {
                    continue;
                }
                let arguments = binding.arguments.unpack();
                let qos = arguments.get("x-mqtt-subscription-opts").and_then(|it| it.as_table()?.get("qos")?.as_i64());
                shown.push(match hold.filter.as_str() {
                    // RabbitMQ's bindings have no arguments before MQTT 5, and the queue's name ends with the QoS.
                    "" => (
                        topics.filter(&binding.routing_key),
                        qos.map_or_else(|| name.ends_with('1').into(), |qos| qos as u8),
                    ),
                    shared => (shared.to_owned(), hold.options as u8 & 3),
                });
            }
        }
        (count, shown)
    }

    /// The answer to [`Question::Subscriptions`].
    pub(super) async fn own_subscriptions(&self, sessions: &[SessionId], each_max: usize) -> Vec<String> {
        let own = sessions.iter().filter(|session| session.node == self.directory.node());
        let described = self.registry.describe_some(own.map(|session| session.id).collect()).await;
        let rows = described.into_iter().filter_map(|connection| {
            let all = connection.mqtt?.subscriptions;
            Some(json(&(connection.session, (all.len(), &all[..all.len().min(each_max)]))))
        });
        rows.collect()
    }

    /// The row is a page, as in [`Admin::list_mqtt_sessions`]. It has no payloads.
    pub(super) async fn list_retained_messages(&self, request: &Request) -> Rows {
        let page = self.store_page(request, true, &self.routing_key(request.name("prefix"))?).await?;
        let items = page.retained.iter().map(|retained| {
            let mut topic = String::new();
            self.info.mqtt.topics.topic(&retained.key, &mut topic);
            json!({"topic": topic, "routing_key": retained.key, "bytes": retained.len, "expires_at": retained.expires_ms})
        });
        Ok(vec![json!({"items": Value::from_iter(items), "next": page.next, "total": page.retained_len}).to_string()])
    }

    /// The routing key of an MQTT topic.
    pub fn routing_key(&self, topic: &str) -> Result<String, Failure> {
        self.info.mqtt.topics.routing_key(topic).ok_or_else(|| Failure::invalid("the topic is too long"))
    }

    /// The row is a [`MessageRow`](warren_admin_api::MessageRow).
    pub(super) async fn get_retained_message(&self, request: &Request) -> Rows {
        let topic = request.name("topic");
        let (group, key) = (self.store_of(request)?.ok_or_else(|| no_retained(topic))?, self.routing_key(topic)?);
        let found: Option<Value> =
            self.read_all(Question::Retained { group, key }).await.pop().ok_or_else(no_leader)?;
        Ok(vec![found.ok_or_else(|| no_retained(topic))?.to_string()])
    }

    /// The answer to [`Question::Retained`].
    pub(super) async fn retained_here(&self, group: u64, key: &str) -> Option<String> {
        for _ in 0..ATTEMPTS_MAX {
            let query = StoreQuery { is_for_retained: true, from: key.into(), count: 1, ..StoreQuery::default() };
            let found = self.store_page_here(group, query).await?.retained.pop();
            let Some(number) = found.filter(|found| *found.key == *key).map(|found| found.number) else {
                return Some(Value::Null.to_string());
            };
            let scan = Scan { from: Some(number), ..Scan::default() };
            let one = Projection::Messages { count: 1, body_max: PAYLOAD_BYTES_MAX };
            let page: BrowsedRow =
                warren_admin_api::json::read(self.browse_here(group, &scan, one).await.first()?).ok()?;
            if let Some(message) = page.messages.first().filter(|message| message.number == number) {
                return Some(json(message));
            }
        }
        None
    }

    pub(super) async fn delete_retained_message(&self, request: &Request) -> Rows {
        let topic = request.name("topic");
        self.change_store(request, Kind::DeleteRetained(self.routing_key(topic)?), no_retained(topic)).await
    }

    /// Closes the session's connection, publishes its will, and deletes its queue.
    pub(super) async fn delete_mqtt_session(&self, request: &Request) -> Rows {
        let id = client_id(request.name("client_id"));
        let missing = Failure::new(Cause::NotFound, format!("client id '{id}' has no session"));
        self.change_store(request, Kind::EndSession((&id).into()), missing).await
    }

    async fn change_store(&self, request: &Request, change: Kind, missing: Failure) -> Rows {
        let Some(group) = self.store_of(request)? else { return Err(missing) };
        let command = Command::Mqtt { offset: 0, payload: &[], request: change };
        match ask_queue(self.directory.clone(), group, &command).await {
            Some(Reply::Mqtt(answer)) if answer.kind == Some(Status::NotFound.into()) => Err(missing),
            Some(Reply::Mqtt(_)) => Ok(Vec::new()),
            _ => Err(Failure::unavailable()),
        }
    }
}
