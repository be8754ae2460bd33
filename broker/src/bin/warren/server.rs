//! The server's entry point: reads the configuration, runs the node, and chooses the exit status.

use std::io::{Write as _, stderr, stdout};
use std::process::ExitCode;

use warren_admin::log_level;
use warren_broker::{boot, startup};
use warren_config::{Config, EXIT_CONFIG};
use warren_directory::fatal::{EXIT_BROKEN, EXIT_STORE, EXIT_VERSION};
use warren_directory::stage::Stage;

pub(super) fn main() -> ExitCode {
    let config = match Config::of_process() {
        Ok(config) => config,
        Err(error) => return exit_with(&error.to_string(), error.exit_code()),
    };
    if let Some(report) = &config.rabbitmq.found.report {
        return match boot::check(&config) {
            Ok(()) => exit_with(&format!("{report}The node accepts this configuration."), 0),
            Err(error) => exit_with(&format!("{report}{error:#}"), EXIT_CONFIG),
        };
    }

    log_level::start(&config.log);
    startup::begin(&config);
    let stage = Stage::of_process();
    let is_stopped = matches!(stage, Stage::Stopped { .. });
    // `enter` replaces the process with one that runs in the given stage, and only returns if that
    // fails.
    let error = match boot::run(config, stage) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(next)) => next.enter().into(),
        // Keep the process alive, so that the operator who started the node gets the error and can
        // react.
        Err(error) if Stage::is_awaited() && !is_stopped => {
            let failed = Some(format!("the node cannot start: {error:#}"));
            tracing::error!(
                reason = format!("{error:#}"),
                "the node cannot start, and stays stopped"
            );
            Stage::Stopped { failed }.enter().into()
        }
        Err(error) => error,
    };
    tracing::error!(reason = format!("{error:#}"), "the node cannot go on");
    ExitCode::from(exit_status(&error))
}

/// The exit status that tells a supervisor which kind of error has ended the node.
fn exit_status(error: &anyhow::Error) -> u8 {
    let is_config_error = error.is::<warren_config::Error>()
        || error.is::<warren_cluster::tls::Error>()
        || error.is::<warren_broker::joining::Error>();
    if is_config_error {
        EXIT_CONFIG
    } else if error.is::<warren_cluster::log::Error>() {
        EXIT_STORE
    } else if error.is::<boot::NewerFormat>() {
        EXIT_VERSION
    } else {
        EXIT_BROKEN
    }
}

/// Prints `text`, to standard error unless `status` is 0, and returns `status` as the exit code.
fn exit_with(text: &str, status: u8) -> ExitCode {
    // A write error is ignored, because there is nowhere left to report it.
    let _ = if status == 0 {
        writeln!(stdout(), "{text}")
    } else {
        writeln!(stderr(), "{text}")
    };
    ExitCode::from(status)
}
