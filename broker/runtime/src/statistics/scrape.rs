//! This node's raw counters, for Prometheus, which computes rates and cluster totals itself.

use std::sync::Arc;

use warren_core::metadata::Queue;
use warren_core::name::VhostName;

use super::Statistics;
use super::figures::{ChannelGauges, Churn, DeadLettered, Tally, Traffic};
use super::items::Items;
use super::queues::QueueReport;
use super::rows::QUEUES_PER_LOCK;
use super::session::Sizes;

/// This node's counters since it started, and its current gauges.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub tally: Tally,
    pub sizes: Sizes,
    pub traffic: Traffic,
    pub churn: Churn,
    pub connections: u64,
    pub channels: u64,
    /// Bytes waiting to be written to the sockets of all open connections.
    pub send_pend: u64,
    pub gauges: ChannelGauges,
    /// The sum over the queues that this node leads.
    pub queues: QueueReport,
    /// Dead-letter counts, indexed by queue type and dead-letter strategy: none, at most once, at least once.
    pub dead_lettered: [[DeadLettered; 3]; 3],
}

/// A connection of this node.
#[derive(Clone, Debug)]
pub struct ConnectionState {
    /// The session id.
    pub session: u64,
    pub traffic: Traffic,
    /// Bytes waiting to be written to the socket.
    pub send_pend: u64,
    /// The number and gauges of each channel.
    pub channels: Vec<(u16, ChannelGauges)>,
}

impl Statistics {
    /// This node's totals. Costs the same however many queues and connections there are.
    pub fn totals(&self) -> Totals {
        let clients = self.clients();
        let (all, mut sizes) = (&clients.all, Sizes::default());
        clients.protocols.values().for_each(|of| sizes.add(&of.sizes));
        let totals = Totals {
            tally: all.tally,
            sizes,
            traffic: all.traffic.now,
            churn: all.churn.now,
            connections: all.connections,
            channels: all.channels,
            send_pend: all.send_pend,
            gauges: all.gauges,
            ..Totals::default()
        };
        drop(clients);
        let queues = self.queues();
        Totals {
            queues: QueueReport {
                messages: queues.messages,
                lengths: queues.lengths.now,
                gauges: queues.gauges,
                disk: queues.disk,
                ..QueueReport::default()
            },
            dead_lettered: queues.dead_lettered,
            ..totals
        }
    }

    /// The queues that this node leads, each with its latest report.
    pub fn queue_reports(&self) -> Vec<(Arc<Queue>, QueueReport)> {
        let groups: Vec<_> = self.queues().queues.keys().copied().collect();
        let mut reports = Vec::with_capacity(groups.len());
        // Release the lock between chunks, so that reporting queues are not blocked for the whole scan.
        for some in groups.chunks(QUEUES_PER_LOCK) {
            let queues = self.queues();
            let states = some.iter().filter_map(|group| queues.queues.get(group));
            reports.extend(states.map(|state| (state.queue.clone(), state.last)));
        }
        reports
    }

    /// The session id, number, vhost and itemized counts of each open channel.
    pub fn channel_items(&self) -> Vec<(u64, u16, VhostName, Items)> {
        let mut all = Vec::new();
        for (session, connection) in &self.clients().connections {
            for (number, channel) in &connection.channels {
                all.push((*session, *number, connection.vhost.clone(), channel.items.clone()));
            }
        }
        all
    }

    /// The publishes of this node's clients in each vhost, by exchange and queue.
    pub fn routes(&self) -> Vec<(VhostName, Items)> {
        let clients = self.clients();
        let vhosts = clients.vhosts.iter();
        vhosts.map(|(name, vhost)| (name.clone(), vhost.routes.clone())).collect()
    }

    /// The connections of this node that have logged in.
    pub fn connection_states(&self) -> Vec<ConnectionState> {
        let clients = self.clients();
        let open = clients.connections.iter().filter(|(_, state)| !state.vhost.is_empty());
        let state = |(session, state): (&u64, &super::clients::Connection)| {
            let channels = state.channels.iter();
            ConnectionState {
                session: *session,
                traffic: state.traffic.now,
                send_pend: state.send_pend,
                channels: channels.map(|(number, channel)| (*number, channel.gauges)).collect(),
            }
        };
        open.map(state).collect()
    }
}
