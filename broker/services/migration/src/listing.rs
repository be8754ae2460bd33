//! A virtual host as the source's HTTP API lists it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join4;
use serde_json::Value;
use tokio::time::timeout;
use warren_api::{Cause, Failure};
use warren_machines::metadata::SetPermissions;
use warren_machines::metadata::migration::{Migration, SourceBroker};
use warren_session::session::describe::ConnectionInfo;

pub(crate) use self::objects::{
    Binding, Connection, DELIVERY_LIMIT_DEFAULT, Exchange, Parameter, Queue,
};
use crate::probe::{Probe, QueueProbeResult};
use crate::shovel::SHOVEL_USER_PREFIX;
use crate::source::{Api, TIMEOUT, items, path, text, try_all};

mod objects;

/// What a stored message takes besides its body, with usual properties.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;
/// The states of a queue that does not serve its clients.
const DOWN_STATES: [&str; 4] = ["down", "minority", "crashed", "stopped"];

#[derive(Default)]
pub(crate) struct Listing {
    /// Those of the migration's administrator and of its shovels are left out.
    pub(crate) permissions: Vec<SetPermissions>,
    pub(crate) connections: Vec<Connection>,
    pub(crate) queues: Vec<Queue>,
    pub(crate) exchanges: Vec<Exchange>,
    /// Whether the source has other nodes than the one that has answered. It is only looked up if
    /// the source has delayed exchanges.
    pub(crate) is_cluster: bool,
    pub(crate) parameters: Vec<Parameter>,
    /// Empty until [`Listing::complete`] adds them. Unlike those of an export, they include the
    /// bindings of the default exchange and of exclusive queues.
    pub(crate) bindings: Vec<Binding>,
}

impl Listing {
    pub(crate) async fn fetch(api: &Api, vhost: &str, record: &Migration) -> Result<Self, Failure> {
        api.check_identity().await?;
        let (permissions, connections, exchanges, parameters) = try_join4(
            api.get(&path("vhosts", &[vhost, "permissions"])),
            api.get(&path("vhosts", &[vhost, "connections"])),
            api.get(&path("exchanges", &[vhost])),
            api.get("parameters"),
        )
        .await?;

        let mut permissions: Vec<SetPermissions> =
            serde_json::from_value(permissions).map_err(|error| {
                Failure::invalid(format!("the source's permissions cannot be read: {error}"))
            })?;
        permissions.retain(|permission| !permission.user.starts_with(SHOVEL_USER_PREFIX));

        // The users whom the switch has locked out may still have connections.
        let mut users = BTreeSet::new();
        users.extend(
            permissions
                .iter()
                .map(|permission| permission.user.as_str()),
        );
        users.extend(record.switch.permissions.keys().map(String::as_str));
        let connections = current_connections(api, vhost, &users, items(&connections)).await?;
        permissions.retain(|permission| *permission.user != *api.source.user);

        let queues_path = path("queues", &[vhost]) + "?enable_queue_totals=true";
        let queues = api.get(&queues_path).await?;

        let exchanges: Vec<Exchange> = items(&exchanges).iter().map(Exchange::read).collect();
        let is_cluster = exchanges.iter().any(Exchange::is_delayed)
            && items(&api.get("nodes?columns=name").await?).len() != 1;

        let parameters = items(&parameters)
            .iter()
            .filter(|entry| text(entry, "vhost") == vhost)
            .map(Parameter::read);
        Ok(Self {
            permissions,
            connections,
            queues: items(&queues).iter().map(Queue::read).collect(),
            exchanges,
            is_cluster,
            parameters: parameters.collect(),
            bindings: Vec::new(),
        })
    }

    /// Adds the bindings, and counts the queues as far as that changes nothing at the source.
    pub(crate) async fn complete(&mut self, api: &Api, vhost: &str) -> Result<(), Failure> {
        let bindings = api.get(&path("bindings", &[vhost])).await?;
        self.bindings = items(&bindings).iter().map(Binding::read).collect();

        let mut probe = api.open(vhost).await?;
        self.count(&mut probe, |queue| !queue.has_setting("expires"))
            .await?;
        // A source that is slow to close the connection is no failure.
        let _ = timeout(TIMEOUT, probe.close()).await;
        Ok(())
    }

