//! Serves clients once the node is a member of its cluster: opens the client ports, and closes them
//! while an operator drains the node.

use std::sync::Arc;
use std::time::Duration;

use actix::Arbiter;
use anyhow::Context as _;
use tokio::sync::{Semaphore, watch};
use warren_admin::listeners::Suspension;
use warren_admin::{Admin, actions};
use warren_cluster::admission::Admission;
use warren_config::Config;
use warren_config::listeners::{Serves, WebSocket};
use warren_directory::alarms::{ActiveAlarms, Alarms, Changes, Watch};
use warren_directory::budget::{Budget, NodeMemory};
use warren_directory::directory::Directory;
use warren_directory::files::Sockets;
use warren_directory::reset;
use warren_directory::stage::{self, Stage};
use warren_net::connection::registry::Registry;
use warren_net::connection::{Port, Quota, Service, tls, websocket};
use warren_net::listener::{InternalSessions, Listener};
use warren_proto::node;
use warren_proto::node::node_message::Kind;
use warren_protocol::Ports;
use warren_replicas::replicas::metadata::CutOff;
use warren_session::session::limits::{BUFFER_BYTES_MAX, unauthenticated_max};
use warren_session::session::{Limits, Neighbours, Offer, host};

use super::node::Node;
use super::{Certificates, ShutdownSignal};
use crate::process::test_switch;
use crate::{protocols, startup};

/// Unless its limit is set, another protocol leaves so many sockets to AMQP, or a quarter of all if
/// that is less.
const KEPT_FOR_AMQP: usize = 512;
/// How long connections may take to end when the node stops or drains.
const SHUTDOWN: Duration = Duration::from_secs(5);

impl Node {
    /// Serves clients until a signal or an operator stops the node. Returns the [`Stage`] in which
    /// the process restarts, if it does.
    pub(super) async fn serve(
        &self,
        config: &Config,
        certificates: &Certificates,
        actions_rx: actions::Receiver,
        shutdown: &mut ShutdownSignal,
    ) -> anyhow::Result<Option<Stage>> {
        let service = self.service(config);
        let services = own_services(config, &service);
        let Self {
            admin,
            alarms,
            directory,
            ..
        } = self;
        let mut drains = self.drains.clone();
        // Management has its own thread, so that it does not slow down queues and connections.
        let management = Arbiter::new();
        // The HTTP API starts once, after the first listeners, and keeps running while the node is
        // drained.
        let mut actions_rx = Some(actions_rx);
        loop {
            listen_for_clients(certificates, &services, admin)?;
            admin.mark_started();
            if let Some(actions_rx) = actions_rx.take() {
                let listeners = &certificates.listeners;
                let sessions = InternalSessions::new(&service);
                warren_management::start(
                    config,
                    listeners,
                    admin,
                    actions_rx,
                    sessions,
                    &management.handle(),
                )?;
                admin.bridges().start(
                    Arc::clone(&service.shared),
                    config.shovel.predeclared,
                    config.bridge.tls.clone(),
                );
                admin.start_migrations(&management.handle(), Arc::clone(&service.shared));
                let publisher = admin.clone();
                let shared = Arc::clone(&service.shared);
                let protocol = config.events.protocol;
                management.spawn_fn(move || {
                    drop(actix::spawn(publisher.publish_events(shared, protocol)))
                });
                startup::complete(config);
            }
            let watch = actix::spawn(report_alarms(
                alarms.clone(),
                directory.clone(),
                service.connections.clone(),
            ));
            let isolation = actix::spawn(follow_isolation(self.cut_off.clone(), admin.clone()));
            stage::mark_serving();
            reset::mark_joined(&config.node.data_dir);
            tracing::info!(node = config.node.name, "ready");
            let order = tokio::select! {
                drained = drains.wait_for(|drains| *drains) => drained.is_err().then_some(None),
                order = shutdown.wait() => Some(order?),
            };
            let is_drained = order.is_none();
            tracing::info!(drains = is_drained, "no longer serving clients");
            isolation.abort();
            admin.listeners().stop_for_clients().await;
            service.connections.close_all(is_drained, SHUTDOWN).await;
            let order = match order {
                Some(next) => Some(next),
                None => tokio::select! {
                    revived = drains.wait_for(|drains| !*drains) => revived.is_err().then_some(None),
                    order = shutdown.wait() => Some(order?),
                },
            };
            watch.abort();
            if let Some(next) = order {
                admin.bridges().stop(SHUTDOWN).await;
                if is_drained {
                    service.connections.close_all(false, SHUTDOWN).await;
                }
                admin.flush_events(SHUTDOWN).await;
                admin.await_transient_dead_letters(SHUTDOWN).await;
                return Ok(next);
            }
        }
    }

