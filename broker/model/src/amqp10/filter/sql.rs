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
use crate::condition::{Dialect, ORDERING_OPERATORS, Operator, Scalar, like::LikePattern};

/// The most characters of a filter, as in RabbitMQ.
const CHARACTERS_MAX: usize = 4_096;
/// The most tokens of a filter, as in RabbitMQ. This also bounds the depth of recursion.
const TOKENS_MAX: usize = 200;

/// The operators and punctuation. The first match counts, so `<=` must stand before `<`.
const OPERATORS_AND_PUNCTUATION: [&str; 15] = [
    "<>", "!=", "<=", ">=", "<", ">", "=", "+", "-", "*", "/", "%", "(", ")", ",",
];

/// These words cannot be names, whether in upper or lower case.
const RESERVED_WORDS: [&str; 20] = [
    "AND",
    "DATE",
    "ESCAPE",
    "EXISTS",
    "FALSE",
    "IN",
    "INF",
    "IS",
    "LEFT",
    "LIKE",
    "LOWER",
    "NAN",
    "NOT",
    "NULL",
    "OR",
    "RIGHT",
    "SUBSTRING",
    "TRUE",
    "UPPER",
    "UTC",
];

enum Token<'a> {
    /// A sign or a reserved word.
    Keyword(&'a str),
    /// The name of a message's field.
    Name(Field),
    /// A quoted text, without its quotes.
    String(String),
    /// A number or a binary.
    Literal(Scalar<'static>),
}

/// A recursive-descent parser for the grammar in the module's documentation. Its `parse_` methods
/// return `None` for a syntax error.
struct Parser<'a> {
    /// The tokens that are not parsed yet.
    tokens: VecDeque<Token<'a>>,
}

/// Parses the text of an SQL filter. Returns `None` if it is not a valid condition, or too long.
pub(super) fn parse(text: &str) -> Option<Expression> {
    if text.chars().count() > CHARACTERS_MAX {
        return None;
    }
    let mut parser = Parser {
        tokens: tokenize(text)?,
    };
    let condition = parser.parse_condition()?;
    parser.tokens.is_empty().then_some(condition)
}

/// Splits a filter into tokens. Returns `None` if one is invalid, or there are too many.
fn tokenize(text: &str) -> Option<VecDeque<Token<'_>>> {
    let mut tokens = VecDeque::new();
    let mut input = text.trim_ascii_start();
    while !input.is_empty() {
        if tokens.len() == TOKENS_MAX {
            return None;
        }
        tokens.push_back(take_token(&mut input)?);
        input = input.trim_ascii_start();
    }
    Some(tokens)
}

/// Takes one token off the front of `input`. Returns `None` if no valid token begins there.
fn take_token<'a>(input: &mut &'a str) -> Option<Token<'a>> {
    match input.chars().next()? {
        quote @ ('\'' | '"') => take_delimited(input, quote, quote).map(Token::String),
        '[' => {
            let name = take_delimited(input, '[', ']').filter(|name| is_printable(name))?;
            Some(Token::Name(Field::ApplicationProperty(name)))
        }
        '0'..='9' if input.starts_with("0x") => take_binary(input).map(Token::Literal),
        '0'..='9' => take_number(input).map(Token::Literal),
        'a'..='z' | 'A'..='Z' => take_keyword_or_field_name(input),
        _ => {
            let sign = OPERATORS_AND_PUNCTUATION
                .into_iter()
                .find(|sign| input.starts_with(sign))?;
            *input = &input[sign.len()..];
            Some(Token::Keyword(sign))
        }
    }
}

/// Takes `prefix` off the front of `input`, and returns whether it was there.
fn take_prefix(input: &mut &str, prefix: &str) -> bool {
    let Some(after_prefix) = input.strip_prefix(prefix) else {
        return false;
    };
    *input = after_prefix;
    true
}

/// Takes the leading characters that fulfil `predicate`. Returns `None` if there are none.
fn take_while<'a>(input: &mut &'a str, predicate: fn(char) -> bool) -> Option<&'a str> {
    let len = input
        .find(|character| !predicate(character))
        .unwrap_or(input.len());
    let (prefix, after_prefix) = input.split_at(len);
    *input = after_prefix;
    (!prefix.is_empty()).then_some(prefix)
}

