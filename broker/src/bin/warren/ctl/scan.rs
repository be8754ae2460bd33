//! Fetches the pages of `list_messages` and `count_messages`, and shows the progress.

use std::io::{self, Write as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish};
use tokio::time::{Instant, sleep, timeout_at};
use warren_api::call::Call;
use warren_api::{Cause, Failure};
use warren_ctl::{Invocation, Scan};

use super::{
    CallResult, RETRY_INTERVAL, call_and_collect_rows, print_to_stdout, resolve_node_address,
};

/// How often the spinner turns.
const SPINNER_INTERVAL: Duration = Duration::from_millis(100);

/// Carries out the scan, and prints what it has found.
pub(super) async fn run(invocation: &Invocation, mut scan: Scan) -> Result<(), Failure> {
    let deadline = Instant::now() + invocation.timeout;
    let resolving = timeout_at(deadline, resolve_node_address(invocation)).await;
    let node = resolving.unwrap_or_else(|_| Err(Failure::timed_out()))?;

    // The spinner is only drawn if standard error is a terminal.
    let spinner = if invocation.shows_progress() {
        ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear)
    } else {
        ProgressBar::hidden()
    };
    spinner.enable_steady_tick(SPINNER_INTERVAL);
    while let Some(call) = scan.next_call() {
        scan.add_page(&fetch_page(invocation, &node, &call).await?)?;
        spinner.set_message(scan.progress());
    }
    spinner.finish_and_clear();

    // Write errors are ignored: the reader has closed the pipe.
    let _closed = print_to_stdout(&scan.output(invocation));
    let _closed = io::stderr().write_all(scan.notes(invocation).as_bytes());
    scan.check_complete()
}

/// Asks for one page, and asks again while the queue has no leader. The command's timeout applies
/// to each page, because a scan takes as long as its queues are.
async fn fetch_page(invocation: &Invocation, node: &str, call: &Call) -> CallResult {
    let deadline = Instant::now() + invocation.timeout;
    let mut last_failure = Failure::timed_out();
    loop {
        let mut no_banner = None;
        let calling = call_and_collect_rows(invocation, node, call, &mut no_banner);
        match timeout_at(deadline, calling).await {
            Ok(Err(failure)) if failure.kind == Cause::Temporary => last_failure = failure,
            Ok(outcome) => return outcome,
            Err(_) => return Err(last_failure),
        }
        sleep(RETRY_INTERVAL).await;
    }
}
