//! The syntax of `rabbitmq.conf`: `KEY = VALUE`, quotes, `include PATTERN`, `$(NAME)` and
//! `$(<FILE)`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use regex::Regex;

use super::entries::{at, read_if_present};
use crate::error::Error;
use crate::sections::settings::Entry;

/// How deep includes and references may be nested. It ends cycles.
const DEPTH_MAX: u32 = 8;

/// Reads a file and those that it includes. `depth` is 0 unless the file is itself included.
pub(super) fn read(
    path: &Path,
    text: &str,
    depth: u32,
    entries: &mut Vec<Entry>,
) -> Result<(), Error> {
    let dir = path.parent().unwrap_or(path);
    let mut lines = (1..).zip(text.lines());
    while let Some((line, text)) = lines.next() {
        let wrong = |reason: &str| Error::Syntax {
            path: path.display().to_string(),
            line,
            reason: reason.into(),
        };
        match without_comment(text).split_whitespace().collect::<Vec<_>>()[..] {
            [] => continue,
            ["include", _] if depth == DEPTH_MAX => {
                return Err(wrong("the files include each other"));
            }
            ["include", pattern] => {
                for path in matching(&dir.join(pattern))? {
                    match read_if_present(&path)? {
                        Some(text) => read(&path, &text, depth + 1, entries)?,
                        None => entries.push(Entry {
                            key: "include".into(),
                            value: String::new(),
                            place: at(&path, 1),
                        }),
                    }
                }
                continue;
            }
            _ => {}
        }
        // `default_pass: c2VjcmV0==` must not pass for an unknown key, which is ignored and logged.
        let (key, value) = text
            .split_once('=')
            .filter(|(key, _)| !key.trim().contains([' ', '\t', ':']))
            .ok_or_else(|| wrong("expected KEY = VALUE"))?;
        let mut value = match value.trim() {
            "'''" => {
                let len = lines
                    .clone()
                    .position(|(_, text)| without_comment(text) == "'''");
                let len = len.ok_or_else(|| wrong("the value has no closing '''"))?;
                lines
                    .by_ref()
                    .take(len + 1)
                    .map(|(_, text)| text)
                    .collect::<Vec<_>>()[..len]
                    .join("\n")
            }
            value => quoted(value)
                .unwrap_or_else(|| without_comment(value))
                .to_owned(),
        };
        if let Some(file) = value
            .strip_prefix("$(<")
            .and_then(|rest| rest.strip_suffix(')'))
        {
            let text = read_if_present(&dir.join(file.trim()))?
                .ok_or_else(|| wrong("there is no such file"))?;
            value = text.strip_suffix('\n').unwrap_or(&text).to_owned();
        }
        entries.push(Entry {
            key: key.trim().to_owned(),
            value,
            place: at(path, line),
        });
    }
    Ok(())
}

fn without_comment(text: &str) -> &str {
    text.split('#').next().unwrap_or_default().trim()
}

/// The text between single quotes, after which only a comment may follow.
fn quoted(value: &str) -> Option<&str> {
    let rest = value.strip_prefix('\'')?;
    let (end, _) = rest
        .match_indices('\'')
        .find(|(end, _)| without_comment(&rest[end + 1..]).is_empty())?;
    Some(&rest[..end])
}

/// The files whose names fit a pattern with `*`, sorted. A path without `*` stands for itself, and
/// need not exist.
pub(super) fn matching(pattern: &Path) -> Result<Vec<PathBuf>, Error> {
    let (Some(parent), Some(name)) = (pattern.parent(), pattern.file_name()) else {
        return Ok(vec![pattern.into()]);
    };
    let (name, mut found) = (name.to_string_lossy(), Vec::new());
    for dir in matching(parent)? {
        if !name.contains('*') {
            found.push(dir.join(&*name));
            continue;
        }
        let regex = Regex::new(&format!("^{}$", regex::escape(&name).replace("\\*", ".*")))
            .expect("it is escaped");
        let fits = |file: &fs::DirEntry| regex.is_match(&file.file_name().to_string_lossy());
        match fs::read_dir(Path::new(".").join(&dir)) {
            Ok(listed) => found.extend(listed.flatten().filter(fits).map(|file| file.path())),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) => {}
            Err(error) => {
                return Err(Error::Unreadable {
                    path: dir.display().to_string(),
                    error,
                });
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Replaces each `$(NAME)` by the value of that key, or else of that variable.
pub(super) fn substitute(
    entries: &[Entry],
    env: &BTreeMap<String, String>,
) -> Result<Vec<Entry>, Error> {
    let one = |entry: &Entry| {
        let expand = |text| {
            expand(text, entries, env, 0)
                .map_err(|reason| entry.with(&entry.key, "").wrong(&reason))
        };
        Ok(entry.with(&expand(&entry.key)?, &expand(&entry.value)?))
    };
    entries.iter().map(one).collect()
}

fn expand(
    mut text: &str,
    entries: &[Entry],
    env: &BTreeMap<String, String>,
    depth: u32,
) -> Result<String, String> {
    let mut done = String::new();
    while let Some((before, rest)) = text.split_once("$(")
        && let Some((name, after)) = rest.split_once(')')
    {
        let value = match entries
            .iter()
            .rfind(|entry| entry.key == name.trim() && depth < DEPTH_MAX)
        {
            Some(entry) => expand(&entry.value, entries, env, depth + 1)?,
            None => env
                .get(name.trim())
                .cloned()
                .ok_or_else(|| format!("the variable {name} is not set"))?,
        };
        done.extend([before, &value]);
        text = after;
    }
    Ok(done + text)
}