/// Takes a text between the delimiters `open` and `close`. Inside the text, a delimiter must be
/// doubled, and then stands for itself.
fn take_delimited(input: &mut &str, open: char, close: char) -> Option<String> {
    let mut characters = input.strip_prefix(open)?.chars();
    let mut text = String::new();
    loop {
        let character = characters.next()?;
        if character == open || character == close {
            let is_doubled = characters.as_str().starts_with(character);
            if !is_doubled {
                *input = characters.as_str();
                return (character == close).then_some(text);
            }
            characters.next();
        }
        text.push(character);
    }
}

/// Takes a binary such as `0x1F`, which has two hexadecimal digits for each byte.
fn take_binary(input: &mut &str) -> Option<Scalar<'static>> {
    *input = input.strip_prefix("0x")?;
    let digits = take_while(input, |digit| matches!(digit, '0'..='9' | 'A'..='F'))?;

    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(2) {
        let pair = digits.get(start..start + 2)?;
        bytes.push(u8::from_str_radix(pair, 16).ok()?);
    }
    Some(Scalar::Text(bytes.into()))
}

/// Takes an integer, or a decimal number such as `1.5` or `1.5E-3`.
fn take_number(input: &mut &str) -> Option<Scalar<'static>> {
    let start = *input;
    let is_digit = |digit: char| digit.is_ascii_digit();
    take_while(input, is_digit)?;
    if take_prefix(input, ".") {
        take_while(input, is_digit)?;
        if take_prefix(input, "E") {
            *input = input.strip_prefix(['+', '-']).unwrap_or(input);
            take_while(input, is_digit)?;
        }
    }

    let number = &start[..start.len() - input.len()];
    match number.parse() {
        Ok(integer) => Some(Scalar::Integer(integer)),
        Err(_) => Scalar::from_finite_float(number.parse().ok()?),
    }
}

/// Takes a reserved word, or a field's name. A name without a section, as in `p.subject`, is that
/// of an application property.
fn take_keyword_or_field_name<'a>(input: &mut &'a str) -> Option<Token<'a>> {
    let word = take_identifier(input)?;
    if RESERVED_WORDS
        .iter()
        .any(|reserved| reserved.eq_ignore_ascii_case(word))
    {
        return Some(Token::Keyword(word));
    }
    if !take_prefix(input, ".") {
        return Some(Token::Name(Field::ApplicationProperty(word.to_owned())));
    }

    let name = take_identifier(input)?;
    let field = match word {
        "a" | "application_properties" => Field::ApplicationProperty(name.to_owned()),
        "p" | "properties" => Field::Property(property_named(name)?),
        "h" | "header" if name == "priority" => Field::Priority,
        _ => return None,
    };
    Some(Token::Name(field))
}

