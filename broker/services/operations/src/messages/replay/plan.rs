//! Checks the request for a replay, and decides which messages it takes.

use std::collections::HashMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{Failure, Form, json};

use super::ReplayMessages;
use crate::messages::contents::{Contents, Filter, FirstDeath, check_search};

/// Limits for a [`ReplayRequest`], of which every node keeps a copy: its length as JSON, and the
/// number of its values.
const REQUEST_BYTES_MAX: usize = 4 << 10;
const REQUEST_VALUES_MAX: usize = 32;

/// Which messages to move, where to, and how fast.
#[derive(Debug)]
pub(super) struct Plan {
    filter: Filter,
    /// How many messages remain to be taken for each digest. `None` selects all that match the
    /// filter.
    left_by_digest: Option<HashMap<String, u64>>,
    /// How many more messages may be taken.
    left_in_total: u64,
    pub(super) target: Target,
    /// The time between two messages.
    pub(super) interval: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The queue that first dead-lettered the message.
    Origin,
    Queue(String),
    /// The messages are discarded.
    Nowhere,
}

/// The origin of the dead letters to replay. An absent field stands for an empty one.
// Unlike `FirstDeath`, which nodes exchange, this refuses a misspelled field.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReplayOrigin {
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
    reason: String,
    /// The queue that first dead-lettered the messages.
    queue: String,
    /// The exchange that the messages were published to.
    exchange: String,
}

impl Plan {
    pub(super) fn of(request: &ReplayMessages) -> Result<Self, Failure> {
        let origin = request.origin.clone().map(read_origin).transpose()?;
        let search = request.search.as_deref().unwrap_or_default();
        check_search(search)?;
        let target = Target::of(request)?;
        let per_second = positive("per_second", request.per_second)?;
        let limit = positive("limit", request.limit)?;

        Ok(Self {
            filter: Filter::new(search, origin),
            left_by_digest: request.digests.as_deref().map(count_digests),
            left_in_total: limit.unwrap_or(u64::MAX),
            target,
            interval: per_second.map(interval_at),
        })
    }

    /// Whether to move this message. If so, it counts towards the limit and its digest's count.
    pub(super) fn take(&mut self, contents: &Contents) -> bool {
        if !self.filter.matches(contents) {
            return false;
        }
        if let Some(left_by_digest) = &mut self.left_by_digest {
            match left_by_digest.get_mut(&contents.digest()) {
                Some(left) if *left > 0 => *left -= 1,
                _ => return false,
            }
        }
        self.left_in_total -= 1;
        true
    }

    /// Whether the limit is reached, or all selected messages have been found.
    pub(super) fn is_done(&self) -> bool {
        let has_found_all = match &self.left_by_digest {
            Some(left_by_digest) => left_by_digest.values().all(|left| *left == 0),
            None => false,
        };
        self.left_in_total == 0 || has_found_all
    }
}

impl Target {
    fn of(request: &ReplayMessages) -> Result<Self, Failure> {
        match request.to.as_deref().unwrap_or_default() {
            "origin" => Ok(Self::Origin),
            "queue" => match &request.queue {
                Some(name) => Ok(Self::Queue(name.clone())),
                None => Err(Failure::invalid("[{key_missing,queue}]")),
            },
            "nowhere" => Ok(Self::Nowhere),
            other => Err(Failure::invalid(format!(
                "to must be origin, queue or nowhere, not '{other}'"
            ))),
        }
    }

    /// The target as the list of replays shows it.
    pub(super) fn describe(&self) -> &str {
        match self {
            Self::Origin => "the original queues",
            Self::Queue(name) => name,
            Self::Nowhere => "nowhere",
        }
    }
}

fn read_origin(given: Map<String, Value>) -> Result<FirstDeath, Failure> {
    let origin: ReplayOrigin = Form::of::<ReplayOrigin>().read(given)?;
    Ok(FirstDeath {
        reason: origin.reason,
        queue: origin.queue,
        exchange: origin.exchange,
    })
}

