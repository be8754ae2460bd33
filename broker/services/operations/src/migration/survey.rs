//! Looks at a vhost on both brokers.

use std::collections::BTreeMap;

use futures_util::future::{join_all, join4, try_join4};
use serde_json::Value;
use tokio::time::timeout;
use warren_api::Cause;
use warren_bridge::State;
use warren_bridge::definition::{SHOVEL_COMPONENT, UPSTREAM_COMPONENT};
use warren_bridge::migration::driver::{CopyRequest, SourceBridge, SourceQueueStatus, SourceState};
use warren_bridge::migration::{Copier, Probe, QueueProbeResult, RELAY_CLIENT_PROPERTY};
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::SetPermissions;
use warren_machines::metadata::migration::{Migration, SourceBroker, Stage};
use warren_proto::GroupId;
use warren_proto::record::Command;
use warren_session::session::describe::ConnectionInfo;
use warren_web::Method;

use super::source::{Api, TIMEOUT, all, items, path, text};
use crate::bridges;
use crate::cluster::listings;
use crate::{Broker, Failure};

/// How the name of the source's user for a migration's shovels begins.
pub(super) const SHOVEL_USER: &str = "warren-shovel-";
/// That of RabbitMQ 4, and of Warren.
pub(super) const DELIVERY_LIMIT_DEFAULT: u64 = 20;

/// A vhost as the source's HTTP API lists it.
#[derive(Default)]
pub(crate) struct Listing {
    /// Those of the migration's administrator are left out.
    pub(super) permissions: Vec<SetPermissions>,
    /// A connection of the last seconds has only a name and a user.
    pub(super) connections: Vec<Value>,
    pub(super) queues: Vec<Value>,
    pub(crate) exchanges: Value,
    /// Whether the source has other nodes than the one that has answered. Only looked up if it has
    /// delayed exchanges.
    pub(super) is_cluster: bool,
    pub(super) parameters: Vec<Value>,
    /// Empty unless [`Listing::with_bindings`] has added them.
    pub(super) bindings: Vec<Value>,
}

/// A queue's setting, from its arguments or its policies.
pub(crate) fn setting<'a>(queue: &'a Value, name: &str) -> Option<&'a Value> {
    queue["arguments"]
        .get(format!("x-{name}"))
        .or_else(|| queue["effective_policy_definition"].get(name))
}

/// A quorum queue's delivery limit at the source, if it has one.
pub(super) fn delivery_limit(queue: &Value, source: &SourceBroker) -> Option<u64> {
    let given = [
        &queue["arguments"]["x-delivery-limit"],
        &queue["effective_policy_definition"]["delivery-limit"],
    ];
    let limit = if given.iter().all(|limit| limit.is_null()) {
        (!is_version_3(source)).then_some(DELIVERY_LIMIT_DEFAULT)
    } else {
        given.iter().filter_map(|limit| limit.as_u64()).min()
    };
    limit.filter(|_| queue["type"] == "quorum")
}

pub(super) fn is_version_3(source: &SourceBroker) -> bool {
    source.version.starts_with("3.")
}

pub(super) fn number(object: &Value, field: &str) -> u64 {
    object[field].as_u64().unwrap_or_default()
}

fn is_delayed(exchange: &Value) -> bool {
    exchange["type"] == "x-delayed-message"
}

/// Whether a connection is one of the source's own, without a socket: a shovel's, for example.
fn is_internal(connection: &Value) -> bool {
    text(connection, "name").starts_with('<')
}

/// Whether a connection may be one of the migration's.
fn may_be_own(connection: &Value, source: &SourceBroker) -> bool {
    let product = &connection["client_properties"]["product"];
    connection["user"] == *source.user && (product.is_null() || product == "Warren")
}

/// A client in words that stay the same when it connects again, to either broker.
fn describe(user: &str, host: &str, name: Option<&str>) -> String {
    let name = name
        .map(|name| format!(" ({name:.100})"))
        .unwrap_or_default();
    format!(
        "user '{user}' at {}{name}",
        host.trim_start_matches("::ffff:")
    )
}

