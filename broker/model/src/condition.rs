//! Conditions on a message, and their evaluation. JMS selectors, the filters of AMQP 1.0 and
//! operators' filters are all parsed into these conditions.
//!
//! Conditions have three truth values, as in SQL. A comparison with a missing field is unknown:
//! neither true nor false. A message only matches if the whole condition is true.

use std::borrow::Cow;
use std::cmp::Ordering;

use self::like::LikePattern;

pub(crate) mod like;
pub(crate) mod sql;

/// A longer text is not read as a number. The longest 128-bit integer has 40 characters.
const NUMBER_TEXT_LEN_MAX: usize = 64;

/// The language of a condition. JMS and AMQP 1.0 differ in a few rules, as they do in RabbitMQ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// JMS selectors. Values of all types are ordered, numbers may be infinite, and LIKE is false
    /// for a value that is not a text. A wildcard matches any byte but a line feed, because
    /// RabbitMQ translates it to `.` or `.*` of a regular expression.
    Jms,
    /// AMQP 1.0 filters. Only two numbers or two texts are ordered. An infinite number is unknown,
    /// and so is LIKE for a value that is not a text. A wildcard matches any UTF-8 character.
    Sql,
    /// Operators' filters. They follow AMQP 1.0's rules, but a text that spells a number or a
    /// boolean can stand for it. An operator seldom knows whether an application writes `4711` or
    /// `"4711"`, and some protocols' headers can only be texts.
    Operator,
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
    /// Whether a value equals an element of a list. An unknown element equals nothing.
    In(Box<Self>, Vec<Self>),
    Equal(Box<[Self; 2]>),
    /// One of `<`, `<=`, `>` and `>=`, with its left and right operand.
    Comparison(OrderingTest, Box<[Self; 2]>),
    /// A value, and the lower and upper limit that it must be between.
    Between(Box<[Self; 3]>),
    /// An arithmetic operation, with its left and right operand.
    Arithmetic(Operator, Box<[Self; 2]>),
    Like(Box<Self>, LikePattern),
    StartsWith(Box<Self>, String),
    EndsWith(Box<Self>, String),
}

/// An arithmetic operator.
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

/// Decides a comparison such as `<=`, given how its left operand compares with its right one.
type OrderingTest = fn(Ordering) -> bool;

/// The operator symbols of the ordering comparisons, each with the function that decides it.
pub(crate) const ORDERING_OPERATORS: [(&str, OrderingTest); 4] = [
    ("<", Ordering::is_lt),
    ("<=", Ordering::is_le),
    (">", Ordering::is_gt),
    (">=", Ordering::is_ge),
];

/// A unit of work that an evaluation charges to its limit.
pub(crate) enum EvaluationCost {
    /// Evaluating an operator or an operand.
    Step,
    /// Comparing this many bytes.
    Text(usize),
    /// [`like::STEPS_PER_BUDGET_CHECK`] steps of matching a pattern.
    Like,
}

/// The evaluation of conditions against one message. Each filter language implements it, to supply
/// the message's fields and to limit the work.
pub(crate) trait Evaluation<'a, F: 'a> {
    /// The language whose rules apply.
    const DIALECT: Dialect;

    /// Looks up a field of the message. Returns `None` if it is missing, or of a type that
    /// conditions do not know.
    fn field_value(&self, field: &F) -> Option<Scalar<'a>>;

    /// Counts work. Returns `None` if the limit is exceeded: the evaluation must then stop, and its
    /// result is meaningless.
    fn charge_cost(&self, cost: EvaluationCost) -> Option<()>;

    /// Whether the message fulfils `condition`, which must be true and not just unknown.
    fn is_true(&self, condition: &'a Expression<F>) -> bool {
        self.evaluate_bool(condition) == Some(true)
    }

    /// Evaluates a condition. Returns `None` if it is unknown, or its value is not a boolean.
    fn evaluate_bool(&self, expression: &'a Expression<F>) -> Option<bool> {
        let Scalar::Bool(truth) = self.evaluate(expression)? else {
            return None;
        };
        Some(truth)
    }

