//! JMS selectors: conditions on a message's headers, in the form in which the JMS client for
//! RabbitMQ writes them into a binding.
//!
//! The client has already parsed the user's SQL expression. It sends an Erlang term, which
//! `x-jms-topic` exchanges evaluate:
//! `{'and',{'=',{'ident',<<"colour">>},<<"blue">>},{'>',{'ident',<<"weight">>},2}}.`

use super::RoutingCost;
use crate::condition::{
    self, Dialect, Evaluation, EvaluationCost, ORDERING_OPERATORS, Operator, Scalar,
    like::LikePattern,
};
use crate::erlang::{self, Term};
use crate::types::{Table, Value as Field};

/// Comparing this many bytes of two texts takes as long as one comparison of [`RoutingCost`].
const BYTES_PER_COMPARISON: usize = 512;

/// A parsed condition.
#[derive(Debug)]
pub(super) struct Selector(Expression);

/// A selector's fields are the names of headers.
type Expression = condition::Expression<String>;

/// The comparison of one message with a selector.
struct SelectorEvaluation<'a> {
    headers: Option<&'a Table>,
    cost: &'a RoutingCost,
}

/// Why a text is not a valid selector. Clients receive the message.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Syntax(#[from] erlang::SyntaxError),
    #[error("a tuple begins with the name of an operation")]
    MissingOperation,
    #[error("unknown operation '{0}'")]
    UnknownOperation(String),
    #[error("'{0}' has other operands")]
    WrongOperands(String),
    #[error("'between' has no range")]
    MissingRange,
    #[error("'{0}' is no value")]
    UnknownAtom(String),
    #[error("a value is expected")]
    ExpectedConstant,
    #[error("'like' has no pattern, or its escape is not one character")]
    InvalidLike,
    #[error(transparent)]
    PatternNotUtf8(#[from] std::str::Utf8Error),
}

impl Selector {
    /// Parses the text of a selector.
    pub(super) fn parse(text: &[u8]) -> Result<Self, Error> {
        let term = erlang::parse_selector(text)?;
        parse_expression(&term).map(Self)
    }

    /// Whether the headers fulfil the condition. Adds the cost of scanning their texts to `cost`;
    /// the result is meaningless once [`RoutingCost::is_over_limit`].
    pub(super) fn matches(&self, headers: Option<&Table>, cost: &RoutingCost) -> bool {
        SelectorEvaluation { headers, cost }.is_true(&self.0)
    }
}

/// Converts a term to an expression. The term is a constant, or a tuple with the name of an
/// operation and its operands.
fn parse_expression(term: &Term) -> Result<Expression, Error> {
    use Operator::{Add, Divide, Multiply, Subtract};

    let Term::Tuple(parts) = term else {
        return parse_constant(term);
    };
    let Some((Term::Atom(operation), operands)) = parts.split_first() else {
        return Err(Error::MissingOperation);
    };

    Ok(match (operation.as_str(), operands) {
        ("ident", [Term::Text(name)]) => {
            Expression::Field(String::from_utf8_lossy(name).into_owned())
        }
        ("not", [operand]) => negate(parse_expression(operand)?),
        ("is_null", [operand]) => Expression::IsNull(parse_boxed_operand(operand)?),
        ("not_null", [operand]) => negate(Expression::IsNull(parse_boxed_operand(operand)?)),
        ("+", [operand]) => parse_expression(operand)?,
        ("-", [operand]) => {
            let minus_one = Expression::Constant(Scalar::Float(-1.0));
            Expression::Arithmetic(Multiply, Box::new([minus_one, parse_expression(operand)?]))
        }
        ("+", [left, right]) => Expression::Arithmetic(Add, parse_operand_pair(left, right)?),
        ("-", [left, right]) => Expression::Arithmetic(Subtract, parse_operand_pair(left, right)?),
        ("*", [left, right]) => Expression::Arithmetic(Multiply, parse_operand_pair(left, right)?),
        ("/", [left, right]) => Expression::Arithmetic(Divide, parse_operand_pair(left, right)?),
        ("=", [left, right]) => Expression::Equal(parse_operand_pair(left, right)?),
        ("<>", [left, right]) => negate(Expression::Equal(parse_operand_pair(left, right)?)),
        ("and", [left, right]) => Expression::And(parse_operand_pair(left, right)?),
        ("or", [left, right]) => Expression::Or(parse_operand_pair(left, right)?),
        ("in", [operand, Term::List(values)]) => parse_in(operand, values)?,
        ("not_in", [operand, Term::List(values)]) => negate(parse_in(operand, values)?),
        ("like", [operand, pattern @ ..]) => parse_like(operand, pattern)?,
        ("not_like", [operand, pattern @ ..]) => negate(parse_like(operand, pattern)?),
        ("between", [operand, range @ ..]) => parse_between(operand, range)?,
        ("not_between", [operand, range @ ..]) => negate(parse_between(operand, range)?),
        (name, [left, right]) => match ORDERING_OPERATORS.iter().find(|(sign, _)| *sign == name) {
            Some((_, test)) => Expression::Comparison(*test, parse_operand_pair(left, right)?),
            None => return Err(Error::UnknownOperation(name.to_owned())),
        },
        (name, _) => return Err(Error::WrongOperands(name.to_owned())),
    })
}

