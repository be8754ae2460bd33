//! Reads the Erlang that RabbitMQ's users write: terms in configuration files, and calls with literal arguments for
//! `rabbitmqctl eval`.

/// An expression. Calls are not evaluated here.
#[derive(Debug, Clone, PartialEq)]
pub enum Expr {
    Atom(String),
    Integer(i64),
    Float(f64),
    /// `"text"` or `<<"text">>`.
    Text(String),
    /// Also a map, as a list of pairs.
    List(Vec<Expr>),
    Tuple(Vec<Expr>),
    Call {
        function: String,
        arguments: Vec<Expr>,
    },
}

impl Expr {
    /// The text of an atom or a string.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Atom(text) | Self::Text(text) => Some(text),
            Self::Integer(_) | Self::Float(_) | Self::List(_) | Self::Tuple(_) | Self::Call { .. } => None,
        }
    }
}

/// Reads expressions that are separated by commas and end with a dot. The error is the offset of anything else, in bytes.
pub fn parse(code: &str) -> Result<Vec<Expr>, usize> {
    let code = code.trim_end();
    let code = code.strip_suffix('.').ok_or(code.len())?;
    let mut reader = Reader { rest: code, depth: 0 };
    let expressions = reader.items("").filter(|expressions| !expressions.is_empty());
    expressions.ok_or_else(|| code.len() - reader.rest.trim_start().len())
}

/// The code without its comments, which begin with a `%` outside of quotes. All lines stay.
pub fn without_comments(code: &str) -> String {
    let (mut quote, mut is_escaped, mut is_comment) = (None, false, false);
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
    rest: &'a str,
    depth: u32,
}

/// How deep lists, tuples and calls may be nested.
const DEPTH_MAX: u32 = 20;

impl<'a> Reader<'a> {
    /// Consumes the token if it is next.
    fn skip(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start();
        match rest.strip_prefix(token) {
            Some(after) if !token.is_empty() => {
                self.rest = after;
                true
            }
            _ => false,
        }
    }

    /// Consumes and returns the leading characters for which `is_part` is true.
    fn run(&mut self, is_part: impl Fn(char) -> bool) -> &'a str {
        let (run, after) = self.rest.split_at(self.rest.find(|c| !is_part(c)).unwrap_or(self.rest.len()));
        self.rest = after;
        run
    }

    /// Expressions up to `end`, which is consumed; up to the end of the code if `end` is empty.
    fn items(&mut self, end: &str) -> Option<Vec<Expr>> {
        let is_over = |reader: &mut Self| {
            if end.is_empty() { reader.rest.trim_start().is_empty() } else { reader.skip(end) }
        };
        let mut items = Vec::new();
        if is_over(self) {
            return Some(items);
        }
        loop {
            items.push(self.expression()?);
            if is_over(self) {
                return Some(items);
            }
            if !self.skip(",") {
                return None;
            }
        }
    }

    fn expression(&mut self) -> Option<Expr> {
        if self.depth == DEPTH_MAX {
            return None;
        }
        self.depth += 1;
        let expression = match self.nested() {
            Some(key) if self.skip("=>") => self.expression().map(|value| Expr::Tuple(vec![key, value])),
            other => other,
        };
        self.depth -= 1;
        expression
    }

    fn nested(&mut self) -> Option<Expr> {
        if self.skip("<<") {
            // A binary of numbers, as raw socket options have. It is not evaluated, so it must not pass for a text.
            if self.rest.trim_start().starts_with(|c: char| c.is_ascii_digit()) {
                let bits =
                    Expr::Tuple(vec![Expr::Atom("bits".to_owned()), Expr::Text(self.run(|c| c != '>').to_owned())]);
                return self.skip(">>").then(|| Expr::List(vec![bits]));
            }
            let text = if self.skip("\"") { self.quoted('"')? } else { String::new() };
            if self.skip("/utf8") || self.skip(">>") {
                let _is_end = self.skip(">>");
                return Some(Expr::Text(text));
            }
            return None;
        }
        if self.skip("\"") {
            return Some(Expr::Text(self.quoted('"')?));
        }
        if self.skip("[") {
            return Some(Expr::List(self.items("]")?));
        }
        if self.skip("#{") {
            return Some(Expr::List(self.items("}")?));
        }
        if self.skip("{") {
            return Some(Expr::Tuple(self.items("}")?));
        }
        if self.skip("16#") {
            return i64::from_str_radix(self.run(|c| c.is_ascii_hexdigit()), 16).ok().map(Expr::Integer);
        }
        self.rest = self.rest.trim_start();
        if self.rest.starts_with(|c: char| c == '-' || c.is_ascii_digit()) {
            let digits = self.run(|c| "-._e".contains(c) || c.is_ascii_digit()).replace('_', "");
            let integer = digits.parse().ok().map(Expr::Integer);
            return integer.or_else(|| digits.parse().ok().map(Expr::Float));
        }
        let mut name = self.atom()?;
        if self.skip(":") {
            name = format!("{name}:{}", self.atom()?);
        }
        if self.skip("(") {
            let arguments = self.items(")")?;
            return Some(Expr::Call { function: name, arguments });
        }
        (!name.contains(':')).then_some(Expr::Atom(name))
    }

    fn atom(&mut self) -> Option<String> {
        if self.skip("'") {
            return self.quoted('\'');
        }
        let name = self.run(|c| c.is_ascii_alphanumeric() || c == '_' || c == '@');
        // Accept only atoms: a name that begins with a capital letter is a variable.
        name.starts_with(|c: char| c.is_ascii_lowercase()).then(|| name.to_owned())
    }

    /// The text up to the closing quote, which is consumed.
    fn quoted(&mut self, quote: char) -> Option<String> {
        let mut text = String::new();
        let mut chars = self.rest.char_indices();
        while let Some((at, c)) = chars.next() {
            if c == quote {
                self.rest = &self.rest[at + c.len_utf8()..];
                return Some(text);
            }
            text.push(if c == '\\' { chars.next()?.1 } else { c });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_with_literals_are_read() {
        let text = |text: &str| Expr::Text(text.to_owned());
        let atom = |name: &str| Expr::Atom(name.to_owned());
        let call = |function: &str, arguments: Vec<Expr>| Expr::Call { function: function.to_owned(), arguments };
        let resource = Expr::Tuple(vec![atom("resource"), text("/"), atom("queue"), text("a \"b\"")]);
        for (code, expected) in [
            ("node().", vec![call("node", vec![])]),
            ("a:b( 1 , -2.5, [] ) .", vec![call("a:b", vec![Expr::Integer(1), Expr::Float(-2.5), Expr::List(vec![])])]),
            (
                "'x-y':declare({resource, <<\"/\">>, queue, <<\"a \\\"b\\\"\">>}), ok.",
                vec![call("x-y:declare", vec![resource]), atom("ok")],
            ),
            ("<<\"ä\"/utf8>>.", vec![text("ä")]),
        ] {
            assert_eq!(parse(code), Ok(expected), "{code}");
        }
        let deep = format!("{}{}.", "[".repeat(10_000), "]".repeat(10_000));
        for code in ["", ".", "node()", "node(.", "X = 1.", "[a || a <- b].", "\"open.", "1 + 1.", &deep] {
            assert!(parse(code).is_err(), "{code:.20}");
        }
    }
}
