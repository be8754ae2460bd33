//! The patterns of LIKE: `_` matches one character, `%` any number of characters.

use super::Dialect;

/// A match asks whether it may go on after this many steps.
pub(crate) const STEPS: usize = 16;

/// A parsed pattern.
#[derive(Debug)]
pub(crate) struct Like(Box<[Token]>, Dialect);

#[derive(Clone, Copy, Debug)]
enum Token {
    Literal(u8),
    /// `_`
    One,
    /// `%`
    Any,
}

impl Like {
    /// Parses a pattern. The character after `escape` is a literal; an `escape` at the end is
    /// ignored.
    pub(crate) fn new(pattern: &str, escape: Option<char>, dialect: Dialect) -> Self {
        let mut tokens = Vec::with_capacity(pattern.len());
        let mut is_escaped = false;
        for character in pattern.chars() {
            if !is_escaped && Some(character) == escape {
                is_escaped = true;
                continue;
            }
            match character {
                '_' if !is_escaped => tokens.push(Token::One),
                '%' if !is_escaped => tokens.push(Token::Any),
                _ => tokens.extend(
                    character
                        .encode_utf8(&mut [0; 4])
                        .bytes()
                        .map(Token::Literal),
                ),
            }
            is_escaped = false;
        }
        Self(tokens.into_boxed_slice(), dialect)
    }

    /// Whether the pattern matches all of `text`. Gives up and returns false when `may_go_on` does.
    pub(crate) fn matches(&self, text: &[u8], may_go_on: impl Fn() -> bool) -> bool {
        // The position after the character that starts at `at`.
        let skip = |at: usize| match (self.1, *text.get(at)?) {
            (Dialect::Jms, b'\n') => None,
            (Dialect::Jms, _) => Some(at + 1),
            (Dialect::Sql, _) => Some(
                at + 1
                    + text[at + 1..]
                        .iter()
                        .take(3)
                        .take_while(|byte| **byte >> 6 == 2)
                        .count(),
            ),
        };
        let mut in_pattern = 0;
        let mut in_text = 0;
        // The positions after the latest `%` and after the bytes that it has matched. Backtracking
        // to an earlier `%` cannot find a match that extending the latest one does not find.
        let mut backtrack: Option<(usize, usize)> = None;
        let mut steps: usize = 0;
        loop {
            steps += 1;
            if steps.is_multiple_of(STEPS) && !may_go_on() {
                return false;
            }
            let matched_to = match self.0.get(in_pattern) {
                None if in_text == text.len() => return true,
                None => None,
                Some(Token::Literal(literal)) => {
                    (text.get(in_text) == Some(literal)).then_some(in_text + 1)
                }
                Some(Token::One) => skip(in_text),
                Some(Token::Any) => Some(backtrack.insert((in_pattern + 1, in_text)).1),
            };
            (in_pattern, in_text) = match matched_to {
                Some(end) => (in_pattern + 1, end),
                None => match backtrack.and_then(|(after, end)| Some((after, skip(end)?))) {
                    Some(extended) => *backtrack.insert(extended),
                    None => return false,
                },
            };
        }
    }
}
