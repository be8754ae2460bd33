//! Headers exchange: compares the message's headers with the binding's arguments.
//!
//! `x-match` selects the mode. With `all` (the default), all arguments must match; with `any`, one
//! is enough. Both ignore arguments whose names start with `x-`. `all-with-x` and `any-with-x` only
//! ignore `x-match` itself. An argument without a value (void) matches if the header exists.
//! Numbers match by value, whatever their integer type.

use std::sync::Arc;

use imbl::OrdMap;

use super::{InvalidBinding, Target, Targets, Work};
use crate::types::term;
use crate::types::{ShortStr, Table, Value};

/// All distinct sets of binding arguments, each with its targets.
#[derive(Clone, Debug, Default)]
pub struct Headers {
    /// The rules, keyed by their encoded arguments. The same arguments in a different order make a
    /// separate rule, which matches the same messages.
    rules: OrdMap<Arc<[u8]>, (Arc<Rule>, Targets)>,
}

#[derive(Debug)]
struct Rule {
    any: bool,
    /// The arguments to compare, sorted by name: without `x-match` and those that it ignores.
    fields: Vec<(ShortStr, Value)>,
    /// The number of distinct names in `fields`.
    names: usize,
}

/// A message's headers, sorted by name. If a name occurs several times, only the first one counts,
/// as in [`Table::get`].
struct Index<'a> {
    fields: Vec<&'a (ShortStr, Value)>,
    #[cfg(test)]
    looked_up: std::cell::Cell<usize>,
}

pub(super) fn validate(arguments: &Table) -> Result<(), InvalidBinding> {
    match arguments.get("x-match") {
        None => Ok(()),
        Some(Value::LongStr(mode)) if mode_of(mode).is_some() => Ok(()),
        Some(mode @ Value::LongStr(_)) => Err(InvalidBinding(format!(
            "Invalid x-match field value {}; expected all, any, all-with-x, or any-with-x",
            term::print(mode)
        ))),
        Some(other) => Err(InvalidBinding(format!(
            "Invalid x-match field type {} (value {}); expected longstr",
            other.type_name(),
            term::print(other)
        ))),
    }
}

/// Parses `x-match` into two flags: whether one matching argument is enough, and whether `x-` names
/// are compared.
fn mode_of(text: &[u8]) -> Option<(bool, bool)> {
    match text {
        b"all" => Some((false, false)),
        b"any" => Some((true, false)),
        b"all-with-x" => Some((false, true)),
        b"any-with-x" => Some((true, true)),
        _ => None,
    }
}

impl Rule {
    fn new(arguments: &Table) -> Self {
        let mode = match arguments.get("x-match") {
            Some(Value::LongStr(mode)) => mode_of(mode),
            _ => None,
        };
        let (any, with_x) = mode.unwrap_or((false, false));
        let counts = |name: &str| name != "x-match" && (with_x || !name.starts_with("x-"));
        let mut fields: Vec<_> = arguments
            .iter()
            .filter(|(name, _)| counts(name))
            .cloned()
            .collect();
        fields.sort_by(|one, other| one.0.cmp(&other.0));
        let names = fields.chunk_by(|one, other| one.0 == other.0).count();
        Self { any, fields, names }
    }

    /// Whether the message's headers satisfy this binding. The number of comparisons is limited by
    /// the number of the message's headers, however many arguments the binding has.
    fn matches(&self, headers: &Index<'_>) -> bool {
        let field_matches = |(name, expected_value): &(ShortStr, Value)| match (
            headers.get(name),
            expected_value,
        ) {
            (None, _) => false,
            (Some(_), Value::Void) => true,
            (Some(value), expected_value) => values_match(value, expected_value),
        };
        if !self.any {
            return self.names <= headers.fields.len() && self.fields.iter().all(field_matches);
        }
        if self.names <= headers.fields.len() {
            return self.fields.iter().any(field_matches);
        }
        headers.fields.iter().any(|(name, value)| {
            let start = self.fields.partition_point(|(own, _)| own < name);
            let same = self.fields[start..]
                .iter()
                .take_while(|(own, _)| own == name);
            same.into_iter().any(|(_, expected_value)| {
                matches!(expected_value, Value::Void) || values_match(value, expected_value)
            })
        })
    }
}

impl<'a> Index<'a> {
    fn new(headers: &'a Table) -> Self {
        let mut fields: Vec<_> = headers.iter().collect();
        fields.sort_by(|one, other| one.0.cmp(&other.0));
        fields.dedup_by(|later, first| later.0 == first.0);
        Self {
            fields,
            #[cfg(test)]
            looked_up: std::cell::Cell::new(0),
        }
    }

