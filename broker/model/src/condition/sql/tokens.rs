//! Splits the text of an SQL filter into tokens.

use std::collections::VecDeque;

use super::{SyntaxError, Vocabulary};
use crate::condition::{Dialect, Scalar};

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

/// This word is only reserved in operators' filters. In AMQP 1.0 it is a name.
const BETWEEN: &str = "BETWEEN";

/// A token of a filter whose fields are named by `F`.
pub(super) enum Token<'a, F> {
    /// A sign or a reserved word.
    Keyword(&'a str),
    /// The name of a message's field.
    Name(F),
    /// A quoted text, without its quotes.
    String(String),
    /// A number or a binary.
    Literal(Scalar<'static>),
}

/// Splits a filter into tokens, each with its offset in `text`.
pub(super) fn tokenize<F: Vocabulary>(
    text: &str,
) -> Result<VecDeque<(usize, Token<'_, F>)>, SyntaxError> {
    if let Some((offset, _)) = text.char_indices().nth(CHARACTERS_MAX) {
        let reason = format!("a filter may have {CHARACTERS_MAX} characters");
        return Err(SyntaxError::at(text, offset, reason));
    }

    let mut tokens = VecDeque::new();
    let mut input = text.trim_ascii_start();
    while !input.is_empty() {
        let offset = text.len() - input.len();
        if tokens.len() == TOKENS_MAX {
            let reason = format!("a filter may have {TOKENS_MAX} words, values and signs");
            return Err(SyntaxError::at(text, offset, reason));
        }
        let token =
            take_token(&mut input).map_err(|reason| SyntaxError::at(text, offset, reason))?;
        tokens.push_back((offset, token));
        input = input.trim_ascii_start();
    }
    Ok(tokens)
}

/// Takes one token off the front of `input`. The error says why no valid token begins there.
fn take_token<'a, F: Vocabulary>(input: &mut &'a str) -> Result<Token<'a, F>, String> {
    let token = match input.chars().next() {
        Some(quote @ ('\'' | '"')) => {
            let text = take_delimited(input, quote, quote);
            Token::String(text.ok_or("the closing quote is missing")?)
        }
        Some('0') if input.starts_with("0x") => {
            Token::Literal(take_binary(input).ok_or("this is no binary")?)
        }
        Some('0'..='9') => Token::Literal(take_number(input).ok_or("this is no number")?),
        Some('a'..='z' | 'A'..='Z' | '[') => match take_reserved_word(input, F::DIALECT) {
            Some(word) => Token::Keyword(word),
            None => Token::Name(F::take_name(input)?),
        },
        _ => {
            let sign = OPERATORS_AND_PUNCTUATION
                .into_iter()
                .find(|sign| input.starts_with(sign))
                .ok_or("this character is only allowed between quotes")?;
            *input = &input[sign.len()..];
            Token::Keyword(sign)
        }
    };
    Ok(token)
}

/// Takes a reserved word, if one comes next. An operator's is put into upper case. Any other stays
/// as it is written, and the parser then only accepts it in upper case.
fn take_reserved_word<'a>(input: &mut &'a str, dialect: Dialect) -> Option<&'a str> {
    let mut after_word = *input;
    let word = take_identifier(&mut after_word)?;
    let is_word = |reserved: &&str| reserved.eq_ignore_ascii_case(word);
    let keyword = if dialect == Dialect::Operator {
        RESERVED_WORDS.into_iter().chain([BETWEEN]).find(is_word)?
    } else {
        RESERVED_WORDS.iter().any(is_word).then_some(word)?
    };
    *input = after_word;
    Some(keyword)
}

/// Takes `prefix` off the front of `input`, and returns whether it was there.
pub(crate) fn take_prefix(input: &mut &str, prefix: &str) -> bool {
    let Some(after_prefix) = input.strip_prefix(prefix) else {
        return false;
    };
    *input = after_prefix;
    true
}

/// Takes the leading characters that fulfil `predicate`. Returns `None` if there are none.
pub(crate) fn take_while<'a>(input: &mut &'a str, predicate: fn(char) -> bool) -> Option<&'a str> {
    let len = input
        .find(|character| !predicate(character))
        .unwrap_or(input.len());
    let (prefix, after_prefix) = input.split_at(len);
    *input = after_prefix;
    (!prefix.is_empty()).then_some(prefix)
}

/// Takes a text between the delimiters `open` and `close`. Inside the text, a delimiter must be
/// doubled, and then stands for itself.
pub(crate) fn take_delimited(input: &mut &str, open: char, close: char) -> Option<String> {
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

/// Takes a name between `[` and `]`, which may have any printable characters.
pub(crate) fn take_bracketed_name(input: &mut &str) -> Option<String> {
    take_delimited(input, '[', ']').filter(|name| is_printable(name))
}

/// Takes an identifier: a letter, followed by letters, digits and underscores.
pub(crate) fn take_identifier<'a>(input: &mut &'a str) -> Option<&'a str> {
    let word = take_while(input, |next| next.is_ascii_alphanumeric() || next == '_')?;
    word.starts_with(char::is_alphabetic).then_some(word)
}

pub(super) fn is_printable(text: &str) -> bool {
    !text.bytes().any(|byte| byte.is_ascii_control())
}
