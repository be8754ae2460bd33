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
pub trait OtherNodes: Send + Sync {
    /// The connection and channel counts of the vhost and user, summed over all other nodes that
    /// answer.
    fn count(&self, vhost: VhostName, user: UserName) -> LocalBoxFuture<'static, LimitUsage>;
}

#[derive(Debug, Default)]
struct Counts {
    vhosts: FxHashMap<VhostName, u64>,
    users: FxHashMap<UserName, UserCounts>,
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
    counts: Mutex<Counts>,
}

impl ConnectionCounts {
    /// This node's counts for a virtual host and a user.
    pub fn count(&self, vhost: &str, user: &str) -> LimitUsage {
        let counts = self.counts.lock();
        let of_user = counts.users.get(user).copied().unwrap_or_default();
        LimitUsage {
            vhost: counts.vhosts.get(vhost).copied().unwrap_or_default(),
            user: of_user.connections,
            channels: of_user.channels,
        }
    }

    /// The number of channels on this node.
    pub fn channels(&self) -> u64 {
        let counts = self.counts.lock();
        counts.users.values().map(|user| user.channels).sum()
    }

    /// Counts a connection until the returned value is dropped.
    pub fn add(self: &Arc<Self>, vhost: VhostName, user: UserName) -> CountedConnection {
        let mut counts = self.counts.lock();
        *counts.vhosts.entry(vhost.clone()).or_default() += 1;
        counts.users.entry(user.clone()).or_default().connections += 1;
        drop(counts);

        CountedConnection {
            node: Arc::clone(self),
            vhost,
            user,
            channels: 0,
        }
    }
}

/// Includes a connection in the counts until it is dropped.
pub struct CountedConnection {
    node: Arc<ConnectionCounts>,
    vhost: VhostName,
    user: UserName,
    channels: u64,
}

impl CountedConnection {
    /// This node's counts for the connection's virtual host and user.
    pub fn count(&self) -> LimitUsage {
        self.node.count(&self.vhost, &self.user)
    }

    /// Updates the connection's number of channels.
    pub fn set_channels(&mut self, channels: usize) {
        let channels = channels as u64;
        if channels != self.channels {
            let mut counts = self.node.counts.lock();
            if let Some(user) = counts.users.get_mut(&self.user) {
                user.channels = user.channels + channels - self.channels;
            }
            self.channels = channels;
        }
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.set_channels(0);

        let mut counts = self.node.counts.lock();
        if let Some(connections) = counts.vhosts.get_mut(&self.vhost) {
            *connections -= 1;
            if *connections == 0 {
                counts.vhosts.remove(&self.vhost);
            }
        }
        if let Some(user) = counts.users.get_mut(&self.user) {
            user.connections -= 1;
            if user.connections == 0 {
                counts.users.remove(&self.user);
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
        let mut one = node.add("v".into(), "u".into());
        let two = node.add("w".into(), "u".into());
        one.set_channels(3);
        let vhost = 1;
        let user = 2;
        let channels = 3;
        assert_eq!(
            node.count("v", "u"),
            LimitUsage {
                vhost,
                user,
                channels
            }
        );
        one.set_channels(1);
        drop(two);
        let user = 1;
        let channels = 1;
        assert_eq!(
            node.count("v", "u"),
            LimitUsage {
                vhost,
                user,
                channels
            }
        );
        drop(one);
        assert_eq!(node.count("v", "u"), LimitUsage::default());
        let counts = node.counts.lock();
        assert!(counts.vhosts.is_empty() && counts.users.is_empty());
    }
}