fn positive(name: &str, number: Option<i64>) -> Result<Option<u64>, Failure> {
    match number {
        Some(number) if number <= 0 => {
            let text = format!("{name} must be positive, not {number}");
            Err(Failure::invalid(text))
        }
        _ => Ok(number.map(i64::unsigned_abs)),
    }
}

fn interval_at(per_second: u64) -> Duration {
    Duration::from_secs(1) / u32::try_from(per_second).unwrap_or(u32::MAX)
}

fn count_digests(digests: &[String]) -> HashMap<String, u64> {
    let mut counts = HashMap::new();
    for digest in digests {
        *counts.entry(digest.trim().to_owned()).or_default() += 1;
    }
    counts
}

/// The request that has started a replay, with the fields that it had.
#[derive(Serialize, JsonSchema)]
pub struct ReplayRequest {
    /// `origin`, `queue` or `nowhere`.
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<ReplayOrigin>")]
    origin: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    search: Option<String>,
    /// True if the request has selected messages by their digests. The list is not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    digests: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    per_second: Option<i64>,
    /// The id of the earlier replay that this one continues.
    #[serde(skip_serializing_if = "Option::is_none")]
    resumes: Option<u32>,
}

impl ReplayRequest {
    pub(super) fn of(request: &ReplayMessages) -> Self {
        Self {
            to: request.to.clone(),
            queue: request.queue.clone(),
            origin: request.origin.clone(),
            search: request.search.clone(),
            digests: request.digests.as_ref().map(|_| true),
            limit: request.limit,
            per_second: request.per_second,
            resumes: request.resumes,
        }
    }

    /// The request as a replay's row keeps it. Fails if it is too large for that.
    pub(super) fn into_fields(self) -> Result<Map<String, Value>, Failure> {
        let text = json::write(&self);
        if text.len() > REQUEST_BYTES_MAX || json::shape(&text).values > REQUEST_VALUES_MAX {
            return Err(Failure::invalid(format!(
                "apart from digests, a replay may have {REQUEST_BYTES_MAX} bytes and \
                 {REQUEST_VALUES_MAX} values"
            )));
        }
        Ok(json::read(&text).expect("a struct is written as an object"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn request(mut body: Value) -> ReplayMessages {
        body["vhost"] = "/".into();
        body["source_queue"] = "dead".into();
        serde_json::from_value(body).expect("the fields are those of a replay")
    }

    fn message(body: &'static str) -> Contents {
        Contents {
            body: body.into(),
            ..Contents::with_headers(&[])
        }
    }

    #[test]
    fn invalid_requests_are_refused_with_a_reason() {
        for (body, reason) in [
            (json!({}), "to must be origin, queue or nowhere, not ''"),
            (json!({"to": "queue"}), "[{key_missing,queue}]"),
            (
                json!({"to": "origin", "limit": 0}),
                "limit must be positive, not 0",
            ),
            (
                json!({"to": "origin", "origin": {"raeson": "expired"}}),
                "unknown field 'raeson'; the fields are: reason, queue, exchange",
            ),
        ] {
            let failure = Plan::of(&request(body)).expect_err("it is wrong");
            assert_eq!(failure.text, reason);
        }
    }

    #[test]
    fn only_a_short_request_is_kept() {
        let kept = |body| ReplayRequest::of(&request(body)).into_fields();

        let digests = vec!["digest"; 5_000];
        let fields = kept(json!({"to": "origin", "resumes": 7, "digests": digests}));
        assert_eq!(
            fields.map(Value::Object),
            Ok(json!({"to": "origin", "resumes": 7, "digests": true}))
        );
        assert!(kept(json!({"search": "x".repeat(REQUEST_BYTES_MAX)})).is_err());
        assert!(kept(json!({"origin": {"a": vec![0; REQUEST_VALUES_MAX]}})).is_err());
    }

    #[test]
    fn each_digest_selects_one_of_several_identical_messages() {
        let one = message("1");
        let other = message("2");
        let body = json!({"to": "origin", "digests": [one.digest(), one.digest()]});
        let mut plan = Plan::of(&request(body)).expect("the request is valid");

        let taken = [&one, &other, &one, &one].map(|contents| plan.take(contents));
        assert_eq!(taken, [true, false, true, false]);
        assert!(plan.is_done());
    }
}
