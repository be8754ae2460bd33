//! Filter expressions (OASIS, AMQP Filter Expressions 1.0), by which a consumer selects messages of
//! a stream.
//!
//! Property filters, application property filters and SQL filters all become a [`condition`].
//! Where the standard leaves room, RabbitMQ decides.

use std::cell::{Cell, OnceCell};

use super::Value;
use super::sections::{Property, Sections};
use crate::condition::{self, Cost, Dialect, Evaluation, Scalar, like};

mod sql;

/// A parsed filter takes at most about this much memory for each byte of its encoding.
pub const MEMORY_PER_BYTE: usize = size_of::<Expression>();
/// A message does not match if the comparison costs more than this. The unit is the time that a
/// stream's reader takes for one byte, about 2 ns.
pub const COST_MAX: usize = 16 << 20;
/// The cost of an operator, of an operand, and of passing an application property.
const STEP_COST: usize = 16;
/// Decoding or comparing this many bytes of text costs one unit.
const TEXT_BYTES_PER_COST: usize = 2;
/// Maximum number of entries in a property filter, as in RabbitMQ.
const ENTRIES_MAX: usize = 16;
/// The priority of a message that has none (AMQP 1.0, section 3.2.1).
const DEFAULT_PRIORITY: u8 = 4;

/// A consumer's conditions. A message must fulfil all of them.
#[derive(Debug)]
pub struct Expressions(Vec<Expression>);

type Expression = condition::Expression<Field>;

#[derive(Debug)]
enum Field {
    Now,
    Priority,
    Property(Property),
    ApplicationProperty(String),
    HasApplicationProperty(String),
}

/// The comparison of one message with a consumer's conditions.
struct Comparison<'a> {
    sections: &'a Sections<'a>,
    /// Each property is looked up once at most.
    properties: [OnceCell<Value<'a>>; Property::ALL.len()],
    priority: u8,
    now_ms: u64,
    cost: Cell<usize>,
}

/// Whether this is a property, application property or SQL filter that can be applied.
pub fn is_valid(described: Value<'_>) -> bool {
    parse(described).is_some()
}

/// Whether the value has the descriptor of an SQL filter.
pub fn is_sql(described: Value<'_>) -> bool {
    matches!(described, Value::Described(filter) if filter.is(0x120, "amqp:sql-filter"))
}

impl Expressions {
    /// Parses filters that are encoded one after the other. `None` if there is no [valid](is_valid)
    /// one.
    pub fn parse(mut encoded: &[u8]) -> Option<Self> {
        let filters = std::iter::from_fn(|| Value::read(&mut encoded).ok());
        let conditions: Vec<_> = filters.filter_map(parse).flatten().collect();
        (!conditions.is_empty()).then_some(Self(conditions))
    }

    /// Whether a message matches. Adds the work to `cost`: see [`COST_MAX`].
    pub fn matches(
        &self,
        sections: &Sections<'_>,
        priority: Option<u8>,
        now_ms: u64,
        cost: &mut usize,
    ) -> bool {
        // These entries may have been converted from headers for this comparison.
        for section in [sections.annotations, sections.application_properties] {
            if let Value::Map(items) = section {
                *cost += items.len() * STEP_COST;
            }
        }
        let evaluation = Comparison {
            sections,
            properties: Default::default(),
            priority: priority.unwrap_or(DEFAULT_PRIORITY),
            now_ms,
            cost: Cell::new(0),
        };
        let is_match = self
            .0
            .iter()
            .all(|condition| evaluation.truth(condition) == Some(true));
        *cost += evaluation.cost.get();
        is_match && evaluation.cost.get() <= COST_MAX
    }
}

/// The conditions of one filter.
fn parse(described: Value<'_>) -> Option<Vec<Expression>> {
    let Value::Described(filter) = described else {
        return None;
    };
    let value = filter.value();
    let condition = match value {
        Value::String(text) if is_sql(described) => return Some(vec![sql::parse(text)?]),
        Value::Map(items) if !(1..=ENTRIES_MAX).contains(&(items.len() / 2)) => return None,
        Value::Map(_) if filter.is(0x173, "amqp:properties-filter") => on_property,
        Value::Map(_) if filter.is(0x174, "amqp:application-properties-filter") => {
            on_application_property
        }
        _ => return None,
    };
    value
        .pairs()
        .map(|(key, wanted)| condition(key, wanted))
        .collect()
}

fn property_named(name: &str) -> Option<Property> {
    Property::ALL
        .iter()
        .find(|field| field.1 == name)
        .map(|field| field.0)
}