    fn service(&self, config: &Config) -> Service {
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
            wall_ms: warren_directory::clock::now_ms,
            agreed_ms: || warren_directory::clock::agreed_ms().unwrap_or(0),
            age_ms: warren_directory::clock::age_ms,
            keepalive: config.amqp.keepalive,
            queues_max: config.cluster.queues_max,
            exchanges_max: config.cluster.exchanges_max,
            message_size_max: config.amqp.message_size_max,
            handshake_timeout_ms: config.amqp.handshake_timeout_ms,
            consumer_timeout_ms: self.admin.consumer_timeout_ms(),
            publish_timeout_ms: config.amqp.publish_timeout_ms,
            unapplied_bytes_max: usize::try_from(config.limits.unapplied_bytes_max)
                .unwrap_or(usize::MAX),
            // Room for several messages of the maximum size, because multi-threaded clients may
            // interleave their frames.
            unfinished_bytes_max: messages_of_largest_size(3),
            buffers: NodeMemory::of(
                Budget::Input,
                client_max
                    .min(BUFFER_BYTES_MAX)
                    .max(messages_of_largest_size(4)),
            ),
            in_flight: NodeMemory::of(
                Budget::InFlight,
                (client_max / 4).clamp(BUFFER_BYTES_MAX / 8, BUFFER_BYTES_MAX),
            ),
            unread: NodeMemory::of(Budget::Output, client_max.max(messages_of_largest_size(4))),
            declared: NodeMemory::of(Budget::Channels, client_max),
            topology_bytes_max: client_max,
            group_size: config.cluster.group_size,
            leader_locator: config.cluster.queue_leader_locator,
            members: self.founders.clone(),
            default_vhost: config.users.default_vhost.clone(),
            loopback_users: config.users.loopback_users.clone(),
            mechanisms: config.amqp.auth_mechanisms.clone(),
            anonymous: config.users.anonymous(),
            logins: self.admin.logins(),
            tls_handshake_timeout_ms: config.tls.handshake_timeout_ms,
            cert_name: config.tls.cert_name,
            cluster_name: config.cluster.shown_name(),
            node_name: config.node.name.clone(),
            traces: self.admin.traces(),
            has_events: config.events.enabled,
            panics_on: test_switch("WARREN_TEST_PANICS_ON"),
            ..Limits::default()
        };
        let sockets = Sockets::of_process();
        let connections_max = config.amqp.connections_max.min(sockets.clients);
        if connections_max < config.amqp.connections_max {
            tracing::warn!(
                connections_max,
                "the limit for open files allows fewer connections than amqp.connections_max"
            );
        }
        Service {
            connections_max,
            admission: Admission::new(unauthenticated_max(connections_max)),
            lingering: Arc::new(Semaphore::new(sockets.lingering)),
            connections: self.admin.registry(),
            quotas: Vec::new(),
            relay: Arc::new(self.admin.relays()),
            shared: Arc::new(host::Shared {
                directory: self.directory.clone(),
                metadata: self.metadata.clone(),
                limits: Arc::new(limits),
                alarms: self.alarms.clone(),
                neighbours: Neighbours {
                    counts: self.counts.clone(),
                    replies: Arc::clone(self.directory.replies()),
                    publish_counts: Arc::default(),
                },
                other_nodes: Arc::new(self.admin.clone()),
                threads: self.threads.clone().into(),
            }),
        }
    }
}

