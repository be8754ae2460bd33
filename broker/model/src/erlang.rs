//! Reads the Erlang that RabbitMQ's users write: JMS selectors, configuration files, and calls with
//! literal arguments for `rabbitmqctl eval`.

use std::fmt;

/// How deep terms may be nested in a selector, as in RabbitMQ.
const SELECTOR_DEPTH_MAX: usize = 16;
/// How deep terms may be nested in an operator's code.
const CODE_DEPTH_MAX: usize = 48;

/// An Erlang term, or a function call, which is not evaluated here.
#[derive(Debug, Clone, PartialEq)]
pub enum Term {
    /// A constant name: `ok` or `'x-y'`.
    Atom(String),
    /// A whole number.
    Integer(i64),
    /// A floating-point number.
    Float(f64),
    /// A string or a binary: `"text"` or `<<"text">>`.
    Text(Vec<u8>),
    /// A list, `[a, b]`. A map is read as a list of pairs.
    List(Vec<Term>),
    /// A tuple, `{a, b}`.
    Tuple(Vec<Term>),
    /// A function call, `module:function(a, b)`.
    Call {
        /// The function's name, with its module if that was written.
        function: String,
        /// The terms in the parentheses.
        arguments: Vec<Term>,
    },
}

/// Why a text is not an Erlang term. Clients see the message for an invalid JMS selector.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error("there is more than one term")]
    TrailingInput,
    #[error("{0} is missing")]
    MissingToken(&'static str),
    #[error("it is nested too deep")]
    TooDeep,
    #[error("it ends too early")]
    Truncated,
    #[error("a number cannot be read")]
    InvalidNumber,
    #[error("an unexpected character")]
    UnexpectedCharacter,
    #[error("a quote is not closed")]
    UnclosedQuote,
    #[error(transparent)]
    InvalidUtf8(#[from] std::string::FromUtf8Error),
}

impl Term {
    /// The text of an atom or a string.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Atom(name) => Some(name),
            Self::Text(text) => str::from_utf8(text).ok(),
            _ => None,
        }
    }

    /// The elements of a tuple; empty for any other term.
    pub fn tuple_elements(&self) -> &[Self] {
        if let Self::Tuple(parts) = self {
            parts
        } else {
            &[]
        }
    }
}

/// Writes the term so that [`parse`] reads it again.
impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Atom(name) if !needs_quotes(name) => f.write_str(name),
            Self::Atom(name) => write!(f, "'{}'", escape(name, '\'')),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number:?}"),
            Self::Text(text) => write!(f, "\"{}\"", escape(&String::from_utf8_lossy(text), '"')),
            Self::List(items) => write!(f, "[{}]", join_with_commas(items)),
            Self::Tuple(parts) => write!(f, "{{{}}}", join_with_commas(parts)),
            Self::Call {
                function,
                arguments,
            } => write!(f, "{function}({})", join_with_commas(arguments)),
        }
    }
}

/// Formats terms with commas between them.
fn join_with_commas(terms: &[Term]) -> String {
    let texts: Vec<_> = terms.iter().map(Term::to_string).collect();
    texts.join(", ")
}

/// Puts a backslash before each backslash and each `quote` in `text`.
fn escape(text: &str, quote: char) -> String {
    text.replace('\\', r"\\")
        .replace(quote, &format!("\\{quote}"))
}

/// Whether an atom must be written in quotes to be read back as the same atom.
fn needs_quotes(name: &str) -> bool {
    let mut parser = Parser {
        input: name.as_bytes(),
        allows_full_syntax: true,
    };
    parser.parse_atom().as_deref() != Ok(name)
}

