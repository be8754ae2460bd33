//! Serves clients once the node is a member of its cluster: opens the client ports, and closes them while an operator
//! drains the node.

use std::sync::Arc;
use std::time::Duration;

use actix::Arbiter;
use anyhow::Context as _;
use tokio::sync::Semaphore;
use warren_admin::actions;
use warren_cluster::admission::Admission;
use warren_config::Config;
use warren_proto::node;
use warren_proto::node::node_message::Kind;
use warren_runtime::alarms::{ActiveAlarms, Alarms, Changes, Watch};
use warren_runtime::budget::{Budget, NodeMemory};
use warren_runtime::connection::registry::Registry;
use warren_runtime::directory::Directory;
use warren_runtime::files::Sockets;
use warren_runtime::listener::{InternalSessions, Listener, Service};
use warren_runtime::reset;
use warren_runtime::session::limits::{BUFFER_BYTES_MAX, unauthenticated_max};
use warren_runtime::session::{Limits, Neighbours, Offer, host};
use warren_runtime::stage::{self, Stage};

use super::node::Shared;
use super::{Certificates, ShutdownSignal};
use crate::process::test_switch;
use crate::startup;

/// The protocols of the AMQP ports.
const AMQP: &[Offer] = &[warren_amqp091::OFFER, warren_amqp10::OFFER];
/// How long connections may take to end when the node stops or drains.
const SHUTDOWN: Duration = Duration::from_secs(5);

/// A node that has joined its cluster: this incarnation is marked as alive in the metadata.
pub(super) struct Member {
    shared: Shared,
}

impl Member {
    pub(super) fn new(shared: Shared) -> Self {
        Self { shared }
    }

    /// Serves clients until a signal or an operator stops the node. Returns the [`Stage`] in which the process
    /// restarts, if it does.
    pub(super) async fn serve(
        mut self,
        config: &Config,
        certificates: &Certificates,
        actions_rx: actions::Receiver,
        shutdown: &mut ShutdownSignal,
    ) -> anyhow::Result<Option<Stage>> {
        let service = self.service(config);
        let Shared { admin, alarms, directory, drains, .. } = &mut self.shared;
        // Management has its own thread, so that it does not slow down queues and connections.
        let management = Arbiter::new();
        // The HTTP API starts once, after the first listeners, and keeps running while the node is drained.
        let mut actions_rx = Some(actions_rx);
        loop {
            let plain = config.amqp.listen.iter().map(|address| (address, None));
            let secured = config.tls.listen.iter();
            let secured = secured.map(|address| (address, certificates.clients.clone()));
            let mut listeners = Vec::new();
            for (address, tls) in plain.chain(secured) {
                let listener = Listener::start(address.resolve()?, AMQP, tls, service.clone())
                    .with_context(|| format!("cannot listen for clients on {address}"))?;
                listeners.push(listener);
            }
            admin.set_amqp_listeners(&listeners);
            if let Some(actions_rx) = actions_rx.take() {
                let tls = [certificates.management.as_ref(), certificates.prometheus.as_ref()];
                warren_management::start(
                    config,
                    tls,
                    admin,
                    actions_rx,
                    InternalSessions::new(&service),
                    &management.handle(),
                )?;
                admin.bridges().start(
                    Arc::clone(&service.shared),
                    config.shovel.predeclared,
                    config.bridge.tls.clone(),
                );
                admin.start_migrations(&management.handle());
                startup::complete(config);
            }
            let watch = actix::spawn(report_alarms(alarms.clone(), directory.clone(), service.connections.clone()));
            stage::settle();
            reset::mark_joined(&config.node.data_dir);
            tracing::info!(node = config.node.name, "ready");
            let order = tokio::select! {
                drained = drains.wait_for(|drains| *drains) => drained.is_err().then_some(None),
                order = shutdown.next() => Some(order?),
            };
            admin.set_amqp_listeners(&[]);
            let is_drained = order.is_none();
            tracing::info!(drains = is_drained, "no longer serving clients");
            for listener in listeners {
                listener.stop().await;
            }
            service.connections.close_all(is_drained, SHUTDOWN).await;
            let order = match order {
                Some(next) => Some(next),
                None => tokio::select! {
                    revived = drains.wait_for(|drains| !*drains) => revived.is_err().then_some(None),
                    order = shutdown.next() => Some(order?),
                },
            };
            watch.abort();
            if let Some(next) = order {
                admin.bridges().stop(SHUTDOWN).await;
                if is_drained {
                    service.connections.close_all(false, SHUTDOWN).await;
                }
                return Ok(next);
            }
        }
    }

