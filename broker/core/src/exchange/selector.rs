//! JMS selectors: conditions on a message's headers, in the form in which the JMS client for RabbitMQ writes them into
//! a binding.
//!
//! The client has already parsed the user's SQL expression. It sends an Erlang term, which `x-jms-topic` exchanges
//! evaluate: `{'and',{'=',{'ident',<<"colour">>},<<"blue">>},{'>',{'ident',<<"weight">>},2}}.`
//!
//! Conditions have three truth values, as in SQL. A comparison with a missing header is unknown: neither true nor
//! false. A message only matches if the whole condition is true.

use std::cmp::Ordering;

use self::term::Term;
use super::Work;
use crate::like::{Dialect, Like};
use crate::model::{Table, Value as Field};

mod term;

/// Comparing this many bytes of two texts takes as long as one comparison of [`Work`].
const BYTES_PER_COMPARISON: usize = 512;

/// A parsed condition.
#[derive(Debug)]
pub(super) struct Selector(Expression);

#[derive(Debug)]
enum Expression {
    Constant(Value<Vec<u8>>),
    Header(String),
    Not(Box<Expression>),
    IsNull(Box<Expression>),
    Negative(Box<Expression>),
    And(Box<[Expression; 2]>),
    Or(Box<[Expression; 2]>),
    Compare(Comparison, Box<[Expression; 2]>),
    Calculate(Operator, Box<[Expression; 2]>),
    /// A value, and the lower and upper limit that it must be between.
    Between(Box<[Expression; 3]>),
    In(Box<Expression>, Vec<Value<Vec<u8>>>),
    Like(Box<Expression>, Like),
}

#[derive(Clone, Copy, Debug)]
enum Comparison {
    Equal,
    Unequal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Clone, Copy, Debug)]
enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

/// The value of a selector expression. The variants are in the order in which Erlang compares different types.
/// Constants own their text; evaluation borrows it from them and from the headers.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Value<T> {
    Number(f64),
    Bool(bool),
    Text(T),
}

impl Selector {
    /// Parses a selector. The error says what is wrong with it.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        Expression::of(&term::parse(text)?).map(Self)
    }

    /// Whether the headers fulfil the condition. Adds the cost of scanning their texts to `work`; the result is
    /// meaningless once [`Work::is_too_much`].
    pub(super) fn matches(&self, headers: Option<&Table>, work: &Work) -> bool {
        self.0.truth(headers, work) == Some(true)
    }
}

impl Expression {
    fn of(term: &Term) -> Result<Self, String> {
        let boxed = |term: &Term| Self::of(term).map(Box::new);
        let two = |one: &Term, other: &Term| Ok::<_, String>(Box::new([Self::of(one)?, Self::of(other)?]));
        let not = |expression: Self| Self::Not(Box::new(expression));
        let parts = match term {
            Term::Tuple(parts) => parts.as_slice(),
            constant => return value(constant).map(Self::Constant),
        };
        let Some((Term::Atom(name), operands)) = parts.split_first() else {
            return Err("a tuple begins with the name of an operation".to_owned());
        };
        Ok(match (name.as_str(), operands) {
            ("ident", [Term::Text(name)]) => Self::Header(String::from_utf8_lossy(name).into_owned()),
            ("not", [of]) => Self::Not(boxed(of)?),
            ("is_null", [of]) => Self::IsNull(boxed(of)?),
            ("not_null", [of]) => not(Self::IsNull(boxed(of)?)),
            ("+", [of]) => Self::of(of)?,
            ("-", [of]) => Self::Negative(boxed(of)?),
            ("and", [one, other]) => Self::And(two(one, other)?),
            ("or", [one, other]) => Self::Or(two(one, other)?),
            ("in", [of, Term::List(values)]) => Self::In(boxed(of)?, list(values)?),
            ("not_in", [of, Term::List(values)]) => not(Self::In(boxed(of)?, list(values)?)),
            ("like", [of, rest @ ..]) => Self::Like(boxed(of)?, like(rest)?),
            ("not_like", [of, rest @ ..]) => not(Self::Like(boxed(of)?, like(rest)?)),
            ("between", [of, range @ ..]) => Self::between(of, range)?,
            ("not_between", [of, range @ ..]) => not(Self::between(of, range)?),
            (name, [one, other]) => {
                if let Some(comparison) = Comparison::from_name(name) {
                    Self::Compare(comparison, two(one, other)?)
                } else if let Some(operator) = Operator::from_name(name) {
                    Self::Calculate(operator, two(one, other)?)
                } else {
                    return Err(format!("unknown operation '{name}'"));
                }
            }
            (name, _) => return Err(format!("'{name}' has other operands")),
        })
    }

