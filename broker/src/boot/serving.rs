//! Serves clients once the node is a member of its cluster: opens the client ports, and closes them
//! while an operator drains the node.

use std::sync::Arc;
use std::time::Duration;

use actix::Arbiter;
use anyhow::Context as _;
use tokio::sync::{Semaphore, watch};
use warren_cluster::admission::AdmissionControl;
use warren_config::Config;
use warren_config::listeners::{Serves, WebSocket};
use warren_directory::alarms::{ActiveAlarms, AlarmUpdate, Alarms, ResourceMonitor};
use warren_directory::budget::{Budget, NodeMemory};
use warren_directory::directory::Directory;
use warren_directory::files::SocketLimits;
use warren_directory::reset;
use warren_directory::stage::{self, Stage};
use warren_net::connection::registry::Registry;
use warren_net::connection::{ListenerConfig, Service, SharedConnectionLimit, tls, websocket};
use warren_net::listener::{InternalSessions, Listener};
use warren_operations::Broker;
use warren_operations::node::listeners::Suspension;
use warren_operations::user_sessions::UserSessions;
use warren_proto::node;
use warren_proto::node::node_message::Kind;
use warren_protocol::DedicatedPorts;
use warren_replicas::replicas::metadata::CutOffReason;
use warren_session::session::limits::{
    DEFAULT_INPUT_BUDGET_BYTES, unauthenticated_connections_max,
};
use warren_session::session::{Limits, ListenerOffer, SharedRegistries, host};

use super::node::Node;
use super::{Certificates, ShutdownSignal};
use crate::process::test_only_env_var;
use crate::{protocols, startup};
use warren_operations::cluster::maintenance;
use warren_operations::events::publisher;

/// The number of sockets that are reserved for AMQP clients, but at most a quarter of all client
/// sockets. A protocol with a configured connection limit may use the reserved sockets too.
const SOCKETS_RESERVED_FOR_AMQP: usize = 512;
/// Time limit for each step of stopping or draining, such as closing the connections.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The event that ends a period in which the node serves clients, or in which it is drained for
/// maintenance.
enum ServingTransition {
    /// An operator has drained the serving node, or revived the drained one.
    DrainChanged,
    /// The node stops. The process restarts in `next_stage`, or ends if there is none.
    Stop { next_stage: Option<Stage> },
}

impl Node {
    /// Serves clients until a signal or an operator stops the node. Returns the [`Stage`] in which
    /// the process restarts, if it does.
    pub(super) async fn serve(
        &self,
        config: &Config,
        certificates: &Certificates,
        shutdown: &mut ShutdownSignal,
    ) -> anyhow::Result<Option<Stage>> {
        let service = self.amqp_service(config);
        let services = listener_services(config, &service);
        let broker = &self.broker;
        let connections = &service.connections;
        let mut drains = self.draining_rx.clone();
        // Management has its own thread, so that it does not slow down queues and connections.
        let management = Arbiter::new();
        // The HTTP API starts once, after the first listeners, and keeps running while the node is
        // drained.
        let mut is_management_started = false;

        loop {
            listen_for_clients(certificates, &services, broker)?;
            broker.mark_started();
            if !is_management_started {
                self.start_management(config, certificates, &service, &management)?;
                is_management_started = true;
                startup::announce_startup_complete(config);
            }

            let alarm_reporter = actix::spawn(report_alarms(
                self.alarms.clone(),
                self.directory.clone(),
                connections.clone(),
            ));
            let cut_off = self.cut_off_rx.clone();
            let cut_off_watcher = actix::spawn(suspend_while_cut_off(cut_off, broker.clone()));
            stage::mark_serving();
            reset::mark_joined(&config.node.data_dir);
            tracing::info!(node = config.node.name, "ready");

            let mut transition = await_drain_change_or_stop(&mut drains, true, shutdown).await?;
            let is_drained = matches!(transition, ServingTransition::DrainChanged);
            tracing::info!(drains = is_drained, "no longer serving clients");
            cut_off_watcher.abort();
            broker.listeners().stop_for_clients().await;
            connections
                .shut_down_all(is_drained, SHUTDOWN_TIMEOUT)
                .await;

            if is_drained {
                transition = await_drain_change_or_stop(&mut drains, false, shutdown).await?;
            }
            alarm_reporter.abort();

            if let ServingTransition::Stop { next_stage } = transition {
                warren_operations::bridges::bridges(broker)
                    .stop(SHUTDOWN_TIMEOUT)
                    .await;
                if is_drained {
                    connections.shut_down_all(false, SHUTDOWN_TIMEOUT).await;
                }
                warren_operations::events::hand_over_records(broker).await;
                publisher::flush_events(broker, SHUTDOWN_TIMEOUT).await;
                maintenance::await_transient_dead_letters(broker, SHUTDOWN_TIMEOUT).await;
                return Ok(next_stage);
            }
        }
    }

