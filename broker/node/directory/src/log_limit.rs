//! Limits the log lines that clients can cause, so that one client neither floods the log nor hides
//! the lines of others.
//!
//! Each line has a *source*, such as a user in a virtual host, and may count towards smaller
//! [`Quota`]s within that source, such as that of one connection. A line is logged if all of them
//! have room in the current minute. The others are counted, and [`report_left_out`] says how many
//! there were.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time after which all quotas are renewed.
const WINDOW: Duration = Duration::from_secs(60);
/// The least time between two reports of lines that were left out.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A report names at most this many sources: those that have lost the most lines.
const REPORTED_SOURCES_MAX: usize = 10;
/// The number of sources that a limit tells apart in one window. Lines of further ones are left out.
const SOURCES_MAX: usize = 1_000;
/// The lines that a source may log even if others have used up the limit for all sources.
const GUARANTEED_LINES: u32 = 5;

/// The errors of clients that have logged in. A source is a user in a virtual host.
pub static CLIENT_ERRORS: LogLimit = LogLimit::new("errors of clients", 300);
/// The errors of clients that have not logged in. A source is an IP address.
pub static HANDSHAKE_ERRORS: LogLimit = LogLimit::new("errors before a login", 100);
/// The orderly starts and ends of connections. A source is a user in a virtual host.
pub static CONNECTIONS: LogLimit = LogLimit::new("opened and closed connections", 2_000);
/// The starts and ends of sign-ins to the HTTP API. A source is a user.
pub static SIGN_INS: LogLimit = LogLimit::new("sign-ins", 100);
/// The audit trail's lines about users who are no administrators. A source is a user.
pub static CHANGES: LogLimit = LogLimit::new("the audit trail", 600);

/// Logs how many lines were left out, if a report is due. To be called about once a second.
pub fn report_left_out() {
    let now = Instant::now();
    for limit in [
        &CLIENT_ERRORS,
        &HANDSHAKE_ERRORS,
        &CONNECTIONS,
        &SIGN_INS,
        &CHANGES,
    ] {
        for (source, count) in limit.take_left_out(now) {
            let topic = limit.topic;
            tracing::warn!(count, topic, "lines were left out of the log for {source}");
        }
    }
}

/// A limit for some of a source's lines: those with the same key.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    key: u64,
    lines_max: u32,
}

impl Quota {
    pub fn new(key: impl Hash, lines_max: u32) -> Self {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        Self {
            key: hasher.finish(),
            lines_max,
        }
    }
}

/// The limit for the lines about one topic. All sources together may log ten times as much as one.
pub struct LogLimit {
    topic: &'static str,
    source_lines_max: u32,
    state: Mutex<State>,
}

struct State {
    window_start: Option<Instant>,
    /// The lines that all sources have logged in this window.
    lines: u32,
    sources: BTreeMap<String, Source>,
    /// The lines that were left out since the last report, by source.
    left_out: BTreeMap<String, u64>,
    /// The lines that were left out for sources that `left_out` has no room for.
    left_out_of_others: u64,
    reported_at: Option<Instant>,
}

/// What one source has logged in the current window.
#[derive(Default)]
struct Source {
    lines: u32,
    lines_by_quota: BTreeMap<u64, u32>,
}

impl LogLimit {
    const fn new(topic: &'static str, source_lines_max: u32) -> Self {
        Self {
            topic,
            source_lines_max,
            state: Mutex::new(State {
                window_start: None,
                lines: 0,
                sources: BTreeMap::new(),
                left_out: BTreeMap::new(),
                left_out_of_others: 0,
                reported_at: None,
            }),
        }
    }

    /// Counts a line, and returns whether it may be logged. `source` must have a bounded length.
    pub fn admit(&self, source: &str, quotas: &[Quota]) -> bool {
        self.admit_at(Instant::now(), source, quotas)
    }

    fn admit_at(&self, now: Instant, source: &str, quotas: &[Quota]) -> bool {
        let mut state = self.state.lock();
        if state.window_start.is_none_or(|start| now >= start + WINDOW) {
            state.window_start = Some(now);
            state.lines = 0;
            state.sources.clear();
        }

        if !self.has_room(&state, source, quotas) {
            if let Some(count) = state.left_out.get_mut(source) {
                *count += 1;
            } else if state.left_out.len() < SOURCES_MAX {
                state.left_out.insert(source.to_owned(), 1);
            } else {
                state.left_out_of_others += 1;
            }
            return false;
        }

        state.lines += 1;
        let used = state.sources.entry(source.to_owned()).or_default();
        used.lines += 1;
        for quota in quotas {
            *used.lines_by_quota.entry(quota.key).or_default() += 1;
        }
        true
    }

    fn has_room(&self, state: &State, source: &str, quotas: &[Quota]) -> bool {
        let Some(used) = state.sources.get(source) else {
            return state.sources.len() < SOURCES_MAX;
        };
        let lines_max = if state.lines < 10 * self.source_lines_max {
            self.source_lines_max
        } else {
            GUARANTEED_LINES
        };
        let has_quota = |quota: &Quota| {
            let lines = used.lines_by_quota.get(&quota.key);
            lines.is_none_or(|lines| *lines < quota.lines_max)
        };
        used.lines < lines_max && quotas.iter().all(has_quota)
    }

    /// The sources that have lost lines since the last report, with the number of those. Empty if no
    /// report is due.
    fn take_left_out(&self, now: Instant) -> Vec<(String, u64)> {
        let mut state = self.state.lock();
        let is_early = state
            .reported_at
            .is_some_and(|last| now < last + REPORT_INTERVAL);
        if is_early || state.left_out.is_empty() {
            return Vec::new();
        }
        state.reported_at = Some(now);

        let mut report = Vec::from_iter(std::mem::take(&mut state.left_out));
        report.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        let unnamed = report.split_off(report.len().min(REPORTED_SOURCES_MAX));
        let unnamed_count: u64 = unnamed.iter().map(|(_, count)| count).sum();
        let others = unnamed_count + std::mem::take(&mut state.left_out_of_others);
        if others > 0 {
            report.push(("other clients".to_owned(), others));
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(limit: &LogLimit, now: Instant, source: &str, quotas: &[Quota]) -> usize {
        (0..1_000)
            .filter(|_| limit.admit_at(now, source, quotas))
            .count()
    }

    #[test]
    fn a_flood_uses_only_its_own_quota_and_is_counted() {
        let limit = LogLimit::new("tests", 100);
        let now = Instant::now();
        assert_eq!(admitted(&limit, now, "shop", &[Quota::new(1, 10)]), 10);
        assert_eq!(admitted(&limit, now, "shop", &[Quota::new(2, 10)]), 10);
        assert_eq!(admitted(&limit, now, "shop", &[]), 80);
        assert_eq!(admitted(&limit, now, "billing", &[]), 100);

        let expected = [("shop".to_owned(), 2_900), ("billing".to_owned(), 900)];
        assert_eq!(limit.take_left_out(now), expected);
        assert_eq!(admitted(&limit, now + WINDOW, "shop", &[]), 100);
    }

    #[test]
    fn many_floods_leave_a_newcomer_some_lines() {
        let limit = LogLimit::new("tests", 100);
        let now = Instant::now();
        for number in 0..20 {
            admitted(&limit, now, &format!("flood {number}"), &[]);
        }
        let lines = admitted(&limit, now, "newcomer", &[]);
        assert_eq!(lines, GUARANTEED_LINES as usize);
        assert_eq!(limit.take_left_out(now).len(), REPORTED_SOURCES_MAX + 1);
    }
}
