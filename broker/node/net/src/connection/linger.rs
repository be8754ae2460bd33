//! Lingering close: after it has answered a client's close, the node waits until the client closes
//! the TCP connection.
//!
//! Some client libraries report an error if the node closes first. And if the node closed the
//! socket while frames of the client's other threads are unread, the operating system would reset
//! the connection, and the client might never read the answer. So the node also waits after it has
//! closed a connection itself, or the client might never read the reason.
//!
//! The connection's actor has stopped by then and has released everything else.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::Semaphore;

use super::layer::{LayeredSocket, is_retryable};

/// How long the node waits for a client that has asked to close the connection.
const TIMEOUT_AFTER_CLIENT_CLOSE: Duration = Duration::from_secs(10);
/// How long the node waits if it has closed first. This is shorter, because the client may be dead.
const TIMEOUT_AFTER_NODE_CLOSE: Duration = Duration::from_secs(1);
const DISCARD_READ_BYTES: usize = 4 << 10;

/// Discards further input until the client closes the TCP connection or the time is up. Without a
/// free permit in `linger_permits`, closes the socket at once.
pub(super) async fn wait_for_client_close(
    mut socket: LayeredSocket,
    linger_permits: Arc<Semaphore>,
    is_closed_by_client: bool,
) {
    if !is_closed_by_client {
        socket.close();
        socket.layers.clear();
        socket.shut_down_output();
    }

    if let Ok(_permit) = linger_permits.try_acquire() {
        let timeout = if is_closed_by_client {
            TIMEOUT_AFTER_CLIENT_CLOSE
        } else {
            TIMEOUT_AFTER_NODE_CLOSE
        };
        // The socket is closed whether or not the wait timed out.
        let _elapsed = tokio::time::timeout(timeout, discard_input(&mut socket)).await;
    }
    socket.close();
}

/// Reads and drops the input until it ends or fails.
async fn discard_input(socket: &mut LayeredSocket) {
    while socket.stream.readable().await.is_ok() {
        match socket.read(&mut BytesMut::new(), DISCARD_READ_BYTES, DISCARD_READ_BYTES) {
            Ok(0) => return,
            Err(error) if !is_retryable(&error) => return,
            // A client that keeps sending must not block the thread's other connections, even if a
            // layer drops it all.
            _ => tokio::task::yield_now().await,
        }
    }
}
