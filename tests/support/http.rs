//! Requests to the HTTP API and the metrics of a test cluster's nodes.
//!
//! A [`Cluster`] serves neither by default. [`spawn_with_http`] starts a node with both, at the
//! addresses that [`get`], [`await_fields`] and [`metric`] use.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::Value;

use crate::cluster::{Cluster, NODES, PATIENCE, await_some};

/// The header that logs in as the user `guest`.
pub const GUEST: &str = "authorization: Basic Z3Vlc3Q6Z3Vlc3Q=";

/// Sends one request, such as `GET /api/overview`, and returns the whole response with its status
/// line and headers. Waits until `address` accepts a connection.
pub fn ask(address: &str, request: &str, header: &str, body: &str) -> String {
    let connect = || TcpStream::connect(address).map_err(|error| error.to_string());
    let mut stream = await_some("HTTP is served", PATIENCE, connect);
    let mut answer = String::new();
    let len = body.len();
    let text = format!(
        "{request} HTTP/1.1\r\nconnection: close\r\ncontent-length: {len}\r\n{header}\r\n\r\n{body}"
    );
    stream
        .write_all(text.as_bytes())
        .and_then(|()| stream.read_to_string(&mut answer))
        .expect("an answer");
    answer
}

/// Starts a node with its HTTP API at [`Cluster::tls_address`] and its metrics at
/// [`metrics_address`]. Does not wait for the node to become ready.
pub fn spawn_with_http(cluster: &mut Cluster, node: usize) {
    let api = cluster.tls_address(node);
    let metrics = metrics_address(cluster, node);
    cluster.spawn_with(
        node,
        &[
            ("WARREN_MANAGEMENT_LISTEN", &api),
            ("WARREN_PROMETHEUS_LISTEN", &metrics),
        ],
    );
}

/// The address of the metrics of one of the three initial nodes. A cluster has no ports for
/// metrics, so this borrows one from a fourth node, which must not join.
pub fn metrics_address(cluster: &Cluster, node: usize) -> String {
    [
        Cluster::address,
        Cluster::tls_address,
        Cluster::mqtt_address,
    ][node](cluster, NODES)
}

/// Gets `/api/PATH` from a node and returns the JSON body, or null if the response has none.
pub fn get(cluster: &Cluster, node: usize, path: &str) -> Value {
    let answer = ask(
        &cluster.tls_address(node),
        &format!("GET /api/{path}"),
        GUEST,
        "",
    );
    serde_json::from_str(answer.lines().last().unwrap_or_default()).unwrap_or_default()
}

/// Waits until `/api/PATH` has the `expected` values, which are keyed by their JSON pointers. An
/// expected null also matches an absent field.
#[track_caller]
pub fn await_fields(cluster: &Cluster, node: usize, path: &str, expected: &Value) {
    await_some(&format!("{path} has {expected}"), PATIENCE, || {
        let body = get(cluster, node, path);
        let mut fields = expected.as_object().into_iter().flatten();
        fields
            .all(|(at, value)| body.pointer(at).unwrap_or(&Value::Null) == value)
            .then_some(())
            .ok_or_else(|| body.to_string())
    });
}

/// The sum of a Prometheus series over the given nodes.
pub fn metric(cluster: &Cluster, nodes: &[usize], series: &str) -> u64 {
    let scrape = |node: &usize| ask(&metrics_address(cluster, *node), "GET /metrics", GUEST, "");
    let text: String = nodes.iter().map(scrape).collect();
    text.lines()
        .filter_map(|line| {
            line.strip_prefix(series)?
                .strip_prefix(' ')?
                .parse::<u64>()
                .ok()
        })
        .sum()
}
