//! Starts the log of the process, and changes its level (`set_log_level`).

use std::sync::OnceLock;

use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};
use warren_config::{Log, LogFormat, log_directives};

use crate::node::log_line::{KeepWarnings, Line};

/// The target of the lines that are logged whatever the filter says.
pub const STARTUP_TARGET: &str = "startup";

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Starts logging to the standard error. To be called once.
pub fn start(log: &Log) {
    let (filter, handle) = reload::Layer::new(filter(&log.filter));
    FILTER.get_or_init(|| handle);
    let format = log.format;
    let lines = fmt::layer().with_ansi(false).with_writer(move || Line {
        output: std::io::stderr(),
        format,
    });
    let filtered = tracing_subscriber::registry()
        .with(filter)
        .with(KeepWarnings);
    match format {
        LogFormat::Text => filtered.with(lines).init(),
        LogFormat::Json => filtered.with(lines.json()).init(),
    }
}

/// Sets the process's log level, given by its RabbitMQ name.
pub(super) fn set(level: &str) -> Result<(), String> {
    let directives = log_directives(level).ok_or_else(|| {
        format!(
            "level {level} is not supported. Try one of debug, info, warning, error, critical, none"
        )
    })?;
    FILTER
        .get()
        .ok_or("this process does not log")?
        .reload(filter(directives))
        .map_err(|error| error.to_string())
}

/// The log's filter for these directives. It always lets the lines about the node's start pass.
/// `ldap3` would write a line for each unexpected message of a server, some of them with its
/// content.
fn filter(directives: &str) -> EnvFilter {
    EnvFilter::new(format!("{directives},{STARTUP_TARGET}=info,ldap3=off"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rabbitmq_log_level_maps_to_a_valid_filter() {
        for level in [
            "debug", "info", "notice", "warning", "error", "critical", "none",
        ] {
            let directives = log_directives(level).expect("RabbitMQ has it");
            assert!(EnvFilter::try_new(directives).is_ok(), "{level}");
        }
        assert!(set("bogus").is_err_and(|text| text.contains("bogus is not supported")));
    }
}
