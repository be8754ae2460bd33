//! Parses the text of an SQL filter, for AMQP 1.0's consumers and for operators. Each of the two
//! has its own [`Vocabulary`] of fields.
//!
//! ```text
//! condition   = conjunction { OR conjunction }
//! conjunction = predicate { AND predicate }
//! predicate   = NOT predicate | name IS [NOT] NULL
//!             | sum [ comparison sum | [NOT] IN ( sum { , sum } ) | [NOT] LIKE string [ESCAPE string]
//!                   | [NOT] BETWEEN sum AND sum ]
//! sum         = product { (+ | -) product }
//! product     = [+ | -] operand { (* | / | %) [+ | -] operand }
//! operand     = ( condition ) | UTC ( ) | literal | name
//! ```
//!
//! In AMQP 1.0, as in RabbitMQ, keywords are in upper case, and there is no BETWEEN.
//!
//! An operator's filter may decide which messages are destroyed. So it is also refused if it is
//! well-formed but surely a mistake: a value where a condition belongs, a comparison without a
//! field, or a constant that its field can never have.

use std::collections::VecDeque;

use self::tokens::{Token, is_printable, tokenize};
pub(crate) use self::tokens::{
    take_bracketed_name, take_delimited, take_identifier, take_prefix, take_while,
};
use super::like::LikePattern;
use super::{Dialect, Expression, ORDERING_OPERATORS, Operator, Scalar};

mod tokens;

/// The most characters of a filter that an error quotes.
const QUOTED_CHARACTERS_MAX: usize = 40;

/// The fields that a kind of filter can name. The implementing type is one such field.
pub(crate) trait Vocabulary: Sized {
    /// The language whose rules apply.
    const DIALECT: Dialect;
    /// The current time in milliseconds since 1970, which is written `UTC()`.
    const NOW: Self;

    /// Takes a field's name off the front of `input`. The error says why it is none.
    fn take_name(input: &mut &str) -> Result<Self, String>;

    /// Converts a constant that an operator compares with this field to the field's type. The error
    /// says why the field can have no such value.
    fn adapt_constant(&self, _constant: &mut Scalar<'static>) -> Result<(), String> {
        Ok(())
    }
}

/// Why a text is not a valid filter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {reason}")]
pub struct SyntaxError {
    /// The position of the mistake, counted in characters from 1, and the word that begins there.
    place: String,
    reason: String,
}

/// A recursive-descent parser for the grammar in the module's documentation.
struct Parser<'a, F> {
    text: &'a str,
    /// The tokens that are not parsed yet, each with its offset in `text`.
    tokens: VecDeque<(usize, Token<'a, F>)>,
}

type Parsed<F> = Result<Expression<F>, SyntaxError>;

/// Parses the text of an SQL filter.
pub(crate) fn parse<F: Vocabulary>(text: &str) -> Parsed<F> {
    let mut parser = Parser {
        text,
        tokens: tokenize(text)?,
    };
    let start = parser.offset();
    let condition = parser.parse_condition()?;
    if !parser.tokens.is_empty() {
        return Err(parser.expected("an operator such as = or AND, or the end"));
    }
    parser.check_is_condition(&condition, start)?;
    Ok(condition)
}

impl SyntaxError {
    /// The error for a mistake that begins `offset` bytes into `text`.
    pub(crate) fn at(text: &str, offset: usize, reason: impl Into<String>) -> Self {
        let (before, after) = text.split_at(offset);
        let position = before.chars().count() + 1;
        let place = match after.split_ascii_whitespace().next() {
            Some(word) => {
                let quoted: String = word.chars().take(QUOTED_CHARACTERS_MAX).collect();
                format!("at position {position} ({quoted})")
            }
            None => format!("at position {position} (the end)"),
        };
        Self {
            place,
            reason: reason.into(),
        }
    }
}

fn negated_if<F>(is_negated: bool, expression: Expression<F>) -> Expression<F> {
    if is_negated {
        Expression::Not(Box::new(expression))
    } else {
        expression
    }
}

