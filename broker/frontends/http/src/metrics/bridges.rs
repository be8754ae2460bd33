//! The metrics of the shovels and federation links that this node runs.

use warren_bridge::definition::{Bridge, BridgeKind};
use warren_operations::bridges::federation::FederationLinkState;
use warren_operations::bridges::shovels::ShovelState;
use warren_operations::bridges::{Listed, list_own_bridges};

use super::Scrape;
use super::families::{BRIDGE_AGES, BRIDGES};
use super::text::labels;

impl Scrape<'_> {
    pub(super) async fn write_bridges(&mut self) {
        let own = list_own_bridges(&self.node.broker);
        let (shovels, links): (Vec<&Listed>, Vec<&Listed>) =
            own.iter().partition(|listed| listed.is_shovel());
        let shovel_states = ShovelState::ALL.map(ShovelState::name);
        let link_states = FederationLinkState::ALL.map(FederationLinkState::name);
        self.write_counts_by_state("shovel_dynamic", &shovel_states, &shovels);
        self.write_counts_by_state("federation_links", &link_states, &links);

        let mut statuses = Vec::new();
        for Listed { bridge, status, .. } in own {
            if !self.wanted.per_object || self.wanted.has_vhost(&bridge.vhost) {
                statuses.push((bridge_labels(&bridge), status));
            }
        }
        self.write_each_or_combined(BRIDGES, &statuses, u64::saturating_add)
            .await;
        self.write_each_or_combined(BRIDGE_AGES, &statuses, u64::max)
            .await;
    }

    fn write_counts_by_state(&mut self, metric: &str, states: &[&str], bridges: &[&Listed]) {
        let help = "How many of them the node runs, by their state";
        self.text.metric(metric, help);
        for state in states {
            let count = bridges
                .iter()
                .filter(|listed| listed.state() == *state)
                .count();
            self.text
                .series(&labels(&[("status", state)]), count as u64);
        }
    }
}

fn bridge_labels(bridge: &Bridge) -> String {
    match &bridge.kind {
        BridgeKind::Shovel(_) => labels(&[("vhost", &bridge.vhost), ("shovel", &bridge.name)]),
        BridgeKind::Link(link) => labels(&[
            ("vhost", &bridge.vhost),
            ("upstream", &bridge.name),
            ("federated", &link.local_name),
            ("id", &bridge.short_id()),
        ]),
    }
}
