//! Looks at a vhost on both brokers.

use std::collections::BTreeMap;

use futures_util::future::{join3, try_join4};
use hyper::Method;
use serde_json::Value;
use tokio::time::timeout;
use warren_admin_api::Cause;
use warren_bridge::definition::{SHOVEL, UPSTREAM};
use warren_bridge::migration::driver::{Mover, QueueSurvey, SourceBridge, Survey};
use warren_bridge::migration::{Probe, RELAYED, mover_name};
use warren_bridge::{State, Status};
use warren_core::metadata::SetPermissions;
use warren_core::metadata::migration::Migration;
use warren_runtime::session::describe::ConnectionInfo;

use super::source::{Api, TIMEOUT, all, items, path, text};
use crate::{Admin, Failure};

/// A vhost as the source's HTTP API lists it.
pub(crate) struct Listing {
    /// Those of the migration's administrator are left out.
    pub(super) permissions: Vec<SetPermissions>,
    /// A connection of the last seconds has only a name and a user.
    pub(super) connections: Vec<Value>,
    pub(super) queues: Vec<Value>,
    pub(crate) exchanges: Value,
    pub(super) parameters: Vec<Value>,
}

/// A queue's setting, from its arguments or its policies.
pub(crate) fn setting<'a>(queue: &'a Value, name: &str) -> Option<&'a Value> {
    queue["arguments"].get(format!("x-{name}")).or_else(|| queue["effective_policy_definition"].get(name))
}

pub(super) fn number(object: &Value, field: &str) -> u64 {
    object[field].as_u64().unwrap_or_default()
}

/// Whether a connection is one of the source's own, without a socket: a shovel's, for example.
fn is_internal(connection: &Value) -> bool {
    text(connection, "name").starts_with('<')
}

/// A client in words that stay the same when it connects again, to either broker.
fn describe(user: &str, host: &str, name: Option<&str>) -> String {
    let name = name.map(|name| format!(" ({name:.100})")).unwrap_or_default();
    format!("user '{user}' at {}{name}", host.trim_start_matches("::ffff:"))
}

pub(super) fn describe_own(row: &ConnectionInfo) -> String {
    let name = row.client_properties.get("connection_name").and_then(|name| name.as_str());
    describe(&row.user, &row.peer.ip().to_string(), name)
}

impl Listing {
    pub(super) async fn of(api: &Api, vhost: &str, record: &Migration) -> Result<Self, Failure> {
        api.check_identity().await?;
        let get = async |start: &str, names: &[&str]| api.get(&path(start, names)).await;
        let (permissions, listed, exchanges, parameters) = try_join4(
            get("vhosts", &[vhost, "permissions"]),
            get("vhosts", &[vhost, "connections"]),
            get("exchanges", &[vhost]),
            get("parameters", &[]),
        )
        .await?;
        let mut permissions: Vec<SetPermissions> = serde_json::from_value(permissions)
            .map_err(|error| super::refused(format!("the source's permissions cannot be read: {error}")))?;
        let mut users: Vec<&str> = permissions.iter().map(|set| set.user.as_str()).collect();
        users.extend(record.switch.permissions.keys().map(String::as_str));
        users.sort_unstable();
        users.dedup();
        // A vhost's connections are listed up to 5 s late, and a user's at once. Versions before 3.10 lack that list.
        let of_user = async |user: &&str| api.call(Method::GET, &path("connections/username", &[user]), None).await;
        let current = all(users.iter().map(of_user)).await?;
        let mut listed: BTreeMap<&str, &Value> = items(&listed).iter().map(|one| (text(one, "name"), one)).collect();
        let here = current.iter().flatten().flat_map(items).filter(|one| one["vhost"] == vhost);
        let mut connections: Vec<Value> =
            here.map(|one| listed.remove(text(one, "name")).unwrap_or(one).clone()).collect();
        listed.retain(|_, one| users.binary_search(&text(one, "user")).ok().is_none_or(|at| current[at].is_none()));
        connections.extend(listed.into_values().cloned());
        permissions.retain(|set| *set.user != *api.source.user);
        let queues = api.get(&(path("queues", &[vhost]) + "?enable_queue_totals=true")).await?;
        Ok(Self {
            permissions,
            connections,
            queues: items(&queues).to_vec(),
            exchanges,
            parameters: items(&parameters).iter().filter(|one| one["vhost"] == vhost).cloned().collect(),
        })
    }

    /// The queues that can move.
    pub(crate) fn shared_queues(&self) -> impl Iterator<Item = &Value> {
        self.queues.iter().filter(|queue| queue["exclusive"] != true)
    }

    /// The clients that are not among the connections that this cluster has `relayed`.
    pub(super) fn direct_clients(&self, relayed: &[ConnectionInfo]) -> Vec<String> {
        // A new connection has no properties yet. It counts as relayed if its user has a relayed one to spare.
        let mut spare = BTreeMap::<&str, i64>::new();
        relayed.iter().for_each(|row| *spare.entry(&row.user).or_default() += 1);
        let mut connections: Vec<&Value> = self.connections.iter().filter(|one| !is_internal(one)).collect();
        connections.sort_by_key(|one| one["client_properties"].is_null());
        let mut direct = Vec::new();
        for one in connections {
            let (user, properties) = (text(one, "user"), &one["client_properties"]);
            let spare = spare.entry(user).or_default();
            if properties.get(RELAYED).is_some() || (properties.is_null() && *spare > 0) {
                *spare -= 1;
            } else {
                let peer = text(one, "name").split(' ').next().and_then(|peer| peer.rsplit_once(':'));
                let host = peer.unwrap_or_default().0.trim_matches(['[', ']']);
                direct.push(describe(user, host, properties["connection_name"].as_str()));
            }
        }
        direct.sort();
        direct
    }