/// Whether an operand has the same value for every message.
fn is_constant<F>(operand: &Expression<F>) -> bool {
    match operand {
        Expression::Constant(_) => true,
        Expression::Arithmetic(_, operands) => operands.iter().all(is_constant),
        _ => false,
    }
}

/// The tokens.
impl<F: Vocabulary> Parser<'_, F> {
    /// The offset of the next token, or of the filter's end.
    fn offset(&self) -> usize {
        let next = self.tokens.front();
        next.map_or(self.text.len(), |(offset, _)| *offset)
    }

    /// The error for a next token that is not what the grammar wants.
    fn expected(&self, wanted: &str) -> SyntaxError {
        SyntaxError::at(self.text, self.offset(), format!("expected {wanted}"))
    }

    /// Consumes the next token if it is this keyword. Returns whether it was.
    fn accept(&mut self, keyword: &str) -> bool {
        let is_next =
            matches!(self.tokens.front(), Some((_, Token::Keyword(next))) if *next == keyword);
        if is_next {
            self.tokens.pop_front();
        }
        is_next
    }

    /// Consumes the next token, which must be this keyword.
    fn expect(&mut self, keyword: &str) -> Result<(), SyntaxError> {
        if self.accept(keyword) {
            Ok(())
        } else {
            Err(self.expected(keyword))
        }
    }

    /// Consumes the next token if it is one of these keywords, and returns the value that is listed
    /// with it.
    fn accept_one_of<T: Copy>(&mut self, choices: &[(&str, T)]) -> Option<T> {
        for (keyword, meaning) in choices {
            if self.accept(keyword) {
                return Some(*meaning);
            }
        }
        None
    }

    /// Consumes a `+` or a `-` if one comes next.
    fn accept_plus_or_minus(&mut self) -> Option<Operator> {
        self.accept_one_of(&[("+", Operator::Add), ("-", Operator::Subtract)])
    }
}

/// The checks that only operators' filters have to pass.
impl<F: Vocabulary> Parser<'_, F> {
    /// Refuses a mere value, which begins at the offset `start`, where a condition belongs.
    fn check_is_condition(
        &self,
        expression: &Expression<F>,
        start: usize,
    ) -> Result<(), SyntaxError> {
        let is_value = matches!(
            expression,
            Expression::Constant(_) | Expression::Field(_) | Expression::Arithmetic(..)
        );
        if is_value && F::DIALECT == Dialect::Operator {
            let reason = "this is no condition; compare a field with a value, as in \
                          body.order = 4711 or body LIKE '%4711%'";
            return Err(SyntaxError::at(self.text, start, reason));
        }
        Ok(())
    }

    /// Refuses a comparison, which begins at the offset `start`, if it has only constants.
    fn check_has_field(
        &self,
        left: &Expression<F>,
        others: &[Expression<F>],
        start: usize,
    ) -> Result<(), SyntaxError> {
        if F::DIALECT == Dialect::Operator && is_constant(left) && others.iter().all(is_constant) {
            let reason = "this compares no field; a field's name has no quotes";
            return Err(SyntaxError::at(self.text, start, reason));
        }
        Ok(())
    }

    /// Parses a sum that `left` is compared with. If one of the two is a field and the other a
    /// constant, the constant has to suit the field.
    fn parse_compared_sum(&mut self, left: &mut Expression<F>) -> Parsed<F> {
        let start = self.offset();
        let mut right = self.parse_sum()?;
        if let (Expression::Field(field), Expression::Constant(constant))
        | (Expression::Constant(constant), Expression::Field(field)) = (left, &mut right)
        {
            field
                .adapt_constant(constant)
                .map_err(|reason| SyntaxError::at(self.text, start, reason))?;
        }
        Ok(right)
    }
}

