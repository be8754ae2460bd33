//! Log lines as they reach a terminal or a file: one event, one line, of bounded length.
//!
//! Log lines contain client input, such as user names, mechanisms and queue names. To prevent
//! forged lines and terminal escape sequences, every invisible character except the final newline
//! is escaped, unless the formatter has done that.

use std::collections::VecDeque;
use std::io::{self, Write};

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::FormatFields as _;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::{Context, Layer};
use warren_config::LogFormat;
use warren_directory::client_text::{is_invisible, printable};
use warren_directory::clock::wall_clock_ms;

/// The length at which a log line is truncated, in bytes before escaping.
const LINE_MAX: usize = 8 << 10;
/// Number of log lines kept in memory for `log_tail`.
const KEPT_MAX: usize = 500;
/// Number of warnings and errors kept for the console. They are kept apart, so that other lines do
/// not push them out.
const WARNINGS_MAX: usize = 50;
/// The maximum number of kept warnings from one place in the code, such as the one that reports a
/// lost connection.
const WARNINGS_ALIKE_MAX: usize = 10;
/// The length at which kept warnings are truncated, because the console polls those of all nodes.
const WARNING_LEN_MAX: usize = 1 << 10;

// The subscriber that fills these belongs to the process, and exists before any part of the node.
static WARNINGS: Mutex<VecDeque<KeptWarning>> = Mutex::new(VecDeque::new());
static LINES: Mutex<KeptLines> = Mutex::new(KeptLines {
    latest: VecDeque::new(),
    logged_count: 0,
});

struct KeptLines {
    /// Without line ends; the oldest comes first.
    latest: VecDeque<String>,
    /// The number of lines logged so far.
    logged_count: u64,
}

impl KeptLines {
    fn last(&self, count: usize) -> Vec<String> {
        let first = self.latest.len().saturating_sub(count);
        self.latest.range(first..).cloned().collect()
    }
}

/// The latest lines of this process's log, at most `count`, without line ends.
pub(super) fn recent(count: usize) -> Vec<String> {
    LINES.lock().last(count)
}

/// The number of lines logged so far, and the kept lines that follow the first `position` ones.
pub(super) fn since(position: u64) -> (u64, Vec<String>) {
    let kept = LINES.lock();
    let new_count = kept.logged_count.saturating_sub(position);
    let lines = kept.last(usize::try_from(new_count).unwrap_or(usize::MAX));
    (kept.logged_count, lines)
}

fn keep(line: &str) {
    let mut kept = LINES.lock();
    if kept.latest.len() == KEPT_MAX {
        kept.latest.pop_front();
    }
    kept.latest
        .push_back(line.trim_end_matches('\n').to_owned());
    kept.logged_count += 1;
}

/// A warning or an error that was logged.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct LoggedWarning {
    /// Milliseconds since 1970.
    pub at: u64,
    pub is_error: bool,
    pub text: String,
}

struct KeptWarning {
    warning: LoggedWarning,
    /// The file and the line that have logged it.
    place: &'static str,
}

/// The latest warnings and errors of this process, the oldest first.
pub(super) fn warnings() -> Vec<LoggedWarning> {
    let kept = WARNINGS.lock();
    kept.iter().map(|kept| kept.warning.clone()).collect()
}

fn keep_warning(warning: LoggedWarning, place: &'static str) {
    let mut kept = WARNINGS.lock();
    let is_alike = |other: &KeptWarning| other.place == place;
    let alike_count = kept.iter().filter(|other| is_alike(other)).count();
    if alike_count == WARNINGS_ALIKE_MAX
        && let Some(oldest) = kept.iter().position(is_alike)
    {
        kept.remove(oldest);
    } else if kept.len() == WARNINGS_MAX {
        kept.pop_front();
    }
    kept.push_back(KeptWarning { warning, place });
}

/// The layer that keeps the [`warnings`], as text whatever the log's format.
pub(crate) struct KeepWarnings;

