//! Federation links. Names, arguments and headers are those of RabbitMQ's plugin, so that either
//! broker can take over from the other, and both can be in one chain.
//!
//! ```text
//!  upstream                                                │ here
//!  exchange ─ our bindings ─▶ internal exchange ─▶ queue ─ │ ── exchange link ─▶ exchange
//!                                                  queue ─ │ ── queue link ────▶ queue, while its consumers wait
//! ```
//!
//! An exchange link declares an *internal exchange* at the upstream. That has a copy of each
//! binding of the local exchange, and feeds the link's queue. A *hop* is one link that a message or
//! a binding has crossed.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use warren_client::methods::{
    durable_queue_declare, exchange_declare, exchange_delete, queue_bind, queue_declare,
    queue_delete,
};
use warren_codec::amqp091::{Method, ReplyCode, ShortStr, Table, Value};
use warren_codec::uri::Uri;
use warren_directory::directory::Inbound;
use warren_model::exchange::{self, HopFilter, RECEIVED_FROM_HEADER, RoutingCost};

use crate::definition::{DeleteAfter, Link};
use crate::end::{Connector, Endpoint};
use crate::forwarder::{ConsumePlan, Disposition, SourceKind};
use crate::port::{ConsumerSettings, Error, Message, Result, Role, prepend_to_array};
use crate::run::{ConnectedBridge, RunningBridge};
use crate::status::SharedStatus;

/// If a protocol's store, such as that of MQTT, has more subscription filters on the exchange than
/// this, the upstream is bound with `#` in their place.
const SUBSCRIPTION_FILTERS_MAX: usize = 256;

/// The argument that lists the brokers through which a binding has come, the latest first.
const BOUND_FROM_ARGUMENT: &str = "x-bound-from";
const ORIGINAL_EXCHANGE_HEADER: &str = "x-original-exchange";
const ORIGINAL_KEY_HEADER: &str = "x-original-routing-key";
const INTERNAL_PURPOSE_ARGUMENT: &str = "x-internal-purpose";
/// The name of a cluster whose operator has not given it one.
const DEFAULT_CLUSTER_NAME: &str = "warren";
/// How often an exchange link checks that the exchange which it has declared at the upstream still
/// exists.
const EXCHANGE_CHECK_INTERVAL: Duration = Duration::from_secs(90);
/// How long the connection that changes bindings is kept for further changes.
const BINDING_CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most changes of bindings that are sent to the upstream in one round trip. Each such batch
/// has one timeout.
const BINDINGS_PER_BATCH: usize = 256;
/// Encoded properties without any value.
const NO_PROPERTIES: Bytes = Bytes::from_static(&[0, 0]);

/// A routing key with arguments.
type Binding = (ShortStr, Table);

/// What an exchange link has declared at its upstream: a queue, and an internal exchange that feeds
/// the queue. The internal exchange is bound to the upstream's exchange with the keys and arguments
/// of the local exchange's bindings.
struct ExchangeLink<'a> {
    connector: Connector<'a>,
    link: &'a Link,
    /// This cluster's name.
    local_cluster: String,
    upstream_cluster: String,
    upstream_uri: Uri,
    /// The name of the link's queue at the upstream.
    upstream_queue: ShortStr,
    /// The letter, A or B, that the name of the link's exchange at the upstream ends with. A link
    /// that starts binds the unused name and then deletes the other, so that stale bindings go and
    /// no message is missed.
    exchange_suffix: char,
    /// The bindings that the link has made at the upstream.
    upstream_bindings: BTreeSet<Binding>,
}

/// Which of the two names (A and B) of the link's internal exchange exist at the upstream.
#[derive(Clone, Copy)]
struct ExistingInternalExchanges {
    has_exchange_a: bool,
    has_exchange_b: bool,
}

/// An exchange link whose connections to the upstream and to this cluster are open.
struct ConnectedLink<'a> {
    endpoints: ConnectedBridge,
    link: ExchangeLink<'a>,
    /// Whether the link's internal exchange at the upstream is still that of an earlier start, and
    /// has to be replaced.
    is_exchange_outdated: bool,
}

