//! What reaches the node's process from outside: signals, and environment variables with which
//! tests inject faults.

/// The value of an environment variable with which tests make a node misbehave. Always `None` in a
/// release build.
pub(crate) fn test_only_env_var(variable: &str) -> Option<String> {
    if cfg!(debug_assertions) {
        std::env::var(variable).ok()
    } else {
        None
    }
}

/// Waits for SIGTERM or SIGINT.
pub async fn wait_for_termination_signal() -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}
