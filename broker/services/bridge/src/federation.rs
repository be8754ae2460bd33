//! Federation links. Names, arguments and headers are those of RabbitMQ's plugin, so that either
//! broker can take over from the other, and both can be in one chain.
//!
//! ```text
//!  upstream                                               │ here
//!  exchange ── our bindings ─▶ inner exchange ─▶ queue ── │ ── exchange link ─▶ exchange
//!                                                queue ── │ ── queue link ────▶ queue, while its consumers wait
//! ```
//!
//! An exchange link declares an *inner exchange* at the upstream. That has a copy of each binding
//! of the local exchange, and feeds the link's queue. A *hop* is one link that a message or a
//! binding has crossed.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use warren_client::methods::{
    declaration, exchange_declaration, exchange_deletion, flagged_declaration, queue_binding,
    queue_deletion,
};
use warren_codec::amqp091::{Method, ReplyCode, ShortStr, Table, Value};
use warren_codec::uri::Uri;
use warren_directory::directory::Inbound;
use warren_model::exchange::{self, HopFilter, RECEIVED_FROM, Work};

use crate::definition::{DeleteAfter, Link};
use crate::end::{Dial, End};
use crate::port::{Consumer, Error, Message, Result, Role, prepend};
use crate::pump::{Disposition, Plan, SourceKind};
use crate::run::{Connected, Run};
use crate::status::Report;

/// If a protocol's store, such as that of MQTT, has more subscription filters on the exchange than
/// this, the upstream is bound with `#` in their place.
const FILTERS_MAX: usize = 256;

/// The argument that lists the brokers through which a binding has come, the latest first.
const BOUND_FROM: &str = "x-bound-from";
const ORIGINAL_EXCHANGE: &str = "x-original-exchange";
const ORIGINAL_KEY: &str = "x-original-routing-key";
const PURPOSE: &str = "x-internal-purpose";
/// The name of a cluster whose operator has not given it one.
const DEFAULT_CLUSTER_NAME: &str = "warren";
/// How often an exchange link checks that the exchange which it has declared at the upstream still
/// exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(90);
/// How long the connection that changes bindings is kept for further changes.
const CONTROL_IDLE: Duration = Duration::from_secs(5);
/// The most changes of bindings that share one round trip to the upstream, and its timeout.
const BINDINGS_AT_ONCE: usize = 256;
/// Encoded properties without any value.
const NO_PROPERTIES: Bytes = Bytes::from_static(&[0, 0]);

/// A routing key with arguments.
type Binding = (ShortStr, Table);

/// What an exchange link has declared at its upstream: a queue, and an inner exchange that feeds
/// the queue. The inner exchange is bound to the upstream's exchange with the keys and arguments of
/// the local exchange's bindings.
struct ExchangeLink<'a> {
    dial: Dial<'a>,
    link: &'a Link,
    /// This cluster's name.
    cluster: String,
    upstream_cluster: String,
    upstream_uri: Uri,
    /// The name of the link's queue at the upstream.
    queue: ShortStr,
    /// The letter, A or B, that the name of the link's exchange at the upstream ends with. A link
    /// that starts binds the unused name and then deletes the other, so that stale bindings go and
    /// no message is missed.
    letter: char,
    /// The bindings that the link has made at the upstream.
    bound: BTreeSet<Binding>,
}

/// Which of the two names (A and B) of the link's own exchange exist at the upstream.
#[derive(Clone, Copy)]
struct InnerExchanges {
    has_a: bool,
    has_b: bool,
}

/// An exchange link whose connections to the upstream and to this cluster are open.
struct ConnectedLink<'a> {
    ends: Connected,
    link: ExchangeLink<'a>,
    /// Whether the link's own exchange at the upstream is still that of an earlier start, and has
    /// to be replaced.
    is_outdated: bool,
}