    /// Replaces the late figures of these queues with exact ones: `ready`, which is null for a queue that is down, and
    /// `consumers`. Counting a queue puts off its expiry.
    pub(super) async fn count(&mut self, probe: &mut Probe, is_wanted: fn(&Value) -> bool) -> Result<(), Failure> {
        let queues: Vec<_> =
            self.queues.iter_mut().filter(|queue| queue["exclusive"] != true && is_wanted(queue)).collect();
        let names: Vec<&str> = queues.iter().map(|queue| text(queue, "name")).collect();
        let counts = timeout(TIMEOUT, probe.count(&names)).await.unwrap_or_else(|_| Err("no answer".to_owned()));
        let failed =
            |reason| Failure::new(Cause::Unavailable, format!("the source's queues cannot be counted: {reason}"));
        for (queue, count) in queues.into_iter().zip(counts.map_err(failed)?) {
            // A quorum queue without a leader says that it is empty.
            let count = count.filter(|_| !["down", "minority", "crashed", "stopped"].contains(&text(queue, "state")));
            (queue["ready"], queue["consumers"]) =
                (count.map(|count| count.0).into(), count.map(|count| count.1).into());
        }
        Ok(())
    }
}

impl Admin {
    /// `probe` was opened before the `listing` was made.
    pub(super) async fn survey(
        &self,
        (vhost, record): (&str, &Migration),
        listing: &mut Listing,
        probe: &mut Probe,
    ) -> Result<Survey, Failure> {
        let catalog = self.view.catalog();
        let accounted = record.switch.queues.keys().filter_map(|name| catalog.queue(vhost, name));
        let groups: Vec<u64> = accounted.map(|queue| queue.group).collect();
        // Nothing has moved before that stage, and a silent node would make the pause longer.
        let has_moved = record.stage.has_moved();
        let (counted, replicas, mut bridges) = join3(
            listing.count(probe, |_| true),
            async { if has_moved && !groups.is_empty() { self.replicas_of(groups).await } else { BTreeMap::new() } },
            async { if has_moved { self.list_bridges().await } else { Vec::new() } },
        )
        .await;
        counted?;
        bridges.retain(|listed| *listed.bridge.vhost == *vhost);
        let statuses: BTreeMap<&str, &Status> =
            bridges.iter().filter(|one| one.bridge.is_mover()).map(|one| (&*one.bridge.name, &one.status)).collect();
        let mut survey = Survey { permissions: listing.permissions.clone(), ..Survey::default() };
        survey.has_starting_bridge =
            bridges.iter().any(|one| one.is_shovel() && !one.bridge.is_mover() && one.status.state == State::Starting);
        for queue in listing.shared_queues() {
            let (name, is_stream) = (text(queue, "name"), queue["type"] == "stream");
            let here = catalog.queue(vhost, name);
            let replicas = here.and_then(|here| replicas.get(&here.group)).map_or(&[][..], Vec::as_slice);
            let moved = replicas.iter().map(|replica| replica.migrated).max().unwrap_or_default();
            // Reading a stream takes nothing out of it.
            let copied = if is_stream { moved } else { 0 };
            let status = statuses.get(&*mover_name(name));
            let surveyed = QueueSurvey {
                ready: queue["ready"].as_u64().map(|ready| ready.saturating_sub(copied)),
                total: (number(queue, "messages") + number(queue, "messages_dlx")).saturating_sub(copied),
                consumers: number(queue, "consumers"),
                is_stream,
                held: status.filter(|_| !is_stream).map_or(0, |status| status.unconfirmed),
                is_here: here.is_some(),
                is_consumed_here: replicas.iter().any(|replica| replica.gauges.consumers > 0),
                moved,
                mover: match status {
                    Some(Status { state: State::Running, unconfirmed: 0, forwarded, .. }) => {
                        Mover::Confirmed(*forwarded)
                    }
                    Some(Status { state: State::Blocked | State::Failed, reason, .. }) => Mover::Stuck(reason.clone()),
                    _ => Mover::Busy,
                },
            };
            survey.queues.insert(name.to_owned(), surveyed);
        }
        for connection in &listing.connections {
            let (name, product) = (text(connection, "name").to_owned(), &connection["client_properties"]["product"]);
            if is_internal(connection) {
                survey.feeders.push(format!("the source uses the vhost itself, by the connection {name}"));
            } else if connection["user"] == *record.source.user && (product.is_null() || product == "Warren") {
                survey.own.push(name);
            } else {
                survey.clients.push(name);
            }
        }
        for exchange in items(&listing.exchanges) {
            if exchange["type"] == "x-delayed-message" && exchange["messages_delayed"] != 0 {
                survey
                    .feeders
                    .push(format!("exchange '{}' may have delayed messages at the source", text(exchange, "name")));
            }
        }
        for parameter in &listing.parameters {
            let (component, name) = (text(parameter, "component").to_owned(), text(parameter, "name").to_owned());
            let mut copies =
                bridges.iter().filter(|one| one.bridge.component() == component && one.bridge.name == name);
            let is_replaced =
                parameter["value"].get("src-queue").is_some() || copies.all(|one| one.status.state == State::Running);
            if [SHOVEL, UPSTREAM].contains(&component.as_str()) {
                survey.bridges.push(SourceBridge { component, name, is_replaced });
            }
        }
        Ok(survey)
    }
}
