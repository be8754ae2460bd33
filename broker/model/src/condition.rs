//! Conditions on a message, and their evaluation. JMS selectors and the filters of AMQP 1.0 are
//! parsed to these.
//!
//! Conditions have three truth values, as in SQL. A comparison with a missing field is unknown:
//! neither true nor false. A message only matches if the whole condition is true.

use std::borrow::Cow;
use std::cmp::Ordering;

use self::like::Like;

pub(crate) mod like;

/// The languages differ in these rules, because they do in RabbitMQ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Values of all types are ordered, numbers may be infinite, and LIKE is false for a value that
    /// is no text. A wildcard takes any byte but a line feed, because RabbitMQ translates it to `.`
    /// or `.*` of a regular expression.
    Jms,
    /// Only two numbers or two texts are ordered. An infinite number is unknown, and so is LIKE for
    /// a value that is no text. A wildcard takes any character of UTF-8.
    Sql,
}

/// A condition or an operand. `F` names a field of the message.
#[derive(Debug)]
pub(crate) enum Expression<F> {
    Constant(Scalar<'static>),
    Field(F),
    Not(Box<Self>),
    IsNull(Box<Self>),
    And(Box<[Self; 2]>),
    Or(Box<[Self; 2]>),
    /// Whether a value equals one of the others. An unknown one among the others equals nothing.
    In(Box<Self>, Vec<Self>),
    Equal(Box<[Self; 2]>),
    Ordered(Holds, Box<[Self; 2]>),
    /// A value, and the lower and upper limit that it must be between.
    Between(Box<[Self; 3]>),
    Calculate(Operator, Box<[Self; 2]>),
    Like(Box<Self>, Like),
    StartsWith(Box<Self>, String),
    EndsWith(Box<Self>, String),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

/// A known value, without the differences between types that comparisons ignore. The variants are
/// in the order in which Erlang compares different types. Constants own their text; evaluation
/// borrows it from them and from the message.
#[derive(Clone, Debug, PartialEq, PartialOrd)]
pub(crate) enum Scalar<'a> {
    /// Also a timestamp or a character.
    Integer(i128),
    Float(f64),
    Bool(bool),
    /// A string, a symbol, a binary or a UUID.
    Text(Cow<'a, [u8]>),
}

/// Whether a comparison is true of two values in this order.
type Holds = fn(Ordering) -> bool;

pub(crate) const ORDERINGS: [(&str, Holds); 4] = [
    ("<", Ordering::is_lt),
    ("<=", Ordering::is_le),
    (">", Ordering::is_gt),
    (">=", Ordering::is_ge),
];

/// A piece of an evaluation's work.
pub(crate) enum Cost {
    /// An operator or an operand.
    Step,
    /// Comparing this many bytes.
    Text(usize),
    /// [`like::STEPS`] steps of matching a pattern.
    Like,
}

/// The comparison of one message with conditions. A language supplies the message's fields and
/// limits the work.
pub(crate) trait Evaluation<'a, F: 'a> {
    const DIALECT: Dialect;

    /// `None` if the field is missing, or of a type that conditions do not know.
    fn field(&self, field: &F) -> Option<Scalar<'a>>;

    /// Counts work. `None` if the evaluation must stop; its result is then meaningless.
    fn charge(&self, cost: Cost) -> Option<()>;

    /// `None` means unknown.
    fn truth(&self, expression: &'a Expression<F>) -> Option<bool> {
        let Scalar::Bool(truth) = self.value(expression)? else {
            return None;
        };
        Some(truth)
    }

    /// `None` if a field is missing, or an operand has the wrong type.
    fn value(&self, expression: &'a Expression<F>) -> Option<Scalar<'a>> {
        self.charge(Cost::Step)?;
        let truth = match expression {
            Expression::Constant(Scalar::Text(text)) => {
                return Some(Scalar::Text(Cow::Borrowed(text)));
            }
            Expression::Constant(constant) => return Some(constant.clone()),
            Expression::Field(field) => return self.field(field),
            Expression::Calculate(operator, of) => {
                let result = operator.apply(&self.value(&of[0])?, &self.value(&of[1])?);
                return result.filter(|result| {
                    Self::DIALECT == Dialect::Jms || result.as_float().is_some_and(f64::is_finite)
                });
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
            Expression::Ordered(holds, of) => self
                .order(&self.value(&of[0])?, &self.value(&of[1])?)
                .is_some_and(holds),
            Expression::Between(of) => {
                let value = self.value(&of[0])?;
                let from = self.value(&of[1])?;
                let to = self.value(&of[2])?;
                [from, value, to]
                    .is_sorted_by(|low, high| self.order(low, high).is_some_and(Ordering::is_le))
            }
            Expression::Like(of, pattern) => match self.value(of)? {
                Scalar::Text(text) => pattern.matches(&text, || self.charge(Cost::Like).is_some()),
                _ if Self::DIALECT == Dialect::Jms => false,
                _ => return None,
            },
            Expression::StartsWith(of, prefix) => {
                self.text(of, prefix.len())?.starts_with(prefix.as_bytes())
            }
            Expression::EndsWith(of, suffix) => {
                self.text(of, suffix.len())?.ends_with(suffix.as_bytes())
            }
        };
        Some(Scalar::Bool(truth))
    }

    /// Evaluates a text of which `compared` bytes will be compared.
    fn text(&self, expression: &'a Expression<F>, compared: usize) -> Option<Cow<'a, [u8]>> {
        self.charge(Cost::Text(compared))?;
        let Scalar::Text(text) = self.value(expression)? else {
            return None;
        };
        Some(text)
    }

    /// Evaluates AND or OR: one operand with the `decisive` value is enough, even if the other is
    /// unknown.
    fn decided_by(&self, decisive: bool, [one, other]: &'a [Expression<F>; 2]) -> Option<bool> {
        let first = self.truth(one);
        if first == Some(decisive) || self.truth(other)? == decisive {
            return Some(decisive);
        }
        first
    }

    fn is_equal(&self, one: &Scalar<'_>, other: &Scalar<'_>) -> bool {
        match (one, other) {
            (Scalar::Bool(one), Scalar::Bool(other)) => one == other,
            _ => self.order(one, other) == Some(Ordering::Equal),
        }
    }

    /// `None` if the dialect does not order these values, or one is NaN.
    fn order(&self, one: &Scalar<'_>, other: &Scalar<'_>) -> Option<Ordering> {
        match (one, other) {
            (Scalar::Integer(one), Scalar::Integer(other)) => Some(one.cmp(other)),
            (Scalar::Text(one), Scalar::Text(other)) => {
                self.charge(Cost::Text(one.len().min(other.len())))?;
                Some(one.cmp(other))
            }
            _ if Self::DIALECT == Dialect::Jms => one.partial_cmp(other),
            _ => one.as_float()?.partial_cmp(&other.as_float()?),
        }
    }
}

impl Operator {
    /// A quotient is a floating-point number, and so is an integer result of more than 128 bits.
    fn apply(self, one: &Scalar<'_>, other: &Scalar<'_>) -> Option<Scalar<'static>> {
        let exact = |operation: fn(i128, i128) -> Option<i128>| match (one, other) {
            (Scalar::Integer(one), Scalar::Integer(other)) => {
                operation(*one, *other).map(Scalar::Integer)
            }
            _ => None,
        };
        let left = one.as_float()?;
        let right = other.as_float()?;
        match self {
            Self::Add => exact(i128::checked_add).or(Some(Scalar::Float(left + right))),
            Self::Subtract => exact(i128::checked_sub).or(Some(Scalar::Float(left - right))),
            Self::Multiply => exact(i128::checked_mul).or(Some(Scalar::Float(left * right))),
            Self::Divide => Some(Scalar::Float(left / right)),
            Self::Remainder => exact(i128::checked_rem),
        }
    }
}

impl Scalar<'_> {
    pub(crate) fn finite(number: f64) -> Option<Self> {
        number.is_finite().then_some(Self::Float(number))
    }

    fn as_float(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Bool(_) | Self::Text(_) => None,
        }
    }

    pub(crate) fn into_owned(self) -> Scalar<'static> {
        match self {
            Self::Bool(truth) => Scalar::Bool(truth),
            Self::Integer(number) => Scalar::Integer(number),
            Self::Float(number) => Scalar::Float(number),
            Self::Text(text) => Scalar::Text(text.into_owned().into()),
        }
    }
}
