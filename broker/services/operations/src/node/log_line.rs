//! Log lines as they reach a terminal or a file: one event, one line, of bounded length.
//!
//! Log lines contain client input, such as user names, mechanisms and queue names. To prevent
//! forged lines and terminal escape sequences, every control character except the final newline is
//! escaped.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use serde::Serialize;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::FormatFields as _;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::{Context, Layer};
use warren_config::LogFormat;
use warren_directory::clock::wall_clock_ms;

/// The length at which a log line is truncated, in bytes before escaping.
pub const LINE_MAX: usize = 8 << 10;
/// Number of log lines kept in memory for `log_tail`.
const KEPT_MAX: usize = 500;
/// Number of warnings and errors kept for the console. They are kept apart, so that other lines do
/// not push them out.
const WARNINGS_MAX: usize = 50;
/// Of these, so many at most come from one place in the code, such as that for a client that has
/// lost its connection.
const WARNINGS_ALIKE_MAX: usize = 10;
/// The length at which these are truncated, because the console polls those of all nodes.
const WARNING_LEN_MAX: usize = 1 << 10;

static WARNINGS: Mutex<VecDeque<Warning>> = Mutex::new(VecDeque::new());
static KEPT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
/// The number of lines logged so far. Only accessed while `KEPT` is locked.
static LOGGED: AtomicU64 = AtomicU64::new(0);

/// The latest lines of this process's log, at most `lines`, without line ends.
pub fn recent(lines: usize) -> Vec<String> {
    let kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    kept.iter()
        .skip(kept.len().saturating_sub(lines))
        .cloned()
        .collect()
}

/// The number of lines logged so far, and the kept lines that follow the first `position` ones.
pub fn since(position: u64) -> (u64, Vec<String>) {
    let kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    let logged = LOGGED.load(Ordering::Relaxed);
    let new = usize::try_from(logged.saturating_sub(position)).unwrap_or(usize::MAX);
    (
        logged,
        kept.iter()
            .skip(kept.len().saturating_sub(new))
            .cloned()
            .collect(),
    )
}

fn keep(line: &str) {
    let mut kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    if kept.len() == KEPT_MAX {
        kept.pop_front();
    }
    LOGGED.fetch_add(1, Ordering::Relaxed);
    kept.push_back(line.trim_end_matches('\n').to_owned());
}

/// A warning or an error that was logged.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Warning {
    /// Milliseconds since 1970.
    at: u64,
    is_error: bool,
    text: String,
    /// The file and the line that have logged it.
    #[serde(skip)]
    place: &'static str,
}

/// The latest warnings and errors of this process, the oldest first.
pub(crate) fn warnings() -> Vec<Warning> {
    WARNINGS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .iter()
        .cloned()
        .collect()
}

/// The layer that keeps the [`warnings`], as text whatever the log's format.
pub(crate) struct KeepWarnings;

impl<S: Subscriber> Layer<S> for KeepWarnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (level, mut fields) = (*event.metadata().level(), String::new());
        if !matches!(level, Level::WARN | Level::ERROR)
            || DefaultFields::new()
                .format_fields(Writer::new(&mut fields), event)
                .is_err()
        {
            return;
        }
        let text = escaped(fields.as_bytes(), WARNING_LEN_MAX)
            .trim_end()
            .to_owned();
        let mut kept = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
        let place = event.metadata().name();
        if kept.iter().filter(|other| other.place == place).count() == WARNINGS_ALIKE_MAX {
            kept.iter()
                .position(|other| other.place == place)
                .and_then(|oldest| kept.remove(oldest));
        } else if kept.len() == WARNINGS_MAX {
            kept.pop_front();
        }
        kept.push_back(Warning {
            at: wall_clock_ms(),
            is_error: level == Level::ERROR,
            text,
            place,
        });
    }
}

/// A writer that escapes and truncates log events. Each write must be one whole event, including
/// its newline.
pub(crate) struct Line<W>(pub(crate) W, pub(crate) LogFormat);

impl<W: Write> Write for Line<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if self.1 == LogFormat::Json {
            // JSON contains no control characters. Only the copy for `log_tail` is truncated.
            keep(&String::from_utf8_lossy(
                &event[..event.len().min(LINE_MAX)],
            ));
            self.0.write_all(event)?;
        } else {
            let line = escaped(event, LINE_MAX);
            keep(&line);
            self.0.write_all(line.as_bytes())?;
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn escaped(event: &[u8], len_max: usize) -> String {
    let event = event.strip_suffix(b"\n").unwrap_or(event);
    let cut = &event[..event.len().min(len_max)];
    let mut line = String::with_capacity(cut.len() + 1);
    for char in String::from_utf8_lossy(cut).chars() {
        if char.is_control() {
            line.extend(char.escape_default());
        } else {
            line.push(char);
        }
    }
    if cut.len() < event.len() {
        line.push_str("...");
    }
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(event: &str, expected: &str) {
        let mut out = Vec::new();
        let mut line = Line(Vec::new(), LogFormat::Text);
        line.write_all(event.as_bytes())
            .expect("memory takes everything");
        out.append(&mut line.0);
        assert_eq!(String::from_utf8(out).expect("text"), expected);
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
        let mut line = Line(Vec::new(), LogFormat::Text);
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
                (0..KEPT_MAX).for_each(|_| tracing::info!("chatter"));
                (0..KEPT_MAX).for_each(|_| tracing::warn!("connection lost"));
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
