//! Finds one value in a JSON text, without building the document.
//!
//! The search passes over what stands before the value, and does not look at what follows it. It
//! checks the text only as far as it needs to find its way, and does not recurse.

use std::borrow::Cow;

use super::fields::Step;
use crate::condition::Scalar;

/// The byte order mark, with which some libraries begin a UTF-8 text.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The value at the end of `path`. An object or an array is returned as its text. Returns `None` if
/// there is no such value, or it is null. Of several members with one name, the first counts.
pub(super) fn find<'a>(json: &'a [u8], path: &[Step]) -> Option<Scalar<'a>> {
    let mut input = json.strip_prefix(BYTE_ORDER_MARK).unwrap_or(json);
    for step in path {
        match step {
            Step::Key(key) => skip_to_member(&mut input, key)?,
            Step::Index(index) => skip_to_element(&mut input, *index)?,
        }
    }

    let value = take_value(&mut input)?;
    match value.first()? {
        b'"' => unquote(value).map(Scalar::Text),
        b'{' | b'[' => Some(Scalar::Text(value.into())),
        _ => Scalar::from_json_literal(value),
    }
}

/// Moves from the beginning of an object to the value of its member `key`.
fn skip_to_member(input: &mut &[u8], key: &str) -> Option<()> {
    take_sign(input, b'{')?;
    loop {
        let name = unquote(take_value(input)?)?;
        take_sign(input, b':')?;
        if *name == *key.as_bytes() {
            return Some(());
        }
        take_value(input)?;
        take_sign(input, b',')?;
    }
}

/// Moves from the beginning of an array to its element at `index`.
fn skip_to_element(input: &mut &[u8], index: usize) -> Option<()> {
    take_sign(input, b'[')?;
    for _ in 0..index {
        take_value(input)?;
        take_sign(input, b',')?;
    }
    Some(())
}

/// Takes `sign`, which must be the next byte other than white space.
fn take_sign(input: &mut &[u8], sign: u8) -> Option<()> {
    *input = input.trim_ascii_start().strip_prefix(&[sign])?;
    Some(())
}

/// Takes the text of the next value. It is empty if a closing bracket comes next.
fn take_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = input.trim_ascii_start();
    let len = match text.first()? {
        b'"' => string_len(text)?,
        b'{' | b'[' => compound_len(text)?,
        _ => text
            .iter()
            .position(|byte| matches!(byte, b',' | b'}' | b']') || byte.is_ascii_whitespace())?,
    };
    let (value, after_value) = text.split_at(len);
    *input = after_value;
    Some(value)
}

/// The length of the string with which `text` begins, including its quotes.
fn string_len(text: &[u8]) -> Option<usize> {
    let mut offset = 1;
    loop {
        let unread = text.get(offset..)?;
        offset += unread
            .iter()
            .position(|byte| matches!(byte, b'"' | b'\\'))?;
        if text[offset] == b'"' {
            return Some(offset + 1);
        }
        // The character after a backslash does not end the string.
        offset += 2;
    }
}

/// The length of the object or array with which `text` begins, including its brackets.
fn compound_len(text: &[u8]) -> Option<usize> {
    let mut depth: usize = 1;
    let mut offset = 1;
    while depth > 0 {
        match text.get(offset)? {
            b'"' => {
                offset += string_len(&text[offset..])?;
                continue;
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        offset += 1;
    }
    Some(offset)
}

/// The contents of a string. They are only copied if they have an escape sequence.
fn unquote(string: &[u8]) -> Option<Cow<'_, [u8]>> {
    let contents = string.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    if contents.contains(&b'\\')
        && let Ok(unescaped) = serde_json::from_slice::<String>(string)
    {
        return Some(unescaped.into_bytes().into());
    }
    Some(contents.into())
}