/// Parses an operator's code: terms that are separated by commas and end with a dot.
///
/// # Errors
///
/// The byte offset in `code` at which it stops being such a sequence of terms.
pub fn parse(code: &str) -> Result<Vec<Term>, usize> {
    let code = code.trim_end();
    let code = code.strip_suffix('.').ok_or(code.len())?;
    let mut parser = Parser {
        input: code.as_bytes(),
        allows_full_syntax: true,
    };

    let result = parser.parse_sequence(CODE_DEPTH_MAX);
    let unparsed_len = parser.skip_whitespace().len();
    match result {
        Ok(terms) if unparsed_len == 0 => Ok(terms),
        _ => Err(code.len() - unparsed_len),
    }
}

/// Parses the one term of a JMS selector. The dot after it is optional.
pub(crate) fn parse_selector(text: &[u8]) -> Result<Term, SyntaxError> {
    let mut parser = Parser {
        input: text,
        allows_full_syntax: false,
    };
    let term = parser.parse_term(SELECTOR_DEPTH_MAX)?;
    parser.accept(".");
    if parser.skip_whitespace().is_empty() {
        Ok(term)
    } else {
        Err(SyntaxError::TrailingInput)
    }
}

/// Removes the comments, which begin with a `%` outside of quotes. Line breaks stay, so line
/// numbers do not change.
pub fn without_comments(code: &str) -> String {
    #[derive(Clone, Copy, PartialEq)]
    enum LexerState {
        Code,
        Comment,
        /// In a string or an atom that this quote character has opened.
        Quoted(char),
        /// After a backslash between such quotes.
        Escaped(char),
    }

    let mut state = LexerState::Code;
    let mut result = String::new();
    for character in code.chars() {
        state = match (state, character) {
            (LexerState::Code, '%') => LexerState::Comment,
            (LexerState::Code, '"' | '\'') => LexerState::Quoted(character),
            (LexerState::Comment, '\n') => LexerState::Code,
            (LexerState::Quoted(quote), '\\') => LexerState::Escaped(quote),
            (LexerState::Quoted(quote), _) if character == quote => LexerState::Code,
            (LexerState::Escaped(quote), _) => LexerState::Quoted(quote),
            _ => state,
        };
        if state != LexerState::Comment {
            result.push(character);
        }
    }
    result
}

/// A recursive-descent parser. A `depth` parameter says how many more levels of brackets may open.
struct Parser<'a> {
    /// The text that is not parsed yet.
    input: &'a [u8],
    /// Whether the text is an operator's code, not a selector. Code may also have calls, maps, bit
    /// strings and more forms of numbers.
    allows_full_syntax: bool,
}

impl<'a> Parser<'a> {
    /// Consumes white space, and returns the input after it.
    fn skip_whitespace(&mut self) -> &'a [u8] {
        // Code that was copied from a web page may contain no-break spaces.
        const NO_BREAK_SPACE: &[u8] = "\u{a0}".as_bytes();

