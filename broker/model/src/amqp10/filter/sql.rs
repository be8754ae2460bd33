//! Parses the text of an SQL filter. As in RabbitMQ, keywords and the letters in numbers are in
//! upper case.
//!
//! ```text
//! condition   = conjunction { OR conjunction }
//! conjunction = predicate { AND predicate }
//! predicate   = NOT predicate | name IS [NOT] NULL
//!             | sum [ comparison sum | [NOT] IN ( sum { , sum } ) | [NOT] LIKE string [ESCAPE string] ]
//! sum         = product { (+ | -) product }
//! product     = [+ | -] operand { (* | / | %) [+ | -] operand }
//! operand     = ( condition ) | UTC ( ) | literal | name
//! ```

use std::collections::VecDeque;

use super::{Expression, Field, property_named};
use crate::condition::{Dialect, ORDERINGS, Operator, Scalar, like::Like};

/// RabbitMQ's limits. The number of tokens also bounds the depth of recursion.
const CHARACTERS_MAX: usize = 4_096;
const TOKENS_MAX: usize = 200;

/// A sign comes before those that it begins with.
const SIGNS: [&str; 15] = [
    "<>", "!=", "<=", ">=", "<", ">", "=", "+", "-", "*", "/", "%", "(", ")", ",",
];
/// These words are no names, in any case of letters.
const RESERVED: &str = "AND DATE ESCAPE EXISTS FALSE IN INF IS LEFT LIKE LOWER NAN NOT NULL OR RIGHT SUBSTRING TRUE UPPER UTC";

enum Token<'a> {
    /// A sign or a reserved word.
    Keyword(&'a str),
    Name(Field),
    String(String),
    Literal(Scalar<'static>),
}

/// The tokens that are not parsed yet.
struct Parser<'a>(VecDeque<Token<'a>>);

/// `None` if the text is no valid condition, or too long.
pub(super) fn parse(text: &str) -> Option<Expression> {
    if text.chars().count() > CHARACTERS_MAX {
        return None;
    }
    let mut parser = Parser(VecDeque::new());
    let mut rest = text.trim_ascii_start();
    while !rest.is_empty() {
        if parser.0.len() == TOKENS_MAX {
            return None;
        }
        parser.0.push_back(take_token(&mut rest)?);
        rest = rest.trim_ascii_start();
    }
    parser.condition().filter(|_| parser.0.is_empty())
}

fn take_token<'a>(rest: &mut &'a str) -> Option<Token<'a>> {
    Some(match rest.chars().next()? {
        quote @ ('\'' | '"') => Token::String(take_delimited(rest, quote, quote)?),
        '[' => {
            let name = take_delimited(rest, '[', ']').filter(|name| is_printable(name))?;
            Token::Name(Field::ApplicationProperty(name))
        }
        '0'..='9' => Token::Literal(take_literal(rest)?),
        'a'..='z' | 'A'..='Z' => take_name(rest)?,
        _ => Token::Keyword(SIGNS.into_iter().find(|sign| skip(rest, sign))?),
    })
}

/// Takes `prefix` off the front, and returns whether it was there.
fn skip(rest: &mut &str, prefix: &str) -> bool {
    rest.strip_prefix(prefix)
        .map(|after| *rest = after)
        .is_some()
}

/// Takes one character or more.
fn take_while<'a>(rest: &mut &'a str, belongs: fn(char) -> bool) -> Option<&'a str> {
    let taken;
    (taken, *rest) = rest.split_at(rest.find(|next| !belongs(next)).unwrap_or(rest.len()));
    (!taken.is_empty()).then_some(taken)
}

/// Takes a text between delimiters. Inside it, they are doubled.
fn take_delimited(rest: &mut &str, open: char, close: char) -> Option<String> {
    let mut characters = rest.strip_prefix(open)?.chars();
    let mut text = String::new();
    loop {
        let character = characters.next()?;
        *rest = characters.as_str();
        if [open, close].contains(&character) && characters.next() != Some(character) {
            return (character == close).then_some(text);
        }
        text.push(character);
    }
}

