//! Filter expressions (OASIS, AMQP Filter Expressions 1.0), by which a consumer selects messages of
//! a stream.
//!
//! Property filters, application property filters and SQL filters are all parsed to conditions.
//! Where the standard leaves room, RabbitMQ decides.

use std::cell::{Cell, OnceCell};

use super::Value;
use super::sections::{Property, Sections};
use crate::condition::{self, Dialect, Evaluation, EvaluationCost, Scalar, like, sql};

/// A parsed filter takes at most about this much memory for each byte of its encoding.
pub const PARSED_BYTES_PER_ENCODED_BYTE: usize = size_of::<Expression>();
/// A message counts as not matching if evaluating the filters on it costs more than this. The unit
/// is the time that a stream's reader takes for one byte, about 2 ns.
pub const EVALUATION_COST_MAX: usize = 16 << 20;
/// The cost of evaluating an operator or an operand, and of looking at one application property
/// during a search.
const EVALUATION_STEP_COST: usize = 16;
/// Decoding or comparing this many bytes of text costs one unit.
const TEXT_BYTES_PER_COST_UNIT: usize = 2;
/// Maximum number of entries in a property filter, as in RabbitMQ.
const PROPERTY_FILTER_ENTRIES_MAX: usize = 16;
/// The priority of a message that has none (AMQP 1.0, section 3.2.1).
const DEFAULT_PRIORITY: u8 = 4;

// The numeric descriptors of the three kinds of filters.
const SQL_FILTER_DESCRIPTOR: u64 = 0x120;
const PROPERTIES_FILTER_DESCRIPTOR: u64 = 0x173;
const APPLICATION_PROPERTIES_FILTER_DESCRIPTOR: u64 = 0x174;

/// A consumer's conditions. A message must fulfil all of them.
#[derive(Debug)]
pub struct FilterExpressions(Vec<Expression>);

type Expression = condition::Expression<Field>;

/// What a filter's condition can read: a part of the message, or the current time.
#[derive(Debug)]
enum Field {
    /// The current time in milliseconds: `UTC()` in an SQL filter.
    Now,
    Priority,
    Property(Property),
    ApplicationProperty(String),
    /// True if the message has this application property, and its value is null or can be compared.
    HasApplicationProperty(String),
}

/// The comparison of one message with a consumer's conditions.
struct FilterEvaluation<'a> {
    sections: &'a Sections<'a>,
    /// The fields of the properties section by position. Each is decoded at most once.
    decoded_properties: [OnceCell<Value<'a>>; Property::ALL.len()],
    priority: u8,
    now_ms: u64,
    /// The work so far, in the unit of [`EVALUATION_COST_MAX`].
    cost: Cell<usize>,
}

/// Whether this is a property, application property or SQL filter that can be applied.
pub fn is_valid(described: Value<'_>) -> bool {
    parse_filter(described).is_some()
}

/// Whether the value has the descriptor of an SQL filter.
pub fn is_sql(described: Value<'_>) -> bool {
    matches!(described, Value::Described(filter) if filter.has_descriptor(SQL_FILTER_DESCRIPTOR, "amqp:sql-filter"))
}

impl FilterExpressions {
    /// Parses filters that are encoded one after the other. `None` if there is no [valid](is_valid)
    /// one.
    pub fn parse(mut encoded: &[u8]) -> Option<Self> {
        let mut conditions = Vec::new();
        while let Ok(filter) = Value::read(&mut encoded) {
            conditions.extend(parse_filter(filter).unwrap_or_default());
        }
        (!conditions.is_empty()).then_some(Self(conditions))
    }

    /// Whether a message fulfils all conditions. Adds the work to `cost`, in the unit of
    /// [`EVALUATION_COST_MAX`].
    pub fn matches(
        &self,
        sections: &Sections<'_>,
        priority: Option<u8>,
        now_ms: u64,
        cost: &mut usize,
    ) -> bool {
        // Charge for the entries of these sections, because they may have been converted from
        // headers just for this comparison.
        for section in [sections.annotations, sections.application_properties] {
            if let Value::Map(items) = section {
                *cost += items.len() * EVALUATION_STEP_COST;
            }
        }

        let evaluation = FilterEvaluation {
            sections,
            decoded_properties: Default::default(),
            priority: priority.unwrap_or(DEFAULT_PRIORITY),
            now_ms,
            cost: Cell::new(0),
        };
        let is_match = self.0.iter().all(|condition| evaluation.is_true(condition));
        *cost += evaluation.cost.get();
        is_match && evaluation.cost.get() <= EVALUATION_COST_MAX
    }
}

