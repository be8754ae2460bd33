//! Statistics as the HTTP API asks for them and shows them.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value, json};
use warren_api::{Cause, Failure};
use warren_directory::statistics::{MetricGroup, Reading, SampleRanges};

/// The parameters that ask for past values of statistics. Each `_age` says how many seconds the
/// samples reach back, and its `_incr` how many seconds lie between two of them.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
pub struct SampleParameters {
    /// Seconds of samples of queue lengths.
    pub lengths_age: Option<String>,
    pub lengths_incr: Option<String>,
    /// Seconds of samples of message counters.
    pub msg_rates_age: Option<String>,
    pub msg_rates_incr: Option<String>,
    /// Seconds of samples of network traffic.
    pub data_rates_age: Option<String>,
    pub data_rates_incr: Option<String>,
    /// Seconds of samples of resource usage and churn.
    pub node_stats_age: Option<String>,
    pub node_stats_incr: Option<String>,
}

impl SampleParameters {
    /// The names of the fields, for a route that takes only these from its query.
    pub const NAMES: &[&str] = &[
        "lengths_age",
        "lengths_incr",
        "msg_rates_age",
        "msg_rates_incr",
        "data_rates_age",
        "data_rates_incr",
        "node_stats_age",
        "node_stats_incr",
    ];

    /// # Errors
    ///
    /// See [`sample_ranges`].
    pub fn ranges(&self) -> Result<SampleRanges, Failure> {
        sample_ranges(|name| self.by_name(name))
    }

    fn by_name(&self, name: &str) -> Option<&str> {
        let value = match name {
            "lengths_age" => &self.lengths_age,
            "lengths_incr" => &self.lengths_incr,
            "msg_rates_age" => &self.msg_rates_age,
            "msg_rates_incr" => &self.msg_rates_incr,
            "data_rates_age" => &self.data_rates_age,
            "data_rates_incr" => &self.data_rates_incr,
            "node_stats_age" => &self.node_stats_age,
            "node_stats_incr" => &self.node_stats_incr,
            _ => return None,
        };
        value.as_deref()
    }
}

/// Reads the [`SampleParameters`] of a request. `parameter` returns the value of the one with a name.
///
/// # Errors
///
/// [`Cause::InvalidRange`] if a pair is not two numbers, or asks for too many samples.
pub fn sample_ranges<'a>(
    parameter: impl Fn(&str) -> Option<&'a str>,
) -> Result<SampleRanges, Failure> {
    SampleRanges::from_parameters(&parameter).map_err(|invalid| {
        let given = |suffix| parameter(&format!("{}_{suffix}", invalid.prefix));
        let age = given("age").unwrap_or_default();
        let incr = given("incr").unwrap_or_default();
        let text = format!("Invalid range parameters: age {age}, incr {incr}");
        Failure::new(Cause::InvalidRange, text)
    })
}

/// A group of statistics in the HTTP API's form: the fields `X` and `X_details` for each of them.
/// It is a field such as `message_stats`, or is flattened into a row.
#[derive(Clone, Debug)]
pub struct ShownReading<'a, T: MetricGroup>(pub Cow<'a, Reading<T>>);

impl<T: MetricGroup> From<Reading<T>> for ShownReading<'_, T> {
    fn from(reading: Reading<T>) -> Self {
        Self(Cow::Owned(reading))
    }
}

impl<'a, T: MetricGroup> From<&'a Reading<T>> for ShownReading<'a, T> {
    fn from(reading: &'a Reading<T>) -> Self {
        Self(Cow::Borrowed(reading))
    }
}

impl<T: MetricGroup> Serialize for ShownReading<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.json_fields())
    }
}

impl<T: MetricGroup> JsonSchema for ShownReading<'_, T> {
    fn schema_name() -> Cow<'static, str> {
        let path = std::any::type_name::<T>();
        path.rsplit("::").next().unwrap_or(path).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let details = Value::from(generator.subschema_for::<StatisticDetails>());
        let mut properties = Map::new();
        for (name, details_name) in T::NAMES.iter().zip(T::DETAILS_NAMES) {
            properties.insert((*name).to_owned(), json!({"type": "integer"}));
            properties.insert((*details_name).to_owned(), details.clone());
        }
        json_schema!({"type": "object", "properties": properties})
    }
}

/// How a statistic has changed. All but the rate is only there if samples were asked for.
#[derive(JsonSchema)]
#[expect(dead_code, reason = "it only describes what `Reading` writes")]
struct StatisticDetails {
    /// The change per second in the last sample interval.
    rate: f64,
    /// Past values, newest first.
    #[schemars(skip_serializing_if = "Option::is_none")]
    samples: Option<Vec<StatisticSample>>,
    /// The change per second over all samples.
    #[schemars(skip_serializing_if = "Option::is_none")]
    avg_rate: Option<f64>,
    /// The average of the samples.
    #[schemars(skip_serializing_if = "Option::is_none")]
    avg: Option<f64>,
    /// Only if samples reach back to before the history has begun, as after a restart or a change of
    /// the leader: when it has begun, in milliseconds since 1970. Earlier samples are not measured.
    #[schemars(skip_serializing_if = "Option::is_none")]
    known_since: Option<u64>,
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "it only describes what `Reading` writes")]
struct StatisticSample {
    sample: u64,
    /// Milliseconds since 1970.
    timestamp: u64,
}