        self.input = self.input.trim_ascii_start();
        while self.allows_full_syntax
            && let Some(after_space) = self.input.strip_prefix(NO_BREAK_SPACE)
        {
            self.input = after_space.trim_ascii_start();
        }
        self.input
    }

    /// Consumes white space, and then `token` if it comes next. Returns whether it came.
    fn accept(&mut self, token: &str) -> bool {
        let Some(after_token) = self.skip_whitespace().strip_prefix(token.as_bytes()) else {
            return false;
        };
        self.input = after_token;
        true
    }

    /// Consumes `token`, and fails if something else comes next.
    fn expect(&mut self, token: &'static str) -> Result<(), SyntaxError> {
        if self.accept(token) {
            Ok(())
        } else {
            Err(SyntaxError::MissingToken(token))
        }
    }

    /// Consumes the leading bytes that fulfil `predicate`, and returns them as text.
    fn take_while(&mut self, predicate: impl Fn(&u8) -> bool) -> String {
        let len = self.input.iter().take_while(|byte| predicate(byte)).count();
        let text = String::from_utf8_lossy(&self.input[..len]).into_owned();
        self.input = &self.input[len..];
        text
    }

    /// Parses one or more terms with commas between them. A map's `key => value` becomes a tuple.
    fn parse_sequence(&mut self, depth: usize) -> Result<Vec<Term>, SyntaxError> {
        let mut terms = Vec::new();
        loop {
            let term = self.parse_term(depth)?;
            if self.allows_full_syntax && self.accept("=>") {
                let value = self.parse_term(depth)?;
                terms.push(Term::Tuple(vec![term, value]));
            } else {
                terms.push(term);
            }

            if !self.accept(",") {
                return Ok(terms);
            }
        }
    }

    /// Parses the terms after an opening bracket, and consumes the `closing` one.
    fn parse_bracketed_terms(
        &mut self,
        closing: &'static str,
        depth: usize,
    ) -> Result<Vec<Term>, SyntaxError> {
        if self.accept(closing) {
            return Ok(Vec::new());
        }
        let depth = depth.checked_sub(1).ok_or(SyntaxError::TooDeep)?;
        let terms = self.parse_sequence(depth)?;
        self.expect(closing)?;
        Ok(terms)
    }

    /// Parses one term of any type.
    fn parse_term(&mut self, depth: usize) -> Result<Term, SyntaxError> {
        let first_byte = *self
            .skip_whitespace()
            .first()
            .ok_or(SyntaxError::Truncated)?;
        if self.accept("{") {
            self.parse_bracketed_terms("}", depth).map(Term::Tuple)
        } else if self.accept("[") {
            self.parse_bracketed_terms("]", depth).map(Term::List)
        } else if self.allows_full_syntax && self.accept("#{") {
            self.parse_bracketed_terms("}", depth).map(Term::List)
        } else if self.accept("<<") {
            let binary = self.parse_binary()?;
            self.expect(">>")?;
            Ok(binary)
        } else if self.accept("\"") {
            self.parse_quoted(b'"').map(Term::Text)
        } else if matches!(first_byte, b'0'..=b'9' | b'-' | b'+') {
            self.parse_number().ok_or(SyntaxError::InvalidNumber)
        } else if self.allows_full_syntax {
            self.parse_atom_or_call(depth)
        } else {
            self.parse_atom().map(Term::Atom)
        }
    }

    /// Parses what stands between `<<` and `>>`.
    fn parse_binary(&mut self) -> Result<Term, SyntaxError> {
        // A binary of numbers, as raw socket options have. It is not evaluated, so it must not pass
        // for a text.
        if self.allows_full_syntax
            && self
                .skip_whitespace()
                .first()
                .is_some_and(u8::is_ascii_digit)
        {
            let bits = Term::Text(self.take_while(|byte| *byte != b'>').into());
            let tagged_bits = Term::Tuple(vec![Term::Atom("bits".into()), bits]);
            return Ok(Term::List(vec![tagged_bits]));
        }

        let text = if self.accept("\"") {
            self.parse_quoted(b'"')?
        } else {
            Vec::new()
        };
        self.accept("/utf8");
        Ok(Term::Text(text))
    }

    /// Parses an integer or a float. Code may also have `16#FF` and `1_000`.
    fn parse_number(&mut self) -> Option<Term> {
        if self.allows_full_syntax && self.accept("16#") {
            let digits = self.take_while(u8::is_ascii_hexdigit);
            return i64::from_str_radix(&digits, 16).ok().map(Term::Integer);
        }

        let mut text = String::new();
        if self.accept("-") {
            text.push('-');
        }
        self.accept("+");
        self.skip_whitespace();

        let digits: &[u8] = if self.allows_full_syntax {
            b"0123456789_e"
        } else {
            b"0123456789"
        };
        text += &self.take_while(|byte| digits.contains(byte));
        // A dot without a following digit ends the term.
        if matches!(self.input, [b'.', b'0'..=b'9', ..]) {
            self.accept(".");
            text.push('.');
            text += &self.take_while(|byte| digits.contains(byte) || b"eE-+".contains(byte));
        }

        let text = text.replace('_', "");
        match text.parse() {
            Ok(integer) => Some(Term::Integer(integer)),
            Err(_) => text.parse().ok().map(Term::Float),
        }
    }

    /// Parses `atom`, `function(...)` or `module:function(...)`.
    fn parse_atom_or_call(&mut self, depth: usize) -> Result<Term, SyntaxError> {
        let mut name = self.parse_atom()?;
        if self.accept(":") {
            name = format!("{name}:{}", self.parse_atom()?);
        }

        let is_call = name.contains(':') || self.skip_whitespace().starts_with(b"(");
        if !is_call {
            return Ok(Term::Atom(name));
        }
        self.expect("(")?;
        Ok(Term::Call {
            function: name,
            arguments: self.parse_bracketed_terms(")", depth)?,
        })
    }

    /// Parses an atom, with or without quotes. A name that begins with a capital letter is a
    /// variable, and is refused.
    fn parse_atom(&mut self) -> Result<String, SyntaxError> {
        if self
            .skip_whitespace()
            .first()
            .is_some_and(u8::is_ascii_lowercase)
        {
            Ok(self.take_while(|byte| byte.is_ascii_alphanumeric() || b"_@".contains(byte)))
        } else if self.accept("'") {
            Ok(String::from_utf8(self.parse_quoted(b'\'')?)?)
        } else {
            Err(SyntaxError::UnexpectedCharacter)
        }
    }

    /// Parses the text after an opening `quote`, and consumes the closing one. A backslash escapes
    /// the next character.
    fn parse_quoted(&mut self, quote: u8) -> Result<Vec<u8>, SyntaxError> {
        let mut text = Vec::new();
        let mut bytes = self.input.iter();
        while let Some(&byte) = bytes.next() {
            if byte == b'\\' {
                match bytes.next() {
                    Some(b'n') => text.push(b'\n'),
                    Some(b't') => text.push(b'\t'),
                    Some(b'r') => text.push(b'\r'),
                    Some(&literal) => text.push(literal),
                    None => break,
                }
            } else if byte == quote {
                self.input = bytes.as_slice();
                // In code, adjacent strings are concatenated.
                let is_continued = self.allows_full_syntax && quote == b'"' && self.accept("\"");
                if !is_continued {
                    return Ok(text);
                }
                bytes = self.input.iter();
            } else {
                text.push(byte);
            }
        }
        Err(SyntaxError::UnclosedQuote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_with_literals_are_read() {
        let text = |text: &str| Term::Text(text.into());
        let atom = |name: &str| Term::Atom(name.to_owned());
        let call = |function: &str, arguments: Vec<Term>| Term::Call {
            function: function.to_owned(),
            arguments,
        };
        let resource = Term::Tuple(vec![
            atom("resource"),
            text("/"),
            atom("queue"),
            text("a \"b\""),
        ]);
        for (code, expected) in [
            ("node().", vec![call("node", vec![])]),
            (
                "a:b( 1 , -2.5, [] ) .",
                vec![call(
                    "a:b",
                    vec![Term::Integer(1), Term::Float(-2.5), Term::List(vec![])],
                )],
            ),
            (
                "'x-y':declare({resource, <<\"/\">>, queue, <<\"a \\\"b\\\"\">>}), ok.",
                vec![call("x-y:declare", vec![resource]), atom("ok")],
            ),
            ("<<\"ä\"/utf8>>.", vec![text("ä")]),
        ] {
            assert_eq!(parse(code), Ok(expected), "{code}");
        }
        let deep = format!("{}{}.", "[".repeat(10_000), "]".repeat(10_000));
        for code in [
            "",
            ".",
            "node()",
            "node(.",
            "X = 1.",
            "[a || a <- b].",
            "\"open.",
            "1 + 1.",
            &deep,
        ] {
            assert!(parse(code).is_err(), "{code:.20}");
        }
    }
}
