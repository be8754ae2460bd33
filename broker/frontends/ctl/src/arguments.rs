//! The notation for a command's arguments, and their values as the fields of a type.
//!
//! An argument's field has its name, in lower case and with `_` for `-`.
//!
//! | argument | meaning |
//! |---|---|
//! | `<USER>`, `[USER]`, `[TAGS]...` | required, optional, any number |
//! | `--force`, `-e/--if-empty` | a flag |
//! | `--unit=UNIT`, `--unit=UNIT (gb)` | an option with a value, and with a default |
//! | `POLICY:<NAME>` | the field is `policy`, and the help says `NAME` |

use clap::{Arg, ArgAction, ArgMatches};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

/// A repeated option replaces its earlier value, except for this one: all filters must match.
/// Dropping one would select more messages than the operator means.
const FILTER_OPTION: &str = "where";

/// The arguments of a command that has none, or ignores all.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct NoArguments {}

/// Defines an argument in the notation of this module.
pub(crate) fn arg(syntax: &'static str, help: &'static str) -> Arg {
    let (syntax, default) = split(syntax.trim_end_matches(')'), " (");
    let (field, syntax) = match syntax.split_once(':') {
        Some((field, rest)) => (Some(field), rest),
        None => (None, syntax),
    };
    let arg = match syntax.split_once("--") {
        Some((short, long)) => option(field, short, long),
        None => positional(field, syntax),
    };

    let arg = arg.default_value(default);
    if help.is_empty() { arg } else { arg.help(help) }
}

fn option(field: Option<&'static str>, short: &str, long: &'static str) -> Arg {
    let (long, value_name) = split(long, "=");
    let action = if long == FILTER_OPTION {
        ArgAction::Append
    } else if value_name.is_some() {
        ArgAction::Set
    } else {
        ArgAction::SetTrue
    };
    Arg::new(field.unwrap_or(long))
        .long(long)
        .short(short.chars().nth(1))
        .value_name(value_name)
        .action(action)
}

fn positional(field: Option<&'static str>, syntax: &'static str) -> Arg {
    let name = syntax.trim_matches(['<', '>', '[', ']', '.']);
    let arg = Arg::new(field.unwrap_or(name))
        .value_name(name)
        .required(syntax.starts_with('<'));
    if syntax.ends_with("...") {
        arg.num_args(1..).action(ArgAction::Append)
    } else {
        arg
    }
}

fn split(text: &'static str, at: &str) -> (&'static str, Option<&'static str>) {
    match text.split_once(at) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

pub(crate) fn field_name(arg: &Arg) -> String {
    arg.get_id().as_str().to_lowercase().replace('-', "_")
}

/// Adds a field for each argument of `line`. That of an absent argument is null. The name of a
/// subcommand becomes the field `step`.
pub(crate) fn read_fields(
    line: &clap::Command,
    given: &ArgMatches,
    fields: &mut Map<String, Value>,
) {
    for arg in line.get_arguments() {
        fields.insert(field_name(arg), value_of(arg, given));
    }
    if let Some((step, given)) = given.subcommand() {
        fields.insert("step".to_owned(), step.into());
        let line = line.find_subcommand(step).expect("the parser has found it");
        read_fields(line, given, fields);
    }
}

fn value_of(arg: &Arg, given: &ArgMatches) -> Value {
    let id = arg.get_id().as_str();
    let Some(words) = given.get_raw(id) else {
        return Value::Null;
    };
    let mut words = words.map(|word| word.to_string_lossy());
    if arg.get_long() == Some(FILTER_OPTION) {
        let both = |one, other| format!("({one}) AND ({other})").into();
        return words.reduce(both).into();
    }
    if matches!(arg.get_action(), ArgAction::Append) {
        return words.collect();
    }

    let types = [
        parsed::<bool>,
        parsed::<u16>,
        parsed::<u32>,
        parsed::<u64>,
        parsed::<i64>,
        parsed::<Value>,
    ];
    let typed = types.iter().find_map(|parsed| parsed(given, id));
    typed.unwrap_or_else(|| words.next().into())
}

/// The argument's value, if its parser makes a `T`.
fn parsed<T: Clone + Into<Value> + Send + Sync + 'static>(
    given: &ArgMatches,
    id: &str,
) -> Option<Value> {
    Some(given.try_get_one::<T>(id).ok()??.clone().into())
}
