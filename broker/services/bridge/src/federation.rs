//! Federation links. Names, arguments and headers are those of RabbitMQ's plugin, so that either
//! broker can take over from the other, and both can be in one chain.
//!
//! ```text
//!  upstream                                               │ here
//!  exchange ── our bindings ─▶ inner exchange ─▶ queue ── │ ── exchange link ─▶ exchange
//!                                                queue ── │ ── queue link ────▶ queue, while its consumers wait
//! ```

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
use crate::port::{Consumer, Error, Message, Result, prepend};
use crate::pump::{Plan, SourceKind};
use crate::run::{Connected, Run};
use crate::status::Report;

/// If a protocol's store has more filters on the exchange, the upstream is bound with `#` in their
/// place.
const FILTERS_MAX: usize = 256;

/// The argument that lists the brokers through which a binding has come, the latest first.
const BOUND_FROM: &str = "x-bound-from";
const ORIGINAL_EXCHANGE: &str = "x-original-exchange";
const ORIGINAL_KEY: &str = "x-original-routing-key";
const PURPOSE: &str = "x-internal-purpose";
/// The name of a cluster whose operator has not given it one.
const DEFAULT_CLUSTER_NAME: &str = "warren";
/// How often an exchange link checks that its inner exchange exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(90);
/// How long the connection that changes bindings is kept for further changes.
const CONTROL_IDLE: Duration = Duration::from_secs(5);
/// So many changes of bindings share a round trip and its timeout.
const BINDINGS_AT_ONCE: usize = 256;
/// Encoded properties without any value.
const NO_PROPERTIES: Bytes = Bytes::from_static(&[0, 0]);

/// A routing key with arguments.
type Binding = (ShortStr, Table);

struct ExchangeLink<'a> {
    dial: Dial<'a>,
    link: &'a Link,
    cluster: String,
    upstream_cluster: String,
    upstream_uri: Uri,
    queue: ShortStr,
    /// There are two names for the inner exchange, with the letters A and B. A link that starts
    /// binds the unused one and then deletes the other, so that stale bindings go and no message is
    /// missed.
    letter: char,
    /// The bindings of the inner exchange.
    bound: BTreeSet<Binding>,
}

impl<'a> ExchangeLink<'a> {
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

    /// Also returns whether the inner exchange is still that of an earlier start.
    async fn connect(
        dial: Dial<'a>,
        link: &'a Link,
        report: &Report,
    ) -> Result<(Connected, Self, bool)> {
        let (mut source, destination) = open_ends(dial, link).await?;
        let mut this = Self::new(dial, link, &source)?;
        report.status().warning = match &this.cluster {
            _ if source.is_local() => String::new(),
            name if *name == this.upstream_cluster || name == DEFAULT_CLUSTER_NAME => format!(
                "this cluster is called '{name}', which other clusters may be too: they would \
                 share the upstream's queue, and their messages would be taken for a loop. Give it \
                 a name of its own with set_cluster_name"
            ),
            _ => String::new(),
        };
        // The bindings of an earlier start serve until they are replaced, so messages need not wait
        // for that.
        let is_outdated = this.find_inner(&mut source).await? != (false, false);
        // This also opens the channel again, which a passive declaration may have closed.
        match source
            .call(declaration(&this.queue, Some(&this.queue_arguments())))
            .await
        {
            // The upstream was edited. Only a deletion, with the messages, could change the queue.
            Err(error)
                if error.is(ReplyCode::PreconditionFailed)
                    && error.text.contains("inequivalent") =>
            {
                report.status().warning =
                    format!("its queue keeps its earlier arguments: {}", error.text);
            }
            declared => drop(declared?),
        }
        if source
            .find(exchange_declaration(&link.remote, None))
            .await?
            .is_none()
        {
            let catalog = dial.context.catalog();
            let local = catalog.expect_exchange(dial.vhost, &link.local)?;
            let like_local = (
                local.kind.name(),
                (local.durable, local.auto_delete, false),
                local.arguments.unpack(),
            );
            source
                .call(exchange_declaration(&link.remote, Some(like_local)))
                .await?;
        }
        if !is_outdated {
            this.replace_inner(&mut source).await?;
        }
        let plan = plan(link, &this.queue, Table::new());
        Ok((
            Connected {
                source,
                destination,
                plan,
                demand: None,
            },
            this,
            is_outdated,
        ))
    }

    /// Whether the inner exchanges A and B exist.
    async fn find_inner(&self, upstream: &mut End) -> Result<(bool, bool)> {
        let has_a = upstream
            .find(exchange_declaration(&self.inner('A'), None))
            .await?
            .is_some();
        Ok((
            has_a,
            upstream
                .find(exchange_declaration(&self.inner('B'), None))
                .await?
                .is_some(),
        ))
    }