    /// Starts the shovels and federation links (bridges). Also starts, on the thread `management`,
    /// the HTTP API, the migrations of virtual hosts, and the publisher for the event exchange.
    fn start_management(
        &self,
        config: &Config,
        certificates: &Certificates,
        service: &Service,
        management: &Arbiter,
    ) -> anyhow::Result<()> {
        let broker = &self.broker;
        broker.allow_user_sessions(UserSessions::new(
            InternalSessions::new(service),
            management.handle(),
        ));
        warren_http::start(
            config,
            &certificates.listeners,
            broker,
            &management.handle(),
        )?;
        warren_operations::bridges::bridges(broker).start(
            Arc::clone(&service.shared),
            config.shovel.predeclared,
            config.bridge.tls.clone(),
        );
        warren_migration::start(
            &self.migrations,
            &management.handle(),
            Arc::clone(&service.shared),
        );

        let publisher = broker.clone();
        let shared = Arc::clone(&service.shared);
        let protocol = config.events.protocol;
        management.spawn_fn(move || {
            actix::spawn(warren_operations::events::publisher::publish_events(
                publisher, shared, protocol,
            ));
        });
        Ok(())
    }

    /// The limits and settings of clients' sessions, from the configuration.
    fn session_limits(&self, config: &Config) -> Limits {
        let messages_of_largest_size = |count| {
            let bytes = config.amqp.message_size_max.saturating_mul(count);
            usize::try_from(bytes).unwrap_or(usize::MAX)
        };
        let client_max = config.limits.client_bytes_max();
        Limits {
            channel_max: config.amqp.channel_max,
            frame_max: config.amqp.frame_max,
            heartbeat_s: config.amqp.heartbeat_s,
            node_channels_max: config.amqp.channels_max,
            consumers_per_channel_max: config.amqp.consumers_max,
            amqp10_sessions_max: config.amqp.sessions_max,
            amqp10_links_max: config.amqp.links_max,
            allows_address_v1: config.amqp.address_v1,
            default_queue_type: config.amqp.default_queue_type,
            queue_rules: config.queues.clone(),
            default_prefetch: config.amqp.default_prefetch,
            allows_global_prefetch: config.amqp.global_prefetch,
            transaction_messages_max: config.amqp.transaction_messages_max,
            interceptors: config.interceptors,
            wall_clock_ms: warren_directory::clock::now_ms,
            cluster_time_ms: || warren_directory::clock::cluster_time_ms().unwrap_or(0),
            elapsed_cluster_time_ms: warren_directory::clock::age_ms,
            uses_tcp_keepalive: config.amqp.keepalive,
            queues_max: config.cluster.queues_max,
            exchanges_max: config.cluster.exchanges_max,
            message_size_max: config.amqp.message_size_max,
            handshake_timeout_ms: config.amqp.handshake_timeout_ms,
            consumer_timeout_ms: self.broker.consumer_timeout_ms(),
            publish_timeout_ms: config.amqp.publish_timeout_ms,
            unapplied_bytes_max: usize::try_from(config.limits.unapplied_bytes_max)
                .unwrap_or(usize::MAX),
            // Room for several messages of the maximum size, because multi-threaded clients may
            // interleave their frames.
            partial_message_bytes_max: messages_of_largest_size(3),
            input_budget: NodeMemory::for_budget(
                Budget::Input,
                client_max
                    .min(DEFAULT_INPUT_BUDGET_BYTES)
                    .max(messages_of_largest_size(4)),
            ),
            in_flight_budget: NodeMemory::for_budget(
                Budget::InFlight,
                (client_max / 4).clamp(DEFAULT_INPUT_BUDGET_BYTES / 8, DEFAULT_INPUT_BUDGET_BYTES),
            ),
            output_budget: NodeMemory::for_budget(
                Budget::Output,
                client_max.max(messages_of_largest_size(4)),
            ),
            connection_state_budget: NodeMemory::for_budget(Budget::Channels, client_max),
            topology_bytes_max: client_max,
            default_replica_count: config.cluster.group_size,
            leader_locator: config.cluster.queue_leader_locator,
            configured_nodes: self.configured_members.clone(),
            default_vhost: config.users.default_vhost.clone(),
            loopback_users: config.users.loopback_users.clone(),
            sasl_mechanisms: config.amqp.auth_mechanisms.clone(),
            anonymous_login: config.users.anonymous(),
            login_backends: self.broker.logins(),
            tls_handshake_timeout_ms: config.tls.handshake_timeout_ms,
            cert_login_name: config.tls.cert_name,
            cluster_name: config.cluster.shown_name(),
            node_name: config.node.name.clone(),
            traced_vhosts: self.broker.traces(),
            publishes_events: config.events.enabled,
            panic_trigger_secret: test_only_env_var("WARREN_TEST_PANICS_ON"),
            ..Limits::default()
        }
    }