    /// Replaces the late statistics of the wanted queues with exact numbers. Counting a queue puts
    /// off its expiry.
    pub(crate) async fn count(
        &mut self,
        probe: &mut Probe,
        is_wanted: fn(&Queue) -> bool,
    ) -> Result<(), Failure> {
        let queues: Vec<&mut Queue> = self
            .queues
            .iter_mut()
            .filter(|queue| !queue.is_exclusive && is_wanted(queue))
            .collect();
        let names: Vec<&str> = queues.iter().map(|queue| queue.name.as_str()).collect();

        let failure = |reason: &str| {
            let text = format!("the source's queues cannot be counted: {reason}");
            Failure::new(Cause::Unavailable, text)
        };
        let results = match timeout(TIMEOUT, probe.count_messages(&names)).await {
            Ok(Ok(results)) => results,
            Ok(Err(error)) => return Err(failure(&error.to_string())),
            Err(_elapsed) => return Err(failure("no answer")),
        };

        for (queue, result) in queues.into_iter().zip(results) {
            if let QueueProbeResult::Up { ready, consumers } = result {
                queue.ready = Some(ready);
                queue.consumers = consumers;
            } else {
                queue.ready = Some(0);
                queue.consumers = 0;
            }
            // A quorum queue without a leader says that it is empty, so its state counts too.
            queue.is_down =
                result == QueueProbeResult::Down || DOWN_STATES.contains(&queue.state.as_str());
        }
        Ok(())
    }

    /// The queues that can move, which are those that are not exclusive.
    pub(crate) fn shared_queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.iter().filter(|queue| !queue.is_exclusive)
    }

    /// The disk space that the messages take on each of their replicas.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.shared_queues()
            .map(|queue| queue.message_bytes + MESSAGE_OVERHEAD_BYTES * queue.message_count())
            .sum()
    }

    /// The names of the exchanges that may have delayed messages. A node counts only those that it
    /// holds itself.
    pub(crate) fn exchanges_with_delayed_messages(&self) -> Vec<String> {
        self.exchanges
            .iter()
            .filter(|exchange| exchange.is_delayed())
            .filter(|exchange| self.is_cluster || exchange.delayed_messages != Some(0))
            .map(|exchange| exchange.name.clone())
            .collect()
    }

    /// Describes the clients that are not among the connections that this cluster has `relayed`.
    pub(crate) fn direct_clients(
        &self,
        source: &SourceBroker,
        relayed: &[ConnectionInfo],
    ) -> Vec<String> {
        // For each user, the relayed connections that have not been found at the source yet.
        let mut unmatched = BTreeMap::<&str, i64>::new();
        for connection in relayed {
            *unmatched.entry(&connection.user).or_default() += 1;
        }

        // A new connection has no properties yet. It counts as relayed if its user has a relayed
        // one left over, so the new ones come last.
        let mut connections: Vec<&Connection> = self
            .connections
            .iter()
            .filter(|connection| !connection.is_internal() && !connection.may_be_own(source))
            .collect();
        connections.sort_by_key(|connection| connection.is_new());

        let mut direct = Vec::new();
        for connection in connections {
            let unmatched = unmatched.entry(&connection.user).or_default();
            if connection.is_marked_as_relayed() || (connection.is_new() && *unmatched > 0) {
                *unmatched -= 1;
            } else {
                direct.push(describe_client(
                    &connection.user,
                    connection.peer_host(),
                    connection.client_provided_name(),
                ));
            }
        }
        direct.sort();
        direct
    }
}

/// The connections of a virtual host. The source's own list of them, `listed`, has all details but
/// is up to 5 s late. The list of a user's connections is up to date, but versions before 3.10 lack
/// it.
async fn current_connections(
    api: &Api,
    vhost: &str,
    users: &BTreeSet<&str>,
    listed: &[Value],
) -> Result<Vec<Connection>, Failure> {
    let list_of = async |user: &&str| api.find(&path("connections/username", &[user])).await;
    let lists = try_all(users.iter().map(list_of)).await?;

    let mut listed: BTreeMap<&str, &Value> = listed
        .iter()
        .map(|entry| (text(entry, "name"), entry))
        .collect();
    let mut connections = Vec::new();
    let mut users_with_list = BTreeSet::new();
    for (user, list) in users.iter().zip(&lists) {
        let Some(list) = list else {
            continue;
        };
        users_with_list.insert(*user);
        for entry in items(list) {
            if text(entry, "vhost") == vhost {
                let detailed = listed.remove(text(entry, "name"));
                connections.push(Connection::read(detailed.unwrap_or(entry)));
            }
        }
    }

    // A listed connection that is missing from its user's list has closed.
    for entry in listed.into_values() {
        if !users_with_list.contains(text(entry, "user")) {
            connections.push(Connection::read(entry));
        }
    }
    Ok(connections)
}

/// Describes a client of this cluster as [`Listing::direct_clients`] does one of the source.
pub(crate) fn describe_own_client(connection: &ConnectionInfo) -> String {
    let name = connection.client_properties.get("connection_name");
    let name = name.and_then(|name| name.as_str());
    describe_client(&connection.user, &connection.peer.ip().to_string(), name)
}

/// Describes a client in words that stay the same when it connects again, to either broker.
fn describe_client(user: &str, host: &str, connection_name: Option<&str>) -> String {
    let host = host.trim_start_matches("::ffff:");
    match connection_name {
        Some(name) => format!("user '{user}' at {host} ({name:.100})"),
        None => format!("user '{user}' at {host}"),
    }
}
