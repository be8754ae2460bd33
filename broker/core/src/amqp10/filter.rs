//! Filter expressions (OASIS, AMQP Filter Expressions 1.0), by which a consumer selects messages of a stream.
//!
//! Property filters, application property filters and SQL filters all become the same kind of condition. It has three
//! truth values, and a message only matches if it is true. Where the standard leaves room, RabbitMQ decides.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::cmp::Ordering;

use super::Value;
use super::sections::{Property, Sections};
use crate::like::{self, Like};

mod sql;

/// A parsed filter takes at most about this much memory for each byte of its encoding.
pub const MEMORY_PER_BYTE: usize = size_of::<Expression>();
/// A message does not match if the comparison costs more than this. The unit is the time that a stream's reader takes
/// for one byte, about 2 ns.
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

#[derive(Debug)]
enum Expression {
    Constant(Scalar<'static>),
    Now,
    Priority,
    Property(Property),
    ApplicationProperty(String),
    HasApplicationProperty(String),
    Not(Box<Self>),
    IsNull(Box<Self>),
    And(Box<[Self; 2]>),
    Or(Box<[Self; 2]>),
    /// Whether a value equals one of the others. An unknown one among the others equals nothing.
    In(Box<Self>, Vec<Self>),
    Equal(Box<[Self; 2]>),
    Ordered(fn(Ordering) -> bool, Box<[Self; 2]>),
    Calculate(Operator, Box<[Self; 2]>),
    Like(Box<Self>, Like),
    StartsWith(Box<Self>, String),
    EndsWith(Box<Self>, String),
}

#[derive(Clone, Copy, Debug)]
enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

/// A known value, without the differences between types that comparisons ignore.
#[derive(Clone, Debug)]
enum Scalar<'a> {
    Bool(bool),
    /// Also a timestamp or a character.
    Integer(i128),
    /// Always finite.
    Float(f64),
    /// A string, a symbol, a binary or a UUID.
    Text(Cow<'a, [u8]>),
}

/// The comparison of one message with a consumer's conditions.
struct Evaluation<'a> {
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
    /// Parses filters that are encoded one after the other. `None` if there is no [valid](is_valid) one.
    pub fn parse(mut encoded: &[u8]) -> Option<Self> {
        let filters = std::iter::from_fn(|| Value::read(&mut encoded).ok());
        let conditions: Vec<_> = filters.filter_map(parse).flatten().collect();
        (!conditions.is_empty()).then_some(Self(conditions))
    }

    /// Whether a message matches. Adds the work to `cost`: see [`COST_MAX`].
    pub fn matches(&self, sections: &Sections<'_>, priority: Option<u8>, now_ms: u64, cost: &mut usize) -> bool {
        // These entries may have been converted from headers for this comparison.
        for section in [sections.annotations, sections.application_properties] {
            if let Value::Map(items) = section {
                *cost += items.len() * STEP_COST;
            }
        }
        let evaluation = Evaluation {
            sections,
            properties: Default::default(),
            priority: priority.unwrap_or(DEFAULT_PRIORITY),
            now_ms,
            cost: Cell::new(0),
        };
        let is_match = self.0.iter().all(|condition| evaluation.truth(condition) == Some(true));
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
        Value::Map(_) if filter.is(0x174, "amqp:application-properties-filter") => on_application_property,
        _ => return None,
    };
    value.pairs().map(|(key, wanted)| condition(key, wanted)).collect()
}

fn property_named(name: &str) -> Option<Property> {
    Property::ALL.iter().find(|field| field.1 == name).map(|field| field.0)
}

fn on_property(key: Value<'_>, wanted: Value<'_>) -> Option<Expression> {
    let Value::Symbol(name) = key else { return None };
    // Unlike SQL filters, these write the names with hyphens.
    let property = property_named(&name.replace('-', "_")).filter(|_| !name.contains('_'))?;
    let has_its_type = match property {
        Property::MessageId | Property::CorrelationId => {
            matches!(wanted, Value::U64(_) | Value::Uuid(_) | Value::Binary(_) | Value::String(_))
        }
        Property::UserId => matches!(wanted, Value::Binary(_)),
        Property::ContentType | Property::ContentEncoding => matches!(wanted, Value::Symbol(_)),
        Property::AbsoluteExpiryTime | Property::CreationTime => matches!(wanted, Value::Timestamp(_)),
        Property::GroupSequence => matches!(wanted, Value::U32(_)),
        Property::To | Property::Subject | Property::ReplyTo | Property::GroupId | Property::ReplyToGroupId => {
            matches!(wanted, Value::String(_))
        }
    };
    on_field(Expression::Property(property), wanted).filter(|_| has_its_type)
}