    fn service(&self, config: &Config) -> Service {
        let shared = &self.shared;
        let messages_of_largest_size = |count| {
            let bytes = config.amqp.message_size_max.saturating_mul(count);
            usize::try_from(bytes).unwrap_or(usize::MAX)
        };
        let client_max = config.limits.client_bytes_max();
        let limits = Limits {
            channel_max: config.amqp.channel_max,
            frame_max: config.amqp.frame_max,
            heartbeat_s: config.amqp.heartbeat_s,
            channels_max: config.amqp.channels_max,
            consumers_max: config.amqp.consumers_max,
            sessions_max: config.amqp.sessions_max,
            links_max: config.amqp.links_max,
            address_v1: config.amqp.address_v1,
            default_queue_type: config.amqp.default_queue_type,
            queue_rules: config.queues.clone(),
            default_prefetch: config.amqp.default_prefetch,
            global_prefetch: config.amqp.global_prefetch,
            transaction_messages_max: config.amqp.transaction_messages_max,
            interceptors: config.interceptors,
            wall_ms: warren_runtime::clock::now_ms,
            keepalive: config.amqp.keepalive,
            queues_max: config.cluster.queues_max,
            exchanges_max: config.cluster.exchanges_max,
            message_size_max: config.amqp.message_size_max,
            handshake_timeout_ms: config.amqp.handshake_timeout_ms,
            consumer_timeout_ms: shared.admin.consumer_timeout_ms(),
            publish_timeout_ms: config.amqp.publish_timeout_ms,
            unapplied_bytes_max: usize::try_from(config.limits.unapplied_bytes_max).unwrap_or(usize::MAX),
            // Room for several messages of the maximum size, because multi-threaded clients may interleave their
            // frames.
            unfinished_bytes_max: messages_of_largest_size(3),
            buffers: NodeMemory::of(Budget::Input, client_max.min(BUFFER_BYTES_MAX).max(messages_of_largest_size(4))),
            in_flight: NodeMemory::of(Budget::InFlight, (client_max / 4).clamp(BUFFER_BYTES_MAX / 8, BUFFER_BYTES_MAX)),
            unread: NodeMemory::of(Budget::Output, client_max.max(messages_of_largest_size(4))),
            declared: NodeMemory::of(Budget::Channels, client_max),
            topology_bytes_max: client_max,
            group_size: config.cluster.group_size,
            leader_locator: config.cluster.queue_leader_locator,
            members: shared.founders.clone(),
            default_vhost: config.users.default_vhost.clone(),
            loopback_users: config.users.loopback_users.clone(),
            mechanisms: config.amqp.auth_mechanisms.clone(),
            anonymous: config.users.anonymous(),
            passwords: shared.admin.passwords(),
            tls_handshake_timeout_ms: config.tls.handshake_timeout_ms,
            cert_name: config.tls.cert_name,
            cluster_name: config.cluster.shown_name(),
            node_name: config.node.name.clone(),
            traces: shared.admin.traces(),
            panics_on: test_switch("WARREN_TEST_PANICS_ON"),
            ..Limits::default()
        };
        let sockets = Sockets::of_process();
        let connections_max = config.amqp.connections_max.min(sockets.amqp);
        if connections_max < config.amqp.connections_max {
            tracing::warn!(
                connections_max,
                "the limit for open files allows fewer connections than amqp.connections_max"
            );
        }
        Service {
            expects_proxy: config.amqp.proxy_protocol,
            connections_max,
            admission: Admission::new(unauthenticated_max(connections_max)),
            lingering: Arc::new(Semaphore::new(sockets.lingering)),
            connections: shared.admin.registry(),
            relay: Arc::new(shared.admin.relays()),
            shared: Arc::new(host::Shared {
                directory: shared.directory.clone(),
                metadata: shared.metadata.clone(),
                limits: Arc::new(limits),
                alarms: shared.alarms.clone(),
                neighbours: Neighbours {
                    counts: shared.counts.clone(),
                    replies: Arc::clone(shared.directory.replies()),
                    publish_counts: Arc::default(),
                },
                other_nodes: Arc::new(shared.admin.clone()),
                threads: shared.threads.clone().into(),
            }),
        }
    }
}

/// Sends this node's alarms to the other nodes, and the cluster's alarms to this node's connections.
async fn report_alarms(alarms: Arc<Alarms>, directory: Arc<Directory>, clients: Registry) {
    let mut watch = Watch::new(alarms);
    loop {
        let Changes { own, cluster } = watch.next().await;
        if let Some(ActiveAlarms { memory, disk }) = own {
            for peer in directory.peers() {
                directory.tell(peer, Kind::Alarms(node::Alarms { memory, disk }));
            }
        }
        if let Some(active) = cluster {
            clients.set_alarms(active);
        }
    }
}
