//! Reads the Erlang that RabbitMQ's users write: JMS selectors, configuration files, and calls with
//! literal arguments for `rabbitmqctl eval`.

use std::fmt;

/// How deep terms may be nested in a selector, as in RabbitMQ, and in an operator's code.
const SELECTOR_DEPTH_MAX: usize = 16;
const CODE_DEPTH_MAX: usize = 48;

/// A term, or a call, which is not evaluated here.
#[derive(Debug, Clone, PartialEq)]
pub enum Term {
    Atom(String),
    Integer(i64),
    Float(f64),
    /// `"text"` or `<<"text">>`.
    Text(Vec<u8>),
    /// Also a map, as a list of pairs.
    List(Vec<Term>),
    Tuple(Vec<Term>),
    Call {
        function: String,
        arguments: Vec<Term>,
    },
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

    /// The parts of a tuple. Anything else has none.
    pub fn parts(&self) -> &[Self] {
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
        let joined = |terms: &[Self]| {
            terms
                .iter()
                .map(Self::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        };
        let escaped = |text: &str, quote: char| {
            text.replace('\\', r"\\")
                .replace(quote, &format!("\\{quote}"))
        };
        let is_bare = |name: &str| {
            Reader {
                rest: name.as_bytes(),
                is_code: true,
            }
            .atom()
            .as_deref()
                == Ok(name)
        };
        match self {
            Self::Atom(name) if is_bare(name) => f.write_str(name),
            Self::Atom(name) => write!(f, "'{}'", escaped(name, '\'')),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number:?}"),
            Self::Text(text) => write!(f, "\"{}\"", escaped(&String::from_utf8_lossy(text), '"')),
            Self::List(items) => write!(f, "[{}]", joined(items)),
            Self::Tuple(parts) => write!(f, "{{{}}}", joined(parts)),
            Self::Call {
                function,
                arguments,
            } => write!(f, "{function}({})", joined(arguments)),
        }
    }
}

/// Reads an operator's terms, which are separated by commas and end with a dot. The error is the
/// offset of anything else.
pub fn parse(code: &str) -> Result<Vec<Term>, usize> {
    let code = code.trim_end();
    let code = code.strip_suffix('.').ok_or(code.len())?;
    let mut reader = Reader {
        rest: code.as_bytes(),
        is_code: true,
    };
    let terms = reader.sequence(CODE_DEPTH_MAX).ok();
    let left = reader.skip_blanks().len();
    terms.filter(|_| left == 0).ok_or(code.len() - left)
}

/// Reads the one term of a selector. The full stop after it is optional.
pub(crate) fn parse_selector(text: &[u8]) -> Result<Term, String> {
    let mut reader = Reader {
        rest: text,
        is_code: false,
    };
    let term = reader.term(SELECTOR_DEPTH_MAX)?;
    reader.take(".");
    if reader.skip_blanks().is_empty() {
        Ok(term)
    } else {
        Err("there is more than one term".into())
    }
}

/// The code without its comments, which begin with a `%` outside of quotes. All lines stay.
pub fn without_comments(code: &str) -> String {
    let mut quote = None;
    let mut is_escaped = false;
    let mut is_comment = false;
    let is_code = |c: &char| {
        match (*c, quote) {
            ('\n', None) => is_comment = false,
            _ if is_comment || std::mem::take(&mut is_escaped) => {}
            ('%', None) => is_comment = true,
            ('"' | '\'', None) => quote = Some(*c),
            ('\\', Some(_)) => is_escaped = true,
            (c, Some(open)) if c == open => quote = None,
            _ => {}
        }
        !is_comment
    };
    code.chars().filter(is_code).collect()
}

struct Reader<'a> {
    rest: &'a [u8],
    /// An operator's code may also have calls, maps, bit strings and more forms of numbers.
    is_code: bool,
}