pub(super) fn describe_own(row: &ConnectionInfo) -> String {
    let name = row
        .client_properties
        .get("connection_name")
        .and_then(|name| name.as_str());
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
        let mut permissions: Vec<SetPermissions> =
            serde_json::from_value(permissions).map_err(|error| {
                super::refused(format!("the source's permissions cannot be read: {error}"))
            })?;
        permissions.retain(|set| !set.user.starts_with(SHOVEL_USER));
        let mut users: Vec<&str> = permissions.iter().map(|set| set.user.as_str()).collect();
        users.extend(record.switch.permissions.keys().map(String::as_str));
        users.sort_unstable();
        users.dedup();
        // A vhost's connections are listed up to 5 s late, and a user's at once. Versions before
        // 3.10 lack that list.
        let of_user = async |user: &&str| {
            api.call(Method::GET, &path("connections/username", &[user]), None)
                .await
        };
        let current = all(users.iter().map(of_user)).await?;
        let mut listed: BTreeMap<&str, &Value> = items(&listed)
            .iter()
            .map(|one| (text(one, "name"), one))
            .collect();
        let here = current
            .iter()
            .flatten()
            .flat_map(items)
            .filter(|one| one["vhost"] == vhost);
        let mut connections: Vec<Value> = here
            .map(|one| listed.remove(text(one, "name")).unwrap_or(one).clone())
            .collect();
        listed.retain(|_, one| {
            users
                .binary_search(&text(one, "user"))
                .ok()
                .is_none_or(|at| current[at].is_none())
        });
        connections.extend(listed.into_values().cloned());
        permissions.retain(|set| *set.user != *api.source.user);
        let queues = api
            .get(&(path("queues", &[vhost]) + "?enable_queue_totals=true"))
            .await?;
        let has_delays = items(&exchanges).iter().any(is_delayed);
        Ok(Self {
            is_cluster: has_delays && items(&api.get("nodes?columns=name").await?).len() != 1,
            permissions,
            connections,
            queues: items(&queues).to_vec(),
            exchanges,
            parameters: items(&parameters)
                .iter()
                .filter(|one| one["vhost"] == vhost)
                .cloned()
                .collect(),
            bindings: Vec::new(),
        })
    }

    /// Unlike an export, these include the bindings of the default exchange and of exclusive
    /// queues.
    pub(super) async fn with_bindings(self, api: &Api, vhost: &str) -> Result<Self, Failure> {
        Ok(Self {
            bindings: items(&api.get(&path("bindings", &[vhost])).await?).to_vec(),
            ..self
        })
    }

    /// The delayed exchanges that may have messages. A node counts only those that it holds itself.
    pub(super) fn delayed(&self) -> Vec<String> {
        let holds = |exchange: &&Value| {
            is_delayed(exchange) && (self.is_cluster || exchange["messages_delayed"] != 0)
        };
        items(&self.exchanges)
            .iter()
            .filter(holds)
            .map(|exchange| text(exchange, "name").to_owned())
            .collect()
    }

    /// The queues that can move.
    pub(crate) fn shared_queues(&self) -> impl Iterator<Item = &Value> {
        self.queues
            .iter()
            .filter(|queue| queue["exclusive"] != true)
    }

    /// The clients that are not among the connections that this cluster has `relayed`.
    pub(super) fn direct_clients(
        &self,
        source: &SourceBroker,
        relayed: &[ConnectionInfo],
    ) -> Vec<String> {
        // A new connection has no properties yet. It counts as relayed if its user has a relayed
        // one to spare.
        let mut spare = BTreeMap::<&str, i64>::new();
        for row in relayed.iter() {
            *spare.entry(&row.user).or_default() += 1;
        }
        let mut connections: Vec<&Value> = self
            .connections
            .iter()
            .filter(|one| !is_internal(one) && !may_be_own(one, source))
            .collect();
        connections.sort_by_key(|one| one["client_properties"].is_null());
        let mut direct = Vec::new();
        for one in connections {
            let (user, properties) = (text(one, "user"), &one["client_properties"]);
            let spare = spare.entry(user).or_default();
            if properties.get(RELAY_CLIENT_PROPERTY).is_some()
                || (properties.is_null() && *spare > 0)
            {
                *spare -= 1;
            } else {
                let peer = text(one, "name")
                    .split(' ')
                    .next()
                    .and_then(|peer| peer.rsplit_once(':'));
                let host = peer.unwrap_or_default().0.trim_matches(['[', ']']);
                direct.push(describe(user, host, properties["connection_name"].as_str()));
            }
        }
        direct.sort();
        direct
    }

    /// Replaces the late metrics of these queues with exact ones: `ready`, `consumers` and
    /// `is_down`. Counting a queue puts off its expiry.
    pub(super) async fn count(
        &mut self,
        probe: &mut Probe,
        is_wanted: fn(&Value) -> bool,
    ) -> Result<(), Failure> {
        let queues: Vec<_> = self
            .queues
            .iter_mut()
            .filter(|queue| queue["exclusive"] != true && is_wanted(queue))
            .collect();
        let names: Vec<&str> = queues.iter().map(|queue| text(queue, "name")).collect();
        let counts = timeout(TIMEOUT, probe.count_messages(&names))
            .await
            .map_err(|_| "no answer".to_owned())
            .and_then(|counts| counts.map_err(|error| error.to_string()));
        let failed = |reason| {
            Failure::new(
                Cause::Unavailable,
                format!("the source's queues cannot be counted: {reason}"),
            )
        };
        for (queue, count) in queues.into_iter().zip(counts.map_err(failed)?) {
            let (ready, consumers) = if let QueueProbeResult::Up { ready, consumers } = count {
                (ready, consumers)
            } else {
                (0, 0)
            };
            // A quorum queue without a leader says that it is empty.
            let is_down = count == QueueProbeResult::Down
                || ["down", "minority", "crashed", "stopped"].contains(&text(queue, "state"));
            (queue["ready"], queue["consumers"], queue["is_down"]) =
                (ready.into(), consumers.into(), is_down.into());
        }
        Ok(())
    }

    /// A survey with only the permissions, the connections and the delayed exchanges.
    pub(super) fn begin_survey(&self, source: &SourceBroker) -> SourceState {
        let mut survey = SourceState {
            permissions: self.permissions.clone(),
            delayed_exchanges: self.delayed(),
            ..SourceState::default()
        };
        for connection in self
            .connections
            .iter()
            .filter(|one| !is_internal(one) && !text(one, "user").starts_with(SHOVEL_USER))
        {
            let is_own = may_be_own(connection, source);
            if is_own {
                &mut survey.own_connections
            } else {
                &mut survey.client_connections
            }
            .push(text(connection, "name").to_owned());
        }
        survey
    }
}