    fn get(&self, name: &ShortStr) -> Option<&'a Value> {
        #[cfg(test)]
        self.looked_up.set(self.looked_up.get() + 1);
        let at = self
            .fields
            .binary_search_by(|(own, _)| own.cmp(name))
            .ok()?;
        Some(&self.fields[at].1)
    }
}

impl Headers {
    pub(super) fn bind(&mut self, arguments: &Table, target: &Target) {
        let key: Arc<[u8]> = Arc::from(&*arguments.to_bytes());
        let (_, targets) = self
            .rules
            .entry(key)
            .or_insert_with(|| (Arc::new(Rule::new(arguments)), Targets::default()));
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

    pub(super) fn matches(&self, headers: Option<&Table>, work: &Work, out: &mut Vec<Target>) {
        const NONE: &Table = &Table::new();
        if self.rules.is_empty() {
            return;
        }
        let headers = Index::new(headers.unwrap_or(NONE));
        work.compare(headers.fields.len());
        for (rule, targets) in self.rules.values() {
            if !work.compare(rule.fields.len().max(1)) {
                return;
            }
            if rule.matches(&headers) {
                targets.extend(out);
            }
        }
    }
}

/// Whether two header values match. RabbitMQ compares decoded values, so numbers of all widths are
/// one type, and so are strings and byte arrays. Inside arrays and tables the types must be the
/// same as well.
fn values_match(one: &Value, other: &Value) -> bool {
    match (Number::of(one), Number::of(other)) {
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
                && one.iter().zip(other.iter()).all(|(one, other)| {
                    one.0 == other.0 && types_and_values_match(&one.1, &other.1)
                })
        }
        (one, other) => one == other,
    }
}

fn types_and_values_match(one: &Value, other: &Value) -> bool {
    one.tag() == other.tag() && values_match(one, other)
}

/// A numeric value, for comparison.
#[derive(PartialEq)]
enum Number {
    Integer(i128),
    Float(f64),
}

impl Number {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "every other type is no number"
    )]
    fn of(value: &Value) -> Option<Self> {
        Some(match value {
            Value::I8(n) => Self::Integer((*n).into()),
            Value::U8(n) => Self::Integer((*n).into()),
            Value::I16(n) => Self::Integer((*n).into()),
            Value::U16(n) => Self::Integer((*n).into()),
            Value::I32(n) => Self::Integer((*n).into()),
            Value::U32(n) => Self::Integer((*n).into()),
            Value::I64(n) => Self::Integer((*n).into()),
            Value::F32(n) => Self::float((*n).into()),
            Value::F64(n) => Self::float(*n),
            _ => return None,
        })
    }

    /// Converts a float without a fraction to an integer, so that 1.0 matches 1.
    fn float(n: f64) -> Self {
        const EXACT: f64 = 9_007_199_254_740_992.0;
        #[expect(
            clippy::cast_possible_truncation,
            reason = "within the range where every integer is a float"
        )]
        if n.fract() == 0.0 && n.abs() <= EXACT {
            Self::Integer(n as i128)
        } else {
            Self::Float(n)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(names: impl IntoIterator<Item = usize>) -> Table {
        names
            .into_iter()
            .map(|n| (ShortStr::cut(&format!("k{n:06}")), Value::Void))
            .collect()
    }

    #[track_caller]
    fn check(mode: &'static str, arguments: usize, headers: usize, expected: (bool, usize)) {
        let mut expected_value = numbered(0..arguments);
        expected_value.insert("x-match", mode);
        let rule = Rule::new(&expected_value);
        // The headers are in reverse order, which is the worst case for a linear search.
        let headers = numbered((0..headers).rev());
        let index = Index::new(&headers);
        let matches = rule.matches(&index);
        assert_eq!(
            (matches, index.looked_up.get()),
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
        let index = Index::new(&headers);
        let matches = |mode: &'static str, expected_value: &[(&'static str, i32)]| {
            let mut arguments = Table(
                expected_value
                    .iter()
                    .map(|(name, n)| ((*name).into(), (*n).into()))
                    .collect(),
            );
            arguments.insert("x-match", mode);
            Rule::new(&arguments).matches(&index)
        };
        assert!(matches("all", &[("a", 1)]));
        assert!(!matches("all", &[("a", 2)]));
        assert!(!matches("all", &[("a", 1), ("a", 2)]));
        assert!(matches("any", &[("a", 2), ("a", 1)]));
        assert!(matches("any", &[("b", 0), ("a", 1)]));
        assert!(!matches("any", &[("b", 0), ("a", 2)]));
    }
}
