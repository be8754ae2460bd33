//! Parses the subset of Erlang terms that occurs in selectors.

/// The maximum nesting depth, as in RabbitMQ.
const DEPTH_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Term {
    Number(f64),
    Text(Vec<u8>),
    Atom(String),
    Tuple(Vec<Term>),
    List(Vec<Term>),
}

/// Parses one Erlang term, such as a tuple or a list. The full stop after it is optional.
pub(super) fn parse(text: &[u8]) -> Result<Term, String> {
    let mut reader = Reader { rest: text };
    let term = reader.term(0)?;
    reader.take(b".");
    reader.skip_blanks();
    match reader.rest {
        [] => Ok(term),
        _ => Err("there is more than one term".to_owned()),
    }
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl Reader<'_> {
    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_ascii_start();
    }

    /// Consumes the token if it comes next; returns whether it did.
    fn take(&mut self, token: &[u8]) -> bool {
        self.skip_blanks();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if self.take(token.as_bytes()) {
            return Ok(());
        }
        Err(format!("{token} is missing"))
    }

    fn take_while(&mut self, is_part: impl Fn(u8) -> bool) -> Vec<u8> {
        let len = self.rest.iter().take_while(|byte| is_part(**byte)).count();
        let (part, rest) = self.rest.split_at(len);
        self.rest = rest;
        part.to_vec()
    }

    fn term(&mut self, depth: usize) -> Result<Term, String> {
        if depth > DEPTH_MAX {
            return Err("it is nested too deep".to_owned());
        }
        if self.take(b"{") {
            return self.terms("}", depth).map(Term::Tuple);
        }
        if self.take(b"[") {
            return self.terms("]", depth).map(Term::List);
        }
        if self.take(b"<<") {
            self.skip_blanks();
            let text = match self.rest.first() {
                Some(b'"') => self.quoted(b'"')?,
                _ => Vec::new(),
            };
            self.take(b"/utf8");
            self.expect(">>")?;
            return Ok(Term::Text(text));
        }
        match self.rest.first() {
            Some(b'"') => self.quoted(b'"').map(Term::Text),
            Some(b'\'') => self.quoted(b'\'').and_then(atom),
            Some(byte) if byte.is_ascii_lowercase() => {
                atom(self.take_while(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'@')))
            }
            Some(byte) if byte.is_ascii_digit() || matches!(byte, b'-' | b'+') => self.number(),
            Some(_) => Err("an unexpected character".to_owned()),
            None => Err("it ends too early".to_owned()),
        }
    }

    fn terms(&mut self, end: &str, depth: usize) -> Result<Vec<Term>, String> {
        let mut terms = Vec::new();
        if self.take(end.as_bytes()) {
            return Ok(terms);
        }
        loop {
            terms.push(self.term(depth + 1)?);
            if !self.take(b",") {
                self.expect(end)?;
                return Ok(terms);
            }
        }
    }

    /// Parses a quoted text. A backslash escapes the next character.
    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, String> {
        let mut text = Vec::new();
        let mut bytes = self.rest.iter().copied().enumerate().skip(1);
        while let Some((at, byte)) = bytes.next() {
            match byte {
                b'\\' => text.extend(bytes.next().map(|(_, byte)| match byte {
                    b'n' => b'\n',
                    b't' => b'\t',
                    b'r' => b'\r',
                    other => other,
                })),
                byte if byte == quote => {
                    self.rest = &self.rest[at + 1..];
                    return Ok(text);
                }
                byte => text.push(byte),
            }
        }
        Err("a quote is not closed".to_owned())
    }

    fn number(&mut self) -> Result<Term, String> {
        let sign = if self.take(b"-") { -1.0 } else { 1.0 };
        self.take(b"+");
        self.skip_blanks();
        let mut text = self.take_while(|byte| byte.is_ascii_digit());
        // A full stop without a following digit ends the term.
        if let [b'.', next, ..] = self.rest
            && next.is_ascii_digit()
        {
            self.rest = &self.rest[1..];
            text.push(b'.');
            text.extend(self.take_while(|byte| byte.is_ascii_digit() || matches!(byte, b'e' | b'E' | b'-' | b'+')));
        }
        let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok());
        let number = number.ok_or("a number cannot be read")?;
        Ok(Term::Number(sign * number))
    }
}

fn atom(name: Vec<u8>) -> Result<Term, String> {
    String::from_utf8(name).map(Term::Atom).map_err(|error| error.to_string())
}
