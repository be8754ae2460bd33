//! Reloads certificates and revocation lists while the node runs. Their files are checked every few
//! seconds, and on SIGHUP.

use std::future::Future;
use std::io;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use warren_cluster::tls::Credentials;

/// How often the files are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Why the files are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReloadTrigger {
    /// An operator has sent SIGHUP, and expects a line in the log even if nothing has changed.
    Signal,
    Timer,
}

/// Returns a future that reloads the credentials when their files change. After this call, SIGHUP
/// no longer ends the process.
pub fn watch_credentials(credentials: Vec<Credentials>) -> io::Result<impl Future<Output = ()>> {
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        loop {
            let trigger = tokio::select! {
                _ = hangup.recv() => ReloadTrigger::Signal,
                () = tokio::time::sleep(CHECK_INTERVAL), if !credentials.is_empty() => {
                    ReloadTrigger::Timer
                }
            };
            for certificate in &credentials {
                reload(certificate, trigger).await;
            }
        }
    })
}

/// Reloads one set of credentials if its files have changed, and logs the result.
async fn reload(credentials: &Credentials, trigger: ReloadTrigger) {
    // Reload on a separate thread: reading blocks, and a file may be on a slow disk.
    let handle = credentials.clone();
    let Ok(result) = tokio::task::spawn_blocking(move || handle.reload_if_changed()).await else {
        return;
    };

    let file = credentials.cert_file().display();
    match result {
        Ok(has_changed) => {
            if has_changed {
                tracing::info!(%file, "a certificate was reloaded");
            } else if trigger == ReloadTrigger::Signal {
                tracing::info!(%file, "a certificate is unchanged");
            }
        }
        Err(error) => {
            tracing::error!(%error, "a changed certificate was rejected; keeping the old one");
        }
    }
}
