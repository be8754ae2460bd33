//! The replicas and leaders of queues, the maintenance of nodes, feature flags, and migrations.

use warren_migration::ListMigrations;
use warren_operations::cluster::flags::{EnableFeatureFlag, ListFeatureFlags};
use warren_operations::cluster::leaders::{StartRebalance, TransferLeadership};
use warren_operations::cluster::maintenance::{DrainNode, ReviveNode};
use warren_operations::cluster::members::{
    AddReplica, AddReplicasOnNode, DeleteReplica, DeleteReplicasOnNode,
};
use warren_operations::cluster::node_loss::PredictNodeLoss;
use warren_operations::cluster::redundancy::RedundancyStatus;
use warren_operations::cluster::status::DescribeQueueReplicas;

use crate::route::Routes;

#[rustfmt::skip]
pub(super) fn add(routes: &mut Routes) {
    routes.get::<ListFeatureFlags>("/feature-flags");
    routes.put::<EnableFeatureFlag>("/feature-flags/{flag}/enable");

    routes.get::<DescribeQueueReplicas>("/queues/quorum/{vhost}/{queue}/status").all_rows();
    routes.post::<AddReplica>("/queues/quorum/{vhost}/{queue}/replicas/add");
    routes.delete::<DeleteReplica>("/queues/quorum/{vhost}/{queue}/replicas/delete").body(&["node"]);
    routes.post::<AddReplicasOnNode>("/queues/quorum/replicas/on/{node}/grow");
    routes.delete::<DeleteReplicasOnNode>("/queues/quorum/replicas/on/{node}/shrink");

    routes.put::<TransferLeadership>("/warren/queues/{vhost}/{queue}/leader");
    routes.post::<StartRebalance>("/rebalance/queues");

    routes.get::<RedundancyStatus>("/warren/redundancy");
    routes.get::<PredictNodeLoss>("/warren/nodes/{node}/loss");
    routes.put::<DrainNode>("/warren/nodes/{node}/drain");
    routes.delete::<ReviveNode>("/warren/nodes/{node}/drain");

    routes.get::<ListMigrations>("/warren/migrations").all_rows().heavy();
}
