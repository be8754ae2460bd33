//! Coverage marks: the branches that a run has taken, known by what the nodes log there or tell
//! their clients.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Once;
use std::sync::atomic::Ordering;

use tracing_subscriber::fmt::{format::Writer, time::FormatTime};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// Branches that have had bugs, or that few seeds take: the beginning of each one's mark, and a
/// seed that has reached it.
pub(crate) const REGRESSIONS: &[(&str, u64)] = &[
    ("a new replica waits until this node has joined", 1),
    ("a leader is reported whose node is down", 3),
    ("a peer is in a different forced recovery epoch", 30),
    (
        "CONNECTION_FORCED - the node was cut off from a queue's leader",
        667,
    ),
    ("the cluster marked this node down", 16),
    ("the group already exists: the replica is empty", 32),
    ("a target has crashed, or marked this node down", 686),
    ("a replica started empty", 457),
    (
        "a node without room finds a postponed repair",
        4_003_224_963_142,
    ),
    (
        "no node is lost while clients await the new formats",
        4_003_224_963_885,
    ),
    (
        "a sole voter sends no entries before its term is persisted",
        3_224_980_498,
    ),
    ("the queue's replica on this node has crashed", 291),
    ("a deletion waits for the last replies", 7_001_035),
    ("a snapshot's receiver asks for shared bodies", 22_000_021),
    (
        "the messages in a part of this log entry are lost",
        24_000_042,
    ),
    ("an entry is put together from damaged copies", 22_000_285),
    ("a node without room gives up its entries", 24_000_175),
    ("all nodes start from copies of their volumes", 227),
    ("a salvaged replica applies its addition", 900_000_000_317),
    ("a local reader goes on at the leader", 1),
    (
        "a DISCONNECT follows an unfinished packet",
        2_003_006_141_596,
    ),
    ("a crashed session is found gone", 943_224_967_144),
    (
        "a former leader forgets an uncommitted timestamp",
        9_003_224_962_974,
    ),
    ("the cluster's time was set forward", 9_003_224_967_509),
    ("the cluster's time was set forward", 9_000_000_000_426),
];

thread_local! {
    static MARKS: RefCell<BTreeSet<String>> = RefCell::default();
}

struct Recorder;

impl<S: tracing::Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        event.record(
            &mut |field: &tracing::field::Field, value: &dyn fmt::Debug| {
                if field.name() == "message" {
                    hit(format!("{value:?}"));
                }
            },
        );
    }
}

/// Stamps the nodes' log lines with simulated time.
struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(
            writer,
            "{:>9} us ",
            crate::world::NOW_US.load(Ordering::Relaxed)
        )
    }
}

/// Begins a run on this thread. The nodes' logs are also printed if `SIMULATION_TRACE` is set.
pub(crate) fn begin() {
    static SUBSCRIBER: Once = Once::new();
    SUBSCRIBER.call_once(|| {
        let printer = std::env::var("SIMULATION_TRACE").ok().map(|filter| {
            let printer = tracing_subscriber::fmt::layer()
                .with_ansi(false)
                .with_timer(SimulatedTime);
            printer.with_filter(tracing_subscriber::EnvFilter::new(filter))
        });
        let own =
            tracing_subscriber::filter::Targets::new().with_target("warren", tracing::Level::DEBUG);
        tracing_subscriber::registry()
            .with(Recorder.with_filter(own))
            .with(printer)
            .init();
    });
    MARKS.take();
}

pub(crate) fn hit(mark: String) {
    MARKS.with_borrow_mut(|marks| marks.insert(mark));
}

/// The marks of this thread's last run.
pub(crate) fn take() -> BTreeSet<String> {
    MARKS.take()
}