    /// Parses `{'between',Value,{'range',From,To}}`. The limits can also appear without the inner tuple.
    fn between(of: &Term, range: &[Term]) -> Result<Self, String> {
        let range = match range {
            [Term::Tuple(parts)] => parts.get(1..).unwrap_or_default(),
            ends => ends,
        };
        match range {
            [from, to] => Ok(Self::Between(Box::new([Self::of(of)?, Self::of(from)?, Self::of(to)?]))),
            _ => Err("'between' has no range".to_owned()),
        }
    }

    /// Evaluates the condition. `None` means unknown: neither true nor false.
    fn truth(&self, headers: Option<&Table>, work: &Work) -> Option<bool> {
        match self {
            Self::Not(of) => of.truth(headers, work).map(|truth| !truth),
            Self::IsNull(of) => Some(of.value(headers, work).is_none()),
            Self::And(of) => match of.each_ref().map(|of| of.truth(headers, work)) {
                [Some(false), _] | [_, Some(false)] => Some(false),
                [Some(true), Some(true)] => Some(true),
                _ => None,
            },
            Self::Or(of) => match of.each_ref().map(|of| of.truth(headers, work)) {
                [Some(true), _] | [_, Some(true)] => Some(true),
                [Some(false), Some(false)] => Some(false),
                _ => None,
            },
            Self::Compare(comparison, of) => {
                let [one, other] = of.each_ref().map(|of| of.value(headers, work));
                Some(comparison.holds(order(one?, other?, work)))
            }
            Self::Between(of) => {
                let [value, from, to] = of.each_ref().map(|of| of.value(headers, work));
                let (value, from, to) = (value?, from?, to?);
                let is_ordered = |low, high| order(low, high, work).is_some_and(Ordering::is_le);
                Some(is_ordered(from, value) && is_ordered(value, to))
            }
            Self::In(of, values) => {
                let value = of.value(headers, work)?;
                Some(values.iter().any(|listed| listed.borrowed() == value))
            }
            Self::Like(of, pattern) => match of.value(headers, work)? {
                Value::Text(text) => Some(pattern.matches(text, || work.compare(1))),
                Value::Number(_) | Value::Bool(_) => Some(false),
            },
            Self::Constant(_) | Self::Header(_) | Self::Negative(_) | Self::Calculate(..) => {
                match self.value(headers, work)? {
                    Value::Bool(truth) => Some(truth),
                    Value::Number(_) | Value::Text(_) => None,
                }
            }
        }
    }

    /// Evaluates the expression. `None` if a header is missing, or an operand is not a number.
    fn value<'a>(&'a self, headers: Option<&'a Table>, work: &Work) -> Option<Value<&'a [u8]>> {
        match self {
            Self::Constant(value) => Some(value.borrowed()),
            Self::Header(name) => header(headers?.get(name)?),
            Self::Negative(of) => match of.value(headers, work)? {
                Value::Number(number) => Some(Value::Number(-number)),
                Value::Bool(_) | Value::Text(_) => None,
            },
            Self::Calculate(operator, of) => match of.each_ref().map(|of| of.value(headers, work)) {
                [Some(Value::Number(one)), Some(Value::Number(other))] => Some(Value::Number(match operator {
                    Operator::Add => one + other,
                    Operator::Subtract => one - other,
                    Operator::Multiply => one * other,
                    Operator::Divide => one / other,
                })),
                _ => None,
            },
            _ => self.truth(headers, work).map(Value::Bool),
        }
    }
}

