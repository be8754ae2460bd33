//! Rows as text: a table with tabs, a table with a frame, JSON, or CSV.

use serde::Serialize;
use serde_json::{Map, Value};
use warren_api::time::utc;

use crate::command::owned;
use crate::line::{Common, Formatter};
use crate::summary::{Summary, Verdict};

/// The columns with milliseconds since 1970 that tables show as dates. RabbitMQ's own stay numbers,
/// for scripts.
const TIMES: [&str; 7] = [
    "at",
    "delivered_at",
    "disconnected_at",
    "due_at",
    "expires_at",
    "published_at",
    "started_at",
];

#[derive(Debug, Default)]
pub(super) struct Columns {
    /// Empty: the fields of the first row.
    pub(super) names: Vec<String>,
    /// Whether the table is drawn with a frame if the command line names no formatter.
    pub(super) framed: bool,
}

impl Columns {
    pub(super) fn plain(names: &[&str]) -> Self {
        Self {
            names: owned(names),
            framed: false,
        }
    }

    pub(super) fn framed(names: &[&str]) -> Self {
        Self {
            names: owned(names),
            framed: true,
        }
    }
}

/// The output options from the command line.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Style {
    formatter: Option<Formatter>,
    pub(super) banner: bool,
    headings: bool,
    pub(super) quiet: bool,
}

impl Style {
    pub(super) fn of(common: &Common) -> Self {
        let quiet = common.quiet || common.silent;
        let machine = matches!(common.formatter, Some(Formatter::Json | Formatter::Csv));
        Self {
            formatter: common.formatter,
            banner: !quiet && !machine,
            headings: !common.silent && !common.no_table_headers,
            quiet,
        }
    }

    pub(super) fn is_json(self) -> bool {
        self.formatter == Some(Formatter::Json)
    }

    pub(super) fn rows(self, columns: &Columns, rows: &[Value]) -> String {
        let mut names = columns.names.clone();
        if names.is_empty()
            && let Some(first) = rows.first()
        {
            names = entries(first).map(|(name, _)| name.clone()).collect();
        }
        let usual = if columns.framed {
            Formatter::PrettyTable
        } else {
            Formatter::Table
        };
        let formatter = self.formatter.unwrap_or(usual);
        if formatter == Formatter::Json {
            return json_rows(&names, rows);
        }
        if formatter == Formatter::Erlang {
            return erlang_rows(&names, rows);
        }

        let shown = |name: &String, value: &Value| match value.as_u64() {
            Some(time_ms) if TIMES.contains(&name.as_str()) => utc(time_ms),
            _ => cell(value),
        };
        let lines: Vec<Vec<String>> = rows
            .iter()
            .map(|row| names.iter().map(|name| shown(name, &row[name])).collect())
            .collect();
        // As in rabbitmqctl, an empty listing has no header.
        if lines.is_empty() {
            return String::new();
        }
        let headings = self.headings.then_some(names.as_slice());
        match formatter {
            // As in rabbitmqctl, `pretty_table` has a header even with `-s`.
            Formatter::PrettyTable => framed(Some(&names), &lines),
            Formatter::Csv => joined(headings, &lines, ",", |text| {
                format!("\"{}\"", text.replace('"', "\"\""))
            }),
            Formatter::Table | Formatter::Json | Formatter::Erlang => {
                joined(headings, &lines, "\t", str::to_owned)
            }
        }
    }

    /// The style for a listing inside `report`.
    pub(super) fn in_report(self) -> Self {
        Self {
            formatter: None,
            banner: true,
            headings: true,
            ..self
        }
    }

    /// Prints a single object as `text`, unless JSON or Erlang output is requested.
    pub(super) fn report(self, json: &Value, text: String) -> String {
        match self.formatter {
            Some(Formatter::Json) => format!("{json}\n"),
            Some(Formatter::Erlang) => format!("{}\n", term(json)),
            Some(Formatter::Table | Formatter::PrettyTable | Formatter::Csv) | None => text,
        }
    }

    /// The result of a command, which is printed even with `-q`.
    pub(super) fn result(self, text: &str, json: &Value) -> String {
        if self.is_json() {
            format!("{json}\n")
        } else if text.is_empty() {
            String::new()
        } else {
            format!("{text}\n")
        }
    }

    /// The output of a command without a result; `message` is a hint for interactive use.
    pub(super) fn done(self, node: &str, message: &str) -> String {
        if self.is_json() {
            let mut summary = Summary {
                status: Some(Verdict::Ok),
                ..Summary::ok_on(node)
            };
            if !message.is_empty() {
                summary.message = Some(message.to_owned());
            }
            format!("{}\n", summary.to_json())
        } else if message.is_empty() || self.quiet {
            String::new()
        } else {
            format!("{message}\n")
        }
    }
}