/// Takes a number, or a binary such as `0x1F`.
fn take_literal(rest: &mut &str) -> Option<Scalar<'static>> {
    if skip(rest, "0x") {
        let digits = take_while(rest, |digit| matches!(digit, '0'..='9' | 'A'..='F'))?;
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        return Some(Scalar::Text(
            (0..digits.len())
                .step_by(2)
                .map(byte)
                .collect::<Option<_>>()?,
        ));
    }
    let start = *rest;
    let is_digit = |digit: char| digit.is_ascii_digit();
    take_while(rest, is_digit)?;
    if skip(rest, ".") {
        take_while(rest, is_digit)?;
        if ["E+", "E-", "E"]
            .iter()
            .any(|exponent| skip(rest, exponent))
        {
            take_while(rest, is_digit)?;
        }
    }
    let number = &start[..start.len() - rest.len()];
    match number.parse() {
        Ok(integer) => Some(Scalar::Integer(integer)),
        Err(_) => Scalar::finite(number.parse().ok()?),
    }
}

/// Takes a reserved word, or a name with or without its section.
fn take_name<'a>(rest: &mut &'a str) -> Option<Token<'a>> {
    let word = take_word(rest)?;
    if RESERVED
        .split(' ')
        .any(|reserved| reserved.eq_ignore_ascii_case(word))
    {
        return Some(Token::Keyword(word));
    }
    let qualified = if skip(rest, ".") {
        (word, take_word(rest)?)
    } else {
        ("a", word)
    };
    Some(Token::Name(match qualified {
        ("a" | "application_properties", name) => Field::ApplicationProperty(name.to_owned()),
        ("p" | "properties", name) => Field::Property(property_named(name)?),
        ("h" | "header", "priority") => Field::Priority,
        _ => return None,
    }))
}

fn take_word<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let word = take_while(rest, |next| next.is_ascii_alphanumeric() || next == '_')?;
    word.starts_with(char::is_alphabetic).then_some(word)
}

fn is_printable(text: &str) -> bool {
    !text.bytes().any(|byte| byte.is_ascii_control())
}

fn negated_if(is_negated: bool, expression: Expression) -> Expression {
    if is_negated {
        Expression::Not(Box::new(expression))
    } else {
        expression
    }
}

