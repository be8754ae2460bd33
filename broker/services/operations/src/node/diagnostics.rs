//! Answers for troubleshooting: environment variables, name resolution, login attempts and message
//! sizes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use warren_api::{Request, Rows};
use warren_directory::statistics::{
    LoginSource, Logins, MetricGroup as _, RowKind, SIZE_BUCKET_BOUNDS, SampleRanges,
};

use crate::statistics;
use crate::{Broker, login_row};

/// A variable whose name contains one of these may hold a credential.
const SECRET_WORDS: [&str; 8] = [
    "ARGS", "COOKIE", "KEY", "PASS", "SECRET", "TOKEN", "URI", "URL",
];

/// The broker's variables in `env`, with secrets masked.
pub(crate) fn variables(env: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    env.filter(|(name, _)| name.starts_with("RABBITMQ_") || name.starts_with("WARREN_"))
        .map(|(name, value)| {
            let is_secret = SECRET_WORDS.iter().any(|word| name.contains(*word));
            (
                name,
                if is_secret {
                    "********".to_owned()
                } else {
                    value
                },
            )
        })
        .collect()
}

/// The host's addresses of one family, as strings; no rows if it does not resolve.
pub async fn resolve(request: &Request) -> Rows {
    let is_ipv6 = request.name("address_family").eq_ignore_ascii_case("ipv6");
    let found = tokio::net::lookup_host((request.name("hostname"), 0_u16))
        .await
        .into_iter()
        .flatten();
    let found = found
        .filter(|address| address.is_ipv6() == is_ipv6)
        .map(|address| address.ip().to_string());
    Ok(found
        .collect::<BTreeSet<_>>()
        .iter()
        .map(crate::json)
        .collect())
}

pub(crate) fn login_attempts(broker: &Broker, by_source: bool) -> Vec<String> {
    let mut sums = BTreeMap::<_, Logins>::new();
    for (source, logins) in broker.directory.statistics().login_counts() {
        let source = if by_source {
            source
        } else {
            LoginSource {
                protocol: source.protocol,
                ..LoginSource::default()
            }
        };
        sums.entry(source).or_default().add(&logins);
    }
    sums.iter()
        .map(|(source, logins)| login_row(&source.protocol, Some(source), *logins).to_string())
        .collect()
}

pub(crate) async fn message_sizes(broker: &Broker) -> Vec<String> {
    let mut sums = [0_u64; SIZE_BUCKET_BOUNDS.len() + 1];
    for (_, counts) in
        statistics::statistics::<Vec<u64>>(broker, RowKind::Sizes, SampleRanges::default()).await
    {
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += count;
        }
    }
    let total = sums.iter().sum::<u64>().max(1);
    let rows = sums.into_iter().enumerate().map(|(at, count)| {
        let size = SIZE_BUCKET_BOUNDS
            .get(at)
            .map_or_else(|| "larger".to_owned(), |bound| format!("up to {bound} B"));
        let percentage = format!("{:.2}", 100.0 * count as f64 / total as f64);
        json!({"Message Size": size, "Count": count, "Percentage": percentage}).to_string()
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_brokers_variables_are_shown_and_secrets_are_masked() {
        let names = [
            "HOME",
            "RABBITMQ_DEFAULT_PASS",
            "WARREN_CLUSTER_SECRET",
            "WARREN_NODE_NAME",
        ];
        let shown = variables(
            names
                .into_iter()
                .map(|name| (name.to_owned(), "x".to_owned())),
        );
        assert_eq!(
            shown.into_values().collect::<Vec<_>>(),
            ["********", "********", "x"]
        );
    }
}
