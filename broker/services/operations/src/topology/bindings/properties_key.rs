//! A `properties_key` identifies a binding among those with the same source and destination. It is
//! the same on every node.
//!
//! | routing key and arguments | `properties_key` |
//! |---|---|
//! | both empty | `~` |
//! | no arguments | the routing key, escaped |
//! | arguments | the routing key, escaped, `~`, and a digest of the arguments |

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest as _, Sha256};
use warren_api::{Arguments, json};
use warren_model::types::Table;

/// What form encoding writes as `%XX`: everything but letters, digits, `.`, `-` and `_`.
const ESCAPED_IN_FORM: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
/// What a segment of a path writes as `%XX`.
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_FORM.remove(b'~');

pub(super) fn properties_key(routing_key: &str, arguments: &Table) -> String {
    if routing_key.is_empty() && arguments.is_empty() {
        return "~".to_owned();
    }
    let escaped = form_encode(routing_key);
    if arguments.is_empty() {
        return escaped;
    }

    let mut fields = Arguments::from(arguments).0;
    fields.sort_by(|one, other| one.0.cmp(&other.0));
    let digest = Sha256::digest(json::write(&fields));
    format!("{escaped}~{}", URL_SAFE_NO_PAD.encode(&digest[..4]))
}

/// The last two segments of a binding's URL.
pub(super) fn relative_path(destination: &str, properties_key: &str) -> String {
    let destination = utf8_percent_encode(destination, ESCAPED_IN_PATH);
    let properties_key = utf8_percent_encode(properties_key, ESCAPED_IN_PATH);
    format!("{destination}/{properties_key}")
}

/// Escapes a text as HTML forms do, which write a space as `+`.
fn form_encode(text: &str) -> String {
    let escaped = utf8_percent_encode(text, ESCAPED_IN_FORM).to_string();
    escaped.replace("%20", "+")
}

#[cfg(test)]
mod tests {
    use warren_model::types::Value;

    use super::*;

    #[test]
    fn keys_are_rabbitmqs() {
        for (routing_key, expected) in [
            ("", "~"),
            ("a.b-c_1", "a.b-c_1"),
            ("a b~c", "a+b%7Ec"),
            ("#", "%23"),
            ("a\0b", "a%00b"),
            ("ä/+", "%C3%A4%2F%2B"),
        ] {
            let key = properties_key(routing_key, &Table::new());
            assert_eq!(key, expected, "{routing_key}");
        }
    }

    #[test]
    fn a_key_is_escaped_again_in_a_path() {
        assert_eq!(relative_path("~ x", "a+b%7Ec"), "~%20x/a%2Bb%257Ec");
    }

    #[test]
    fn the_order_of_arguments_does_not_matter() {
        let first = ("a".into(), Value::I64(1));
        let second = ("b".into(), Value::Bool(true));
        let key = properties_key("k", &Table(vec![first.clone(), second.clone()]));
        assert!(key.starts_with("k~") && key.len() == 8, "{key}");

        let reversed = Table(vec![second, first.clone()]);
        assert_eq!(key, properties_key("k", &reversed));
        assert_ne!(key, properties_key("k", &Table(vec![first])));
    }
}
