//! How a node with an empty disk joins the cluster.

use warren_cluster::NodeId;

use super::World;

impl World {
    /// Requests that a node with an empty disk join the cluster. Returns whether it was admitted.
    pub(super) fn may_begin(&mut self, id: NodeId, data_dir_id: u64) -> bool {
        let asked = self.members.clone();
        let asked = *self.faults.pick(&asked);
        let Some(process) = self
            .nodes
            .get(&asked)
            .and_then(|node| node.process.as_ref())
        else {
            return false;
        };
        if process.catalog().is_data_dir_banned(id, data_dir_id) {
            // Data directory ids come from the clock. This node's clock is behind, so its new id is
            // among those that the cluster refuses since the node was forgotten. The operator
            // advances the clock and resets the data directory.
            if let Some(node) = self.nodes.get_mut(&id) {
                node.data_dir_id = 0;
                node.skew_ms += 5_000;
            }
            return false;
        }
        // A corrupt disk will be lost, and two voters do not survive that while they promote a
        // third: see `is_spread`.
        let is_third = self.members.len() == 2 && !self.members.contains(&id);
        if is_third
            && self
                .members
                .iter()
                .any(|member| self.nodes[member].store.memory().is_corrupt())
        {
            return false;
        }
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        let latest = processes.map(|process| process.applied().0).max();
        if !process.is_needed(id)
            && (!process.is_up_to_date() || Some(process.applied().0) < latest)
        {
            // A real member replies only after applying the join, so a member whose metadata lag
            // must not reply yet.
            return false;
        }
        match process.has_joined(id, data_dir_id) {
            Some(joined) => {
                self.say(|| format!("node {id} has joined, says node {asked}"));
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.joined = Some(joined);
                    node.may_be_expelled = self.options.forgets;
                }
                if !self.members.contains(&id) {
                    self.members.push(id);
                }
                true
            }
            None => {
                process.ask_to_join(id, data_dir_id);
                self.after_step(asked, Ok(()));
                false
            }
        }
    }
}