    /// Evaluates an expression. Returns `None` if its value is unknown: a field is missing, or an
    /// operand has the wrong type.
    fn evaluate(&self, expression: &'a Expression<F>) -> Option<Scalar<'a>> {
        self.charge_cost(EvaluationCost::Step)?;
        let truth = match expression {
            Expression::Constant(Scalar::Text(text)) => {
                return Some(Scalar::Text(Cow::Borrowed(text)));
            }
            Expression::Constant(constant) => return Some(constant.clone()),
            Expression::Field(field) => return self.field_value(field),
            Expression::Arithmetic(operator, operands) => {
                return self.evaluate_arithmetic(*operator, operands);
            }
            Expression::Not(operand) => !self.evaluate_bool(operand)?,
            Expression::IsNull(operand) => self.evaluate(operand).is_none(),
            Expression::And(operands) => self.evaluate_and_or(false, operands)?,
            Expression::Or(operands) => self.evaluate_and_or(true, operands)?,
            Expression::In(operand, list) => {
                let value = self.evaluate(operand)?;
                let mut elements = list.iter().filter_map(|element| self.evaluate(element));
                elements.any(|element| self.is_equal(&value, &element))
            }
            Expression::Equal(operands) => {
                let (left, right) = self.evaluate_both(operands)?;
                self.is_equal(&left, &right)
            }
            Expression::Comparison(test, operands) => {
                let (left, right) = self.evaluate_both(operands)?;
                self.compare(&left, &right).is_some_and(test)
            }
            Expression::Between(operands) => {
                let [value, low, high] = &**operands;
                let value = self.evaluate(value)?;
                let low = self.evaluate(low)?;
                let high = self.evaluate(high)?;
                self.compare(&low, &value).is_some_and(Ordering::is_le)
                    && self.compare(&value, &high).is_some_and(Ordering::is_le)
            }
            Expression::Like(operand, pattern) => {
                let text = match (self.evaluate(operand)?, Self::DIALECT) {
                    (Scalar::Text(text), _) => text,
                    (_, Dialect::Jms) => return Some(Scalar::Bool(false)),
                    (_, Dialect::Sql) => return None,
                    (other, Dialect::Operator) => other.into_text(),
                };
                pattern.matches(&text, || self.charge_cost(EvaluationCost::Like).is_some())
            }
            Expression::StartsWith(operand, prefix) => {
                let text = self.evaluate_text(operand, prefix.len())?;
                text.starts_with(prefix.as_bytes())
            }
            Expression::EndsWith(operand, suffix) => {
                let text = self.evaluate_text(operand, suffix.len())?;
                text.ends_with(suffix.as_bytes())
            }
        };
        Some(Scalar::Bool(truth))
    }

    /// Evaluates the left and then the right operand. Returns `None` as soon as one is unknown.
    fn evaluate_both(
        &self,
        [left, right]: &'a [Expression<F>; 2],
    ) -> Option<(Scalar<'a>, Scalar<'a>)> {
        Some((self.evaluate(left)?, self.evaluate(right)?))
    }

    /// Evaluates an expression that must be a text, and charges for comparing `compared_len` bytes
    /// of it.
    fn evaluate_text(
        &self,
        expression: &'a Expression<F>,
        compared_len: usize,
    ) -> Option<Cow<'a, [u8]>> {
        self.charge_cost(EvaluationCost::Text(compared_len))?;
        let Scalar::Text(text) = self.evaluate(expression)? else {
            return None;
        };
        Some(text)
    }

    /// Evaluates an arithmetic operation. In SQL filters, a result that is not finite is unknown.
    fn evaluate_arithmetic(
        &self,
        operator: Operator,
        operands: &'a [Expression<F>; 2],
    ) -> Option<Scalar<'a>> {
        let (mut left, mut right) = self.evaluate_both(operands)?;
        if Self::DIALECT == Dialect::Operator {
            for operand in [&mut left, &mut right] {
                if let Scalar::Text(text) = operand {
                    *operand = Scalar::spelled_by(text)?;
                }
            }
        }
        let result = operator.apply(&left, &right)?;
        let is_finite = result.as_float().is_some_and(f64::is_finite);
        if Self::DIALECT != Dialect::Jms && !is_finite {
            return None;
        }
        Some(result)
    }

    /// Evaluates AND (`decisive` is false) or OR (`decisive` is true). One operand with the
    /// decisive value decides the result, even if the other is unknown.
    fn evaluate_and_or(
        &self,
        decisive: bool,
        [left, right]: &'a [Expression<F>; 2],
    ) -> Option<bool> {
        let left = self.evaluate_bool(left);
        if left == Some(decisive) {
            return Some(decisive);
        }
        let right = self.evaluate_bool(right)?;
        if right == decisive {
            return Some(decisive);
        }
        left
    }

    /// Whether two values are equal. Booleans can be equal even in a dialect that does not order
    /// them.
    fn is_equal(&self, one: &Scalar<'_>, other: &Scalar<'_>) -> bool {
        match (one, other) {
            (Scalar::Bool(one), Scalar::Bool(other)) => one == other,
            _ => self.compare(one, other) == Some(Ordering::Equal),
        }
    }

    /// Orders two values. Returns `None` if the dialect does not order their types, or one is NaN.
    fn compare(&self, one: &Scalar<'_>, other: &Scalar<'_>) -> Option<Ordering> {
        match (one, other) {
            (Scalar::Integer(one), Scalar::Integer(other)) => Some(one.cmp(other)),
            (Scalar::Text(one), Scalar::Text(other)) => {
                self.charge_cost(EvaluationCost::Text(one.len().min(other.len())))?;
                Some(one.cmp(other))
            }
            _ if Self::DIALECT == Dialect::Jms => one.partial_cmp(other),
            (Scalar::Text(text), _) if Self::DIALECT == Dialect::Operator => {
                self.compare(&Scalar::spelled_by(text)?, other)
            }
            (_, Scalar::Text(text)) if Self::DIALECT == Dialect::Operator => {
                self.compare(one, &Scalar::spelled_by(text)?)
            }
            (Scalar::Bool(one), Scalar::Bool(other)) if Self::DIALECT == Dialect::Operator => {
                Some(one.cmp(other))
            }
            _ => one.as_float()?.partial_cmp(&other.as_float()?),
        }
    }
}

