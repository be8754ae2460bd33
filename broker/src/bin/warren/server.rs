//! The server's entry point: reads the configuration, runs the node, and chooses the exit status.

use std::io::{Write as _, stderr, stdout};
use std::process::ExitCode;

use warren_broker::{boot, startup};
use warren_config::{Config, EXIT_CONFIG};
use warren_directory::fatal::{self, EXIT_INTERNAL_ERROR, EXIT_STORE_FAILED, EXIT_VERSION_TOO_OLD};
use warren_directory::stage::Stage;
use warren_operations::node::log_level;

pub(super) fn main() -> ExitCode {
    let config = match Config::of_process(&warren_broker::protocols::SCHEMA) {
        Ok(config) => config,
        Err(error) => return print_and_exit_code(&error.to_string(), error.exit_code()),
    };
    if let Some(report) = &config.rabbitmq.found.report {
        return match boot::check_configured_files(&config) {
            Ok(()) => {
                print_and_exit_code(&format!("{report}The node accepts this configuration."), 0)
            }
            Err(error) => print_and_exit_code(&format!("{report}{error:#}"), EXIT_CONFIG),
        };
    }

    log_level::start(&config.log);
    startup::record_start_and_log_config_notes(&config);
    let stage = Stage::of_process();
    let is_stopped = matches!(stage, Stage::Stopped { .. });
    // `restart_into` replaces the process with one that runs in the given stage, and only returns
    // if that fails.
    let error = match boot::run(config, stage) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(next)) => next.restart_into().into(),
        // Keep the process alive, so that the operator who started the node gets the error and can
        // react.
        Err(error) if Stage::is_start_command_pending() && !is_stopped => {
            let failed = Some(format!("the node cannot start: {error:#}"));
            tracing::error!(
                reason = format!("{error:#}"),
                "the node cannot start, and stays stopped"
            );
            Stage::Stopped { failed }.restart_into().into()
        }
        Err(error) => error,
    };
    if let Some(store_error) = error.downcast_ref() {
        fatal::log_advice_for_device_error(store_error);
    }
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
        EXIT_STORE_FAILED
    } else if error.is::<boot::NewerFormatError>() {
        EXIT_VERSION_TOO_OLD
    } else {
        EXIT_INTERNAL_ERROR
    }
}

/// Prints `text`, to standard error unless `status` is 0, and returns `status` as the exit code.
fn print_and_exit_code(text: &str, status: u8) -> ExitCode {
    // A write error is ignored, because there is nowhere left to report it.
    let _ = if status == 0 {
        writeln!(stdout(), "{text}")
    } else {
        writeln!(stderr(), "{text}")
    };
    ExitCode::from(status)
}