/// The grammar.
impl<F: Vocabulary> Parser<'_, F> {
    /// Parses one or more conjunctions with OR between them.
    fn parse_condition(&mut self) -> Parsed<F> {
        self.parse_joined("OR", Self::parse_conjunction, Expression::Or)
    }

    /// Parses one or more predicates with AND between them.
    fn parse_conjunction(&mut self) -> Parsed<F> {
        self.parse_joined("AND", Self::parse_predicate, Expression::And)
    }

    /// Parses one or more parts with `keyword` between them, and joins them from the left.
    fn parse_joined(
        &mut self,
        keyword: &str,
        parse_part: fn(&mut Self) -> Parsed<F>,
        join: fn(Box<[Expression<F>; 2]>) -> Expression<F>,
    ) -> Parsed<F> {
        let left_start = self.offset();
        let mut left = parse_part(self)?;
        while self.accept(keyword) {
            self.check_is_condition(&left, left_start)?;
            let right_start = self.offset();
            let right = parse_part(self)?;
            self.check_is_condition(&right, right_start)?;
            left = join(Box::new([left, right]));
        }
        Ok(left)
    }

    /// Parses a negation, a test for null, or a sum with an optional comparison.
    fn parse_predicate(&mut self) -> Parsed<F> {
        let is_negation = self.accept("NOT");
        let start = self.offset();
        if is_negation {
            let negated = self.parse_predicate()?;
            self.check_is_condition(&negated, start)?;
            return Ok(Expression::Not(Box::new(negated)));
        }

        // Only a name can be tested for null, not any sum.
        let is_null_test = matches!(
            (self.tokens.front(), self.tokens.get(1)),
            (Some((_, Token::Name(_))), Some((_, Token::Keyword("IS"))))
        );
        let left = self.parse_sum()?;
        if !is_null_test {
            return self.parse_comparison(left, start);
        }

        self.expect("IS")?;
        let is_negated = self.accept("NOT");
        self.expect("NULL")?;
        Ok(negated_if(is_negated, Expression::IsNull(Box::new(left))))
    }

    /// Parses what `left`, which begins at the offset `start`, is compared with. Returns `left`
    /// itself if no comparison follows.
    fn parse_comparison(&mut self, mut left: Expression<F>, start: usize) -> Parsed<F> {
        if let Some(is_negated) = self.accept_one_of(&[("=", false), ("<>", true), ("!=", true)]) {
            let operands = self.parse_second_operand(left, start)?;
            return Ok(negated_if(is_negated, Expression::Equal(operands)));
        }
        if let Some(test) = self.accept_one_of(&ORDERING_OPERATORS) {
            let operands = self.parse_second_operand(left, start)?;
            return Ok(Expression::Comparison(test, operands));
        }

        let is_negated = self.accept("NOT");
        let comparison = if self.accept("IN") {
            let list = self.parse_in_list(&mut left)?;
            self.check_has_field(&left, &list, start)?;
            Expression::In(Box::new(left), list)
        } else if self.accept("LIKE") {
            self.check_has_field(&left, &[], start)?;
            Expression::Like(Box::new(left), self.parse_like_pattern()?)
        } else if self.accept("BETWEEN") {
            let low = self.parse_compared_sum(&mut left)?;
            self.expect("AND")?;
            let high = self.parse_compared_sum(&mut left)?;
            let operands = Box::new([left, low, high]);
            self.check_has_field(&operands[0], &operands[1..], start)?;
            Expression::Between(operands)
        } else if is_negated {
            return Err(self.expected("IN, LIKE or BETWEEN"));
        } else {
            left
        };
        Ok(negated_if(is_negated, comparison))
    }

    /// Parses the right side of a comparison that begins at the offset `start`. Returns both sides.
    fn parse_second_operand(
        &mut self,
        mut left: Expression<F>,
        start: usize,
    ) -> Result<Box<[Expression<F>; 2]>, SyntaxError> {
        let right = self.parse_compared_sum(&mut left)?;
        self.check_has_field(&left, std::slice::from_ref(&right), start)?;
        Ok(Box::new([left, right]))
    }

    /// Parses the list after `left IN`: one or more sums in parentheses.
    fn parse_in_list(
        &mut self,
        left: &mut Expression<F>,
    ) -> Result<Vec<Expression<F>>, SyntaxError> {
        self.expect("(")?;
        let mut list = vec![self.parse_compared_sum(left)?];
        while self.accept(",") {
            list.push(self.parse_compared_sum(left)?);
        }
        self.expect(")")?;
        Ok(list)
    }

    /// Parses the pattern after LIKE, and its optional ESCAPE character.
    fn parse_like_pattern(&mut self) -> Result<LikePattern, SyntaxError> {
        let text = self.text;
        let start = self.offset();
        let invalid = |reason: &str| SyntaxError::at(text, start, reason);

        let pattern = self.parse_string()?;
        if !is_printable(&pattern) {
            return Err(invalid("a pattern cannot have control characters"));
        }
        let mut escape = None;
        if self.accept("ESCAPE") {
            let character = self.parse_string()?.parse::<char>();
            escape = Some(character.map_err(|_| invalid("ESCAPE takes one character"))?);
        }

        // With an odd number of escape characters at the end, the last has nothing to escape.
        let final_escapes = pattern
            .chars()
            .rev()
            .take_while(|character| Some(*character) == escape)
            .count();
        if final_escapes % 2 == 1 {
            return Err(invalid("the pattern ends with its escape character"));
        }
        Ok(LikePattern::new(&pattern, escape, F::DIALECT))
    }

    /// Parses a quoted text.
    fn parse_string(&mut self) -> Result<String, SyntaxError> {
        let start = self.offset();
        match self.tokens.pop_front() {
            Some((_, Token::String(text))) => Ok(text),
            _ => Err(SyntaxError::at(self.text, start, "expected a quoted text")),
        }
    }

    /// Parses one or more products with `+` or `-` between them.
    fn parse_sum(&mut self) -> Parsed<F> {
        let mut left = self.parse_product()?;
        while let Some(operator) = self.accept_plus_or_minus() {
            left = Expression::Arithmetic(operator, Box::new([left, self.parse_product()?]));
        }
        Ok(left)
    }

    /// Parses one or more operands with `*`, `/` or `%` between them.
    fn parse_product(&mut self) -> Parsed<F> {
        let operators = [
            ("*", Operator::Multiply),
            ("/", Operator::Divide),
            ("%", Operator::Remainder),
        ];
        let mut left = self.parse_signed_operand()?;
        while let Some(operator) = self.accept_one_of(&operators) {
            left = Expression::Arithmetic(operator, Box::new([left, self.parse_signed_operand()?]));
        }
        Ok(left)
    }

    /// Parses an operand with an optional sign. `-x` becomes `0 - x`.
    fn parse_signed_operand(&mut self) -> Parsed<F> {
        let Some(sign) = self.accept_plus_or_minus() else {
            return self.parse_operand();
        };
        let zero = Expression::Constant(Scalar::Integer(0));
        Ok(Expression::Arithmetic(
            sign,
            Box::new([zero, self.parse_operand()?]),
        ))
    }

    /// Parses a condition in parentheses, `UTC()`, a constant or a name.
    fn parse_operand(&mut self) -> Parsed<F> {
        let start = self.offset();
        let next = self.tokens.pop_front().map(|(_, token)| token);
        let operand = match next {
            Some(Token::Keyword("(")) => {
                let condition = self.parse_condition()?;
                self.expect(")")?;
                condition
            }
            Some(Token::Keyword("UTC")) => {
                self.expect("(")?;
                self.expect(")")?;
                Expression::Field(F::NOW)
            }
            Some(Token::Keyword("TRUE")) => Expression::Constant(Scalar::Bool(true)),
            Some(Token::Keyword("FALSE")) => Expression::Constant(Scalar::Bool(false)),
            Some(Token::Name(field)) => Expression::Field(field),
            Some(Token::String(text)) => {
                Expression::Constant(Scalar::Text(text.into_bytes().into()))
            }
            Some(Token::Literal(literal)) => Expression::Constant(literal),
            Some(Token::Keyword("NULL")) => {
                let reason = "nothing equals NULL; write IS NULL or IS NOT NULL";
                return Err(SyntaxError::at(self.text, start, reason));
            }
            Some(Token::Keyword(_)) | None => {
                let reason = "expected a field or a value";
                return Err(SyntaxError::at(self.text, start, reason));
            }
        };
        Ok(operand)
    }
}
