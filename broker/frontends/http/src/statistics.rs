//! LEGACY: operations use `SampleParameters` and `QueueTotals`.
//!
//! Cluster-wide statistics. Each node keeps its own, see [`warren_directory::statistics`]; this
//! module adds them up.

use serde_json::{Map, Value};
use warren_directory::statistics::{SampleRanges, StatisticsTotals};

use super::Api;
use super::request::Call;
use super::response::Response;

/// The lengths of this many `queues`, with the numbers of those that have a stand-in and of those
/// that are left out.
pub(super) fn queue_totals(
    api: &Api,
    sums: &StatisticsTotals,
    queues: usize,
) -> Map<String, Value> {
    let unknown = (queues as u64).saturating_sub(sums.queues.queues);
    // A sum of 0 would say that these queues are empty. While all nodes run, they are usually new,
    // and about to report.
    let is_unknown = unknown > 0
        && sums.lengths.now.messages == 0
        && api.broker.running().len() < api.broker.nodes().len();
    let mut totals = if is_unknown {
        Map::new()
    } else {
        sums.lengths.to_json()
    };
    totals.insert(
        "queues_counted_by_replica".to_owned(),
        sums.queues.stand_ins.into(),
    );
    totals.insert("queues_not_counted".to_owned(), unknown.into());
    totals
}

/// The sample ranges requested in the query string.
pub(super) fn spans(call: &Call) -> Result<SampleRanges, Response> {
    SampleRanges::from_parameters(|name| call.query(name)).map_err(|invalid| {
        let name = invalid.prefix;
        let given = |what| call.query(&format!("{name}_{what}")).unwrap_or_default();
        let (age, incr) = (given("age"), given("incr"));
        let text = format!("Invalid range parameters: age {age}, incr {incr}");
        Response::error(400, "invalid_range_parameters", text)
    })
}
