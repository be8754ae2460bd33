//! The brokers that all conformance cases share.
//!
//! The first case starts a cluster of `WARREN_NODES` (3) nodes, which ends with the test process.
//! Brokers that run already are used instead if `WARREN_TEST_AMQP` names them
//! (`host:port,host:port`). Some cases then also need:
//! - `WARREN_TEST_HTTP` and `WARREN_TEST_METRICS`: their HTTP APIs and their metrics, in the same
//!   form;
//! - `WARREN_TEST_CTL`: the operator's command line, such as `warrenctl --node ...`.

use std::collections::BTreeMap;
use std::panic::{self, catch_unwind};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::{env, fs};

use crate::program::warren;
use crate::script::Scripted;

/// The addresses of a service, one for each node: `AMQP`, `HTTP` or `METRICS`.
pub fn addresses(service: &str) -> Vec<String> {
    match own_cluster() {
        Some(cluster) => cluster.addresses(service),
        None => given(service)
            .split(',')
            .map(|one| one.trim().to_owned())
            .collect(),
    }
}

/// The start of a shell command that runs the operator's command line against the first node.
pub fn ctl() -> String {
    let Some(cluster) = own_cluster() else {
        return given("CTL");
    };
    let program = warren().display();
    let directory = cluster.directory.display();
    format!("'{program}' ctl --config '{directory}/node1/warren.toml'")
}

/// Whether a case's queues are led by a node other than the one that it connects to. They are in
/// the suite's own cluster if that has several nodes, and in given brokers with
/// `WARREN_TEST_APART=1`.
pub fn is_apart() -> bool {
    match own_cluster() {
        Some(cluster) => cluster.addresses("AMQP").len() > 1,
        None => env::var_os("WARREN_TEST_APART").is_some_and(|value| value == "1"),
    }
}

/// What the nodes of the suite's own cluster have logged since the last call, in whole lines.
pub fn new_log_lines() -> String {
    static SEEN_BYTES: Mutex<BTreeMap<usize, usize>> = Mutex::new(BTreeMap::new());
    let Some(cluster) = own_cluster() else {
        return String::new();
    };
    let mut seen_bytes = SEEN_BYTES.lock().unwrap_or_else(PoisonError::into_inner);
    let read = |node| {
        let log = fs::read(cluster.directory.join(format!("node{node}/log")))
            .expect("the node has started");
        let end = log
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        String::from_utf8_lossy(&log[seen_bytes.insert(node, end).unwrap_or(0)..end]).into_owned()
    };
    (1..=cluster.addresses("AMQP").len()).map(read).collect()
}

fn given(name: &str) -> String {
    env::var(format!("WARREN_TEST_{name}")).unwrap_or_else(|_| {
        panic!("WARREN_TEST_AMQP names running brokers, so this case needs WARREN_TEST_{name} too")
    })
}

/// The suite's own cluster; `None` if brokers are given.
fn own_cluster() -> Option<&'static Scripted> {
    static CLUSTER: OnceLock<Option<Scripted>> = OnceLock::new();
    if env::var_os("WARREN_TEST_AMQP").is_some() {
        return None;
    }
    let started = CLUSTER.get_or_init(|| {
        let nodes = env::var("WARREN_NODES")
            .map_or(3, |nodes| nodes.parse().expect("WARREN_NODES is a number"));
        // A case that fails leaves the nodes' logs behind.
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |failure| {
            report(failure);
            CLUSTER.get().into_iter().flatten().for_each(Scripted::keep);
        }));
        catch_unwind(|| Scripted::start(nodes)).ok()
    });
    Some(
        started
            .as_ref()
            .expect("the cluster starts; the first case says why not"),
    )
}