/// Parses one filter to its conditions. Returns `None` if it is invalid, or of an unknown kind.
fn parse_filter(described: Value<'_>) -> Option<Vec<Expression>> {
    let Value::Described(filter) = described else {
        return None;
    };
    let value = filter.value();
    if let Value::String(text) = value
        && is_sql(described)
    {
        return Some(vec![sql::parse(text).ok()?]);
    }

    let Value::Map(items) = value else {
        return None;
    };
    let entry_count = items.len() / 2;
    if !(1..=PROPERTY_FILTER_ENTRIES_MAX).contains(&entry_count) {
        return None;
    }

    let to_condition =
        if filter.has_descriptor(PROPERTIES_FILTER_DESCRIPTOR, "amqp:properties-filter") {
            property_condition
        } else if filter.has_descriptor(
            APPLICATION_PROPERTIES_FILTER_DESCRIPTOR,
            "amqp:application-properties-filter",
        ) {
            application_property_condition
        } else {
            return None;
        };
    value
        .map_entries()
        .map(|(key, expected)| to_condition(key, expected))
        .collect()
}

impl sql::Vocabulary for Field {
    const DIALECT: Dialect = Dialect::Sql;
    const NOW: Self = Self::Now;

    fn take_name(input: &mut &str) -> Result<Self, String> {
        take_field_name(input).ok_or_else(|| "this is no field".to_owned())
    }
}

/// Takes a field's name off the front of an SQL filter. A name without a section, such as the `p`
/// in `p.subject`, is that of an application property.
fn take_field_name(input: &mut &str) -> Option<Field> {
    if input.starts_with('[') {
        return sql::take_bracketed_name(input).map(Field::ApplicationProperty);
    }
    let word = sql::take_identifier(input)?;
    if !sql::take_prefix(input, ".") {
        return Some(Field::ApplicationProperty(word.to_owned()));
    }

    let name = sql::take_identifier(input)?;
    match word {
        "a" | "application_properties" => Some(Field::ApplicationProperty(name.to_owned())),
        "p" | "properties" => property_named(name).map(Field::Property),
        "h" | "header" if name == "priority" => Some(Field::Priority),
        _ => None,
    }
}

/// Looks a field of the properties section up by its name, written with underscores.
fn property_named(name: &str) -> Option<Property> {
    let (property, _) = Property::ALL
        .into_iter()
        .find(|(_, known_name)| *known_name == name)?;
    Some(property)
}

/// Builds the condition for one entry of a property filter. Returns `None` if `key` names no
/// property, or `expected` has a type that the property cannot have.
fn property_condition(key: Value<'_>, expected: Value<'_>) -> Option<Expression> {
    let Value::Symbol(name) = key else {
        return None;
    };
    // Unlike SQL filters, property filters write the names with hyphens.
    if name.contains('_') {
        return None;
    }
    let property = property_named(&name.replace('-', "_"))?;

    let has_valid_type = match property {
        Property::MessageId | Property::CorrelationId => {
            matches!(
                expected,
                Value::U64(_) | Value::Uuid(_) | Value::Binary(_) | Value::String(_)
            )
        }
        Property::UserId => matches!(expected, Value::Binary(_)),
        Property::ContentType | Property::ContentEncoding => matches!(expected, Value::Symbol(_)),
        Property::AbsoluteExpiryTime | Property::CreationTime => {
            matches!(expected, Value::Timestamp(_))
        }
        Property::GroupSequence => matches!(expected, Value::U32(_)),
        Property::To
        | Property::Subject
        | Property::ReplyTo
        | Property::GroupId
        | Property::ReplyToGroupId => {
            matches!(expected, Value::String(_))
        }
    };
    if !has_valid_type {
        return None;
    }
    field_condition(Field::Property(property), expected)
}

/// Builds the condition for one entry of an application property filter. An `expected` value of
/// null only asks that the property exists.
fn application_property_condition(key: Value<'_>, expected: Value<'_>) -> Option<Expression> {
    let Value::String(name) = key else {
        return None;
    };
    if expected.is_null() {
        return Some(Expression::Field(Field::HasApplicationProperty(
            name.to_owned(),
        )));
    }
    field_condition(Field::ApplicationProperty(name.to_owned()), expected)
}