/// A binding that an exchange link adds or removes at its upstream.
enum BindingChange<'a> {
    Add(&'a Binding),
    Remove(&'a Binding),
}

impl<'a> ExchangeLink<'a> {
    /// Derives the names that the link uses at the upstream. Declares nothing.
    fn new(connector: Connector<'a>, link: &'a Link, upstream: &Endpoint) -> Result<Self> {
        let local_cluster = connector.context.cluster_name();
        let vhost = connector.vhost;
        let local = &link.local_name;
        let suffix = match (upstream.uri.vhost == vhost, link.upstream_name == *local) {
            (true, true) => String::new(),
            (true, false) => format!(":{local}"),
            (false, _) => format!(":{vhost}:{local}"),
        };
        let queue = format!(
            "federation: {} -> {local_cluster}{suffix}",
            link.upstream_name
        );
        if ShortStr::new(&format!("{queue} A")).is_err() {
            return Err(Error::new(format!(
                "the name '{queue}' is too long for the upstream's queue and exchange"
            )));
        }
        Ok(Self {
            connector,
            link,
            local_cluster,
            upstream_cluster: upstream.cluster_name(),
            upstream_uri: upstream.uri.clone(),
            upstream_queue: ShortStr::truncated(&queue),
            exchange_suffix: 'B',
            upstream_bindings: BTreeSet::new(),
        })
    }

    /// Opens both endpoints, and declares at the upstream what the link needs.
    async fn connect(
        connector: Connector<'a>,
        link: &'a Link,
        report: &SharedStatus,
    ) -> Result<ConnectedLink<'a>> {
        let (mut source, destination) = open_endpoints(connector, link).await?;
        let mut this = Self::new(connector, link, &source)?;
        report.lock().warning = this.cluster_name_warning(&source);

        // The bindings of an earlier start serve until they are replaced, so messages need not wait
        // for that.
        let ExistingInternalExchanges {
            has_exchange_a,
            has_exchange_b,
        } = this.find_internal_exchanges(&mut source).await?;
        let is_exchange_outdated = has_exchange_a || has_exchange_b;
        // This also opens the channel again, which a passive declaration may have closed.
        this.declare_queue(&mut source, report).await?;
        this.declare_missing_exchange(&mut source).await?;
        if !is_exchange_outdated {
            this.replace_internal_exchange(&mut source).await?;
        }

        let plan = consume_plan(link, &this.upstream_queue, Table::new());
        let endpoints = ConnectedBridge {
            source,
            destination,
            plan,
            consumer_demand: None,
        };
        Ok(ConnectedLink {
            endpoints,
            link: this,
            is_exchange_outdated,
        })
    }

    /// The warning for operators if another cluster may have this cluster's name; otherwise empty.
    fn cluster_name_warning(&self, upstream: &Endpoint) -> String {
        let name = &self.local_cluster;
        let is_ambiguous = *name == self.upstream_cluster || name == DEFAULT_CLUSTER_NAME;
        if upstream.is_local() || !is_ambiguous {
            return String::new();
        }
        format!(
            "this cluster is called '{name}', which other clusters may be too: they would share \
             the upstream's queue, and their messages would be taken for a loop. Give it a name of \
             its own with set_cluster_name"
        )
    }

    /// Declares the link's queue at the upstream. If it exists with other arguments, only warns.
    async fn declare_queue(&self, upstream: &mut Endpoint, report: &SharedStatus) -> Result<()> {
        let declare = durable_queue_declare(&self.upstream_queue, Some(&self.queue_arguments()));
        let Err(error) = upstream.call(declare).await else {
            return Ok(());
        };
        if !error.is_inequivalent_declaration() {
            return Err(error);
        }
        // The upstream was edited. Only a deletion, with the messages, could change the queue.
        report.lock().warning = format!("its queue keeps its earlier arguments: {}", error.text);
        Ok(())
    }

    /// Declares the federated exchange at the upstream like the local one, unless it exists.
    async fn declare_missing_exchange(&self, upstream: &mut Endpoint) -> Result<()> {
        let link = self.link;
        if upstream
            .check_exists(exchange_declare(&link.upstream_name, None))
            .await?
        {
            return Ok(());
        }
        let catalog = self.connector.context.catalog();
        let local = catalog.require_exchange(self.connector.vhost, &link.local_name)?;
        let like_local = (
            local.kind.name(),
            (local.durable, local.auto_delete, false),
            local.arguments.decode(),
        );
        upstream
            .call(exchange_declare(&link.upstream_name, Some(like_local)))
            .await?;
        Ok(())
    }

    async fn find_internal_exchanges(
        &self,
        upstream: &mut Endpoint,
    ) -> Result<ExistingInternalExchanges> {
        let has_exchange_a = upstream
            .check_exists(exchange_declare(&self.internal_exchange_name('A'), None))
            .await?;
        let has_exchange_b = upstream
            .check_exists(exchange_declare(&self.internal_exchange_name('B'), None))
            .await?;
        Ok(ExistingInternalExchanges {
            has_exchange_a,
            has_exchange_b,
        })
    }

    /// The name of the link's internal exchange at the upstream, with the letter A or B.
    fn internal_exchange_name(&self, letter: char) -> ShortStr {
        ShortStr::truncated(&format!("{} {letter}", self.upstream_queue))
    }

    fn queue_arguments(&self) -> Table {
        let upstream = &self.link.upstream;
        let mut arguments = Table::new();
        arguments.insert(INTERNAL_PURPOSE_ARGUMENT, "federation");
        arguments.insert("x-queue-type", upstream.queue_type);
        for (name, ms) in [
            ("x-expires", upstream.expires_ms),
            ("x-message-ttl", upstream.message_ttl_ms),
        ] {
            if let Some(ms) = ms {
                arguments.insert(name, i64::try_from(ms).unwrap_or(i64::MAX));
            }
        }
        arguments
    }

    fn internal_exchange_arguments(&self) -> Table {
        let mut arguments = Table::new();
        arguments.insert("x-max-hops", i64::from(self.link.upstream.hops_max));
        arguments.insert("x-downstream-name", self.local_cluster.clone());
        arguments.insert("x-downstream-vhost", self.connector.vhost.to_owned());
        arguments.insert(INTERNAL_PURPOSE_ARGUMENT, "federation");
        arguments
    }

    /// Replaces the link's internal exchange at the upstream: declares and binds it under its
    /// unused name, and then deletes the old one.
    async fn replace_internal_exchange(&mut self, upstream: &mut Endpoint) -> Result<()> {
        let ExistingInternalExchanges {
            has_exchange_a,
            has_exchange_b,
        } = self.find_internal_exchanges(upstream).await?;
        if has_exchange_a && has_exchange_b {
            // An earlier replacement was interrupted, so either exchange may lack bindings. B gets
            // all bindings, so that A can be deleted.
            self.bind_internal_exchange(upstream).await?;
            upstream
                .call(exchange_delete(self.internal_exchange_name('A')))
                .await?;
        }

        let (new_letter, old_letter) = if has_exchange_b {
            ('A', 'B')
        } else {
            ('B', 'A')
        };
        self.exchange_suffix = new_letter;
        self.declare_internal_exchange(upstream).await?;
        self.bind_internal_exchange(upstream).await?;
        upstream
            .call(exchange_delete(self.internal_exchange_name(old_letter)))
            .await?;
        Ok(())
    }

    /// Declares the link's internal exchange at the upstream with federation's exchange type or, if
    /// the upstream lacks that, as a fanout.
    async fn declare_internal_exchange(&self, upstream: &mut Endpoint) -> Result<()> {
        let declare_as = |kind: exchange::Kind| {
            exchange_declare(
                &self.internal_exchange_name(self.exchange_suffix),
                Some((
                    kind.name(),
                    (true, true, true),
                    self.internal_exchange_arguments(),
                )),
            )
        };

        // An old RabbitMQ without its plugin refuses the type by closing the connection, so the
        // type is tried on a connection of its own.
        let mut trial = self.open_upstream().await?;
        let Err(error) = trial
            .call(declare_as(exchange::Kind::FederationUpstream))
            .await
        else {
            return Ok(());
        };
        let is_unknown_type = error.has_code(ReplyCode::CommandInvalid)
            || error.has_code(ReplyCode::PreconditionFailed);
        if !is_unknown_type {
            return Err(error);
        }
        upstream.call(declare_as(exchange::Kind::Fanout)).await?;
        Ok(())
    }

    /// At the upstream, binds the link's queue to the link's internal exchange, and that exchange
    /// to the federated one.
    async fn bind_internal_exchange(&mut self, upstream: &mut Endpoint) -> Result<()> {
        let inner = self.internal_exchange_name(self.exchange_suffix);
        upstream
            .call(queue_bind(&self.upstream_queue, &inner, ShortStr::empty()))
            .await?;

        self.upstream_bindings.clear();
        let wanted = self.wanted_bindings();
        self.update_upstream_bindings(upstream, wanted).await
    }

    /// Opens one more connection to the upstream that the link consumes from.
    async fn open_upstream(&self) -> Result<Endpoint> {
        self.connector
            .open_endpoint(Role::Upstream, std::slice::from_ref(&self.upstream_uri))
            .await
    }

    /// The bindings that the link needs at the upstream: those of the local exchange and the
    /// subscription filters of protocols such as MQTT, each with this hop added.
    fn wanted_bindings(&self) -> BTreeSet<Binding> {
        let catalog = self.connector.context.catalog();
        let mut bindings: Vec<Binding> = catalog
            .bindings_from(self.connector.vhost, &self.link.local_name)
            .map(|binding| {
                (
                    ShortStr::truncated(&binding.routing_key),
                    binding.arguments.decode(),
                )
            })
            .collect();
        for filters in catalog.protocol_store_filters(self.connector.vhost, &self.link.local_name) {
            if filters.patterns.len() > SUBSCRIPTION_FILTERS_MAX {
                bindings.push((ShortStr::truncated("#"), Table::new()));
            } else {
                let keys = filters.patterns.iter();
                bindings.extend(keys.map(|key| (ShortStr::truncated(key), Table::new())));
            }
        }

        bindings
            .into_iter()
            .filter_map(|(key, arguments)| Some((key, self.add_hop(arguments)?)))
            .collect()
    }

    /// Adds this link to the `x-bound-from` list in a binding's arguments. Returns `None` if the
    /// binding must not be passed on: it has used up its `max-hops`, or has come from the upstream.
    fn add_hop(&self, mut arguments: Table) -> Option<Table> {
        let bound_from = arguments
            .get(BOUND_FROM_ARGUMENT)
            .and_then(Value::as_array)
            .unwrap_or_default();
        let mut earlier = bound_from.iter().filter_map(Value::as_table).peekable();
        let hops_left = earlier
            .peek()
            .and_then(|latest| latest.get("hops")?.as_i64());
        let hops = hops_left
            .map_or(i64::MAX, |left| left.saturating_sub(1))
            .min(self.link.upstream.hops_max.into());
        let is_upstream = |hop: &Table| {
            field_equals(hop, "cluster-name", &self.upstream_cluster)
                && field_equals(hop, "vhost", &self.upstream_uri.vhost)
        };
        if hops <= 0 || earlier.any(is_upstream) {
            return None;
        }

        let mut hop = Table::new();
        hop.insert("cluster-name", self.local_cluster.clone());
        hop.insert("vhost", self.connector.vhost.to_owned());
        hop.insert(
            "exchange",
            format!(
                "{}:{} {}",
                self.connector.vhost, self.link.local_name, self.exchange_suffix
            ),
        );
        hop.insert("hops", i16::try_from(hops).ok()?);
        prepend_to_array(&mut arguments, BOUND_FROM_ARGUMENT, hop);
        Some(arguments)
    }

    /// Changes the link's bindings at the upstream to the `wanted` ones: first adds, then removes.
    async fn update_upstream_bindings(
        &mut self,
        upstream: &mut Endpoint,
        wanted: BTreeSet<Binding>,
    ) -> Result<()> {
        let additions = wanted
            .difference(&self.upstream_bindings)
            .map(BindingChange::Add);
        let removals = self
            .upstream_bindings
            .difference(&wanted)
            .map(BindingChange::Remove);
        let changes: Vec<_> = additions.chain(removals).collect();
        for batch in changes.chunks(BINDINGS_PER_BATCH) {
            upstream
                .call_pipelined(batch, |change, no_wait| {
                    self.binding_method(change, no_wait)
                })
                .await?;
        }
        self.upstream_bindings = wanted;
        Ok(())
    }

    /// The AMQP method that adds or removes one of the link's bindings at the upstream.
    fn binding_method(&self, change: &BindingChange<'_>, no_wait: bool) -> Method {
        let destination = self.internal_exchange_name(self.exchange_suffix);
        let source = self.link.upstream_name.clone();
        match change {
            BindingChange::Add((routing_key, arguments)) => Method::ExchangeBind {
                destination,
                source,
                routing_key: routing_key.clone(),
                no_wait,
                arguments: arguments.clone(),
            },
            BindingChange::Remove((routing_key, arguments)) => Method::ExchangeUnbind {
                destination,
                source,
                routing_key: routing_key.clone(),
                no_wait,
                arguments: arguments.clone(),
            },
        }
    }

    /// Keeps the upstream's bindings like the local ones, on a second connection, so that messages
    /// go on meanwhile.
    async fn keep_bindings_in_sync(mut self, is_outdated: bool) -> Result<Infallible> {
        if is_outdated {
            let mut upstream = self.open_upstream().await?;
            self.replace_internal_exchange(&mut upstream).await?;
        }
        let mut routing_version = self.connector.context.routing_version.subscribe();
        let mut control = None;
        let mut used_at = Instant::now();
        loop {
            if used_at.elapsed() >= BINDING_CONNECTION_IDLE_TIMEOUT {
                control = None;
            }

            let wanted = self.wanted_bindings();
            if wanted != self.upstream_bindings || used_at.elapsed() >= EXCHANGE_CHECK_INTERVAL {
                let upstream = match &mut control {
                    Some(upstream) => upstream,
                    None => control.insert(self.open_upstream().await?),
                };
                if wanted == self.upstream_bindings {
                    // Nothing has changed, so this is the check that the internal exchange exists.
                    let inner = self.internal_exchange_name(self.exchange_suffix);
                    upstream.call(exchange_declare(&inner, None)).await?;
                }
                self.update_upstream_bindings(upstream, wanted).await?;
                used_at = Instant::now();
            }

            let interval = if control.is_some() {
                BINDING_CONNECTION_IDLE_TIMEOUT
            } else {
                EXCHANGE_CHECK_INTERVAL
            };
            let _ = timeout_at(used_at + interval, routing_version.changed()).await;
        }
    }
}