    fn inner(&self, letter: char) -> ShortStr {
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
            ms.into_iter()
                .for_each(|ms| arguments.insert(name, i64::try_from(ms).unwrap_or(i64::MAX)));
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

    async fn replace_inner(&mut self, upstream: &mut End) -> Result<()> {
        let (has_a, has_b) = self.find_inner(upstream).await?;
        if has_a && has_b {
            // A start was interrupted, and either may lack bindings. B gets them all, so that A can
            // go.
            self.bind_inner(upstream).await?;
            upstream.call(exchange_deletion(self.inner('A'))).await?;
        }
        let unused;
        (self.letter, unused) = if has_b { ('A', 'B') } else { ('B', 'A') };
        let inner = |kind: exchange::Kind| {
            exchange_declaration(
                &self.inner(self.letter),
                Some((kind.name(), (true, true, true), self.inner_arguments())),
            )
        };
        // An old RabbitMQ without its plugin refuses the type by closing the connection.
        match self
            .open_upstream()
            .await?
            .call(inner(exchange::Kind::FederationUpstream))
            .await
        {
            Err(error)
                if error.is(ReplyCode::CommandInvalid)
                    || error.is(ReplyCode::PreconditionFailed) =>
            {
                upstream.call(inner(exchange::Kind::Fanout)).await?
            }
            declared => declared?,
        };
        self.bind_inner(upstream).await?;
        upstream
            .call(exchange_deletion(self.inner(unused)))
            .await
            .map(drop)
    }

    async fn bind_inner(&mut self, upstream: &mut End) -> Result<()> {
        upstream
            .call(queue_binding(
                &self.queue,
                &self.inner(self.letter),
                ShortStr::empty(),
            ))
            .await?;
        self.bound.clear();
        let wanted = self.wanted_bindings();
        self.rebind(upstream, wanted).await
    }

    async fn open_upstream(&self) -> Result<End> {
        self.dial
            .open("upstream", std::slice::from_ref(&self.upstream_uri))
            .await
    }

    /// The local exchange's bindings as the upstream gets them.
    fn wanted_bindings(&self) -> BTreeSet<Binding> {
        let catalog = self.dial.context.catalog();
        let bindings = catalog.bindings_from(self.dial.vhost, &self.link.local);
        let mut all = Vec::from_iter(
            bindings.map(|it| (ShortStr::cut(&it.routing_key), it.arguments.unpack())),
        );
        for filters in catalog.stored_filters(self.dial.vhost, &self.link.local) {
            match filters.keys.len() > FILTERS_MAX {
                true => all.push((ShortStr::cut("#"), Table::new())),
                false => all.extend(
                    filters
                        .keys
                        .iter()
                        .map(|key| (ShortStr::cut(key), Table::new())),
                ),
            }
        }
        all.into_iter()
            .filter_map(|(key, arguments)| Some((key, self.passed_on(arguments)?)))
            .collect()
    }

    /// Adds this hop to a binding's arguments. `None` if it has made all its hops, or comes from
    /// the upstream.
    fn passed_on(&self, mut arguments: Table) -> Option<Table> {
        let earlier = arguments
            .get(BOUND_FROM)
            .and_then(Value::as_array)
            .unwrap_or_default();
        let mut earlier = earlier.iter().filter_map(Value::as_table).peekable();
        let left = earlier.peek().and_then(|last| last.get("hops")?.as_i64());
        let hops = left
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

    async fn rebind(&mut self, upstream: &mut End, wanted: BTreeSet<Binding>) -> Result<()> {
        let added = wanted
            .difference(&self.bound)
            .map(|binding| (binding, true));
        let changes: Vec<_> = added
            .chain(
                self.bound
                    .difference(&wanted)
                    .map(|binding| (binding, false)),
            )
            .collect();
        let method = |&(binding, is_added): &(&Binding, bool), no_wait| {
            let (routing_key, arguments) = binding.clone();
            let destination = self.inner(self.letter);
            let source = self.link.remote.clone();
            match is_added {
                true => Method::ExchangeBind {
                    destination,
                    source,
                    routing_key,
                    no_wait,
                    arguments,
                },
                false => Method::ExchangeUnbind {
                    destination,
                    source,
                    routing_key,
                    no_wait,
                    arguments,
                },
            }
        };
        for changes in changes.chunks(BINDINGS_AT_ONCE) {
            upstream.call_all(changes, method).await?;
        }
        self.bound = wanted;
        Ok(())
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
            control.take_if(|_| used_at.elapsed() >= CONTROL_IDLE);
            let wanted = self.wanted_bindings();
            if wanted != self.bound || used_at.elapsed() >= CHECK_INTERVAL {
                let upstream = match &mut control {
                    Some(upstream) => upstream,
                    None => control.insert(self.open_upstream().await?),
                };
                if wanted == self.bound {
                    upstream
                        .call(exchange_declaration(&self.inner(self.letter), None))
                        .await?;
                }
                self.rebind(upstream, wanted).await?;
                used_at = Instant::now();
            }
            let due = used_at
                + if control.is_some() {
                    CONTROL_IDLE
                } else {
                    CHECK_INTERVAL
                };
            drop(timeout_at(due, routing_version.changed()).await);
        }
    }
}

/// Deletes what an exchange link has declared at its upstream.
pub(crate) async fn clean_up(dial: Dial<'_>, link: &Link) -> Result<()> {
    let mut upstream = dial.open("upstream", &link.upstream.uris).await?;
    let names = ExchangeLink::new(dial, link, &upstream)?;
    for letter in ['A', 'B'] {
        upstream
            .call(exchange_deletion(names.inner(letter)))
            .await?;
    }
    upstream.call(queue_deletion(names.queue)).await.map(drop)
}

pub(crate) async fn attempt_exchange(run: &Run, dial: Dial<'_>, link: &Link) -> Result<()> {
    let (connected, bindings, is_outdated) = run
        .unless_stopped(ExchangeLink::connect(dial, link, &run.report))
        .await?;
    let upstream_uri = bindings.upstream_uri.clone();
    let upstream_cluster = bindings.upstream_cluster.clone();
    // The upstream's exchange may be a fanout, which lets everything through.
    let filter = HopFilter::from_arguments(&bindings.inner_arguments());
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
            is_admitted
        })
    };
    Box::pin(run.pump(connected, edit, bindings.follow_bindings(is_outdated))).await
}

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