/// Builds the condition that a field has the `expected` value.
///
/// A string that starts with `&p:` or `&s:` asks for a prefix or a suffix instead, and `&&` stands
/// for a leading `&`. Returns `None` for any other string that starts with `&`.
fn field_condition(field: Field, mut expected: Value<'_>) -> Option<Expression> {
    let field = Expression::Field(field);
    if let Value::String(text) = expected
        && let Some(after_ampersand) = text.strip_prefix('&')
    {
        if let Some(prefix) = after_ampersand.strip_prefix("p:") {
            return Some(Expression::StartsWith(Box::new(field), prefix.to_owned()));
        }
        if let Some(suffix) = after_ampersand.strip_prefix("s:") {
            return Some(Expression::EndsWith(Box::new(field), suffix.to_owned()));
        }
        if !after_ampersand.starts_with('&') {
            return None;
        }
        expected = Value::String(after_ampersand);
    }

    let Some(constant) = to_scalar(expected) else {
        // No field equals a value that cannot be compared.
        return Some(Expression::Constant(Scalar::Bool(false)));
    };
    let constant = Expression::Constant(constant.into_owned());
    Some(Expression::Equal(Box::new([field, constant])))
}

impl<'a> Evaluation<'a, Field> for FilterEvaluation<'a> {
    const DIALECT: Dialect = Dialect::Sql;

    fn field_value(&self, field: &Field) -> Option<Scalar<'a>> {
        match field {
            Field::Now => Some(Scalar::Integer(self.now_ms.into())),
            Field::Priority => Some(Scalar::Integer(self.priority.into())),
            Field::Property(property) => {
                let cached = &self.decoded_properties[*property as usize];
                to_scalar(*cached.get_or_init(|| self.sections.property(*property)))
            }
            Field::ApplicationProperty(name) => to_scalar(self.application_property(name)?),
            Field::HasApplicationProperty(name) => {
                let value = self.application_property(name)?;
                Some(Scalar::Bool(value.is_null() || to_scalar(value).is_some()))
            }
        }
    }

    fn charge_cost(&self, cost: EvaluationCost) -> Option<()> {
        let units = match cost {
            EvaluationCost::Step => EVALUATION_STEP_COST,
            EvaluationCost::Text(len) => len / TEXT_BYTES_PER_COST_UNIT,
            EvaluationCost::Like => like::STEPS_PER_BUDGET_CHECK,
        };
        self.cost.set(self.cost.get() + units);
        (self.cost.get() <= EVALUATION_COST_MAX).then_some(())
    }
}

impl<'a> FilterEvaluation<'a> {
    /// Searches the application properties for `name`, and charges for each entry on the way.
    /// Returns `None` if the property is missing, or the cost limit is exceeded.
    fn application_property(&self, name: &str) -> Option<Value<'a>> {
        let text_len = |value: Value<'_>| value.as_str().map_or(0, str::len);
        for (key, value) in self.sections.application_properties.map_entries() {
            self.charge_cost(EvaluationCost::Step)?;
            self.charge_cost(EvaluationCost::Text(text_len(key) + text_len(value)))?;
            if key.as_str() == Some(name) {
                return Some(value);
            }
        }
        None
    }
}

/// Converts a value to one that conditions can compare. Returns `None` for null, decimals,
/// infinities, NaN and compound values.
pub(crate) fn to_scalar(value: Value<'_>) -> Option<Scalar<'_>> {
    Some(match value {
        Value::Bool(truth) => Scalar::Bool(truth),
        Value::F32(number) => Scalar::from_finite_float(number.into())?,
        Value::F64(number) => Scalar::from_finite_float(number)?,
        Value::Char(number) => Scalar::Integer(number.into()),
        Value::Timestamp(time_ms) => Scalar::Integer(time_ms.into()),
        Value::Uuid(bytes) => Scalar::Text(bytes.to_vec().into()),
        Value::Binary(bytes) => Scalar::Text(bytes.into()),
        Value::String(text) | Value::Symbol(text) => Scalar::Text(text.as_bytes().into()),
        _ => Scalar::Integer(value.as_integer()?),
    })
}

#[cfg(test)]
mod tests;
