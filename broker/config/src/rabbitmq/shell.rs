//! Reads the assignments of `rabbitmq-env.conf`, which is a shell script.
//!
//! The script is never run, because the command-line tool reads it too, often as root.

use std::collections::BTreeMap;
use std::path::Path;

use super::entries::at;
use super::node::host;
use crate::sections::settings::Entry;

/// Stands for a part of a value that only a shell could compute. No real variable contains it.
pub(super) const UNKNOWN: &str = "\0";
/// Commands that may set variables, or decide which are set.
const CONTROL: [&str; 8] = [".", "source", "eval", "if", "case", "for", "while", "until"];

#[derive(Default)]
pub(super) struct Script {
    pub(super) assignments: Vec<Entry>,
    /// An entry for each command whose effect on the variables is unknown.
    pub(super) code: Vec<Entry>,
}

/// Reads a script, and applies its assignments to `env`.
pub(super) fn read(path: &Path, text: &str, env: &mut BTreeMap<String, String>) -> Script {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let (mut script, mut rest) = (Script::default(), text.as_str());
    while !rest.is_empty() {
        let place = at(
            path,
            1 + text[..text.len() - rest.len()].matches('\n').count(),
        );
        let entry = |key: &str, value: &str| Entry {
            key: key.into(),
            value: value.into(),
            place: place.clone(),
        };
        let words = command(&mut rest, env);
        let Some(first) = words.first().map(String::as_str) else {
            continue;
        };
        let pairs = words.iter().filter_map(|word| word.split_once('='));
        let pairs: Vec<_> = pairs
            .filter(|(name, _)| name.chars().all(is_in_name))
            .collect();
        if pairs.len() == words.len() || ["export", "readonly"].contains(&first) {
            for (name, value) in pairs {
                env.insert(name.to_owned(), value.to_owned());
                script.assignments.push(entry(name, value));
            }
        } else if CONTROL.contains(&first)
            || words
                .iter()
                .any(|word| word.contains(['=', '&', '|', '\0']))
        {
            script.code.push(entry("shell_code", ""));
        }
    }
    script
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Consumes one command, and returns its words after expansion.
fn command(rest: &mut &str, env: &BTreeMap<String, String>) -> Vec<String> {
    let (mut words, mut word, mut is_quoted) = (Vec::new(), String::new(), false);
    while let Some(c) = next(rest) {
        match c {
            '"' => is_quoted = !is_quoted,
            '\\' => match next(rest) {
                None | Some('\n') => {}
                Some(c) if is_quoted && !"$`\"\\".contains(c) => word.extend(['\\', c]),
                Some(c) => word.push(c),
            },
            '`' => word += &output(until(rest, '`')),
            '$' if rest.starts_with('(') => word += &output(&until(rest, ')')[1..]),
            '$' if rest.starts_with('{') => word += &variable(&until(rest, '}')[1..], env),
            '$' if rest.starts_with(is_in_name) => {
                let name;
                (name, *rest) = rest.split_at(rest.find(|c| !is_in_name(c)).unwrap_or(rest.len()));
                word += &variable(name, env);
            }
            _ if is_quoted => word.push(c),
            '\'' => word += until(rest, '\''),
            '#' if word.is_empty() => {
                until(rest, '\n');
                break;
            }
            '\n' | ';' => break,
            ' ' | '\t' => words.push(std::mem::take(&mut word)),
            _ => word.push(c),
        }
    }
    words
        .into_iter()
        .chain([word])
        .filter(|word| !word.is_empty())
        .collect()
}

fn next(rest: &mut &str) -> Option<char> {
    rest.chars()
        .next()
        .inspect(|c| *rest = &rest[c.len_utf8()..])
}

/// Consumes the text up to and including `end`, and returns it without `end`.
fn until<'a>(rest: &mut &'a str, end: char) -> &'a str {
    let before;
    (before, *rest) = rest.split_once(end).unwrap_or((rest, ""));
    before
}

/// The value of `NAME` or `NAME:-DEFAULT`.
fn variable(text: &str, env: &BTreeMap<String, String>) -> String {
    let (name, default) = text.split_once(":-").unwrap_or((text, ""));
    match env.get(name).filter(|value| !value.is_empty()) {
        _ if !name.chars().all(is_in_name) || default.contains(['$', '`', '"', '\'']) => {
            UNKNOWN.to_owned()
        }
        Some(value) => value.clone(),
        None if name == "HOSTNAME" => output("hostname"),
        None => default.to_owned(),
    }
}

/// What a command would print.
fn output(command: &str) -> String {
    match command.trim() {
        "hostname" => warren_host::process::host_name(),
        "hostname -s" => host(false),
        "hostname -f" | "hostname --fqdn" => host(true),
        _ => UNKNOWN.to_owned(),
    }
}