/// A binding that an exchange link adds or removes at its upstream.
enum BindingChange<'a> {
    Add(&'a Binding),
    Remove(&'a Binding),
}

impl<'a> ExchangeLink<'a> {
    /// Derives the names that the link uses at the upstream. Declares nothing.
    fn new(dial: Dial<'a>, link: &'a Link, upstream: &End) -> Result<Self> {
        let cluster = dial.context.cluster_name();
        let vhost = dial.vhost;
        let local = &link.local;
        let suffix = match (upstream.uri.vhost == vhost, link.remote == *local) {
            (true, true) => String::new(),
            (true, false) => format!(":{local}"),
            (false, _) => format!(":{vhost}:{local}"),
        };
        let queue = format!("federation: {} -> {cluster}{suffix}", link.remote);
        if ShortStr::new(&format!("{queue} A")).is_err() {
            return Err(Error::new(format!(
                "the name '{queue}' is too long for the upstream's queue and exchange"
            )));
        }
        Ok(Self {
            dial,
            link,
            cluster,
            upstream_cluster: upstream.cluster_name(),
            upstream_uri: upstream.uri.clone(),
            queue: ShortStr::cut(&queue),
            letter: 'B',
            bound: BTreeSet::new(),
        })
    }

    /// Opens both ends, and declares at the upstream what the link needs.
    async fn connect(dial: Dial<'a>, link: &'a Link, report: &Report) -> Result<ConnectedLink<'a>> {
        let (mut source, destination) = open_ends(dial, link).await?;
        let mut this = Self::new(dial, link, &source)?;
        report.status().warning = this.cluster_name_warning(&source);

        // The bindings of an earlier start serve until they are replaced, so messages need not wait
        // for that.
        let InnerExchanges { has_a, has_b } = this.find_inner(&mut source).await?;
        let is_outdated = has_a || has_b;
        // This also opens the channel again, which a passive declaration may have closed.
        this.declare_queue(&mut source, report).await?;
        this.declare_missing_exchange(&mut source).await?;
        if !is_outdated {
            this.replace_inner(&mut source).await?;
        }

        let plan = plan(link, &this.queue, Table::new());
        let ends = Connected {
            source,
            destination,
            plan,
            demand: None,
        };
        Ok(ConnectedLink {
            ends,
            link: this,
            is_outdated,
        })
    }

    /// The warning for operators if another cluster may have this cluster's name; otherwise empty.
    fn cluster_name_warning(&self, upstream: &End) -> String {
        let name = &self.cluster;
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
    async fn declare_queue(&self, upstream: &mut End, report: &Report) -> Result<()> {
        let declare = declaration(&self.queue, Some(&self.queue_arguments()));
        let Err(error) = upstream.call(declare).await else {
            return Ok(());
        };
        if !error.is_inequivalent_declaration() {
            return Err(error);
        }
        // The upstream was edited. Only a deletion, with the messages, could change the queue.
        report.status().warning = format!("its queue keeps its earlier arguments: {}", error.text);
        Ok(())
    }

    /// Declares the federated exchange at the upstream like the local one, unless it exists.
    async fn declare_missing_exchange(&self, upstream: &mut End) -> Result<()> {
        let link = self.link;
        if upstream
            .exists(exchange_declaration(&link.remote, None))
            .await?
        {
            return Ok(());
        }
        let catalog = self.dial.context.catalog();
        let local = catalog.expect_exchange(self.dial.vhost, &link.local)?;
        let like_local = (
            local.kind.name(),
            (local.durable, local.auto_delete, false),
            local.arguments.unpack(),
        );
        upstream
            .call(exchange_declaration(&link.remote, Some(like_local)))
            .await?;
        Ok(())
    }

    async fn find_inner(&self, upstream: &mut End) -> Result<InnerExchanges> {
        let has_a = upstream
            .exists(exchange_declaration(&self.inner_name('A'), None))
            .await?;
        let has_b = upstream
            .exists(exchange_declaration(&self.inner_name('B'), None))
            .await?;
        Ok(InnerExchanges { has_a, has_b })
    }

    /// The name of the link's own exchange at the upstream, with the letter A or B.
    fn inner_name(&self, letter: char) -> ShortStr {
        ShortStr::cut(&format!("{} {letter}", self.queue))
    }

    fn queue_arguments(&self) -> Table {
        let upstream = &self.link.upstream;
        let mut arguments = Table::new();
        arguments.insert(PURPOSE, "federation");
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

    fn inner_arguments(&self) -> Table {
        let mut arguments = Table::new();
        arguments.insert("x-max-hops", i64::from(self.link.upstream.hops_max));
        arguments.insert("x-downstream-name", self.cluster.clone());
        arguments.insert("x-downstream-vhost", self.dial.vhost.to_owned());
        arguments.insert(PURPOSE, "federation");
        arguments
    }

    /// Replaces the link's own exchange at the upstream: declares and binds it under its unused
    /// name, and then deletes the old one.
    async fn replace_inner(&mut self, upstream: &mut End) -> Result<()> {
        let InnerExchanges { has_a, has_b } = self.find_inner(upstream).await?;
        if has_a && has_b {
            // A start was interrupted, and either may lack bindings. B gets them all, so that A can
            // go.
            self.bind_inner(upstream).await?;
            upstream
                .call(exchange_deletion(self.inner_name('A')))
                .await?;
        }

        let (new_letter, old_letter) = if has_b { ('A', 'B') } else { ('B', 'A') };
        self.letter = new_letter;
        self.declare_inner(upstream).await?;
        self.bind_inner(upstream).await?;
        upstream
            .call(exchange_deletion(self.inner_name(old_letter)))
            .await?;
        Ok(())
    }

    /// Declares the link's own exchange at the upstream with federation's exchange type or, if the
    /// upstream lacks that, as a fanout.
    async fn declare_inner(&self, upstream: &mut End) -> Result<()> {
        let declare_as = |kind: exchange::Kind| {
            exchange_declaration(
                &self.inner_name(self.letter),
                Some((kind.name(), (true, true, true), self.inner_arguments())),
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
        let is_unknown_type =
            error.is(ReplyCode::CommandInvalid) || error.is(ReplyCode::PreconditionFailed);
        if !is_unknown_type {
            return Err(error);
        }
        upstream.call(declare_as(exchange::Kind::Fanout)).await?;
        Ok(())
    }

    /// At the upstream, binds the link's queue to the link's own exchange, and that exchange to the
    /// federated one.
    async fn bind_inner(&mut self, upstream: &mut End) -> Result<()> {
        let inner = self.inner_name(self.letter);
        upstream
            .call(queue_binding(&self.queue, &inner, ShortStr::empty()))
            .await?;

        self.bound.clear();
        let wanted = self.wanted_bindings();
        self.rebind(upstream, wanted).await
    }

    /// Opens one more connection to the upstream that the link consumes from.
    async fn open_upstream(&self) -> Result<End> {
        self.dial
            .open(Role::Upstream, std::slice::from_ref(&self.upstream_uri))
            .await
    }

    /// The bindings that the link needs at the upstream: those of the local exchange and the
    /// subscription filters of protocols such as MQTT, each with this hop added.
    fn wanted_bindings(&self) -> BTreeSet<Binding> {
        let catalog = self.dial.context.catalog();
        let mut bindings: Vec<Binding> = catalog
            .bindings_from(self.dial.vhost, &self.link.local)
            .map(|binding| {
                (
                    ShortStr::cut(&binding.routing_key),
                    binding.arguments.unpack(),
                )
            })
            .collect();
        for filters in catalog.stored_filters(self.dial.vhost, &self.link.local) {
            if filters.keys.len() > FILTERS_MAX {
                bindings.push((ShortStr::cut("#"), Table::new()));
            } else {
                let keys = filters.keys.iter();
                bindings.extend(keys.map(|key| (ShortStr::cut(key), Table::new())));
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
            .get(BOUND_FROM)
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
            has_text(hop, "cluster-name", &self.upstream_cluster)
                && has_text(hop, "vhost", &self.upstream_uri.vhost)
        };
        if hops <= 0 || earlier.any(is_upstream) {
            return None;
        }

        let mut hop = Table::new();
        hop.insert("cluster-name", self.cluster.clone());
        hop.insert("vhost", self.dial.vhost.to_owned());
        hop.insert(
            "exchange",
            format!("{}:{} {}", self.dial.vhost, self.link.local, self.letter),
        );
        hop.insert("hops", i16::try_from(hops).ok()?);
        prepend(&mut arguments, BOUND_FROM, hop);
        Some(arguments)
    }

    /// Changes the link's bindings at the upstream to the `wanted` ones: first adds, then removes.
    async fn rebind(&mut self, upstream: &mut End, wanted: BTreeSet<Binding>) -> Result<()> {
        let additions = wanted.difference(&self.bound).map(BindingChange::Add);
        let removals = self.bound.difference(&wanted).map(BindingChange::Remove);
        let changes: Vec<_> = additions.chain(removals).collect();
        for batch in changes.chunks(BINDINGS_AT_ONCE) {
            upstream
                .call_all(batch, |change, no_wait| {
                    self.binding_method(change, no_wait)
                })
                .await?;
        }
        self.bound = wanted;
        Ok(())
    }

    /// The AMQP method that adds or removes one of the link's bindings at the upstream.
    fn binding_method(&self, change: &BindingChange<'_>, no_wait: bool) -> Method {
        let destination = self.inner_name(self.letter);
        let source = self.link.remote.clone();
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
    async fn follow_bindings(mut self, is_outdated: bool) -> Result<Infallible> {
        if is_outdated {
            let mut upstream = self.open_upstream().await?;
            self.replace_inner(&mut upstream).await?;
        }
        let mut routing_version = self.dial.context.routing_version.subscribe();
        let mut control = None;
        let mut used_at = Instant::now();
        loop {
            if used_at.elapsed() >= CONTROL_IDLE {
                control = None;
            }

            let wanted = self.wanted_bindings();
            if wanted != self.bound || used_at.elapsed() >= CHECK_INTERVAL {
                let upstream = match &mut control {
                    Some(upstream) => upstream,
                    None => control.insert(self.open_upstream().await?),
                };
                if wanted == self.bound {
                    // Nothing has changed, so this is the check that the inner exchange exists.
                    let inner = self.inner_name(self.letter);
                    upstream.call(exchange_declaration(&inner, None)).await?;
                }
                self.rebind(upstream, wanted).await?;
                used_at = Instant::now();
            }

            let interval = if control.is_some() {
                CONTROL_IDLE
            } else {
                CHECK_INTERVAL
            };
            let _ = timeout_at(used_at + interval, routing_version.changed()).await;
        }
    }
}

/// Deletes what an exchange link has declared at its upstream.
pub(crate) async fn clean_up(dial: Dial<'_>, link: &Link) -> Result<()> {
    let mut upstream = dial.open(Role::Upstream, &link.upstream.uris).await?;
    let names = ExchangeLink::new(dial, link, &upstream)?;
    for letter in ['A', 'B'] {
        upstream
            .call(exchange_deletion(names.inner_name(letter)))
            .await?;
    }
    upstream.call(queue_deletion(names.queue)).await?;
    Ok(())
}

/// Connects an exchange link, and moves its messages until it is stopped or fails.
pub(crate) async fn attempt_exchange(run: &Run, dial: Dial<'_>, link: &Link) -> Result<()> {
    let connect = ExchangeLink::connect(dial, link, &run.report);
    let ConnectedLink {
        ends,
        link: exchange_link,
        is_outdated,
    } = run.unless_stopped(connect).await?;
    let upstream_uri = exchange_link.upstream_uri.clone();
    let upstream_cluster = exchange_link.upstream_cluster.clone();

    // The link's own exchange at the upstream may be a plain fanout, which does not enforce
    // `max-hops`. So messages are filtered here too.
    let filter = HopFilter::from_arguments(&exchange_link.inner_arguments());
    let edit = |message: &mut Message| {
        let mut hop = Table::new();
        hop.insert("uri", upstream_uri.shown.clone());
        hop.insert("exchange", link.local.clone());
        hop.insert("redelivered", message.is_repeat);
        hop.insert("cluster-name", upstream_cluster.clone());
        hop.insert("vhost", upstream_uri.vhost.clone());
        message.exchange = link.local.clone();
        drop_untrusted_user_id(message, link)?;
        message.edit_headers(|headers| {
            let is_admitted = filter.admits(Some(headers), &Work::default());
            prepend(headers, RECEIVED_FROM, hop);
            if is_admitted {
                Disposition::Forward
            } else {
                Disposition::Discard
            }
        })
    };
    Box::pin(run.pump(ends, edit, exchange_link.follow_bindings(is_outdated))).await
}

/// Connects a queue link, and moves its messages until it is stopped or fails.
pub(crate) async fn attempt_queue(run: &Run, dial: Dial<'_>, link: &Link) -> Result<()> {
    let connected = run.unless_stopped(connect_queue(dial, link)).await?;
    let uri = connected.source.uri.shown.clone();
    run.pump(
        connected,
        |message| edit_for_queue(link, message, &uri),
        pending(),
    )
    .await
}

/// Opens the upstream and the local side of a queue link, and declares the upstream's queue if it
/// is missing. Also starts to watch how many messages the local queue's consumers can take.
async fn connect_queue(dial: Dial<'_>, link: &Link) -> Result<Connected> {
    let (mut source, destination) = open_ends(dial, link).await?;
    if !source.has_capability("consumer_priorities") {
        return Err(Error::new(
            "the upstream does not support consumer priorities",
        ));
    }
    if !source.exists(declaration(&link.remote, None)).await? {
        let catalog = dial.context.catalog();
        let local = catalog.expect_queue(dial.vhost, &link.local)?;
        let flags = (local.declared_durable, local.auto_delete);
        source
            .call(flagged_declaration(
                &link.remote,
                Some(&local.arguments.unpack()),
                flags,
            ))
            .await?;
    }

    let group = dial
        .context
        .catalog()
        .expect_queue(dial.vhost, &link.local)?
        .group;
    let (demand_tx, demand) = watch::channel(0);
    dial.context
        .shared
        .directory
        .deliver_always(group, Inbound::WatchDemand(demand_tx));

    // With a negative priority, the upstream's own consumers go first, and this consumer does not
    // make a link of the upstream fetch messages.
    let plan = plan(
        link,
        &link.remote,
        Table(vec![("x-priority".into(), Value::I64(-1))]),
    );
    Ok(Connected {
        source,
        destination,
        plan,
        demand: Some(demand),
    })
}

/// Addresses a message from the upstream at `uri` to a queue link's local queue, and records its
/// original address and this hop in its headers.
fn edit_for_queue(link: &Link, message: &mut Message, uri: &str) -> Result<Disposition> {
    let local = &link.local;
    let remote = &link.remote;
    let is_repeat = message.is_repeat;
    let exchange = message.exchange.clone();
    let routing_key = message.routing_key.clone();
    message.readdress(remote, local)?;

    // An earlier link may have replaced the exchange and the routing key, and have saved the
    // original ones in headers. Those may be outdated if the message was dead-lettered since.
    if message.note.is_none() && message.may_have(ORIGINAL_KEY) && !message.may_have("x-death") {
        let headers = message.headers()?;
        if let Some(original_exchange) = headers.get(ORIGINAL_EXCHANGE).and_then(Value::as_str)
            && let Some(original_key) = headers.get(ORIGINAL_KEY).and_then(Value::as_str)
            && !original_exchange.is_empty()
        {
            message.note_address(
                original_exchange,
                original_key,
                headers.get("x-original-cc"),
            );
        }
    }

    message.note.get_or_insert_default().keeps_deaths = true;
    message.queue = Some(local.clone());
    drop_untrusted_user_id(message, link)?;
    message.edit_headers(|headers| {
        if !headers.contains(RECEIVED_FROM) {
            headers.insert(ORIGINAL_EXCHANGE, exchange);
            headers.insert(ORIGINAL_KEY, routing_key);
        }
        if let Some(keys) = headers.remove("CC") {
            headers.insert("x-original-cc", keys);
        }
        record_visit(headers, uri, remote, is_repeat);
    })?;
    Ok(Disposition::Forward)
}

/// Puts an entry for the upstream's `queue` first in a message's `x-received-from` header. The
/// entry replaces earlier ones for that queue, and its `visit-count` continues theirs.
fn record_visit(headers: &mut Table, uri: &str, queue: &ShortStr, is_repeat: bool) {
    let mut hops = headers
        .get(RECEIVED_FROM)
        .and_then(Value::as_array)
        .unwrap_or_default()
        .to_vec();
    let is_from_queue = |hop: &mut Value| {
        hop.as_table()
            .is_some_and(|hop| has_text(hop, "uri", uri) && has_text(hop, "queue", queue))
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
    headers.insert(RECEIVED_FROM, hops);
}

/// The settings with which a link consumes from the upstream's `queue`, with these consumer
/// `arguments`.
fn plan(link: &Link, queue: &ShortStr, arguments: Table) -> Plan {
    let tag = link.upstream.consumer_tag.clone();
    let prefetch = link.upstream.flow.prefetch;
    let consumer = Consumer {
        queue: queue.clone(),
        tag,
        arguments,
        prefetch,
        holder: None,
    };
    Plan {
        consumer,
        delete_after: DeleteAfter::Never,
        source: SourceKind::Queue,
    }
}

/// Opens a link's source and destination. Returns the upstream, and then the downstream, which is
/// this cluster.
async fn open_ends(dial: Dial<'_>, link: &Link) -> Result<(End, End)> {
    let here = Uri::parse("amqp://", dial.vhost).map_err(Error::new)?;
    let downstream = dial.open(Role::Downstream, &[here]).await?;
    let upstream = dial.open(Role::Upstream, &link.upstream.uris).await?;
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
fn has_text(table: &Table, name: &str, text: &str) -> bool {
    table.get(name).and_then(Value::as_str) == Some(text)
}
