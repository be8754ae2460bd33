//! The fields of the verbs that destroy something.
//!
//! Handlers read an absent field as empty, false or "all". So these verbs are refused if a field is
//! missing, has another type, or is unknown: it may be a misspelled condition, or one that only a
//! newer build knows.

use serde_json::Value;

use super::{Cause, Failure, Request};

/// A field is a text, unless it has a type. Those in brackets are optional. The command line adds
/// `vhost` to most verbs.
fn signature(verb: &str) -> Option<&'static str> {
    Some(match verb {
        "delete_queue" => "vhost queue [if_empty:boolean] [if_unused:boolean] [force:boolean]",
        "purge_queue" => "vhost queue [message_group]",
        "discard_ended_queue" => "vhost id",
        _ => return None,
    })
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "list",
        Value::Object(_) => "map",
    }
}

impl Request {
    /// Fails if the verb destroys something, and the fields are not the ones that it takes.
    pub fn check(&self) -> Result<(), Failure> {
        signature(&self.verb).map_or(Ok(()), |signature| self.check_fields(signature))
    }

    /// Fails unless the fields are those of a signature such as `vhost queue [force:boolean]`.
    pub fn check_fields(&self, signature: &str) -> Result<(), Failure> {
        let refused = |text| Failure::new(Cause::Usage, format!("{}: {text}", self.verb));
        let fields = signature.split(' ').map(|field| {
            let bare = field.trim_matches(['[', ']']);
            (
                bare.split_once(':').unwrap_or((bare, "text")),
                bare == field,
            )
        });
        self.only(&Vec::from_iter(fields.clone().map(|((key, _), _)| key)))
            .map_err(|failure| refused(failure.text))?;
        for ((key, wanted), is_required) in fields {
            match self.get(key).map(type_of) {
                None if is_required => {
                    return Err(refused(format!("the field '{key}' is missing")));
                }
                Some(found) if found != wanted => {
                    return Err(refused(format!(
                        "the field '{key}' must be a {wanted}, not a {found}"
                    )));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destructive_verb_names_the_field_that_is_wrong() {
        let delete = || {
            Request::new("delete_queue")
                .with("vhost", "/")
                .with("queue", "q")
        };
        assert!(delete().with("if_empty", true).check().is_ok());
        assert!(
            Request::new("list_queues")
                .with("newer", true)
                .check()
                .is_ok()
        );
        for (request, expected) in [
            (delete().with("if_emty", true), "unknown field 'if_emty'"),
            (
                delete().with("if_empty", "true"),
                "'if_empty' must be a boolean, not a text",
            ),
            (delete().with("queue", Value::Null), "'queue' is missing"),
        ] {
            let text = request.check().expect_err(expected).text;
            assert!(text.contains(expected), "{text}");
        }
    }
}