impl Parser<'_> {
    /// Takes the next token if it is this keyword.
    fn skip(&mut self, keyword: &str) -> bool {
        matches!(self.0.front(), Some(Token::Keyword(next)) if *next == keyword)
            && self.0.pop_front().is_some()
    }

    /// Takes the next token if it is one of these keywords, and returns its meaning.
    fn choose<T: Copy>(&mut self, choices: &[(&str, T)]) -> Option<T> {
        choices
            .iter()
            .find(|choice| self.skip(choice.0))
            .map(|choice| choice.1)
    }

    fn string(&mut self) -> Option<String> {
        let Token::String(text) = self.0.pop_front()? else {
            return None;
        };
        Some(text)
    }

    fn condition(&mut self) -> Option<Expression> {
        let mut left = self.conjunction()?;
        while self.skip("OR") {
            left = Expression::Or(Box::new([left, self.conjunction()?]));
        }
        Some(left)
    }

    fn conjunction(&mut self) -> Option<Expression> {
        let mut left = self.predicate()?;
        while self.skip("AND") {
            left = Expression::And(Box::new([left, self.predicate()?]));
        }
        Some(left)
    }

    fn predicate(&mut self) -> Option<Expression> {
        if self.skip("NOT") {
            return Some(Expression::Not(Box::new(self.predicate()?)));
        }
        let is_null_test = matches!(
            (self.0.front(), self.0.get(1)),
            (Some(Token::Name(_)), Some(Token::Keyword("IS")))
        );
        let left = self.sum()?;
        if is_null_test && self.skip("IS") {
            let test = negated_if(self.skip("NOT"), Expression::IsNull(Box::new(left)));
            return self.skip("NULL").then_some(test);
        }
        self.comparison(left)
    }

    /// Parses what `left` is compared with, if anything.
    fn comparison(&mut self, left: Expression) -> Option<Expression> {
        if let Some(is_negated) = self.choose(&[("=", false), ("<>", true), ("!=", true)]) {
            return Some(negated_if(
                is_negated,
                Expression::Equal(Box::new([left, self.sum()?])),
            ));
        }
        if let Some(holds) = self.choose(&ORDERINGS) {
            return Some(Expression::Ordered(holds, Box::new([left, self.sum()?])));
        }
        let is_negated = self.skip("NOT");
        if self.skip("IN") {
            Some(negated_if(
                is_negated,
                Expression::In(Box::new(left), self.list()?),
            ))
        } else if self.skip("LIKE") {
            Some(negated_if(
                is_negated,
                Expression::Like(Box::new(left), self.pattern()?),
            ))
        } else {
            (!is_negated).then_some(left)
        }
    }

    fn list(&mut self) -> Option<Vec<Expression>> {
        let mut list = Vec::new();
        while self.skip(if list.is_empty() { "(" } else { "," }) {
            list.push(self.sum()?);
        }
        (!list.is_empty() && self.skip(")")).then_some(list)
    }

    fn pattern(&mut self) -> Option<Like> {
        let pattern = self.string().filter(|pattern| is_printable(pattern))?;
        let escape = if self.skip("ESCAPE") {
            Some(self.string()?.parse::<char>().ok()?)
        } else {
            None
        };
        let final_escapes = pattern
            .chars()
            .rev()
            .take_while(|last| Some(*last) == escape)
            .count();
        final_escapes
            .is_multiple_of(2)
            .then(|| Like::new(&pattern, escape, Dialect::Sql))
    }

    fn sum(&mut self) -> Option<Expression> {
        let mut left = self.product()?;
        while let Some(operator) = self.plus_or_minus() {
            left = Expression::Calculate(operator, Box::new([left, self.product()?]));
        }
        Some(left)
    }

    fn plus_or_minus(&mut self) -> Option<Operator> {
        self.choose(&[("+", Operator::Add), ("-", Operator::Subtract)])
    }

    fn product(&mut self) -> Option<Expression> {
        let operators = [
            ("*", Operator::Multiply),
            ("/", Operator::Divide),
            ("%", Operator::Remainder),
        ];
        let mut left = self.signed()?;
        while let Some(operator) = self.choose(&operators) {
            left = Expression::Calculate(operator, Box::new([left, self.signed()?]));
        }
        Some(left)
    }

    fn signed(&mut self) -> Option<Expression> {
        let Some(sign) = self.plus_or_minus() else {
            return self.operand();
        };
        let zero = Expression::Constant(Scalar::Integer(0));
        Some(Expression::Calculate(
            sign,
            Box::new([zero, self.operand()?]),
        ))
    }

    fn operand(&mut self) -> Option<Expression> {
        match self.0.pop_front()? {
            Token::Keyword("(") => self.condition().filter(|_| self.skip(")")),
            Token::Keyword("UTC") => {
                (self.skip("(") && self.skip(")")).then_some(Expression::Field(Field::Now))
            }
            Token::Keyword(word @ ("TRUE" | "FALSE")) => {
                Some(Expression::Constant(Scalar::Bool(word == "TRUE")))
            }
            Token::Keyword(_) => None,
            Token::Name(field) => Some(Expression::Field(field)),
            Token::String(text) => {
                Some(Expression::Constant(Scalar::Text(text.into_bytes().into())))
            }
            Token::Literal(literal) => Some(Expression::Constant(literal)),
        }
    }
}
