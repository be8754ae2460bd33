//! Test cases in text files: each has commands, a line of dashes and the expected output. Other
//! paragraphs are comments.
//!
//! With `UPDATE_CASES` in the environment, the test writes the actual output into the file instead.

use std::fmt::Write as _;

use super::{ShortStr, Table, Value};

const DASHES: &str = "----";

/// Runs the cases of a file below `src/` in order. `run` executes one command and returns its
/// output.
pub(crate) fn check(file: &str, mut run: impl FnMut(&str) -> String) {
    let path = format!("{}/src/{file}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).expect("the file of cases is there");
    let mut actual = String::new();
    for (n, paragraph) in text.trim_end().split("\n\n").enumerate() {
        if n > 0 {
            actual.push_str("\n\n");
        }
        let mut lines = paragraph.lines();
        let commands: Vec<_> = lines.by_ref().take_while(|line| *line != DASHES).collect();
        actual.push_str(&commands.join("\n"));
        if commands.len() == paragraph.lines().count() {
            continue;
        }
        write!(actual, "\n{DASHES}").expect("a string grows as needed");
        for command in commands {
            let answer = run(command);
            for line in answer.lines() {
                write!(actual, "\n{line}").expect("a string grows as needed");
            }
        }
    }
    actual.push('\n');
    if actual == text {
        return;
    }
    if std::env::var_os("UPDATE_CASES").is_some() {
        std::fs::write(&path, actual).expect("the file of cases can be written");
        return;
    }
    for (actual, expected) in actual.lines().zip(text.lines()) {
        assert_eq!(actual, expected, "in {file}");
    }
    panic!(
        "{file} has {} lines and should have {}",
        text.lines().count(),
        actual.lines().count()
    );
}

/// Parses headers or arguments: `a=1` is an integer, `a=x` a string, `a=?` has no value (void),
/// `a=true` is a boolean.
pub(crate) fn table<'a>(fields: impl IntoIterator<Item = &'a str>) -> Table {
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
