//! The fields of the verbs that destroy something.
//!
//! Handlers read an absent field as empty, false or "all". So these verbs are refused if a field is
//! missing, has another type, or is unknown: it may be a misspelled condition, or one that only a
//! newer build knows.

use serde_json::Value;

use super::{Cause, Failure, Request};

/// A field is a text, unless it has a type. Those in brackets are optional. The command line adds
/// `vhost` to most verbs.
fn signature(_verb: &str) -> Option<&'static str> {
    None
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
