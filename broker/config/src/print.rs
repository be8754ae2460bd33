//! Writes settings as a `warren.toml`, for `--print-config`.

use std::fmt::Write as _;

use crate::error::Place;
use crate::schema::Schema;
use crate::sections::settings::{Note, Setting};
use crate::values::Value;

/// The file that sets what `settings` set, each with its place in a comment. It leaves out
/// `[rabbitmq]`, so a node with this file reads nothing of RabbitMQ's.
pub(super) fn toml(
    schema: &Schema,
    settings: &[Setting],
    notes: &[Note],
    shows_secrets: bool,
) -> String {
    let mut text = String::new();
    for note in notes {
        let _ = writeln!(text, "# {note}");
    }
    let mut section = "";
    for option in schema
        .options()
        .iter()
        .filter(|option| option.section != "rabbitmq")
    {
        let Some(setting) = settings
            .iter()
            .rfind(|setting| std::ptr::eq(setting.option, option))
        else {
            continue;
        };
        if std::mem::replace(&mut section, option.section) != option.section {
            let _ = writeln!(text, "\n[{section}]");
        }
        let _ = if option.secret && !shows_secrets {
            write!(
                text,
                "# {} is only shown by --print-config=with-secrets",
                option.name
            )
        } else {
            write!(text, "{} = {}", option.name, value(schema, setting))
        };
        let _ = match &setting.place {
            Place::Default => writeln!(text),
            place => writeln!(text, "  # {place}"),
        };
    }
    text.trim().to_owned()
}

/// The setting's value in TOML. Text from a variable or a flag gets the first type that the option
/// accepts.
fn value(schema: &Schema, setting: &Setting) -> toml::Value {
    let given = &setting.value;
    let typed = [
        given.integer().map(Value::Integer),
        given.boolean().map(Value::Boolean),
        given.loose_text().map(Value::Text),
    ];
    let is_accepted = |value: &Value| (setting.option.set)(&mut schema.defaults(), value).is_ok();
    match typed.into_iter().flatten().find(is_accepted) {
        Some(Value::Integer(number)) => number.into(),
        Some(Value::Boolean(is_on)) => is_on.into(),
        Some(Value::Text(text)) => text.into(),
        _ => given.list().unwrap_or_default().into(),
    }
}
