//! A node that has met no fault must log no warning and no error about itself.

/// A line that contains one of these, in its target or its text, can be true without any fault.
const LEGITIMATE: &[&str] = &[
    // The machine that runs the test is slow or small, or its clock is set.
    "the disk is slow",
    "nodes are slow",
    "has no known outcome",
    "before its queues had applied everything",
    "open files",
    "the wall clock was set",
    // Clients misbehave.
    "warren_session::session::log:",
    "lines were left out of the log",
    "an accepted connection was lost",
    // Clients and operators get what they have asked for.
    "an operator ",
    "WARN warren_operations",
    "WARN warren_bridge",
    "WARN warren_migration",
    "WARN warren_http",
    "WARN warren_directory::alarms:",
    "dead letters go at most once",
    "reason=cycle",
    "reason=delivery_limit",
    "reason=no_route",
    "reason=refused",
    "and wait for a binding",
];

/// Asserts that the logs of nodes that have met no fault hold no other warnings or errors than the
/// legitimate ones.
#[track_caller]
pub fn assert_no_false_alarm(logs: &str) {
    let warnings = logs
        .lines()
        .filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
    let alarms: Vec<_> = warnings
        .filter(|line| !LEGITIMATE.iter().any(|text| line.contains(text)))
        .collect();
    assert!(
        alarms.is_empty(),
        "nodes that met no fault have logged {alarms:#?}"
    );
}