    /// Creates the state and the limits that all AMQP connections share. The services of other
    /// protocols are derived from the result.
    fn amqp_service(&self, config: &Config) -> Service {
        let limits = self.session_limits(config);
        let sockets = SocketLimits::of_process();
        let connections_max = config.amqp.connections_max.min(sockets.clients);
        if connections_max < config.amqp.connections_max {
            tracing::warn!(
                connections_max,
                "the limit for open files allows fewer connections than amqp.connections_max"
            );
        }
        Service {
            connections_max,
            admission: AdmissionControl::new(unauthenticated_connections_max(connections_max)),
            linger_permits: Arc::new(Semaphore::new(sockets.lingering)),
            connections: self.broker.registry(),
            shared_limits: Vec::new(),
            relay: Arc::new(self.migrations.relays()),
            shared: Arc::new(host::NodeServices {
                directory: self.directory.clone(),
                metadata: self.metadata.clone(),
                limits: Arc::new(limits),
                alarms: self.alarms.clone(),
                registries: SharedRegistries {
                    connection_counts: self.connection_counts.clone(),
                    direct_reply_registry: Arc::clone(self.directory.reply_registry()),
                    publish_counts: Arc::default(),
                },
                remote_counts: Arc::new(self.broker.clone()),
                connection_threads: self.worker_threads.clone().into(),
            }),
        }
    }
}

/// Waits until the flag in `drains` equals `awaited_value`, or the node must stop.
async fn await_drain_change_or_stop(
    drains: &mut watch::Receiver<bool>,
    awaited_value: bool,
    shutdown: &mut ShutdownSignal,
) -> anyhow::Result<ServingTransition> {
    tokio::select! {
        result = drains.wait_for(|is_drained| *is_drained == awaited_value) => match result {
            Ok(_) => Ok(ServingTransition::DrainChanged),
            Err(_closed) => Ok(ServingTransition::Stop { next_stage: None }),
        },
        next_stage = shutdown.wait() => Ok(ServingTransition::Stop { next_stage: next_stage? }),
    }
}

/// The protocols and the shared state with which one kind of client listener serves its
/// connections.
struct ListenerService {
    listener_kind: Serves,
    /// The protocols that clients can speak on such a listener.
    protocols: &'static [ListenerOffer],
    service: Service,
}

/// Creates a service for each protocol that has its own ports, and adds the service for AMQP's
/// ports.
fn listener_services(config: &Config, amqp: &Service) -> Vec<ListenerService> {
    // The number of references to this value counts the sockets of all protocols but AMQP.
    let sockets = Arc::new(());
    let mut services = Vec::new();
    for protocol in protocols::ALL_PROTOCOLS {
        if let Some(ports) = &protocol.dedicated_ports {
            services.push(ListenerService {
                listener_kind: Serves::Protocol(ports.config_section.0),
                protocols: std::slice::from_ref(&protocol.listener_offer),
                service: protocol_service(config, ports, amqp, &sockets),
            });
        }
    }

    services.push(ListenerService {
        listener_kind: Serves::Amqp,
        protocols: protocols::PROTOCOLS_ON_AMQP_PORTS.as_slice(),
        service: amqp.clone(),
    });
    services
}

