//! Which metrics and objects a scrape asks for. Anybody can scrape, so all its input is bounded.

use std::collections::BTreeSet;

use regex::bytes::{RegexSet, RegexSetBuilder};
use warren_api::pacing;
use warren_cluster::GroupId;
use warren_machines::metadata::{Catalog, Queue};

use super::families::{Metric, Table};
use crate::response::Response;

/// The maximum number of parameters of a scrape. They stay in memory until the client has read the
/// response.
const PARAMETERS_MAX: usize = 1_000;
/// The maximum length of the regular expression in the parameter `queue`, in bytes.
const FILTER_LEN_MAX: usize = 1_024;
/// The memory limit for the compiled regular expression of the parameter `queue`, and for the cache
/// of its matcher.
const FILTER_BYTES_MAX: usize = 256 << 10;

/// The name of a scrape's endpoint, and its parameters.
pub(crate) type ScrapeKey = (&'static str, Vec<(String, String)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Aggregated,
    PerObject,
    Detailed,
    MemoryBreakdown,
}

impl Endpoint {
    /// The value of the label `rabbitmq_endpoint`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Aggregated => "aggregated",
            Self::PerObject => "per-object",
            Self::Detailed => "detailed",
            Self::MemoryBreakdown => "memory-breakdown",
        }
    }

    /// What the names of most metrics begin with.
    pub(super) fn prefix(self) -> &'static str {
        if self == Self::Detailed {
            "rabbitmq_detailed_"
        } else {
            "rabbitmq_"
        }
    }
}

/// The metrics that a scrape's path and parameters select.
pub(crate) struct Selection {
    parameters: Vec<(String, String)>,
    pub(super) endpoint: Endpoint,
    pub(crate) per_object: bool,
    /// The requested metric families; `None` selects all families of the endpoint.
    families: Option<Vec<String>>,
    /// An empty list selects all virtual hosts.
    vhosts: Vec<String>,
    /// The queues that match the parameter `queue`, set by [`Self::find_queues`]. `None` selects
    /// all.
    queues: Option<BTreeSet<GroupId>>,
}

impl Selection {
    /// Reads a scrape of `path`, which is relative to `/metrics`.
    pub(crate) fn read(
        path: &str,
        parameters: &[(String, String)],
        is_per_object_by_default: bool,
    ) -> Result<Self, Response> {
        let endpoint = match path.trim_end_matches('/') {
            "" if is_per_object_by_default => Endpoint::PerObject,
            "" => Endpoint::Aggregated,
            "/per-object" => Endpoint::PerObject,
            "/detailed" => Endpoint::Detailed,
            "/memory-breakdown" => Endpoint::MemoryBreakdown,
            _ => return Err(Response::not_found()),
        };
        if parameters.len() > PARAMETERS_MAX {
            let text = format!("a scrape may have {PARAMETERS_MAX} parameters");
            return Err(Response::bad_request(text));
        }

        let families = match endpoint {
            Endpoint::Detailed => Some(values_of(parameters, "family")),
            Endpoint::MemoryBreakdown => Some(vec!["node_coarse_metrics".to_owned()]),
            Endpoint::Aggregated | Endpoint::PerObject => None,
        };
        Ok(Self {
            parameters: parameters.to_vec(),
            endpoint,
            per_object: matches!(endpoint, Endpoint::PerObject | Endpoint::Detailed),
            families,
            vhosts: values_of(parameters, "vhost"),
            queues: None,
        })
    }

    /// Scrapes with the same key have the same response.
    pub(super) fn key(&self) -> ScrapeKey {
        (self.endpoint.name(), self.parameters.clone())
    }

    /// Matches the parameter `queue` against the names of the queues.
    pub(super) async fn find_queues(&mut self, catalog: &Catalog) -> Result<(), Response> {
        if !self.per_object {
            return Ok(());
        }
        let Some((_, text)) = self.parameters.iter().find(|(name, _)| name == "queue") else {
            return Ok(());
        };

        let filter = queue_filter(text)?;
        let candidates: Vec<_> = catalog
            .all_queues()
            .filter(|queue| self.has_vhost(&queue.vhost))
            .collect();
        let matching = pacing::matching("queue", candidates, |queue| {
            Some(filter.is_match(queue.name.as_bytes()))
        });
        self.queues = Some(matching.await?.iter().map(|queue| queue.group).collect());
        Ok(())
    }

