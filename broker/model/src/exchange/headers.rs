//! Headers exchange: compares the message's headers with the binding's arguments.
//!
//! `x-match` selects the mode. With `all` (the default), all arguments must match; with `any`, one
//! is enough. Both ignore arguments whose names start with `x-`. `all-with-x` and `any-with-x` only
//! ignore `x-match` itself. An argument without a value (void) matches if the header exists.
//! Numbers match by value, whatever their integer type.

use std::sync::Arc;

use imbl::OrdMap;

use super::{InvalidBinding, RoutingCost, Target, Targets};
use crate::types::term;
use crate::types::{ShortStr, Table, Value};

/// The bindings of a headers exchange: all distinct sets of binding arguments, each with the queues
/// and exchanges that are bound with it.
#[derive(Clone, Debug, Default)]
pub struct HeadersMatcher {
    /// The rules, keyed by their encoded arguments. The same arguments in a different order make a
    /// separate rule, which matches the same messages.
    rules: OrdMap<Arc<[u8]>, (Arc<BindingRule>, Targets)>,
}

/// The condition that a binding's arguments put on a message's headers.
#[derive(Debug)]
struct BindingRule {
    /// Whether one matching argument is enough. Otherwise all must match.
    matches_any: bool,
    /// The arguments to compare with headers, sorted by name. They exclude `x-match`, and the `x-`
    /// arguments if the match mode ignores those.
    fields: Vec<(ShortStr, Value)>,
    /// The number of distinct names in `fields`.
    name_count: usize,
}

/// The meaning of a binding's `x-match` argument. The default value corresponds to `all`.
#[derive(Clone, Copy, Default)]
struct MatchMode {
    /// Whether one matching argument is enough.
    matches_any: bool,
    /// Whether arguments whose names start with `x-` are compared.
    compares_x_prefixed_arguments: bool,
}

/// A message's headers, sorted by name. If a name occurs several times, only the first one counts,
/// as in [`Table::get`].
struct SortedHeaders<'a> {
    fields: Vec<&'a (ShortStr, Value)>,
    #[cfg(test)]
    lookup_count: std::cell::Cell<usize>,
}

/// Checks the `x-match` in the arguments of a binding.
pub(super) fn validate_binding(arguments: &Table) -> Result<(), InvalidBinding> {
    match arguments.get("x-match") {
        None => Ok(()),
        Some(Value::LongStr(mode)) if MatchMode::parse(mode).is_some() => Ok(()),
        Some(mode @ Value::LongStr(_)) => Err(InvalidBinding(format!(
            "Invalid x-match field value {}; expected all, any, all-with-x, or any-with-x",
            term::format_as_erlang(mode)
        ))),
        Some(other) => Err(InvalidBinding(format!(
            "Invalid x-match field type {} (value {}); expected longstr",
            other.type_name(),
            term::format_as_erlang(other)
        ))),
    }
}

impl MatchMode {
    /// Parses the value of `x-match`.
    fn parse(text: &[u8]) -> Option<Self> {
        match text {
            b"all" | b"any" | b"all-with-x" | b"any-with-x" => Some(Self {
                matches_any: text.starts_with(b"any"),
                compares_x_prefixed_arguments: text.ends_with(b"-with-x"),
            }),
            _ => None,
        }
    }

    /// Whether the binding argument `name` is compared with the headers.
    fn should_compare(self, name: &str) -> bool {
        name != "x-match" && (self.compares_x_prefixed_arguments || !name.starts_with("x-"))
    }
}

impl BindingRule {
    fn new(arguments: &Table) -> Self {
        let mode = match arguments.get("x-match") {
            Some(Value::LongStr(text)) => MatchMode::parse(text).unwrap_or_default(),
            _ => MatchMode::default(),
        };

        let mut fields: Vec<_> = arguments
            .iter()
            .filter(|(name, _)| mode.should_compare(name))
            .cloned()
            .collect();
        fields.sort_by(|(one, _), (other, _)| one.cmp(other));
        let name_count = fields.chunk_by(|(one, _), (other, _)| one == other).count();
        Self {
            matches_any: mode.matches_any,
            fields,
            name_count,
        }
    }

