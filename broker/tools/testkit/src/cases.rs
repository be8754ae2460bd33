//! Test cases in text files. A case is a paragraph with commands, a line of dashes and the expected
//! output. Other paragraphs are comments.
//!
//! With `UPDATE_EXPECT` in the environment, a test writes the actual output into the file instead.

use warren_model::types::{ShortStr, Table, Value};

const DASHES: &str = "\n----";

/// Runs the cases of a file in order. `path` is relative to the crate that is tested. `run`
/// executes one command and returns its output.
///
/// # Panics
///
/// At the first line of output that is not the expected one.
pub fn check(path: &str, mut run: impl FnMut(&str) -> String) {
    let expected = std::fs::read_to_string(path).expect("the file of cases is there");
    let mut paragraphs = Vec::new();
    for paragraph in expected.trim_end().split("\n\n") {
        let Some((commands, _)) = paragraph.split_once(DASHES) else {
            paragraphs.push(paragraph.to_owned());
            continue;
        };
        let mut lines = vec![format!("{commands}{DASHES}")];
        for command in commands.lines() {
            lines.extend(run(command).lines().map(str::to_owned));
        }
        paragraphs.push(lines.join("\n"));
    }
    let actual = paragraphs.join("\n\n") + "\n";

    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, actual).expect("the file of cases can be written");
        return;
    }
    for (index, (actual, expected)) in actual.lines().zip(expected.lines()).enumerate() {
        let line = index + 1;
        assert_eq!(
            actual, expected,
            "{path}:{line}: run with UPDATE_EXPECT=1, and look at what changes"
        );
    }
    assert_eq!(
        actual.lines().count(),
        expected.lines().count(),
        "lines of {path}"
    );
}

/// Parses headers or arguments: `a=1` is an integer, `a=x` a string, `a=?` has no value (void),
/// `a=true` is a boolean.
pub fn table<'a>(fields: impl IntoIterator<Item = &'a str>) -> Table {
    let field = |field: &str| {
        let (name, value) = field.split_once('=').expect("fields are name=value");
        let value = match (value, value.parse::<i32>()) {
            ("?", _) => Value::Void,
            ("true", _) => Value::Bool(true),
            ("false", _) => Value::Bool(false),
            (_, Ok(number)) => Value::I32(number),
            (text, Err(_)) => Value::LongStr(text.to_owned().into()),
        };
        (ShortStr::new(name).expect("a short name"), value)
    };
    Table(fields.into_iter().map(field).collect())
}