/// The protocols and the service of each kind of listener for clients.
type Services = Vec<(Serves, &'static [Offer], Service)>;

fn own_services(config: &Config, amqp: &Service) -> Services {
    let sockets = Arc::new(());
    let own = protocols::ALL.iter().filter_map(|protocol| {
        let ports = protocol.ports.as_ref()?;
        Some((
            Serves::Protocol(ports.section.0),
            std::slice::from_ref(&protocol.offer),
            own_service(config, ports, amqp, &sockets),
        ))
    });
    own.chain([(Serves::Amqp, protocols::SHARING.as_slice(), amqp.clone())])
        .collect()
}

/// A protocol with its own ports has its own limit of connections, admission, and threads: a thread
/// serves its actors in turn, so a queue or an AMQP client would wait behind a whole fleet at each
/// step. It shares all budgets of memory with AMQP. `sockets` counts the connections of all such
/// protocols, which together leave some open files to AMQP.
fn own_service(config: &Config, ports: &Ports, amqp: &Service, sockets: &Arc<()>) -> Service {
    let mut limits = Limits::clone(&amqp.shared.limits);
    let wanted = (ports.limits)(config, &mut limits);
    let files = Sockets::of_process().clients;
    let connections_max = if wanted == 0 {
        files - KEPT_FOR_AMQP.min(files / 4)
    } else {
        wanted.min(files)
    };
    let mut threads = Arc::clone(&amqp.shared.threads);
    let serves = Serves::Protocol(ports.section.0);
    if config
        .listeners()
        .iter()
        .any(|listener| listener.serves == serves && !listener.addresses.is_empty())
    {
        ports
            .names
            .iter()
            .for_each(|name| amqp.shared.directory.statistics().add_protocol(name.label));
        threads = threads.iter().map(|_| Arbiter::new().handle()).collect();
    }
    Service {
        connections_max,
        admission: Admission::new(unauthenticated_max(connections_max)),
        connections: amqp.connections.with_own_count(),
        quotas: vec![Quota {
            sockets: Arc::clone(sockets),
            max: if wanted == 0 { connections_max } else { files },
        }],
        shared: Arc::new(host::Shared {
            limits: Arc::new(limits),
            threads,
            ..host::Shared::clone(&amqp.shared)
        }),
        ..amqp.clone()
    }
}

/// Opens the ports for clients. This is where a kind of listener gets its protocols, its limits and
/// its layers.
fn listen_for_clients(
    certificates: &Certificates,
    services: &Services,
    admin: &Admin,
) -> anyhow::Result<()> {
    for (kind, credentials) in &certificates.listeners {
        let Some(&(_, protocols, ref service)) =
            services.iter().find(|(serves, ..)| *serves == kind.serves)
        else {
            continue;
        };
        let web = if kind.websocket.is_some() { "Web " } else { "" };
        let title = kind.purpose.split(' ').next().unwrap_or_default();
        let mut service = service.clone();
        let max = kind
            .websocket
            .as_ref()
            .map(|web| web.connections_max)
            .filter(|max| *max > 0);
        service.quotas.extend(max.map(|max| Quota {
            sockets: Arc::default(),
            max,
        }));
        for address in &kind.addresses {
            let mut layers: Vec<_> = credentials.iter().cloned().map(tls::layer).collect();
            if let Some(WebSocket {
                path,
                origins,
                subprotocols,
                has_messages,
                ..
            }) = kind.websocket.clone()
            {
                layers.push(websocket::layer(websocket::Settings {
                    path,
                    origins,
                    subprotocols,
                    has_messages,
                }));
            }
            let port = Port {
                protocols,
                layers,
                expects_proxy: kind.expects_proxy,
                service: service.clone(),
            };
            let failed = || format!("cannot listen for clients on {address}");
            let address = address.resolve()?;
            let listener = Listener::start(address, port).with_context(failed)?;
            tracing::info!(%address, tls = credentials.is_some(), "listening for {web}{title} clients");
            admin
                .listeners()
                .add(kind, address.ip(), address.port(), Some(listener));
        }
    }
    Ok(())
}

/// Closes the ports for clients and their connections whenever the node is cut off, and opens the
/// ports again afterwards.
async fn follow_isolation(mut cut_off: watch::Receiver<Option<CutOff>>, admin: Admin) {
    cut_off.mark_changed();
    while cut_off.changed().await.is_ok() {
        let cause = *cut_off.borrow_and_update();
        admin
            .listeners()
            .suspend(Suspension::CutOff, cause.is_some())
            .await;
        if let Some(cause) = cause {
            admin.registry().close_each(cause.reason());
        }
    }
}

/// Sends this node's alarms to the other nodes, and the cluster's alarms to this node's
/// connections.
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
