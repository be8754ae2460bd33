//! The patterns of LIKE: `_` matches one character, `%` any number of characters.

use super::Dialect;

/// While a pattern is being matched, the caller is asked at intervals of this many steps whether
/// the matching may continue.
pub(crate) const STEPS_PER_BUDGET_CHECK: usize = 16;

/// A parsed LIKE pattern.
#[derive(Debug)]
pub(crate) struct LikePattern {
    tokens: Box<[Token]>,
    dialect: Dialect,
}

#[derive(Clone, Copy, Debug)]
enum Token {
    /// Matches exactly this byte.
    Literal(u8),
    /// `_`: matches one character.
    OneCharacter,
    /// `%`: matches any number of characters.
    AnyCharacters,
}

/// How far a match has come.
#[derive(Clone, Copy, Default)]
struct MatchPosition {
    /// The index of the next token of the pattern.
    token_index: usize,
    /// The offset of the next byte of the text.
    text_offset: usize,
}

impl LikePattern {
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
                '_' if !is_escaped => tokens.push(Token::OneCharacter),
                '%' if !is_escaped => tokens.push(Token::AnyCharacters),
                _ => {
                    let mut buffer = [0; 4];
                    let encoded = character.encode_utf8(&mut buffer);
                    tokens.extend(encoded.bytes().map(Token::Literal));
                }
            }
            is_escaped = false;
        }
        Self {
            tokens: tokens.into_boxed_slice(),
            dialect,
        }
    }

    /// Whether the pattern matches all of `text`. Calls `may_continue` regularly, and gives up with
    /// no match when that returns false.
    pub(crate) fn matches(&self, text: &[u8], may_continue: impl Fn() -> bool) -> bool {
        let mut position = MatchPosition::default();
        // The position after the latest `%` and after the bytes that it has matched. Backtracking
        // to an earlier `%` cannot find a match that extending the latest one does not find.
        let mut after_wildcard: Option<MatchPosition> = None;
        let mut steps: usize = 0;
        loop {
            steps += 1;
            if steps.is_multiple_of(STEPS_PER_BUDGET_CHECK) && !may_continue() {
                return false;
            }

            let MatchPosition {
                token_index,
                text_offset,
            } = position;
            let match_end = match self.tokens.get(token_index) {
                None if text_offset == text.len() => return true,
                None => None,
                Some(Token::Literal(byte)) => {
                    (text.get(text_offset) == Some(byte)).then_some(text_offset + 1)
                }
                Some(Token::OneCharacter) => self.skip_character(text, text_offset),
                Some(Token::AnyCharacters) => {
                    // At first, `%` matches nothing.
                    after_wildcard = Some(MatchPosition {
                        token_index: token_index + 1,
                        text_offset,
                    });
                    Some(text_offset)
                }
            };
            if let Some(text_offset) = match_end {
                position = MatchPosition {
                    token_index: token_index + 1,
                    text_offset,
                };
                continue;
            }

            // The token does not match. Let the latest `%` take one more character, and try again.
            let Some(retry) = &mut after_wildcard else {
                return false;
            };
            let Some(next_offset) = self.skip_character(text, retry.text_offset) else {
                return false;
            };
            retry.text_offset = next_offset;

            // Operators search whole bodies, so the bytes at which the rest of the pattern cannot
            // begin take no steps. The other dialects' limits are counted in steps.
            if self.dialect == Dialect::Operator
                && let Some(Token::Literal(wanted)) = self.tokens.get(retry.token_index)
            {
                let Some(distance) = text[next_offset..].iter().position(|byte| byte == wanted)
                else {
                    return false;
                };
                retry.text_offset += distance;
            }
            position = *retry;
        }
    }

    /// The offset after the character that starts at `offset`. Returns `None` at the end of the
    /// text, or if a wildcard cannot match that character.
    fn skip_character(&self, text: &[u8], offset: usize) -> Option<usize> {
        match (self.dialect, *text.get(offset)?) {
            (Dialect::Jms, b'\n') => None,
            (Dialect::Jms, _) => Some(offset + 1),
            (Dialect::Sql | Dialect::Operator, _) => {
                // In UTF-8, up to three bytes of the form 0b10xxxxxx continue a character.
                let following = text[offset + 1..].iter().take(3);
                let continuation_len = following.take_while(|byte| **byte >> 6 == 0b10).count();
                Some(offset + 1 + continuation_len)
            }
        }
    }
}
