//! The patterns of LIKE: `_` matches one byte, `%` any number of bytes.
//!
//! Neither wildcard matches a line feed, because RabbitMQ translates them to `.` and `.*` of a regular expression.

use crate::exchange::Work;

/// This many steps of a match take as long as one comparison of [`Work`].
const STEPS_PER_COMPARISON: usize = 16;

/// A parsed pattern.
#[derive(Debug)]
pub(super) struct Like(Box<[Token]>);

#[derive(Clone, Copy, Debug)]
enum Token {
    Literal(u8),
    /// `_`
    OneByte,
    /// `%`
    AnyBytes,
}

impl Like {
    /// Parses a pattern. The character after `escape` is a literal; an `escape` at the end is ignored.
    pub(super) fn new(pattern: &str, escape: Option<char>) -> Self {
        let mut tokens = Vec::with_capacity(pattern.len());
        let mut is_escaped = false;
        for character in pattern.chars() {
            if !is_escaped && Some(character) == escape {
                is_escaped = true;
                continue;
            }
            match character {
                '_' if !is_escaped => tokens.push(Token::OneByte),
                '%' if !is_escaped => tokens.push(Token::AnyBytes),
                _ => tokens.extend(character.encode_utf8(&mut [0; 4]).bytes().map(Token::Literal)),
            }
            is_escaped = false;
        }
        Self(tokens.into_boxed_slice())
    }

    /// Whether the pattern matches all of `text`. Gives up and returns false when the work limit is exceeded.
    pub(super) fn matches(&self, text: &[u8], work: &Work) -> bool {
        let (mut in_pattern, mut in_text) = (0, 0);
        // The positions after the latest `%` and after the bytes that it has matched. Backtracking to an earlier `%`
        // cannot find a match that extending the latest one does not find.
        let mut backtrack: Option<(usize, usize)> = None;
        let mut steps: usize = 0;
        loop {
            steps += 1;
            if steps.is_multiple_of(STEPS_PER_COMPARISON) && !work.compare(1) {
                return false;
            }
            (in_pattern, in_text) = match (self.0.get(in_pattern), text.get(in_text)) {
                (None, None) => return true,
                (Some(Token::Literal(literal)), Some(byte)) if literal == byte => (in_pattern + 1, in_text + 1),
                (Some(Token::OneByte), Some(byte)) if *byte != b'\n' => (in_pattern + 1, in_text + 1),
                (Some(Token::AnyBytes), _) => *backtrack.insert((in_pattern + 1, in_text)),
                _ => match backtrack {
                    Some((after, end)) if text.get(end).is_some_and(|byte| *byte != b'\n') => {
                        *backtrack.insert((after, end + 1))
                    }
                    _ => return false,
                },
            };
        }
    }
}
