//! The filters by which operators select messages: SQL conditions on what a message contains and on
//! what its queue knows of it. `deploy/guide/selecting-messages.md` describes the language.
//!
//! A filter sees a message of any protocol as the HTTP API shows it. It decodes only the parts that
//! it names.

use std::cell::Cell;
use std::str::FromStr;

pub use self::candidate::{Candidate, QueueFacts};
use self::fields::Field;
pub use crate::condition::sql::SyntaxError;
use crate::condition::sql::{self, Vocabulary as _};
use crate::condition::{Dialect, Evaluation, EvaluationCost, Expression, Scalar, like};
use crate::message::group_key::normalize_group_key;

mod candidate;
mod fields;
mod json;

/// The most work that a filter may cause for one message, in the time that it takes to pass over
/// one byte. That is about half a second, and enough for 30 passes over a body of 16 MiB.
const COST_MAX: usize = 512 << 20;
/// The cost of one step of matching a pattern.
const LIKE_STEP_COST: usize = 4;

/// A condition that selects messages.
#[derive(Debug)]
pub struct Filter(Expression<Field>);

/// A field by whose values messages are counted.
#[derive(Debug)]
pub struct GroupingField(Field);

/// A filter has given up on a message, because its patterns or its fields take too long there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooCostly;

/// The comparison of one message with a filter.
struct FilterEvaluation<'a, 'm> {
    message: &'a Candidate<'m>,
    /// The work so far, in the unit of [`COST_MAX`].
    cost: Cell<usize>,
}

impl FromStr for Filter {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        if text.trim().is_empty() {
            return Err(SyntaxError::at(text, 0, "the filter is empty"));
        }
        sql::parse(text).map(Self)
    }
}

impl Filter {
    /// Whether the condition is true for the message, and not false or unknown.
    ///
    /// # Errors
    ///
    /// If that takes too long to find out.
    pub fn matches(&self, message: &Candidate<'_>) -> Result<bool, TooCostly> {
        let evaluation = FilterEvaluation {
            message,
            cost: Cell::new(0),
        };
        let is_match = evaluation.is_true(&self.0);
        if evaluation.cost.get() > COST_MAX {
            return Err(TooCostly);
        }
        Ok(is_match)
    }
}

impl FromStr for GroupingField {
    type Err = SyntaxError;

    fn from_str(text: &str) -> Result<Self, SyntaxError> {
        let mut input = text;
        let field =
            Field::take_name(&mut input).map_err(|reason| SyntaxError::at(text, 0, reason))?;
        if !input.is_empty() {
            let offset = text.len() - input.len();
            return Err(SyntaxError::at(text, offset, "expected only one field"));
        }
        Ok(Self(field))
    }
}

impl GroupingField {
    /// The field's value as a text; `None` if the message does not have it. A long value is
    /// shortened to its beginning and a digest.
    pub fn value_in(&self, message: &Candidate<'_>) -> Option<Box<str>> {
        let text = message.value_of(&self.0)?.into_text();
        Some(normalize_group_key(&text))
    }
}

impl<'a> Evaluation<'a, Field> for FilterEvaluation<'a, '_> {
    const DIALECT: Dialect = Dialect::Operator;

    fn field_value(&self, field: &Field) -> Option<Scalar<'a>> {
        if matches!(field, Field::Body(_)) {
            self.charge_cost(EvaluationCost::Text(self.message.payload_len()))?;
        }
        self.message.value_of(field)
    }

    fn charge_cost(&self, cost: EvaluationCost) -> Option<()> {
        let units = match cost {
            EvaluationCost::Step => 1,
            EvaluationCost::Text(len) => len,
            EvaluationCost::Like => like::STEPS_PER_BUDGET_CHECK * LIKE_STEP_COST,
        };
        self.cost.set(self.cost.get() + units);
        (self.cost.get() <= COST_MAX).then_some(())
    }
}

#[cfg(test)]
mod tests;