impl Operator {
    /// Applies the operator to two numbers. Two integers give an integer, unless they are divided
    /// or the result has more than 128 bits. Returns `None` if an operand is not a number, and for
    /// a remainder that is no integer.
    fn apply(self, left: &Scalar<'_>, right: &Scalar<'_>) -> Option<Scalar<'static>> {
        if let (Scalar::Integer(left), Scalar::Integer(right)) = (left, right) {
            let exact_result = match self {
                Self::Add => left.checked_add(*right),
                Self::Subtract => left.checked_sub(*right),
                Self::Multiply => left.checked_mul(*right),
                Self::Remainder => left.checked_rem(*right),
                Self::Divide => None,
            };
            if let Some(result) = exact_result {
                return Some(Scalar::Integer(result));
            }
        }

        let left = left.as_float()?;
        let right = right.as_float()?;
        match self {
            Self::Add => Some(Scalar::Float(left + right)),
            Self::Subtract => Some(Scalar::Float(left - right)),
            Self::Multiply => Some(Scalar::Float(left * right)),
            Self::Divide => Some(Scalar::Float(left / right)),
            Self::Remainder => None,
        }
    }
}

impl<'a> Scalar<'a> {
    /// The number or the boolean that `text` spells. `007` and `1e3` spell none: such a text is far
    /// more often an id than a number.
    pub(crate) fn spelled_by(text: &[u8]) -> Option<Self> {
        match Self::from_json_literal(text)? {
            Self::Float(_) if text.iter().any(u8::is_ascii_alphabetic) => None,
            scalar => Some(scalar),
        }
    }

    /// Reads a number or a boolean as JSON writes them.
    pub(crate) fn from_json_literal(text: &[u8]) -> Option<Self> {
        if text.len() > NUMBER_TEXT_LEN_MAX {
            return None;
        }
        let text = str::from_utf8(text).ok()?;
        if let Ok(truth) = text.parse() {
            return Some(Self::Bool(truth));
        }

        let is_number = match text.strip_prefix('-').unwrap_or(text).as_bytes() {
            [b'0', second, ..] => !second.is_ascii_digit(),
            [first, ..] => first.is_ascii_digit(),
            [] => false,
        };
        if !is_number {
            return None;
        }
        match text.parse() {
            Ok(integer) => Some(Self::Integer(integer)),
            Err(_) => Self::from_finite_float(text.parse().ok()?),
        }
    }

    /// The value as a text. A number or a boolean is written out.
    pub(crate) fn into_text(self) -> Cow<'a, [u8]> {
        let written = match self {
            Self::Text(text) => return text,
            Self::Integer(number) => number.to_string(),
            Self::Float(number) => number.to_string(),
            Self::Bool(truth) => truth.to_string(),
        };
        written.into_bytes().into()
    }

    /// Wraps a floating-point number. Returns `None` if it is infinite or NaN.
    pub(crate) fn from_finite_float(number: f64) -> Option<Self> {
        number.is_finite().then_some(Self::Float(number))
    }

    /// The value as a floating-point number, if it is a number of either kind.
    fn as_float(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Bool(_) | Self::Text(_) => None,
        }
    }

    /// Copies a borrowed text, so that the value can outlive its source.
    pub(crate) fn into_owned(self) -> Scalar<'static> {
        match self {
            Self::Bool(truth) => Scalar::Bool(truth),
            Self::Integer(number) => Scalar::Integer(number),
            Self::Float(number) => Scalar::Float(number),
            Self::Text(text) => Scalar::Text(text.into_owned().into()),
        }
    }
}