fn on_application_property(key: Value<'_>, wanted: Value<'_>) -> Option<Expression> {
    let Value::String(name) = key else { return None };
    match wanted {
        Value::Null => Some(Expression::HasApplicationProperty(name.to_owned())),
        _ => on_field(Expression::ApplicationProperty(name.to_owned()), wanted),
    }
}

/// The condition that a field has the wanted value. A string can ask for a prefix or a suffix instead.
fn on_field(field: Expression, mut wanted: Value<'_>) -> Option<Expression> {
    if let Value::String(text) = wanted
        && let Some(modified) = text.strip_prefix('&')
    {
        match modified.split_once(':') {
            Some(("p", prefix)) => return Some(Expression::StartsWith(Box::new(field), prefix.to_owned())),
            Some(("s", suffix)) => return Some(Expression::EndsWith(Box::new(field), suffix.to_owned())),
            _ if modified.starts_with('&') => wanted = Value::String(modified),
            _ => return None,
        }
    }
    Some(match Scalar::of(wanted) {
        Some(wanted) => Expression::Equal(Box::new([field, Expression::Constant(wanted.into_owned())])),
        None => Expression::Constant(Scalar::Bool(false)),
    })
}

impl<'a> Evaluation<'a> {
    /// Counts work. `None` if the evaluation must stop.
    fn charge(&self, cost: usize) -> Option<()> {
        self.cost.set(self.cost.get() + cost);
        (self.cost.get() <= COST_MAX).then_some(())
    }

    /// `None` means unknown.
    fn truth(&self, expression: &'a Expression) -> Option<bool> {
        let Scalar::Bool(truth) = self.value(expression)? else {
            return None;
        };
        Some(truth)
    }