/// `probe` was opened before the `listing` was made.
pub(super) async fn survey(
    broker: &Broker,
    (vhost, record): (&str, &Migration),
    listing: &mut Listing,
    (probe, copier): (&mut Probe, Option<&Copier>),
) -> Result<SourceState, Failure> {
    let (catalog, before) = (broker.view.catalog(), copier.map(Copier::progress));
    let (is_moving, has_moved) = (
        record.stage == Stage::Moving,
        record.stage.is_switch_committed(),
    );
    let copied = before
        .iter()
        .flat_map(|holding| holding.queues.keys())
        .filter_map(|name| catalog.queue(vhost, name));
    let groups: Vec<GroupId> = copied.map(|queue| queue.group).collect();
    // A queue must not expire here while its clients wait. Asking it counts as a use.
    let expiring = catalog
        .queues(vhost)
        .filter(|queue| is_moving && queue.settings.expires_ms.is_some());
    let (counted, replicas, mut bridges, _) = join4(
        listing.count(probe, |_| true),
        async {
            if is_moving && !groups.is_empty() {
                listings::replicas_of(broker, groups).await
            } else {
                BTreeMap::new()
            }
        },
        async {
            if has_moved {
                bridges::list_bridges(broker).await
            } else {
                Vec::new()
            }
        },
        join_all(
            expiring.map(|queue| ask_queue(broker.directory.clone(), queue.group, &Command::Stat)),
        ),
    )
    .await;
    counted?;
    bridges.retain(|listed| *listed.bridge.vhost == *vhost);
    let mut survey = listing.begin_survey(&record.source);
    survey.copier_progress = before
        .zip(copier)
        .map(|(before, copier)| [before, copier.progress()]);
    survey.has_starting_bridge = bridges
        .iter()
        .any(|one| one.is_shovel() && one.status.state == State::Starting);
    for queue in listing.shared_queues() {
        let name = text(queue, "name");
        let replicas = catalog
            .queue(vhost, name)
            .and_then(|here| replicas.get(&here.group));
        let surveyed = SourceQueueStatus {
            copy_request: CopyRequest {
                queue: name.to_owned(),
                ready_count: number(queue, "ready"),
                is_stream: queue["type"] == "stream",
                is_auto_delete: queue["auto_delete"] == true,
                delivery_limit: delivery_limit(queue, &record.source),
            },
            total_message_count: number(queue, "messages"),
            is_down: queue["is_down"] == true,
            consumer_count: number(queue, "consumers"),
            copied_count: replicas
                .into_iter()
                .flatten()
                .map(|replica| replica.migrated)
                .max()
                .unwrap_or_default(),
        };
        survey.queues.insert(name.to_owned(), surveyed);
    }
    for parameter in &listing.parameters {
        let (component, name) = (
            text(parameter, "component").to_owned(),
            text(parameter, "name").to_owned(),
        );
        let mut copies = bridges
            .iter()
            .filter(|one| one.bridge.component() == component && one.bridge.name == name);
        let is_replaced = parameter["value"].get("src-queue").is_some()
            || copies.all(|one| one.status.state == State::Running);
        if [SHOVEL_COMPONENT, UPSTREAM_COMPONENT].contains(&component.as_str()) {
            survey.bridges.push(SourceBridge {
                component,
                name,
                is_replaced,
            });
        }
    }
    Ok(survey)
}