    pub(super) fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.iter().any(|wanted| wanted == vhost)
    }

    pub(super) fn has_queue(&self, queue: &Queue) -> bool {
        let matching = self.queues.as_ref();
        self.has_vhost(&queue.vhost) && matching.is_none_or(|groups| groups.contains(&queue.group))
    }

    /// Whether all metrics of the endpoint are selected, including those of no family.
    pub(super) fn has_all_families(&self) -> bool {
        self.families.is_none()
    }

    /// Whether the metrics that belong to these families are selected.
    pub(super) fn has_any_family(&self, families: &[&str]) -> bool {
        let Some(named) = &self.families else {
            return true;
        };
        named.iter().any(|name| families.contains(&name.as_str()))
    }

    /// The selected metrics of a table.
    pub(super) fn metrics_of<T>(
        &self,
        table: Table<T>,
    ) -> impl Iterator<Item = &'static Metric<T>> {
        table
            .iter()
            .filter(|(families, _)| self.has_any_family(families))
            .flat_map(|(_, metrics)| *metrics)
    }

    /// Whether a metric of the table is selected, with a series for each object.
    pub(super) fn needs_objects_of<T>(&self, table: Table<T>) -> bool {
        self.per_object && self.metrics_of(table).next().is_some()
    }
}

/// The values of all parameters with this name.
fn values_of(parameters: &[(String, String)], name: &str) -> Vec<String> {
    parameters
        .iter()
        .filter(|(given, _)| given == name)
        .map(|(_, value)| value.clone())
        .collect()
}

/// Compiles the parameter `queue`. Like RabbitMQ, it matches bytes.
fn queue_filter(text: &str) -> Result<RegexSet, Response> {
    if text.len() > FILTER_LEN_MAX {
        let reason = format!("queue may have {FILTER_LEN_MAX} bytes");
        return Err(Response::bad_request(reason));
    }

    // The size limit does not bound the time for case folding, which takes milliseconds for each
    // large Unicode class.
    if enables_unicode(text) {
        return Err(Response::bad_request("queue may not have the flag u"));
    }

    // A `RegexSet` has no capture groups. A `Regex` would need memory for each group in each state
    // while it matches.
    RegexSetBuilder::new([text])
        .unicode(false)
        .size_limit(FILTER_BYTES_MAX)
        .dfa_size_limit(FILTER_BYTES_MAX)
        .build()
        .map_err(|error| Response::bad_request(format!("queue is no regular expression: {error}")))
}

/// Whether a regular expression sets the flag `u`, as `(?iu)` does. After the flag `x`, white space
/// may precede the `?`.
fn enables_unicode(text: &str) -> bool {
    for (at, _) in text.match_indices('?') {
        let opens_group =
            text[..at].ends_with(|before: char| before == '(' || before.is_whitespace());
        let flags = text[at + 1..]
            .split([':', ')', '-'])
            .next()
            .unwrap_or_default();
        if opens_group && flags.contains('u') && flags.chars().all(|flag| "imsxuRU".contains(flag))
        {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parameters_of_a_scrape_are_bounded() {
        let is_accepted = |name: &str, value: &str, count: usize| {
            let parameters = vec![(name.to_owned(), value.to_owned()); count];
            Selection::read("/detailed", &parameters, false).is_ok()
        };
        assert!(queue_filter(r"^(orders|mail)\.\w{1,100}$").is_ok());
        assert!(queue_filter(&"a".repeat(FILTER_LEN_MAX + 1)).is_err());
        assert!(queue_filter("[ab]{50000}").is_err());
        assert!(is_accepted("vhost", "v", PARAMETERS_MAX));
        assert!(!is_accepted("vhost", "v", PARAMETERS_MAX + 1));
    }

    #[test]
    fn a_queue_filter_cannot_enable_unicode() {
        for text in ["(?iu)a", "(?u-s:a)", "(?x)( #\n?u)a"] {
            assert!(queue_filter(text).is_err(), "{text}");
        }
        for text in ["(?i)users", "(?-u)a", "(?:u)", "(a?u)", "(?P<u>a)"] {
            assert!(queue_filter(text).is_ok(), "{text}");
        }
    }
}