fn on_property(key: Value<'_>, wanted: Value<'_>) -> Option<Expression> {
    let Value::Symbol(name) = key else {
        return None;
    };
    // Unlike SQL filters, these write the names with hyphens.
    let property = property_named(&name.replace('-', "_")).filter(|_| !name.contains('_'))?;
    let has_its_type = match property {
        Property::MessageId | Property::CorrelationId => {
            matches!(
                wanted,
                Value::U64(_) | Value::Uuid(_) | Value::Binary(_) | Value::String(_)
            )
        }
        Property::UserId => matches!(wanted, Value::Binary(_)),
        Property::ContentType | Property::ContentEncoding => matches!(wanted, Value::Symbol(_)),
        Property::AbsoluteExpiryTime | Property::CreationTime => {
            matches!(wanted, Value::Timestamp(_))
        }
        Property::GroupSequence => matches!(wanted, Value::U32(_)),
        Property::To
        | Property::Subject
        | Property::ReplyTo
        | Property::GroupId
        | Property::ReplyToGroupId => {
            matches!(wanted, Value::String(_))
        }
    };
    on_field(Field::Property(property), wanted).filter(|_| has_its_type)
}

fn on_application_property(key: Value<'_>, wanted: Value<'_>) -> Option<Expression> {
    let Value::String(name) = key else {
        return None;
    };
    match wanted {
        Value::Null => Some(Expression::Field(Field::HasApplicationProperty(
            name.to_owned(),
        ))),
        _ => on_field(Field::ApplicationProperty(name.to_owned()), wanted),
    }
}

/// The condition that a field has the wanted value. A string can ask for a prefix or a suffix
/// instead.
fn on_field(field: Field, mut wanted: Value<'_>) -> Option<Expression> {
    let field = Expression::Field(field);
    if let Value::String(text) = wanted
        && let Some(modified) = text.strip_prefix('&')
    {
        match modified.split_once(':') {
            Some(("p", prefix)) => {
                return Some(Expression::StartsWith(Box::new(field), prefix.to_owned()));
            }
            Some(("s", suffix)) => {
                return Some(Expression::EndsWith(Box::new(field), suffix.to_owned()));
            }
            _ if modified.starts_with('&') => wanted = Value::String(modified),
            _ => return None,
        }
    }
    Some(match scalar(wanted) {
        Some(wanted) => {
            Expression::Equal(Box::new([field, Expression::Constant(wanted.into_owned())]))
        }
        None => Expression::Constant(Scalar::Bool(false)),
    })
}

impl<'a> Evaluation<'a, Field> for Comparison<'a> {
    const DIALECT: Dialect = Dialect::Sql;

    fn field(&self, field: &Field) -> Option<Scalar<'a>> {
        match field {
            Field::Now => Some(Scalar::Integer(self.now_ms.into())),
            Field::Priority => Some(Scalar::Integer(self.priority.into())),
            Field::Property(name) => scalar(
                *self.properties[*name as usize].get_or_init(|| self.sections.property(*name)),
            ),
            Field::ApplicationProperty(name) => scalar(self.application_property(name)?),
            Field::HasApplicationProperty(name) => self
                .application_property(name)
                .map(|value| Scalar::Bool(value.is_null() || scalar(value).is_some())),
        }
    }

    fn charge(&self, cost: Cost) -> Option<()> {
        let units = match cost {
            Cost::Step => STEP_COST,
            Cost::Text(len) => len / TEXT_BYTES_PER_COST,
            Cost::Like => like::STEPS,
        };
        self.cost.set(self.cost.get() + units);
        (self.cost.get() <= COST_MAX).then_some(())
    }
}

impl<'a> Comparison<'a> {
    fn application_property(&self, name: &str) -> Option<Value<'a>> {
        let len = |value: Value<'_>| value.as_str().map_or(0, str::len);
        for (key, value) in self.sections.application_properties.pairs() {
            self.charge(Cost::Step)?;
            self.charge(Cost::Text(len(key) + len(value)))?;
            if key.as_str() == Some(name) {
                return Some(value);
            }
        }
        None
    }
}

/// `None` for null, decimals, infinities, NaN and compound values.
fn scalar(value: Value<'_>) -> Option<Scalar<'_>> {
    Some(match value {
        Value::Bool(truth) => Scalar::Bool(truth),
        Value::F32(number) => Scalar::finite(number.into())?,
        Value::F64(number) => Scalar::finite(number)?,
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
