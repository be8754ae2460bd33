//! Limits the log lines that strangers can cause.

use std::cell::Cell;

use warren_directory::clock;

const LINES_PER_S_MAX: u64 = 20;

thread_local! {
    /// The second in which this thread has last logged such a line, and the lines in that second.
    static LOGGED: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Counts a line, and returns whether it is within this thread's limit.
pub fn may_log() -> bool {
    let now_s = clock::now_ms() / 1_000;
    let (second, lines) = LOGGED.get();
    let lines = if second == now_s { lines + 1 } else { 1 };
    LOGGED.set((now_s, lines));
    lines <= LINES_PER_S_MAX
}
