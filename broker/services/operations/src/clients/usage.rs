//! Counts the connections and channels on other nodes, for the limits of users and virtual hosts.

use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use warren_api::Query;
use warren_model::name::{UserName, VhostName};
use warren_session::session::counts::{LimitUsage, RemoteConnectionCounts};

use crate::{Broker, peers};

/// Asks what counts towards the limits of this virtual host and this user on a node.
#[derive(Serialize, Deserialize)]
pub(crate) struct CountUsage {
    vhost: String,
    user: String,
}

impl Query for CountUsage {
    const NAME: &str = "count";
    type Row = LimitUsage;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<LimitUsage> {
        vec![broker.counts.limit_usage(&self.vhost, &self.user)]
    }
}

impl RemoteConnectionCounts for Broker {
    fn fetch_usage(&self, vhost: VhostName, user: UserName) -> LocalBoxFuture<'static, LimitUsage> {
        let broker = self.clone();
        let query = CountUsage {
            vhost: vhost.to_string(),
            user: user.to_string(),
        };
        Box::pin(async move {
            let mut sum = LimitUsage::default();
            for (node, rows) in peers::ask_each(&broker, &query).await {
                if node != broker.own_id() {
                    sum = rows.into_iter().fold(sum, |sum, usage| sum + usage);
                }
            }
            sum
        })
    }
}
