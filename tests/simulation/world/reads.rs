//! Stands in for the reader threads. Time passes before and after each read, so the log can change
//! on either side of it.

use warren_cluster::log::reader::{ReadListener as _, ReadRequest};
use warren_cluster::{GroupId, NodeId};
use warren_replicas::node::CompletionForwarder;

use super::{Event, World};
use crate::mutation::Mutation;

impl World {
    pub(super) fn schedule_reads(&mut self, id: NodeId) {
        let Some(process) = &self.nodes[&id].process else {
            return;
        };
        let number = process.number;
        for read in process.disk.take_reads() {
            let delay = self.half_read_us(id);
            self.after(delay, Event::Read(id, number, read));
        }
    }

    pub(super) fn perform_read(&mut self, id: NodeId, process: u64, read: &ReadRequest) {
        self.summary.disk_reads += 1;
        read.perform(&*self.nodes[&id].store, || self.pace.below(16) > 0);
        if self.mutation != Some(Mutation::LosesReads) || self.pace.below(16) > 0 {
            let delay = self.half_read_us(id);
            self.after(delay, Event::Fetched(id, process, read.group));
        }
    }

    pub(super) fn report_read(&mut self, id: NodeId, group: GroupId) {
        if let Some(process) = &self.nodes[&id].process {
            CompletionForwarder::new(process.inbox.directory.clone()).on_read_finished(group);
        }
        self.after_step(id, Ok(()));
    }

    fn half_read_us(&mut self, id: NodeId) -> u64 {
        let is_slow = self.nodes[&id].slow_until_us > self.now_us;
        let (low, high) = if is_slow {
            (20_000, 400_000)
        } else {
            self.options.disk_us
        };
        self.pace.from(low, high) / 2
    }
}