fn json_rows(names: &[String], rows: &[Value]) -> String {
    let mut objects = Vec::new();
    for row in rows {
        let fields: Map<String, Value> = names
            .iter()
            .map(|name| (name.clone(), row[name].clone()))
            .collect();
        objects.push(Value::Object(fields).to_string());
    }
    let end = if objects.is_empty() { "" } else { "\n" };
    format!("[\n{}{end}]\n", objects.join("\n,"))
}

fn erlang_rows(names: &[String], rows: &[Value]) -> String {
    let mut lists = Vec::new();
    for row in rows {
        let fields: Vec<String> = names
            .iter()
            .map(|name| format!("{{{name},{}}}", term(&row[name])))
            .collect();
        lists.push(format!("[{}]", fields.join(",")));
    }
    format!("[{}]\n", lists.join(",\n "))
}

pub(super) fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("the keys of all maps are strings")
}

/// The name that a variant of an enum has in JSON.
pub(super) fn variant_name(variant: &impl Serialize) -> String {
    text(&to_json(variant))
}

/// A value within a sentence: without quotes, and a list with commas.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

pub(super) fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn joined(
    headings: Option<&[String]>,
    lines: &[Vec<String>],
    between: &str,
    quote: fn(&str) -> String,
) -> String {
    let line = |fields: &[String]| {
        fields
            .iter()
            .map(|field| quote(field))
            .collect::<Vec<_>>()
            .join(between)
            + "\n"
    };
    headings
        .into_iter()
        .map(line)
        .chain(lines.iter().map(|fields| line(fields)))
        .collect()
}

fn framed(headings: Option<&[String]>, lines: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = lines.iter().map(Vec::as_slice).chain(headings);
        cells
            .filter_map(|fields| fields.get(column))
            .map(|field| field.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..lines.first().map_or(0, Vec::len)).map(width).collect();
    let rule = |left: &str, cross: &str, right: &str| {
        let bars: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", bars.join(cross))
    };
    let line = |fields: &[String]| {
        let cells: Vec<String> = fields
            .iter()
            .zip(&widths)
            .map(|(field, width)| format!(" {field:<width$} "))
            .collect();
        format!("│{}│\n", cells.join("│"))
    };
    let body: Vec<String> = headings
        .into_iter()
        .map(line)
        .chain(lines.iter().map(|fields| line(fields)))
        .collect();
    rule("┌", "┬", "┐") + &body.join(&rule("├", "┼", "┤")) + &rule("└", "┴", "┘")
}

/// A field as a table shows it: lists as `[a, b]`, arguments as `[{"x-max-length",5}]`, no control
/// characters.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => value.to_string(),
        Value::String(text) => plain(text),
        Value::Array(items) if items.iter().all(is_argument) => {
            let pairs: Vec<String> = items
                .iter()
                .map(|item| {
                    format!(
                        "{{{},{}}}",
                        item.get(0).unwrap_or(&Value::Null),
                        argument(item)
                    )
                })
                .collect();
            format!("[{}]", pairs.join(","))
        }
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(item).collect::<Vec<_>>().join(", ")
        ),
        Value::Object(_) => value.to_string(),
    }
}

/// The name, if Erlang writes an atom of this name without quotes. In lists, such as tags, RabbitMQ
/// prints these as atoms.
pub(super) fn word(name: &str) -> Option<String> {
    let is_word = name.starts_with(|c: char| c.is_ascii_lowercase())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '@');
    is_word.then(|| name.to_owned())
}

/// Formats a value as an Erlang term.
pub(super) fn term(value: &Value) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(","));
    match value {
        Value::Null => "undefined".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => value.to_string(),
        Value::String(text) => format!("<<\"{}\">>", plain(text).replace('"', "\\\"")),
        Value::Array(items) => list(
            items
                .iter()
                .map(|item| item.as_str().and_then(word).unwrap_or_else(|| term(item)))
                .collect(),
        ),
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| format!("{{{name},{}}}", term(value));
            list(fields.iter().map(field).collect())
        }
    }
}

/// An element of a list; a nested list is a tuple in braces.
fn item(value: &Value) -> String {
    match value {
        Value::Array(parts) => format!(
            "{{{}}}",
            parts.iter().map(cell).collect::<Vec<_>>().join(", ")
        ),
        other => cell(other),
    }
}

/// Whether the item is an entry of a field table: `[name, type, value]`.
fn is_argument(item: &Value) -> bool {
    match item {
        Value::Array(parts) => matches!(parts.as_slice(), [Value::String(_), Value::String(_), _]),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => {
            false
        }
    }
}

fn argument(item: &Value) -> String {
    let nested = item
        .get(1)
        .and_then(Value::as_str)
        .is_some_and(|kind| kind == "table");
    match item.get(2) {
        Some(table) if nested => cell(table),
        Some(value) => value.to_string(),
        None => String::new(),
    }
}

/// Like [`plain`], but keeps line breaks.
pub(super) fn plain_lines(text: &str) -> String {
    text.split('\n').map(plain).collect::<Vec<_>>().join("\n")
}

/// Escapes control characters, so that a name with a newline, a tab or a terminal escape sequence
/// cannot break a row.
pub(super) fn plain(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}
