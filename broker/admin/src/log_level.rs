//! Changes the log level of the running process (`set_log_level`).

use std::sync::OnceLock;

use tracing_subscriber::EnvFilter;
use warren_config::log_directives;

/// The target of the lines that are logged whatever the filter says.
pub const STARTUP_TARGET: &str = "startup";

/// Replaces the log's filter, or returns why that failed.
type Replace = Box<dyn Fn(EnvFilter) -> Result<(), String> + Send + Sync>;

static REPLACE: OnceLock<Replace> = OnceLock::new();

/// Sets the function that replaces the filter of the process's log. Later calls have no effect.
pub fn connect(replace: impl Fn(EnvFilter) -> Result<(), String> + Send + Sync + 'static) {
    let _ = REPLACE.set(Box::new(replace));
}

/// Sets the process's log level, given by its RabbitMQ name.
pub fn set(level: &str) -> Result<(), String> {
    let directives = log_directives(level).ok_or_else(|| {
        format!("level {level} is not supported. Try one of debug, info, warning, error, critical, none")
    })?;
    let replace = REPLACE.get().ok_or("this process does not log")?;
    replace(filter(directives))
}

/// The log's filter for these directives. It always lets the lines about the node's start pass.
pub fn filter(directives: &str) -> EnvFilter {
    EnvFilter::new(format!("{directives},{STARTUP_TARGET}=info"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rabbitmq_log_level_maps_to_a_valid_filter() {
        for level in ["debug", "info", "notice", "warning", "error", "critical", "none"] {
            let directives = log_directives(level).expect("RabbitMQ has it");
            assert!(EnvFilter::try_new(directives).is_ok(), "{level}");
        }
        assert!(set("bogus").is_err_and(|text| text.contains("bogus is not supported")));
    }
}