/// Creates the service of a protocol that has its own ports.
///
/// Such a protocol has its own connection limit, its own limit on unauthenticated connections, and
/// its own threads. A thread serves its actors one after the other, so on a shared thread a queue
/// or an AMQP client would wait behind all of this protocol's many connections at each step. The
/// protocol shares all memory budgets with AMQP. `sockets` counts the connections of all such
/// protocols, which together leave some open files to AMQP.
fn protocol_service(
    config: &Config,
    ports: &DedicatedPorts,
    amqp: &Service,
    sockets: &Arc<()>,
) -> Service {
    let mut limits = Limits::clone(&amqp.shared.limits);
    let configured_max = (ports.configure_limits)(config, &mut limits);
    let client_sockets = SocketLimits::of_process().clients;
    let shared_max = if configured_max == 0 {
        client_sockets - SOCKETS_RESERVED_FOR_AMQP.min(client_sockets / 4)
    } else {
        client_sockets
    };
    let connections_max = if configured_max == 0 {
        shared_max
    } else {
        configured_max.min(client_sockets)
    };

    let serves = Serves::Protocol(ports.config_section.0);
    let is_enabled = config
        .listeners()
        .iter()
        .any(|listener| listener.serves == serves && !listener.addresses.is_empty());
    let mut connection_threads = Arc::clone(&amqp.shared.connection_threads);
    if is_enabled {
        for name in ports.version_names {
            amqp.shared.directory.statistics().add_protocol(name.label);
        }
        connection_threads = connection_threads
            .iter()
            .map(|_| Arbiter::new().handle())
            .collect();
    }

    Service {
        connections_max,
        admission: AdmissionControl::new(unauthenticated_connections_max(connections_max)),
        connections: amqp.connections.for_new_service(),
        shared_limits: vec![SharedConnectionLimit {
            connection_counter: Arc::clone(sockets),
            connections_max: shared_max,
        }],
        shared: Arc::new(host::NodeServices {
            limits: Arc::new(limits),
            connection_threads,
            ..host::NodeServices::clone(&amqp.shared)
        }),
        ..amqp.clone()
    }
}

/// Opens the ports for clients. This is where each listener gets its protocols, its connection
/// limits, and its TLS and WebSocket layers.
fn listen_for_clients(
    certificates: &Certificates,
    services: &[ListenerService],
    broker: &Broker,
) -> anyhow::Result<()> {
    for (kind, credentials) in &certificates.listeners {
        // Listeners that are not for clients, such as the HTTP API's, have no service.
        let Some(entry) = services
            .iter()
            .find(|entry| entry.listener_kind == kind.serves)
        else {
            continue;
        };
        let mut service = entry.service.clone();
        if let Some(websocket) = &kind.websocket
            && websocket.connections_max > 0
        {
            service.shared_limits.push(SharedConnectionLimit {
                connection_counter: Arc::default(),
                connections_max: websocket.connections_max,
            });
        }

        let web = if kind.websocket.is_some() { "Web " } else { "" };
        let title = kind.purpose.split(' ').next().unwrap_or_default();
        for address in &kind.addresses {
            let mut layer_factories = Vec::new();
            if let Some(credentials) = credentials {
                layer_factories.push(tls::layer_factory(credentials.clone()));
            }
            if let Some(options) = &kind.websocket {
                layer_factories.push(websocket::layer_factory(websocket_settings(
                    options.clone(),
                )));
            }
            let port = ListenerConfig {
                protocols: entry.protocols,
                layer_factories,
                expects_proxy_header: kind.expects_proxy,
                service: service.clone(),
            };

            let socket_address = address.resolve()?;
            let listener = Listener::start(socket_address, port)
                .with_context(|| format!("cannot listen for clients on {address}"))?;
            tracing::info!(
                address = %socket_address,
                tls = credentials.is_some(),
                "listening for {web}{title} clients"
            );
            broker.listeners().add(
                kind,
                socket_address.ip(),
                socket_address.port(),
                Some(listener),
            );
        }
    }
    Ok(())
}

fn websocket_settings(options: WebSocket) -> websocket::Settings {
    websocket::Settings {
        path: options.path,
        allowed_origins: options.origins,
        subprotocols: options.subprotocols,
        is_message_oriented: options.has_messages,
    }
}

/// Closes the client ports and all client connections whenever the node is cut off: it cannot reach
/// a majority, or its disk is too slow. Opens the ports again afterwards.
async fn suspend_while_cut_off(mut cut_off: watch::Receiver<Option<CutOffReason>>, broker: Broker) {
    cut_off.mark_changed();
    while cut_off.changed().await.is_ok() {
        let cause = *cut_off.borrow_and_update();
        broker
            .listeners()
            .suspend(Suspension::CutOff, cause.is_some())
            .await;
        if let Some(cause) = cause {
            broker
                .registry()
                .close_all_without_waiting(cause.close_text());
        }
    }
}

/// Sends this node's alarms to the other nodes, and the cluster's alarms to this node's
/// connections.
async fn report_alarms(alarms: Arc<Alarms>, directory: Arc<Directory>, clients: Registry) {
    let mut watch = ResourceMonitor::new(alarms);
    loop {
        let AlarmUpdate {
            local_alarms,
            cluster_alarms,
        } = watch.next_update().await;
        if let Some(ActiveAlarms { memory, disk }) = local_alarms {
            for peer in directory.peers() {
                directory.send_node_message(peer, Kind::Alarms(node::Alarms { memory, disk }));
            }
        }
        if let Some(active) = cluster_alarms {
            clients.broadcast_alarms(active);
        }
    }
}