impl Value<Vec<u8>> {
    fn borrowed(&self) -> Value<&[u8]> {
        match self {
            Self::Number(number) => Value::Number(*number),
            Self::Bool(truth) => Value::Bool(*truth),
            Self::Text(text) => Value::Text(text.as_slice()),
        }
    }
}

impl Comparison {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "=" => Self::Equal,
            "<>" => Self::Unequal,
            "<" => Self::Less,
            "<=" => Self::LessOrEqual,
            ">" => Self::Greater,
            ">=" => Self::GreaterOrEqual,
            _ => return None,
        })
    }

    fn holds(self, ordering: Option<Ordering>) -> bool {
        match self {
            Self::Equal => ordering == Some(Ordering::Equal),
            Self::Unequal => ordering != Some(Ordering::Equal),
            Self::Less => ordering == Some(Ordering::Less),
            Self::LessOrEqual => ordering.is_some_and(Ordering::is_le),
            Self::Greater => ordering == Some(Ordering::Greater),
            Self::GreaterOrEqual => ordering.is_some_and(Ordering::is_ge),
        }
    }
}

impl Operator {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "+" => Self::Add,
            "-" => Self::Subtract,
            "*" => Self::Multiply,
            "/" => Self::Divide,
            _ => return None,
        })
    }
}

/// Compares two values. `None` if one is NaN, or if the work limit is exceeded.
fn order<'a>(one: Value<&'a [u8]>, other: Value<&'a [u8]>, work: &Work) -> Option<Ordering> {
    if let (Value::Text(one), Value::Text(other)) = (one, other)
        && !work.compare(one.len().min(other.len()) / BYTES_PER_COMPARISON)
    {
        return None;
    }
    one.partial_cmp(&other)
}

fn header(field: &Field) -> Option<Value<&[u8]>> {
    match field {
        Field::Bool(value) => Some(Value::Bool(*value)),
        Field::LongStr(text) => Some(Value::Text(&text[..])),
        Field::F32(number) => Some(Value::Number((*number).into())),
        Field::F64(number) => Some(Value::Number(*number)),
        #[expect(clippy::cast_precision_loss, reason = "numbers beyond 2^53 are compared as well as they can be")]
        other => other.as_i64().map(|number| Value::Number(number as f64)),
    }
}

fn value(term: &Term) -> Result<Value<Vec<u8>>, String> {
    match term {
        Term::Number(number) => Ok(Value::Number(*number)),
        Term::Text(text) => Ok(Value::Text(text.clone())),
        Term::Atom(name) if name == "true" || name == "false" => Ok(Value::Bool(name == "true")),
        Term::Atom(name) => Err(format!("'{name}' is no value")),
        Term::Tuple(_) | Term::List(_) => Err("a value is expected".to_owned()),
    }
}

fn list(terms: &[Term]) -> Result<Vec<Value<Vec<u8>>>, String> {
    terms.iter().map(value).collect()
}

/// Parses the operands of LIKE: the pattern and the escape character, or a tuple of both.
fn like(operands: &[Term]) -> Result<Like, String> {
    let operands = match operands {
        [Term::Tuple(parts)] => parts.as_slice(),
        parts => parts,
    };
    let (text, escape) = match operands {
        [Term::Text(text), Term::Atom(none)] if none == "no_escape" => (text, None),
        [Term::Text(text), Term::Text(escape)] if escape.len() == 1 => (text, escape.first()),
        _ => return Err("'like' has no pattern, or its escape is not one character".to_owned()),
    };
    let text = std::str::from_utf8(text).map_err(|error| error.to_string())?;
    Ok(Like::new(text, escape.copied().map(char::from), Dialect::Jms))
}

#[cfg(test)]
mod tests;