/// Deletes what an exchange link has declared at its upstream.
pub(crate) async fn clean_up_upstream(connector: Connector<'_>, link: &Link) -> Result<()> {
    let mut upstream = connector
        .open_endpoint(Role::Upstream, &link.upstream.uris)
        .await?;
    let names = ExchangeLink::new(connector, link, &upstream)?;
    for letter in ['A', 'B'] {
        upstream
            .call(exchange_delete(names.internal_exchange_name(letter)))
            .await?;
    }
    upstream.call(queue_delete(names.upstream_queue)).await?;
    Ok(())
}

/// Connects an exchange link, and moves its messages until it is stopped or fails.
pub(crate) async fn run_exchange_link(
    run: &RunningBridge,
    connector: Connector<'_>,
    link: &Link,
) -> Result<()> {
    let connect = ExchangeLink::connect(connector, link, &run.status);
    let ConnectedLink {
        endpoints,
        link: exchange_link,
        is_exchange_outdated,
    } = run.unless_stopped(connect).await?;
    let upstream_uri = exchange_link.upstream_uri.clone();
    let upstream_cluster = exchange_link.upstream_cluster.clone();

    // The link's internal exchange at the upstream may be a plain fanout, which does not enforce
    // `max-hops`. So messages are filtered here too.
    let filter = HopFilter::from_arguments(&exchange_link.internal_exchange_arguments());
    let edit = |message: &mut Message| {
        let mut hop = Table::new();
        hop.insert("uri", upstream_uri.redacted.clone());
        hop.insert("exchange", link.local_name.clone());
        hop.insert("redelivered", message.may_be_duplicate);
        hop.insert("cluster-name", upstream_cluster.clone());
        hop.insert("vhost", upstream_uri.vhost.clone());
        message.exchange = link.local_name.clone();
        drop_untrusted_user_id(message, link)?;
        message.edit_headers(|headers| {
            let is_admitted = filter.allows_forwarding(Some(headers), &RoutingCost::default());
            prepend_to_array(headers, RECEIVED_FROM_HEADER, hop);
            if is_admitted {
                Disposition::Forward
            } else {
                Disposition::Discard
            }
        })
    };
    Box::pin(run.run_forwarder(
        endpoints,
        edit,
        exchange_link.keep_bindings_in_sync(is_exchange_outdated),
    ))
    .await
}

