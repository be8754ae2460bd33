//! Reloads certificates and revocation lists while the node runs. Their files are checked every few
//! seconds, and on SIGHUP.

use std::future::Future;
use std::io;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use warren_cluster::tls::Credentials;

/// How often the files are checked.
const PERIOD: Duration = Duration::from_secs(10);

/// Returns a future that reloads the credentials when their files change. After this call, SIGHUP
/// no longer ends the process.
pub fn watch(credentials: Vec<Credentials>) -> io::Result<impl Future<Output = ()>> {
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        loop {
            let asked = tokio::select! {
                _ = hangup.recv() => true,
                () = tokio::time::sleep(PERIOD), if !credentials.is_empty() => false,
            };
            for one in &credentials {
                let one = one.clone();
                // Reload on a separate thread: reading blocks, and a file may be on a slow disk.
                let looked = tokio::task::spawn_blocking(move || (one.reload(), one)).await;
                let Ok((outcome, one)) = looked else { continue };
                let file = one.cert_file().display();
                match outcome {
                    Ok(true) => tracing::info!(%file, "a certificate was reloaded"),
                    Ok(false) if asked => tracing::info!(%file, "a certificate is unchanged"),
                    Ok(false) => {}
                    Err(error) => {
                        tracing::error!(%error, "a changed certificate was rejected; keeping the old one")
                    }
                }
            }
        }
    })
}
