//! Tells whoever waits for a starting node that it serves clients: systemd, and tests that watch
//! the log.

use std::sync::LazyLock;
use std::time::Instant;

use sd_notify::NotifyState;
use warren_config::plugins::BUILT_IN;
use warren_config::{Config, Note};
use warren_operations::node::log_level::STARTUP_TARGET;

/// When [`record_start_and_log_config_notes`] was called.
static STARTED_AT: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Notes the time of the start, and logs which settings of RabbitMQ's configuration have no effect.
/// Call this as soon as logging is set up.
pub fn record_start_and_log_config_notes(config: &Config) {
    LazyLock::force(&STARTED_AT);
    for note in &config.rabbitmq.found.notes {
        match note {
            Note::Warning(text) => tracing::warn!(target: STARTUP_TARGET, "{text}"),
            Note::Error(text) | Note::Refusal(text) => {
                tracing::error!(target: STARTUP_TARGET, "{text}");
            }
        }
    }
}

/// Announces that clients are served, in the log and to systemd. The log lines copy RabbitMQ's,
/// because Testcontainers and other scripts wait for them.
pub(crate) fn announce_startup_complete(config: &Config) {
    if config.rabbitmq.config_dir.is_some() {
        for address in &config.amqp.listen {
            tracing::info!(target: STARTUP_TARGET, "started TCP listener on {address}");
        }
        for address in &config.tls.listen {
            tracing::info!(target: STARTUP_TARGET, "started TLS (SSL) listener on {address}");
        }

        let count = BUILT_IN.len();
        tracing::info!(target: STARTUP_TARGET, "Server startup complete; {count} plugins started.");
        let elapsed_ms = STARTED_AT.elapsed().as_millis();
        tracing::info!(target: STARTUP_TARGET, "Time to start RabbitMQ: {elapsed_ms} ms");
    }
    notify_systemd("serves clients");
}

/// Tells systemd that the start has ended, and what the node does now. Without systemd it does
/// nothing.
pub(crate) fn notify_systemd(status: &str) {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status(status)]) {
        tracing::warn!(%error, "systemd cannot be notified");
    }
}