/// Connects a queue link, and moves its messages until it is stopped or fails.
pub(crate) async fn run_queue_link(
    run: &RunningBridge,
    connector: Connector<'_>,
    link: &Link,
) -> Result<()> {
    let connected = run
        .unless_stopped(connect_queue_link(connector, link))
        .await?;
    let uri = connected.source.uri.redacted.clone();
    run.run_forwarder(
        connected,
        |message| edit_queue_link_message(link, message, &uri),
        pending(),
    )
    .await
}

/// Opens the upstream and the local side of a queue link, and declares the upstream's queue if it
/// is missing. Also starts to watch how many messages the local queue's consumers can take.
async fn connect_queue_link(connector: Connector<'_>, link: &Link) -> Result<ConnectedBridge> {
    let (mut source, destination) = open_endpoints(connector, link).await?;
    if !source.has_capability("consumer_priorities") {
        return Err(Error::new(
            "the upstream does not support consumer priorities",
        ));
    }
    if !source
        .check_exists(durable_queue_declare(&link.upstream_name, None))
        .await?
    {
        let catalog = connector.context.catalog();
        let local = catalog.require_queue(connector.vhost, &link.local_name)?;
        let flags = (local.declared_durable, local.auto_delete);
        source
            .call(queue_declare(
                &link.upstream_name,
                Some(&local.arguments.decode()),
                flags,
            ))
            .await?;
    }

    let group = connector
        .context
        .catalog()
        .require_queue(connector.vhost, &link.local_name)?
        .group;
    let (demand_tx, demand) = watch::channel(0);
    connector
        .context
        .shared
        .directory
        .force_send_to_group(group, Inbound::WatchDemand(demand_tx));

    // With a negative priority, the upstream's own consumers go first, and this consumer does not
    // make a link of the upstream fetch messages.
    let plan = consume_plan(
        link,
        &link.upstream_name,
        Table(vec![("x-priority".into(), Value::I64(-1))]),
    );
    Ok(ConnectedBridge {
        source,
        destination,
        plan,
        consumer_demand: Some(demand),
    })
}

