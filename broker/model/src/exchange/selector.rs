//! JMS selectors: conditions on a message's headers, in the form in which the JMS client for
//! RabbitMQ writes them into a binding.
//!
//! The client has already parsed the user's SQL expression. It sends an Erlang term, which
//! `x-jms-topic` exchanges evaluate:
//! `{'and',{'=',{'ident',<<"colour">>},<<"blue">>},{'>',{'ident',<<"weight">>},2}}.`

use super::Work;
use crate::condition::{self, Cost, Dialect, Evaluation, ORDERINGS, Operator, Scalar, like::Like};
use crate::erlang::{self, Term};
use crate::types::{Table, Value as Field};

/// Comparing this many bytes of two texts takes as long as one comparison of [`Work`].
const BYTES_PER_COMPARISON: usize = 512;

/// A parsed condition.
#[derive(Debug)]
pub(super) struct Selector(Expression);

/// A selector's fields are the names of headers.
type Expression = condition::Expression<String>;

/// The comparison of one message with a selector.
struct Comparison<'a> {
    headers: Option<&'a Table>,
    work: &'a Work,
}

impl Selector {
    /// Parses a selector. The error says what is wrong with it.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        Expression::of(&erlang::parse_selector(text)?).map(Self)
    }

    /// Whether the headers fulfil the condition. Adds the cost of scanning their texts to `work`;
    /// the result is meaningless once [`Work::is_too_much`].
    pub(super) fn matches(&self, headers: Option<&Table>, work: &Work) -> bool {
        Comparison { headers, work }.truth(&self.0) == Some(true)
    }
}

impl Expression {
    fn of(term: &Term) -> Result<Self, String> {
        let boxed = |term: &Term| Self::of(term).map(Box::new);
        let two = |one: &Term, other: &Term| {
            Ok::<_, String>(Box::new([Self::of(one)?, Self::of(other)?]))
        };
        let not = |expression: Self| Self::Not(Box::new(expression));
        let parts = match term {
            Term::Tuple(parts) => parts.as_slice(),
            constant => return value(constant),
        };
        let Some((Term::Atom(name), operands)) = parts.split_first() else {
            return Err("a tuple begins with the name of an operation".to_owned());
        };
        Ok(match (name.as_str(), operands) {
            ("ident", [Term::Text(name)]) => {
                Self::Field(String::from_utf8_lossy(name).into_owned())
            }
            ("not", [of]) => Self::Not(boxed(of)?),
            ("is_null", [of]) => Self::IsNull(boxed(of)?),
            ("not_null", [of]) => not(Self::IsNull(boxed(of)?)),
            ("+", [of]) => Self::of(of)?,
            ("-", [of]) => Self::Calculate(
                Operator::Multiply,
                Box::new([Self::Constant(Scalar::Float(-1.0)), Self::of(of)?]),
            ),
            ("+", [one, other]) => Self::Calculate(Operator::Add, two(one, other)?),
            ("-", [one, other]) => Self::Calculate(Operator::Subtract, two(one, other)?),
            ("*", [one, other]) => Self::Calculate(Operator::Multiply, two(one, other)?),
            ("/", [one, other]) => Self::Calculate(Operator::Divide, two(one, other)?),
            ("=", [one, other]) => Self::Equal(two(one, other)?),
            ("<>", [one, other]) => not(Self::Equal(two(one, other)?)),
            ("and", [one, other]) => Self::And(two(one, other)?),
            ("or", [one, other]) => Self::Or(two(one, other)?),
            ("in", [of, Term::List(values)]) => Self::In(boxed(of)?, list(values)?),
            ("not_in", [of, Term::List(values)]) => not(Self::In(boxed(of)?, list(values)?)),
            ("like", [of, rest @ ..]) => Self::Like(boxed(of)?, like(rest)?),
            ("not_like", [of, rest @ ..]) => not(Self::Like(boxed(of)?, like(rest)?)),
            ("between", [of, range @ ..]) => Self::between(of, range)?,
            ("not_between", [of, range @ ..]) => not(Self::between(of, range)?),
            (name, [one, other]) => match ORDERINGS.iter().find(|(sign, _)| *sign == name) {
                Some((_, holds)) => Self::Ordered(*holds, two(one, other)?),
                None => return Err(format!("unknown operation '{name}'")),
            },
            (name, _) => return Err(format!("'{name}' has other operands")),
        })
    }

    /// Parses `{'between',Value,{'range',From,To}}`. The limits can also appear without the inner
    /// tuple.
    fn between(of: &Term, range: &[Term]) -> Result<Self, String> {
        let range = match range {
            [Term::Tuple(parts)] => parts.get(1..).unwrap_or_default(),
            ends => ends,
        };
        match range {
            [from, to] => Ok(Self::Between(Box::new([
                Self::of(of)?,
                Self::of(from)?,
                Self::of(to)?,
            ]))),
            _ => Err("'between' has no range".to_owned()),
        }
    }
}

impl<'a> Evaluation<'a, String> for Comparison<'a> {
    const DIALECT: Dialect = Dialect::Jms;

    fn field(&self, name: &String) -> Option<Scalar<'a>> {
        match self.headers?.get(name)? {
            Field::Bool(value) => Some(Scalar::Bool(*value)),
            Field::LongStr(text) => Some(Scalar::Text(text[..].into())),
            Field::F32(number) => Some(Scalar::Float((*number).into())),
            Field::F64(number) => Some(Scalar::Float(*number)),
            #[expect(
                clippy::cast_precision_loss,
                reason = "numbers beyond 2^53 are compared as well as they can be"
            )]
            other => other.as_i64().map(|number| Scalar::Float(number as f64)),
        }
    }

    fn charge(&self, cost: Cost) -> Option<()> {
        match cost {
            // The exchange has counted the selector's terms.
            Cost::Step => Some(()),
            Cost::Text(len) => self.work.compare(len / BYTES_PER_COMPARISON).then_some(()),
            Cost::Like => self.work.compare(1).then_some(()),
        }
    }
}

fn value(term: &Term) -> Result<Expression, String> {
    let constant = |value| Ok(Expression::Constant(value));
    match term {
        Term::Integer(number) => constant(Scalar::Float(*number as f64)),
        Term::Float(number) => constant(Scalar::Float(*number)),
        Term::Text(text) => constant(Scalar::Text(text.clone().into())),
        Term::Atom(name) if name == "true" || name == "false" => {
            constant(Scalar::Bool(name == "true"))
        }
        Term::Atom(name) => Err(format!("'{name}' is no value")),
        Term::Tuple(_) | Term::List(_) | Term::Call { .. } => Err("a value is expected".to_owned()),
    }
}

fn list(terms: &[Term]) -> Result<Vec<Expression>, String> {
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
    Ok(Like::new(
        text,
        escape.copied().map(char::from),
        Dialect::Jms,
    ))
}

#[cfg(test)]
mod tests;