/// Takes an identifier: a letter, followed by letters, digits and underscores.
fn take_identifier<'a>(input: &mut &'a str) -> Option<&'a str> {
    let word = take_while(input, |next| next.is_ascii_alphanumeric() || next == '_')?;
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
    /// Consumes the next token if it is this keyword. Returns whether it was.
    fn accept(&mut self, keyword: &str) -> bool {
        let is_next = matches!(self.tokens.front(), Some(Token::Keyword(next)) if *next == keyword);
        if is_next {
            self.tokens.pop_front();
        }
        is_next
    }

    /// Consumes the next token, which must be this keyword. Returns `None` if it is not.
    fn expect(&mut self, keyword: &str) -> Option<()> {
        self.accept(keyword).then_some(())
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

    /// Parses a quoted text.
    fn parse_string(&mut self) -> Option<String> {
        let Token::String(text) = self.tokens.pop_front()? else {
            return None;
        };
        Some(text)
    }

    /// Parses one or more conjunctions with OR between them.
    fn parse_condition(&mut self) -> Option<Expression> {
        let mut left = self.parse_conjunction()?;
        while self.accept("OR") {
            left = Expression::Or(Box::new([left, self.parse_conjunction()?]));
        }
        Some(left)
    }

    /// Parses one or more predicates with AND between them.
    fn parse_conjunction(&mut self) -> Option<Expression> {
        let mut left = self.parse_predicate()?;
        while self.accept("AND") {
            left = Expression::And(Box::new([left, self.parse_predicate()?]));
        }
        Some(left)
    }

    /// Parses a negation, a test for null, or a sum with an optional comparison.
    fn parse_predicate(&mut self) -> Option<Expression> {
        if self.accept("NOT") {
            return Some(Expression::Not(Box::new(self.parse_predicate()?)));
        }

        // Only a name can be tested for null, not any sum.
        let is_null_test = matches!(
            (self.tokens.front(), self.tokens.get(1)),
            (Some(Token::Name(_)), Some(Token::Keyword("IS")))
        );
        let left = self.parse_sum()?;
        if !is_null_test {
            return self.parse_comparison(left);
        }

        self.expect("IS")?;
        let is_negated = self.accept("NOT");
        self.expect("NULL")?;
        Some(negated_if(is_negated, Expression::IsNull(Box::new(left))))
    }

    /// Parses what `left` is compared with. Returns `left` itself if no comparison follows.
    fn parse_comparison(&mut self, left: Expression) -> Option<Expression> {
        if let Some(is_negated) = self.accept_one_of(&[("=", false), ("<>", true), ("!=", true)]) {
            let equality = Expression::Equal(Box::new([left, self.parse_sum()?]));
            return Some(negated_if(is_negated, equality));
        }
        if let Some(test) = self.accept_one_of(&ORDERING_OPERATORS) {
            return Some(Expression::Comparison(
                test,
                Box::new([left, self.parse_sum()?]),
            ));
        }

        let is_negated = self.accept("NOT");
        let comparison = if self.accept("IN") {
            Expression::In(Box::new(left), self.parse_in_list()?)
        } else if self.accept("LIKE") {
            Expression::Like(Box::new(left), self.parse_like_pattern()?)
        } else if is_negated {
            return None;
        } else {
            left
        };
        Some(negated_if(is_negated, comparison))
    }

    /// Parses the list after IN: one or more sums in parentheses.
    fn parse_in_list(&mut self) -> Option<Vec<Expression>> {
        self.expect("(")?;
        let mut list = vec![self.parse_sum()?];
        while self.accept(",") {
            list.push(self.parse_sum()?);
        }
        self.expect(")")?;
        Some(list)
    }

    /// Parses the pattern after LIKE, and its optional ESCAPE character.
    fn parse_like_pattern(&mut self) -> Option<LikePattern> {
        let pattern = self
            .parse_string()
            .filter(|pattern| is_printable(pattern))?;
        let escape = if self.accept("ESCAPE") {
            Some(self.parse_string()?.parse::<char>().ok()?)
        } else {
            None
        };

        // With an odd number of escape characters at the end, the last has nothing to escape.
        let final_escapes = pattern
            .chars()
            .rev()
            .take_while(|character| Some(*character) == escape)
            .count();
        if final_escapes % 2 == 1 {
            return None;
        }
        Some(LikePattern::new(&pattern, escape, Dialect::Sql))
    }

    /// Parses one or more products with `+` or `-` between them.
    fn parse_sum(&mut self) -> Option<Expression> {
        let mut left = self.parse_product()?;
        while let Some(operator) = self.accept_plus_or_minus() {
            left = Expression::Arithmetic(operator, Box::new([left, self.parse_product()?]));
        }
        Some(left)
    }

    /// Parses one or more operands with `*`, `/` or `%` between them.
    fn parse_product(&mut self) -> Option<Expression> {
        let operators = [
            ("*", Operator::Multiply),
            ("/", Operator::Divide),
            ("%", Operator::Remainder),
        ];
        let mut left = self.parse_signed_operand()?;
        while let Some(operator) = self.accept_one_of(&operators) {
            left = Expression::Arithmetic(operator, Box::new([left, self.parse_signed_operand()?]));
        }
        Some(left)
    }

    /// Parses an operand with an optional sign. `-x` becomes `0 - x`.
    fn parse_signed_operand(&mut self) -> Option<Expression> {
        let Some(sign) = self.accept_plus_or_minus() else {
            return self.parse_operand();
        };
        let zero = Expression::Constant(Scalar::Integer(0));
        Some(Expression::Arithmetic(
            sign,
            Box::new([zero, self.parse_operand()?]),
        ))
    }

    /// Parses a condition in parentheses, `UTC()`, a constant or a name.
    fn parse_operand(&mut self) -> Option<Expression> {
        let operand = match self.tokens.pop_front()? {
            Token::Keyword("(") => {
                let condition = self.parse_condition()?;
                self.expect(")")?;
                condition
            }
            Token::Keyword("UTC") => {
                self.expect("(")?;
                self.expect(")")?;
                Expression::Field(Field::Now)
            }
            Token::Keyword("TRUE") => Expression::Constant(Scalar::Bool(true)),
            Token::Keyword("FALSE") => Expression::Constant(Scalar::Bool(false)),
            Token::Keyword(_) => return None,
            Token::Name(field) => Expression::Field(field),
            Token::String(text) => Expression::Constant(Scalar::Text(text.into_bytes().into())),
            Token::Literal(literal) => Expression::Constant(literal),
        };
        Some(operand)
    }
}