/// Addresses a message from the upstream at `uri` to a queue link's local queue, and records its
/// original address and this hop in its headers.
fn edit_queue_link_message(link: &Link, message: &mut Message, uri: &str) -> Result<Disposition> {
    let local = &link.local_name;
    let remote = &link.upstream_name;
    let is_repeat = message.may_be_duplicate;
    let exchange = message.exchange.clone();
    let routing_key = message.routing_key.clone();
    message.redirect_to_queue(remote, local)?;

    // An earlier link may have replaced the exchange and the routing key, and have saved the
    // original ones in headers. Those may be outdated if the message was dead-lettered since.
    if message.queue_hints.is_none()
        && message.may_have_header(ORIGINAL_KEY_HEADER)
        && !message.may_have_header("x-death")
    {
        let headers = message.headers()?;
        if let Some(original_exchange) = headers
            .get(ORIGINAL_EXCHANGE_HEADER)
            .and_then(Value::as_str)
            && let Some(original_key) = headers.get(ORIGINAL_KEY_HEADER).and_then(Value::as_str)
            && !original_exchange.is_empty()
        {
            message.record_original_address(
                original_exchange,
                original_key,
                headers.get("x-original-cc"),
            );
        }
    }

    message.queue_hints.get_or_insert_default().keeps_deaths = true;
    message.queue = Some(local.clone());
    drop_untrusted_user_id(message, link)?;
    message.edit_headers(|headers| {
        if !headers.contains(RECEIVED_FROM_HEADER) {
            headers.insert(ORIGINAL_EXCHANGE_HEADER, exchange);
            headers.insert(ORIGINAL_KEY_HEADER, routing_key);
        }
        if let Some(keys) = headers.remove("CC") {
            headers.insert("x-original-cc", keys);
        }
        record_queue_hop(headers, uri, remote, is_repeat);
    })?;
    Ok(Disposition::Forward)
}