fn negate(expression: Expression) -> Expression {
    Expression::Not(Box::new(expression))
}

/// Converts the only operand of an operation.
fn parse_boxed_operand(term: &Term) -> Result<Box<Expression>, Error> {
    parse_expression(term).map(Box::new)
}

/// Converts the two operands of an operation.
fn parse_operand_pair(left: &Term, right: &Term) -> Result<Box<[Expression; 2]>, Error> {
    Ok(Box::new([
        parse_expression(left)?,
        parse_expression(right)?,
    ]))
}

/// Converts the operands of `{'between',Value,{'range',From,To}}`. The limits can also appear
/// without the inner tuple.
fn parse_between(operand: &Term, range: &[Term]) -> Result<Expression, Error> {
    let limits = match range {
        [Term::Tuple(parts)] => parts.get(1..).unwrap_or_default(),
        limits => limits,
    };
    let [low, high] = limits else {
        return Err(Error::MissingRange);
    };
    Ok(Expression::Between(Box::new([
        parse_expression(operand)?,
        parse_expression(low)?,
        parse_expression(high)?,
    ])))
}

impl<'a> Evaluation<'a, String> for SelectorEvaluation<'a> {
    const DIALECT: Dialect = Dialect::Jms;

    fn field_value(&self, name: &String) -> Option<Scalar<'a>> {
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

    fn charge_cost(&self, cost: EvaluationCost) -> Option<()> {
        let may_continue = match cost {
            // The exchange has already charged for all of the selector's terms, in advance.
            EvaluationCost::Step => true,
            EvaluationCost::Text(len) => self.cost.charge_comparisons(len / BYTES_PER_COMPARISON),
            EvaluationCost::Like => self.cost.charge_comparisons(1),
        };
        may_continue.then_some(())
    }
}

/// Converts a number, a text or a boolean. A selector treats all numbers as floats.
fn parse_constant(term: &Term) -> Result<Expression, Error> {
    let constant = match term {
        Term::Integer(number) => Scalar::Float(*number as f64),
        Term::Float(number) => Scalar::Float(*number),
        Term::Text(text) => Scalar::Text(text.clone().into()),
        Term::Atom(name) if name == "true" => Scalar::Bool(true),
        Term::Atom(name) if name == "false" => Scalar::Bool(false),
        Term::Atom(name) => return Err(Error::UnknownAtom(name.clone())),
        Term::Tuple(_) | Term::List(_) | Term::Call { .. } => return Err(Error::ExpectedConstant),
    };
    Ok(Expression::Constant(constant))
}

/// Converts the operands of IN: a value, and the constants that it is compared with.
fn parse_in(operand: &Term, values: &[Term]) -> Result<Expression, Error> {
    let operand = parse_boxed_operand(operand)?;
    let constants = values
        .iter()
        .map(parse_constant)
        .collect::<Result<_, _>>()?;
    Ok(Expression::In(operand, constants))
}

/// Converts the operands of LIKE: a value, and then the pattern and its escape character, or a
/// tuple of those two.
fn parse_like(operand: &Term, pattern: &[Term]) -> Result<Expression, Error> {
    let operand = parse_boxed_operand(operand)?;
    let pattern_and_escape = match pattern {
        [Term::Tuple(parts)] => parts.as_slice(),
        parts => parts,
    };
    let (text, escape) = match pattern_and_escape {
        [Term::Text(text), Term::Atom(atom)] if atom == "no_escape" => (text, None),
        [Term::Text(text), Term::Text(escape)] if escape.len() == 1 => {
            (text, Some(char::from(escape[0])))
        }
        _ => return Err(Error::InvalidLike),
    };
    let like = LikePattern::new(str::from_utf8(text)?, escape, Dialect::Jms);
    Ok(Expression::Like(operand, like))
}

#[cfg(test)]
mod tests;
