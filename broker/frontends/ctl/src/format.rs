//! Rows as text: a table with tabs, a table with a frame, JSON, or CSV.

use serde_json::{Map, Value, json};
use warren_api::time::utc;

use super::line::{Common, Formatter};

/// The columns with milliseconds since 1970 that tables show as dates. RabbitMQ's own stay numbers,
/// for scripts.
const TIMES: [&str; 5] = [
    "at",
    "disconnected_at",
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
    /// `names` are separated by spaces.
    pub(super) fn of(names: &str, framed: bool) -> Self {
        Self {
            names: names.split_whitespace().map(str::to_owned).collect(),
            framed,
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
        let all = || {
            entries(rows.first().unwrap_or(&Value::Null))
                .map(|(name, _)| name.clone())
                .collect()
        };
        let names = if columns.names.is_empty() {
            all()
        } else {
            columns.names.clone()
        };
        let usual = if columns.framed {
            Formatter::PrettyTable
        } else {
            Formatter::Table
        };
        let formatter = self.formatter.unwrap_or(usual);
        if formatter == Formatter::Json {
            let objects: Vec<String> = rows
                .iter()
                .map(|row| {
                    let field = |name: &String| {
                        (name.clone(), row.get(name).cloned().unwrap_or(Value::Null))
                    };
                    Value::Object(names.iter().map(field).collect::<Map<_, _>>()).to_string()
                })
                .collect();
            let end = if objects.is_empty() { "" } else { "\n" };
            return format!("[\n{}{end}]\n", objects.join("\n,"));
        }
        if formatter == Formatter::Erlang {
            let field = |row: &Value, name: &String| {
                format!("{{{name},{}}}", term(row.get(name).unwrap_or(&Value::Null)))
            };
            let fields = |row: &Value| {
                names
                    .iter()
                    .map(|name| field(row, name))
                    .collect::<Vec<_>>()
            };
            let rows: Vec<String> = rows
                .iter()
                .map(|row| format!("[{}]", fields(row).join(",")))
                .collect();
            return format!("[{}]\n", rows.join(",\n "));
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

    /// Formats a single object as text with the function `words`, unless JSON or Erlang output is
    /// requested.
    pub(super) fn report(self, row: &Value, words: impl Fn(&Value, bool) -> String) -> String {
        match self.formatter {
            Some(Formatter::Json) => format!("{row}\n"),
            Some(Formatter::Erlang) => format!("{}\n", term(row)),
            Some(Formatter::Table | Formatter::PrettyTable | Formatter::Csv) | None => {
                words(row, self.banner)
            }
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
        match self.formatter {
            Some(Formatter::Json) if message.is_empty() => {
                format!(
                    "{}\n",
                    json!({"status": "ok", "result": "ok", "node": node})
                )
            }
            Some(Formatter::Json) => {
                format!(
                    "{}\n",
                    json!({"status": "ok", "result": "ok", "node": node, "message": message})
                )
            }
            Some(
                Formatter::Table | Formatter::PrettyTable | Formatter::Csv | Formatter::Erlang,
            )
            | None => {
                if message.is_empty() || self.quiet {
                    String::new()
                } else {
                    format!("{message}\n")
                }
            }
        }
    }
}

/// Replaces each `{key}` of the template with the [`text`] of that field.
pub(super) fn fill<'a>(template: &str, field: impl Fn(&str) -> Option<&'a Value>) -> String {
    let filled = |part: &str| match part.split_once('}') {
        Some((key, rest)) => field(key).map(text).unwrap_or_default() + rest,
        None => part.to_owned(),
    };
    template.split('{').map(filled).collect()
}

/// Fills a template from a row. `{a.b}` is the field `b` of the field `a`.
pub(super) fn line(template: &str, row: &Value) -> String {
    fill(template, |path| path.split('.').try_fold(row, Value::get))
}

/// A value within a sentence: without quotes, and a list with commas.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(_) => texts(value).join(", "),
        other => other.to_string(),
    }
}

pub(super) fn texts(list: &Value) -> Vec<String> {
    items(list).map(text).collect()
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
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
    if text.contains(char::is_control) {
        text.chars()
            .flat_map(|c| {
                if c.is_control() {
                    c.escape_default().collect::<Vec<_>>()
                } else {
                    vec![c]
                }
            })
            .collect()
    } else {
        text.to_owned()
    }
}