/// Puts an entry for the upstream's `queue` first in a message's `x-received-from` header. The
/// entry replaces earlier ones for that queue, and its `visit-count` continues theirs.
fn record_queue_hop(headers: &mut Table, uri: &str, queue: &ShortStr, is_repeat: bool) {
    let mut hops = headers
        .get(RECEIVED_FROM_HEADER)
        .and_then(Value::as_array)
        .unwrap_or_default()
        .to_vec();
    let is_from_queue = |hop: &mut Value| {
        hop.as_table()
            .is_some_and(|hop| field_equals(hop, "uri", uri) && field_equals(hop, "queue", queue))
    };
    let earlier_visits = hops
        .extract_if(.., is_from_queue)
        .filter_map(|hop| hop.as_table()?.get("visit-count")?.as_i64())
        .max();

    let mut hop = Table::new();
    hop.insert("uri", uri.to_owned());
    hop.insert("queue", queue.clone());
    hop.insert("redelivered", is_repeat);
    hop.insert("visit-count", earlier_visits.unwrap_or(0).saturating_add(1));
    hops.insert(0, hop.into());
    headers.insert(RECEIVED_FROM_HEADER, hops);
}

/// The settings with which a link consumes from the upstream's `queue`, with these consumer
/// `arguments`.
fn consume_plan(link: &Link, queue: &ShortStr, arguments: Table) -> ConsumePlan {
    let tag = link.upstream.consumer_tag.clone();
    let prefetch = link.upstream.flow.prefetch;
    let consumer = ConsumerSettings {
        queue: queue.clone(),
        tag,
        arguments,
        prefetch,
        lease_holder: None,
    };
    ConsumePlan {
        consumer,
        delete_after: DeleteAfter::Never,
        source_kind: SourceKind::Queue,
    }
}

/// Opens a link's source and destination. Returns the upstream, and then the downstream, which is
/// this cluster.
async fn open_endpoints(connector: Connector<'_>, link: &Link) -> Result<(Endpoint, Endpoint)> {
    let here =
        Uri::parse("amqp://", connector.vhost).map_err(|error| Error::new(error.to_string()))?;
    let downstream = connector.open_endpoint(Role::Downstream, &[here]).await?;
    let upstream = connector
        .open_endpoint(Role::Upstream, &link.upstream.uris)
        .await?;
    Ok((upstream, downstream))
}

/// Removes a message's `user_id` property, unless the upstream has `trust-user-id`.
fn drop_untrusted_user_id(message: &mut Message, link: &Link) -> Result<()> {
    if link.upstream.keeps_user_id {
        return Ok(());
    }
    message.replace_properties(&NO_PROPERTIES, false)
}

/// Whether the field `name` of a table is this text.
fn field_equals(table: &Table, name: &str, text: &str) -> bool {
    table.get(name).and_then(Value::as_str) == Some(text)
}