async fn connect_queue(dial: Dial<'_>, link: &Link) -> Result<Connected> {
    let (mut source, destination) = open_ends(dial, link).await?;
    if !source.has_capability("consumer_priorities") {
        return Err(Error::new(
            "the upstream does not support consumer priorities",
        ));
    }
    if source
        .find(declaration(&link.remote, None))
        .await?
        .is_none()
    {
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
    // The upstream's own consumers go first, and a link is no demand for another link.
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

fn edit_for_queue(link: &Link, message: &mut Message, uri: &str) -> Result<bool> {
    let local = &link.local;
    let remote = &link.remote;
    let is_repeat = message.is_repeat;
    let exchange = message.exchange.clone();
    let routing_key = message.routing_key.clone();
    message.readdress(remote, local)?;
    // An earlier link may have replaced the address. After a death, its headers may be outdated.
    if message.note.is_none() && message.may_have(ORIGINAL_KEY) && !message.may_have("x-death") {
        let headers = message.headers()?;
        if let [Some(exchange), Some(key)] =
            [ORIGINAL_EXCHANGE, ORIGINAL_KEY].map(|name| headers.get(name)?.as_str())
            && !exchange.is_empty()
        {
            message.note_address(exchange, key, headers.get("x-original-cc"));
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
        let mut hops = headers
            .get(RECEIVED_FROM)
            .and_then(Value::as_array)
            .unwrap_or_default()
            .to_vec();
        let is_same = |hop: &mut Value| {
            hop.as_table()
                .is_some_and(|hop| has_text(hop, "uri", uri) && has_text(hop, "queue", remote))
        };
        let visits = hops
            .extract_if(.., is_same)
            .filter_map(|hop| hop.as_table()?.get("visit-count")?.as_i64())
            .max();
        let mut hop = Table::new();
        hop.insert("uri", uri.to_owned());
        hop.insert("queue", remote.clone());
        hop.insert("redelivered", is_repeat);
        hop.insert("visit-count", visits.unwrap_or(0).saturating_add(1));
        hops.insert(0, hop.into());
        headers.insert(RECEIVED_FROM, hops);
        true
    })
}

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

/// The upstream and the downstream.
async fn open_ends(dial: Dial<'_>, link: &Link) -> Result<(End, End)> {
    let here = Uri::parse("amqp://", dial.vhost).map_err(Error::new)?;
    let downstream = dial.open("downstream", &[here]).await?;
    Ok((
        dial.open("upstream", &link.upstream.uris).await?,
        downstream,
    ))
}

fn drop_untrusted_user_id(message: &mut Message, link: &Link) -> Result<()> {
    match link.upstream.keeps_user_id {
        true => Ok(()),
        false => message.replace_properties(&NO_PROPERTIES, false),
    }
}

fn has_text(table: &Table, name: &str, text: &str) -> bool {
    table.get(name).and_then(Value::as_str) == Some(text)
}