    /// Whether the message's headers satisfy this binding. The number of comparisons is limited by
    /// the number of the message's headers, however many arguments the binding has.
    fn matches(&self, headers: &SortedHeaders<'_>) -> bool {
        if self.name_count > headers.fields.len() {
            // The binding has more names than the message has headers, so not all arguments can
            // match. If one match is enough, search for it from the shorter side, the headers.
            return self.matches_any
                && headers
                    .fields
                    .iter()
                    .any(|(name, value)| self.accepts_header(name, value));
        }

        let is_satisfied = |(name, expected): &(ShortStr, Value)| {
            headers
                .get(name)
                .is_some_and(|value| header_satisfies_argument(value, expected))
        };
        if self.matches_any {
            self.fields.iter().any(is_satisfied)
        } else {
            self.fields.iter().all(is_satisfied)
        }
    }

    /// Whether this one header satisfies any of the binding's arguments.
    fn accepts_header(&self, name: &ShortStr, value: &Value) -> bool {
        let start = self
            .fields
            .partition_point(|(field_name, _)| field_name < name);
        self.fields[start..]
            .iter()
            .take_while(|(field_name, _)| field_name == name)
            .any(|(_, expected)| header_satisfies_argument(value, expected))
    }
}

/// Whether a header's `value` satisfies a binding's argument. A void argument accepts any value.
fn header_satisfies_argument(value: &Value, expected: &Value) -> bool {
    matches!(expected, Value::Void) || values_match(value, expected)
}

impl<'a> SortedHeaders<'a> {
    fn new(headers: &'a Table) -> Self {
        let mut fields: Vec<_> = headers.iter().collect();
        fields.sort_by(|(one, _), (other, _)| one.cmp(other));
        fields.dedup_by(|(later, _), (first, _)| later == first);
        Self {
            fields,
            #[cfg(test)]
            lookup_count: std::cell::Cell::new(0),
        }
    }

    /// The value of the header `name`, found by a binary search.
    fn get(&self, name: &ShortStr) -> Option<&'a Value> {
        #[cfg(test)]
        self.lookup_count.set(self.lookup_count.get() + 1);

        let position = self
            .fields
            .binary_search_by(|(field_name, _)| field_name.cmp(name))
            .ok()?;
        let (_, value) = self.fields[position];
        Some(value)
    }
}

impl HeadersMatcher {
    pub(super) fn bind(&mut self, arguments: &Table, target: &Target) {
        let key: Arc<[u8]> = Arc::from(&*arguments.to_bytes());
        let (_, targets) = self
            .rules
            .entry(key)
            .or_insert_with(|| (Arc::new(BindingRule::new(arguments)), Targets::default()));
        targets.add(target);
    }

    pub(super) fn unbind(&mut self, arguments: &Table, target: &Target) {
        let key: Arc<[u8]> = Arc::from(&*arguments.to_bytes());
        if let Some((_, targets)) = self.rules.get_mut(&key) {
            targets.remove(target);
            if targets.is_empty() {
                self.rules.remove(&key);
            }
        }
    }

    /// Appends the targets of the bindings that `headers` satisfy. Stops when `work` is over its
    /// limit.
    pub(super) fn append_matching_targets(
        &self,
        headers: Option<&Table>,
        work: &RoutingCost,
        out: &mut Vec<Target>,
    ) {
        const NO_HEADERS: &Table = &Table::new();
        if self.rules.is_empty() {
            return;
        }

        let headers = SortedHeaders::new(headers.unwrap_or(NO_HEADERS));
        work.charge_comparisons(headers.fields.len());
        for (rule, targets) in self.rules.values() {
            if !work.charge_comparisons(rule.fields.len().max(1)) {
                return;
            }
            if rule.matches(&headers) {
                targets.append_to(out);
            }
        }
    }
}