    fn text(&self, expression: &'a Expression) -> Option<Cow<'a, [u8]>> {
        let Scalar::Text(text) = self.value(expression)? else {
            return None;
        };
        Some(text)
    }

    /// `None` if a field is missing, or an operand has the wrong type.
    fn value(&self, expression: &'a Expression) -> Option<Scalar<'a>> {
        self.charge(STEP_COST)?;
        let truth = match expression {
            Expression::Constant(Scalar::Text(text)) => return Some(Scalar::Text(Cow::Borrowed(text))),
            Expression::Constant(constant) => return Some(constant.clone()),
            Expression::Now => return Some(Scalar::Integer(self.now_ms.into())),
            Expression::Priority => return Some(Scalar::Integer(self.priority.into())),
            Expression::Property(property) => {
                let cached = &self.properties[*property as usize];
                return Scalar::of(*cached.get_or_init(|| self.sections.property(*property)));
            }
            Expression::ApplicationProperty(name) => return Scalar::of(self.application_property(name)?),
            Expression::Calculate(operator, of) => return operator.apply(&self.value(&of[0])?, &self.value(&of[1])?),
            Expression::HasApplicationProperty(name) => {
                let value = self.application_property(name)?;
                value.is_null() || Scalar::of(value).is_some()
            }
            Expression::Not(of) => !self.truth(of)?,
            Expression::IsNull(of) => self.value(of).is_none(),
            Expression::And(of) => self.decided_by(false, of)?,
            Expression::Or(of) => self.decided_by(true, of)?,
            Expression::In(of, list) => {
                let value = self.value(of)?;
                let mut others = list.iter().filter_map(|other| self.value(other));
                others.any(|other| self.is_equal(&value, &other))
            }
            Expression::Equal(of) => self.is_equal(&self.value(&of[0])?, &self.value(&of[1])?),
            Expression::Ordered(holds, of) => self.order(&self.value(&of[0])?, &self.value(&of[1])?).is_some_and(holds),
            Expression::Like(of, pattern) => pattern.matches(&self.text(of)?, || self.charge(like::STEPS).is_some()),
            Expression::StartsWith(of, prefix) => {
                self.charge(prefix.len() / TEXT_BYTES_PER_COST)?;
                self.text(of)?.starts_with(prefix.as_bytes())
            }
            Expression::EndsWith(of, suffix) => {
                self.charge(suffix.len() / TEXT_BYTES_PER_COST)?;
                self.text(of)?.ends_with(suffix.as_bytes())
            }
        };
        Some(Scalar::Bool(truth))
    }

    /// Evaluates AND or OR: one operand with the `decisive` value is enough, even if the other is unknown.
    fn decided_by(&self, decisive: bool, [one, other]: &'a [Expression; 2]) -> Option<bool> {
        let first = self.truth(one);
        if first == Some(decisive) || self.truth(other)? == decisive {
            return Some(decisive);
        }
        first
    }

    fn application_property(&self, name: &str) -> Option<Value<'a>> {
        let len = |value: Value<'_>| value.as_str().map_or(0, str::len);
        for (key, value) in self.sections.application_properties.pairs() {
            self.charge(STEP_COST + (len(key) + len(value)) / TEXT_BYTES_PER_COST)?;
            if key.as_str() == Some(name) {
                return Some(value);
            }
        }
        None
    }

    fn is_equal(&self, one: &Scalar<'_>, other: &Scalar<'_>) -> bool {
        match (one, other) {
            (Scalar::Bool(one), Scalar::Bool(other)) => one == other,
            _ => self.order(one, other) == Some(Ordering::Equal),
        }
    }

    /// Compares two numbers or two texts.
    fn order(&self, one: &Scalar<'_>, other: &Scalar<'_>) -> Option<Ordering> {
        match (one, other) {
            (Scalar::Integer(one), Scalar::Integer(other)) => Some(one.cmp(other)),
            (Scalar::Text(one), Scalar::Text(other)) => {
                self.charge(one.len().min(other.len()) / TEXT_BYTES_PER_COST)?;
                Some(one.cmp(other))
            }
            _ => one.as_float()?.partial_cmp(&other.as_float()?),
        }
    }
}

impl Operator {
    /// A quotient is a floating-point number, and so is an integer result of more than 128 bits.
    fn apply(self, one: &Scalar<'_>, other: &Scalar<'_>) -> Option<Scalar<'static>> {
        let exact = |operation: fn(i128, i128) -> Option<i128>| match (one, other) {
            (Scalar::Integer(one), Scalar::Integer(other)) => operation(*one, *other).map(Scalar::Integer),
            _ => None,
        };
        let (left, right) = (one.as_float()?, other.as_float()?);
        match self {
            Self::Add => exact(i128::checked_add).or_else(|| Scalar::float(left + right)),
            Self::Subtract => exact(i128::checked_sub).or_else(|| Scalar::float(left - right)),
            Self::Multiply => exact(i128::checked_mul).or_else(|| Scalar::float(left * right)),
            Self::Divide => Scalar::float(left / right),
            Self::Remainder => exact(i128::checked_rem),
        }
    }
}

impl<'a> Scalar<'a> {
    /// `None` for null, decimals, infinities, NaN and compound values.
    fn of(value: Value<'a>) -> Option<Self> {
        Some(match value {
            Value::Bool(truth) => Self::Bool(truth),
            Value::F32(number) => Self::float(number.into())?,
            Value::F64(number) => Self::float(number)?,
            Value::Char(number) => Self::Integer(number.into()),
            Value::Timestamp(time_ms) => Self::Integer(time_ms.into()),
            Value::Uuid(bytes) => Self::Text(bytes.to_vec().into()),
            Value::Binary(bytes) => Self::Text(bytes.into()),
            Value::String(text) | Value::Symbol(text) => Self::Text(text.as_bytes().into()),
            _ => Self::Integer(value.as_integer()?),
        })
    }

    fn float(number: f64) -> Option<Self> {
        number.is_finite().then_some(Self::Float(number))
    }

    fn as_float(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Bool(_) | Self::Text(_) => None,
        }
    }

    fn into_owned(self) -> Scalar<'static> {
        match self {
            Self::Bool(truth) => Scalar::Bool(truth),
            Self::Integer(number) => Scalar::Integer(number),
            Self::Float(number) => Scalar::Float(number),
            Self::Text(text) => Scalar::Text(text.into_owned().into()),
        }
    }
}

#[cfg(test)]
mod tests;
