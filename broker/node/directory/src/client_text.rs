//! Texts that a client has chosen, such as names, on their way to an operator.
//!
//! Such a text is [`shortened`] where it enters the log or the audit trail, and is otherwise kept as
//! it is. Only what shows it escapes it: the log's formatter and writer, or `list_events`. So it is
//! escaped exactly once, by the rules of the format in which it appears.

use std::borrow::Cow;
use std::fmt::{self, Write as _};

/// Every JSON Web Token begins with these characters: they are `{"` in base64.
const JWT_PREFIX: &str = "eyJ";
/// The shortest header and signature of a JSON Web Token have this many characters.
const JWT_LEN_MIN: usize = 64;

/// Cuts a text so that it has about `len_max` bytes once it is escaped.
pub fn shortened(text: &str, len_max: usize) -> String {
    let mut escaped_len = 0;
    for (position, character) in text.char_indices() {
        if escaped_len >= len_max {
            return format!("{}...", &text[..position]);
        }
        escaped_len += if is_invisible(character) {
            character.escape_default().len()
        } else {
            character.len_utf8()
        };
    }
    text.to_owned()
}

/// Replaces each word that looks like a JSON Web Token, which some clients send as their user name.
pub fn hide_tokens(mut text: &str) -> String {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '=');

    let mut shown = String::new();
    while let Some(start) = text.find(JWT_PREFIX) {
        let (before, candidate) = text.split_at(start);
        let word_len = candidate
            .find(|c| !is_token_char(c))
            .unwrap_or(candidate.len());
        let (word, after) = candidate.split_at(word_len);

        shown.push_str(before);
        if word.len() < JWT_LEN_MIN {
            shown.push_str(word);
        } else {
            shown.push_str("(a token)");
        }
        text = after;
    }
    shown.push_str(text);
    shown
}

/// Replaces each [invisible](is_invisible) character by its escape sequence, such as `\n`.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_invisible) {
        return Cow::Borrowed(text);
    }

    let mut shown = String::new();
    for character in text.chars() {
        if is_invisible(character) {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    Cow::Owned(shown)
}

/// Whether a character could forge a line or control a terminal.
pub fn is_invisible(character: char) -> bool {
    // These ranges have the separators of lines, and what changes the direction of text.
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Shows a text within a longer one: in quotes, which it cannot end. Invisible characters stay as
/// they are, because whatever shows the longer text escapes them.
pub struct Quoted<'a>(pub &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_char('"')?;
        for character in self.0.chars() {
            if matches!(character, '"' | '\\') {
                out.write_char('\\')?;
            }
            out.write_char(character)?;
        }
        out.write_char('"')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_cut_by_their_escaped_length() {
        assert_eq!(shortened("abcdef", 3), "abc...");
        assert_eq!(shortened("\n\n\n", 4), "\n\n...");
        assert_eq!(shortened("ü\n", 4), "ü\n");
    }

    #[test]
    fn a_quoted_text_is_escaped_once() {
        let quoted = Quoted("ü\n\u{1b}[2J\u{202e}\"\\").to_string();
        assert_eq!(printable(&quoted), r#""ü\n\u{1b}[2J\u{202e}\"\\""#);
    }
}