/// Whether two header values match. RabbitMQ compares decoded values, so numbers of all widths are
/// one type, and so are strings and byte arrays. Inside arrays and tables the types must be the
/// same as well.
fn values_match(one: &Value, other: &Value) -> bool {
    match (Number::from_value(one), Number::from_value(other)) {
        (Some(one), Some(other)) => return one == other,
        (None, None) => {}
        _ => return false,
    }

    match (one, other) {
        (
            Value::LongStr(one) | Value::ByteArray(one),
            Value::LongStr(other) | Value::ByteArray(other),
        ) => one == other,
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len()
                && one
                    .iter()
                    .zip(other)
                    .all(|(one, other)| types_and_values_match(one, other))
        }
        (Value::Table(one), Value::Table(other)) => {
            one.len() == other.len()
                && one
                    .iter()
                    .zip(other)
                    .all(|((name, value), (other_name, other_value))| {
                        name == other_name && types_and_values_match(value, other_value)
                    })
        }
        (one, other) => one == other,
    }
}

/// Whether two elements of arrays or tables match: unlike headers, they must have the same type.
fn types_and_values_match(one: &Value, other: &Value) -> bool {
    one.type_tag() == other.type_tag() && values_match(one, other)
}

/// A numeric value, for comparison.
#[derive(PartialEq)]
enum Number {
    Integer(i128),
    Float(f64),
}

impl Number {
    /// The number in a field value of any numeric type but decimal.
    fn from_value(value: &Value) -> Option<Self> {
        match *value {
            Value::F32(number) => Some(Self::from_float(number.into())),
            Value::F64(number) => Some(Self::from_float(number)),
            _ => value.as_i64().map(|number| Self::Integer(number.into())),
        }
    }

    /// Converts a float without a fraction to an integer, so that 1.0 matches 1.
    fn from_float(number: f64) -> Self {
        /// Up to 2^53, a float can represent every integer.
        const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

        if number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX {
            Self::Integer(number as i128)
        } else {
            Self::Float(number)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(names: impl IntoIterator<Item = usize>) -> Table {
        names
            .into_iter()
            .map(|n| (ShortStr::truncated(&format!("k{n:06}")), Value::Void))
            .collect()
    }

    #[track_caller]
    fn check(mode: &'static str, arguments: usize, headers: usize, expected: (bool, usize)) {
        let mut expected_value = numbered(0..arguments);
        expected_value.insert("x-match", mode);
        let rule = BindingRule::new(&expected_value);
        // The headers are in reverse order, which is the worst case for a linear search.
        let headers = numbered((0..headers).rev());
        let index = SortedHeaders::new(&headers);
        let matches = rule.matches(&index);
        assert_eq!(
            (matches, index.lookup_count.get()),
            expected,
            "{mode} {arguments}"
        );
    }

    #[test]
    fn the_number_of_lookups_is_limited_by_the_headers() {
        check("all", 8_000, 8_000, (true, 8_000));
        check("all", 8_000, 7_999, (false, 0));
        check("all", 100, 8_000, (true, 100));
        check("any", 8_000, 8_000, (true, 1));
        // With far fewer headers than binding arguments, the arguments are searched, so the header
        // index is not used.
        check("any", 8_000, 1, (true, 0));
        check("any", 0, 10, (false, 0));
        check("all", 0, 0, (true, 0));
    }

    #[test]
    fn only_the_first_header_of_a_name_counts() {
        let headers = Table(vec![("a".into(), 1_i32.into()), ("a".into(), 2_i32.into())]);
        let index = SortedHeaders::new(&headers);
        let matches = |mode: &'static str, expected_value: &[(&'static str, i32)]| {
            let mut arguments = Table(
                expected_value
                    .iter()
                    .map(|(name, n)| ((*name).into(), (*n).into()))
                    .collect(),
            );
            arguments.insert("x-match", mode);
            BindingRule::new(&arguments).matches(&index)
        };
        assert!(matches("all", &[("a", 1)]));
        assert!(!matches("all", &[("a", 2)]));
        assert!(!matches("all", &[("a", 1), ("a", 2)]));
        assert!(matches("any", &[("a", 2), ("a", 1)]));
        assert!(matches("any", &[("b", 0), ("a", 1)]));
        assert!(!matches("any", &[("b", 0), ("a", 2)]));
    }
}
