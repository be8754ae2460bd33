//! Lingering close: after it has answered a client's close, the node waits until the client closes
//! the TCP connection.
//!
//! Some client libraries report an error if the node closes first. And if the node closed the
//! socket while frames of the client's other threads are unread, the operating system would reset
//! the connection, and the client might never read the answer. The same holds for the reason that
//! the node gives when it closes first.
//!
//! The connection's actor has stopped by then and has released everything else.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::Semaphore;

use super::layer::Layered;

/// After this time the node closes the socket itself. It is shorter if the node has closed first:
/// the client may be dead.
const TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
const READ_LEN: usize = 4 << 10;

/// Discards further input until the client closes the TCP connection or the time is up. Without a
/// free permit in `lingering`, closes the socket at once.
pub(super) async fn until_client_closes(
    mut socket: Layered,
    lingering: Arc<Semaphore>,
    by_client: bool,
) {
    if !by_client {
        socket.close();
        socket.layers.clear();
        // It fails if the client is gone.
        drop(socket2::SockRef::from(&*socket.stream).shutdown(std::net::Shutdown::Write));
    }
    if let Ok(_permit) = lingering.try_acquire() {
        // The socket is closed whether or not the wait timed out.
        let _elapsed = tokio::time::timeout(
            if by_client { TIMEOUT } else { FIRST_TIMEOUT },
            discard(&mut socket),
        )
        .await;
    }
    socket.close();
}

async fn discard(socket: &mut Layered) {
    while socket.stream.readable().await.is_ok() {
        match socket.read(&mut BytesMut::new(), READ_LEN, READ_LEN) {
            Ok(0) => return,
            Err(error)
                if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                return;
            }
            // A client that keeps sending must not block the thread's other connections, even if a
            // layer drops it all.
            _ => tokio::task::yield_now().await,
        }
    }
}
