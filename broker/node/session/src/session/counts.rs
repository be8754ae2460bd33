//! The number of connections and channels for each virtual host and user, which limits are checked
//! against.
//!
//! Limits apply to the whole cluster, but each node only counts its own connections. When a
//! connection or channel with a limit is opened, it is first included in the counts of its own
//! node, then all reachable nodes are asked for theirs. If two are opened at the same time on
//! different nodes, each sees the other. So a limit is never exceeded while the nodes reach each
//! other, but both may be refused when one more would have been allowed. Connections of unreachable
//! nodes are not counted. A new limit closes no existing connections, but counts them.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_model::name::{UserName, VhostName};

/// The connection and channel counts that are checked against the limits of one vhost and one user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitUsage {
    /// Number of connections to the virtual host.
    pub vhost: u64,
    /// Number of the user's connections.
    pub user: u64,
    /// Number of the user's channels.
    pub channels: u64,
}

impl std::ops::Add for LimitUsage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            vhost: self.vhost + other.vhost,
            user: self.user + other.user,
            channels: self.channels + other.channels,
        }
    }
}

/// Asks the other nodes for their counts.
pub trait RemoteConnectionCounts: Send + Sync {
    /// The connection and channel counts of the vhost and user, summed over all other nodes that
    /// answer.
    fn fetch_usage(&self, vhost: VhostName, user: UserName) -> LocalBoxFuture<'static, LimitUsage>;
}

#[derive(Debug, Default)]
struct CountTables {
    connections_by_vhost: FxHashMap<VhostName, u64>,
    by_user: FxHashMap<UserName, UserCounts>,
}

/// What one user has open on this node.
#[derive(Clone, Copy, Debug, Default)]
struct UserCounts {
    connections: u64,
    channels: u64,
}

/// This node's connection and channel counts by vhost and user, for checking their limits.
#[derive(Default)]
pub struct ConnectionCounts {
    counts: Mutex<CountTables>,
}

impl ConnectionCounts {
    /// This node's counts for a virtual host and a user.
    pub fn limit_usage(&self, vhost: &str, user: &str) -> LimitUsage {
        let counts = self.counts.lock();
        let of_user = counts.by_user.get(user).copied().unwrap_or_default();
        LimitUsage {
            vhost: counts
                .connections_by_vhost
                .get(vhost)
                .copied()
                .unwrap_or_default(),
            user: of_user.connections,
            channels: of_user.channels,
        }
    }

    /// The number of channels on this node.
    pub fn channel_count(&self) -> u64 {
        let counts = self.counts.lock();
        counts.by_user.values().map(|user| user.channels).sum()
    }

    /// Counts a connection until the returned value is dropped.
    pub fn add_connection(
        self: &Arc<Self>,
        vhost: VhostName,
        user: UserName,
    ) -> ConnectionCountGuard {
        let mut counts = self.counts.lock();
        *counts
            .connections_by_vhost
            .entry(vhost.clone())
            .or_default() += 1;
        counts.by_user.entry(user.clone()).or_default().connections += 1;
        drop(counts);

        ConnectionCountGuard {
            node_counts: Arc::clone(self),
            vhost,
            user,
            channel_count: 0,
        }
    }
}

/// Includes a connection in the counts until it is dropped.
pub struct ConnectionCountGuard {
    node_counts: Arc<ConnectionCounts>,
    vhost: VhostName,
    user: UserName,
    channel_count: u64,
}

impl ConnectionCountGuard {
    /// This node's counts for the connection's virtual host and user.
    pub fn limit_usage(&self) -> LimitUsage {
        self.node_counts.limit_usage(&self.vhost, &self.user)
    }

    /// Updates the connection's number of channels.
    pub fn set_channel_count(&mut self, channels: usize) {
        let channels = channels as u64;
        if channels != self.channel_count {
            let mut counts = self.node_counts.counts.lock();
            if let Some(user) = counts.by_user.get_mut(&self.user) {
                user.channels = user.channels + channels - self.channel_count;
            }
            self.channel_count = channels;
        }
    }
}

impl Drop for ConnectionCountGuard {
    fn drop(&mut self) {
        self.set_channel_count(0);

        let mut counts = self.node_counts.counts.lock();
        if let Some(connections) = counts.connections_by_vhost.get_mut(&self.vhost) {
            *connections -= 1;
            if *connections == 0 {
                counts.connections_by_vhost.remove(&self.vhost);
            }
        }
        if let Some(user) = counts.by_user.get_mut(&self.user) {
            user.connections -= 1;
            if user.connections == 0 {
                counts.by_user.remove(&self.user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_connections_are_not_counted() {
        let node = Arc::new(ConnectionCounts::default());
        let mut one = node.add_connection("v".into(), "u".into());
        let two = node.add_connection("w".into(), "u".into());
        one.set_channel_count(3);
        let vhost = 1;
        let user = 2;
        let channels = 3;
        assert_eq!(
            node.limit_usage("v", "u"),
            LimitUsage {
                vhost,
                user,
                channels
            }
        );
        one.set_channel_count(1);
        drop(two);
        let user = 1;
        let channels = 1;
        assert_eq!(
            node.limit_usage("v", "u"),
            LimitUsage {
                vhost,
                user,
                channels
            }
        );
        drop(one);
        assert_eq!(node.limit_usage("v", "u"), LimitUsage::default());
        let counts = node.counts.lock();
        assert!(counts.connections_by_vhost.is_empty() && counts.by_user.is_empty());
    }
}
