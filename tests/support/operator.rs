//! Operators' commands against a test cluster, and waits for what they report.

use serde_json::Value;

use crate::cluster::{Cluster, PATIENCE, await_some, name};

/// Timeout in seconds for commands that wait for queues to move.
const MOVES_S: u64 = 40;

/// Runs `warren ctl` against a node and returns its output. Panics if the command fails.
#[track_caller]
pub fn ctl(cluster: &Cluster, node: usize, arguments: &[&str]) -> String {
    cluster
        .ctl_within(node, MOVES_S, arguments)
        .unwrap_or_else(|error| panic!("{arguments:?}: {error}"))
}

/// Runs an operator command that must be refused with the given reason.
#[track_caller]
pub fn refused(cluster: &Cluster, node: usize, arguments: &[&str], reason: &str) {
    let error = cluster.ctl(node, arguments).expect_err("it cannot be");
    assert!(error.contains(reason), "{arguments:?}: {error}");
}

/// Waits until every member reports exactly the expected membership.
#[track_caller]
pub fn await_members(cluster: &Cluster) {
    let mut expected: Vec<String> = cluster.members().iter().map(|node| name(*node)).collect();
    expected.sort();
    for node in cluster.members() {
        await_some(
            &format!("{} knows {expected:?}", name(*node)),
            PATIENCE,
            || {
                let rows = cluster.rows(*node, &["cluster_status"])?;
                let names = |key: &str| -> Vec<String> {
                    let all = rows[0][key].as_array().into_iter().flatten();
                    all.filter_map(|name| name.as_str().map(str::to_owned))
                        .collect()
                };
                if names("disk_nodes") == expected && names("running_nodes") == expected {
                    Ok(())
                } else {
                    Err(rows[0].to_string())
                }
            },
        );
    }
}

/// Waits until the node `asked` reports that the voters of `queue` are exactly `nodes`.
#[track_caller]
pub fn await_voters(cluster: &Cluster, asked: usize, queue: &str, nodes: &[usize]) {
    let expected: Vec<String> = nodes.iter().map(|node| name(*node)).collect();
    await_some(
        &format!("{queue} has replicas on {expected:?}"),
        PATIENCE,
        || match voters(cluster, asked, queue)? {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}")),
        },
    );
}

/// The sorted node names of a queue's voters, as the node `asked` reports them.
fn voters(cluster: &Cluster, asked: usize, queue: &str) -> Result<Vec<String>, String> {
    let rows = cluster.rows(asked, &["quorum_status", queue])?;
    let voter = |row: &&Value| row["Membership"] == "voter";
    let mut names: Vec<String> = rows
        .iter()
        .filter(voter)
        .filter_map(|row| row["Node Name"].as_str().map(str::to_owned))
        .collect();
    names.sort();
    Ok(names)
}