impl<S: Subscriber> Layer<S> for KeepWarnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        if !matches!(level, Level::WARN | Level::ERROR) {
            return;
        }

        let mut fields = String::new();
        let formatted = DefaultFields::new().format_fields(Writer::new(&mut fields), event);
        if formatted.is_err() {
            return;
        }

        let line = escaped(fields.as_bytes(), WARNING_LEN_MAX);
        let warning = LoggedWarning {
            at: wall_clock_ms(),
            is_error: level == Level::ERROR,
            text: line.trim_end().to_owned(),
        };
        keep_warning(warning, event.metadata().name());
    }
}

/// A writer that escapes and truncates log events. Each write must be one whole event, including
/// its newline.
pub(crate) struct Line<W> {
    pub(crate) output: W,
    pub(crate) format: LogFormat,
}

impl<W: Write> Write for Line<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if self.format == LogFormat::Json {
            let line = escaped_json(event);
            // Only the copy for `log_tail` is truncated.
            keep(&line[..line.floor_char_boundary(LINE_MAX)]);
            self.output.write_all(line.as_bytes())?;
        } else {
            let line = escaped(event, LINE_MAX);
            keep(&line);
            self.output.write_all(line.as_bytes())?;
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

fn escaped(event: &[u8], len_max: usize) -> String {
    let event = event.strip_suffix(b"\n").unwrap_or(event);
    let cut = &event[..event.len().min(len_max)];
    let mut line = printable(&String::from_utf8_lossy(cut)).into_owned();
    if cut.len() < event.len() {
        line.push_str("...");
    }
    line.push('\n');
    line
}

/// Escapes the invisible characters that JSON allows in a string. The document's value stays the
/// same.
fn escaped_json(event: &[u8]) -> String {
    let event = event.strip_suffix(b"\n").unwrap_or(event);
    let mut line = String::with_capacity(event.len() + 1);
    for character in String::from_utf8_lossy(event).chars() {
        if is_invisible(character) {
            line.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            line.push(character);
        }
    }
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(event: &str, expected: &str) {
        let mut line = Line {
            output: Vec::new(),
            format: LogFormat::Text,
        };
        line.write_all(event.as_bytes())
            .expect("memory takes everything");
        assert_eq!(String::from_utf8(line.output).expect("text"), expected);
    }

    #[test]
    fn an_event_is_one_line() {
        check(
            "user 'evil\n2026 ERROR forged \u{1b}[31m\u{9b}2J\0' ü\n",
            "user 'evil\\n2026 ERROR forged \\u{1b}[31m\\u{9b}2J\\u{0}' ü\n",
        );
        check("as it is\n", "as it is\n");
    }

    #[test]
    fn recent_lines_are_kept() {
        let mut line = Line {
            output: Vec::new(),
            format: LogFormat::Text,
        };
        for n in 0..KEPT_MAX + 10 {
            let event = format!("line {n} of this test\n");
            line.write_all(event.as_bytes())
                .expect("memory takes everything");
        }
        let own = |line: &String| line.ends_with("of this test");
        let kept: Vec<String> = recent(usize::MAX).into_iter().filter(own).collect();
        assert!(kept.len() <= KEPT_MAX, "{}", kept.len());
        assert_eq!(
            kept.last(),
            Some(&format!("line {} of this test", KEPT_MAX + 9))
        );
        assert_eq!(recent(1).len(), 1);
        assert!(recent(0).is_empty());
    }

    #[test]
    fn other_lines_do_not_push_warnings_out() {
        use tracing_subscriber::layer::SubscriberExt as _;
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(KeepWarnings),
            || {
                tracing::warn!(user = %"a\nb", "refused");
                tracing::error!("failed");
                for _ in 0..KEPT_MAX {
                    tracing::info!("chatter");
                }
                for _ in 0..KEPT_MAX {
                    tracing::warn!("connection lost");
                }
            },
        );
        let kept = Vec::from_iter(
            warnings()
                .into_iter()
                .map(|warning| (warning.is_error, warning.text)),
        );
        assert_eq!(kept.len(), 2 + WARNINGS_ALIKE_MAX);
        assert_eq!(
            kept[..2],
            [
                (false, r"refused user=a\nb".to_owned()),
                (true, "failed".to_owned())
            ]
        );
    }

    #[test]
    fn a_line_is_bounded() {
        let long = "x".repeat(LINE_MAX + 1) + "\n";
        check(&long, &("x".repeat(LINE_MAX) + "...\n"));
    }
}