impl<'a> Reader<'a> {
    /// Returns what follows the blanks. Code that was copied from a web page may have no-break
    /// spaces.
    fn skip_blanks(&mut self) -> &'a [u8] {
        self.rest = self.rest.trim_ascii_start();
        while let Some(rest) = self
            .rest
            .strip_prefix("\u{a0}".as_bytes())
            .filter(|_| self.is_code)
        {
            self.rest = rest.trim_ascii_start();
        }
        self.rest
    }

    /// Consumes the token if it comes next; returns whether it did.
    fn take(&mut self, token: &str) -> bool {
        self.skip_blanks()
            .strip_prefix(token.as_bytes())
            .inspect(|rest| self.rest = rest)
            .is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if self.take(token) {
            Ok(())
        } else {
            Err(format!("{token} is missing"))
        }
    }

    fn take_while(&mut self, is_part: impl Fn(&u8) -> bool) -> String {
        let (part, rest) = self
            .rest
            .split_at(self.rest.iter().take_while(|byte| is_part(byte)).count());
        self.rest = rest;
        String::from_utf8_lossy(part).into_owned()
    }

    /// One or more terms with commas between them. Each may contain `depth` more levels.
    fn sequence(&mut self, depth: usize) -> Result<Vec<Term>, String> {
        let mut terms = Vec::new();
        while terms.is_empty() || self.take(",") {
            let term = self.term(depth)?;
            terms.push(if self.is_code && self.take("=>") {
                Term::Tuple(vec![term, self.term(depth)?])
            } else {
                term
            });
        }
        Ok(terms)
    }

    /// The terms up to a closing bracket, which is consumed.
    fn items(&mut self, end: &str, depth: usize) -> Result<Vec<Term>, String> {
        if self.take(end) {
            return Ok(Vec::new());
        }
        let terms = self.sequence(depth.checked_sub(1).ok_or("it is nested too deep")?)?;
        self.expect(end).map(|()| terms)
    }

    fn term(&mut self, depth: usize) -> Result<Term, String> {
        match self.skip_blanks().first().ok_or("it ends too early")? {
            _ if self.take("{") => self.items("}", depth).map(Term::Tuple),
            _ if self.take("[") => self.items("]", depth).map(Term::List),
            _ if self.is_code && self.take("#{") => self.items("}", depth).map(Term::List),
            _ if self.take("<<") => self
                .binary()
                .and_then(|term| self.expect(">>").map(|()| term)),
            _ if self.take("\"") => self.quoted(b'"').map(Term::Text),
            b'0'..=b'9' | b'-' | b'+' => self
                .number()
                .ok_or_else(|| "a number cannot be read".into()),
            _ if self.is_code => self.atom_or_call(depth),
            _ => self.atom().map(Term::Atom),
        }
    }

    fn binary(&mut self) -> Result<Term, String> {
        // A binary of numbers, as raw socket options have. It is not evaluated, so it must not pass
        // for a text.
        if self.is_code && self.skip_blanks().first().is_some_and(u8::is_ascii_digit) {
            let bits = Term::Text(self.take_while(|byte| *byte != b'>').into());
            return Ok(Term::List(vec![Term::Tuple(vec![
                Term::Atom("bits".into()),
                bits,
            ])]));
        }
        let text = if self.take("\"") {
            self.quoted(b'"')?
        } else {
            Vec::new()
        };
        self.take("/utf8");
        Ok(Term::Text(text))
    }

    fn number(&mut self) -> Option<Term> {
        if self.is_code && self.take("16#") {
            return i64::from_str_radix(&self.take_while(u8::is_ascii_hexdigit), 16)
                .ok()
                .map(Term::Integer);
        }
        let mut text = if self.take("-") { "-" } else { "" }.to_owned();
        self.take("+");
        self.skip_blanks();
        let digits: &[u8] = if self.is_code {
            b"0123456789_e"
        } else {
            b"0123456789"
        };
        text += &self.take_while(|byte| digits.contains(byte));
        // A full stop without a following digit ends the term.
        if matches!(self.rest, [b'.', b'0'..=b'9', ..]) && self.take(".") {
            text = format!(
                "{text}.{}",
                self.take_while(|byte| digits.contains(byte) || b"eE-+".contains(byte))
            );
        }
        let text = text.replace('_', "");
        text.parse()
            .map(Term::Integer)
            .or_else(|_| text.parse().map(Term::Float))
            .ok()
    }

    fn atom_or_call(&mut self, depth: usize) -> Result<Term, String> {
        let mut name = self.atom()?;
        if self.take(":") {
            name = format!("{name}:{}", self.atom()?);
        }
        if !name.contains(':') && !self.skip_blanks().starts_with(b"(") {
            return Ok(Term::Atom(name));
        }
        self.expect("(")?;
        Ok(Term::Call {
            function: name,
            arguments: self.items(")", depth)?,
        })
    }

    /// Accepts only atoms: a name that begins with a capital letter is a variable.
    fn atom(&mut self) -> Result<String, String> {
        match self.skip_blanks() {
            [b'a'..=b'z', ..] => {
                Ok(self.take_while(|byte| byte.is_ascii_alphanumeric() || b"_@".contains(byte)))
            }
            _ if self.take("'") => {
                String::from_utf8(self.quoted(b'\'')?).map_err(|error| error.to_string())
            }
            _ => Err("an unexpected character".into()),
        }
    }

    /// The text up to the closing quote, which is consumed. A backslash escapes the next character.
    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, String> {
        let mut text = Vec::new();
        let mut bytes = self.rest.iter();
        while let Some(&byte) = bytes.next() {
            match byte {
                b'\\' => text.extend(bytes.next().map(|&escaped| match escaped {
                    b'n' => b'\n',
                    b't' => b'\t',
                    b'r' => b'\r',
                    _ => escaped,
                })),
                _ if byte == quote => {
                    self.rest = bytes.as_slice();
                    // Strings that follow each other are one.
                    if !(self.is_code && quote == b'"' && self.take("\"")) {
                        return Ok(text);
                    }
                    bytes = self.rest.iter();
                }
                _ => text.push(byte),
            }
        }
        Err("a quote is not closed".into())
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
