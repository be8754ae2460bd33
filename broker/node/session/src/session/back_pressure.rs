//! Back-pressure for many publishers that are together faster than the node's queues.
//!
//! Each connection has a limit for unapplied commands, but hundreds of connections would still fill
//! the node. A large message also cannot be paused halfway without holding its memory. So while the
//! node has too many bytes in flight, connections with more than their share are not read, and
//! large messages wait at their start until there is room.
//!
//! A publish is *unapplied*, or *in flight*, from when it is sent to a queue until the queue has
//! applied it. A *turn* is one pass in which a session handles what is waiting for it, such as the
//! bytes of one socket read.

use warren_directory::budget::{HeldMemory, NodeMemory};

use super::limits::{
    ADMISSION_POLL_INTERVAL_MS, ADMISSION_WAIT_MS_MAX, PUBLISH_STALL_TIMEOUT_MS,
    RESERVATION_RENEWAL_BYTES_MIN, RESERVATION_TIMEOUT_MS,
};

/// The back-pressure state of one connection: its part of the node's publishes in flight, and
/// whether it is paused because of them.
#[derive(Debug)]
pub(super) struct BackPressure {
    in_flight_memory: HeldMemory,
    unapplied_bytes: usize,
    /// The last time that a queue applied commands of this connection, or that the connection had
    /// none outstanding.
    last_progress_at_ms: u64,
    large_message: LargeMessage,
    is_paused: bool,
}

/// The admission state of the large message that the client is sending, if there is one.
#[derive(Clone, Copy, Debug)]
enum LargeMessage {
    None,
    /// The message waits for room in the node's limit on publishes in flight, and checks only at
    /// intervals. Otherwise the connections whose publishes have just been applied would always get
    /// the room first.
    Waiting {
        size: usize,
        waiting_since_ms: u64,
        next_check_at_ms: u64,
    },
    /// The message's whole size is reserved. The client may never send the rest, so the reservation
    /// expires unless the body keeps arriving.
    Admitted {
        size: usize,
        /// The bytes that were received when the reservation was last renewed.
        received_bytes: usize,
        expires_at_ms: u64,
    },
    /// The message's reservation has expired, and is renewed if more of the body arrives.
    Stalled {
        size: usize,
        received_bytes: usize,
    },
}

impl LargeMessage {
    /// Returns the next state, at the end of a turn. `unfinished_bytes` is the size so far of the
    /// client's partly received messages. `room_bytes` is what the connection may add to its
    /// publishes in flight; `None` means any amount.
    fn advance(self, unfinished_bytes: usize, room_bytes: Option<usize>, now_ms: u64) -> Self {
        if unfinished_bytes == 0 {
            return Self::None;
        }
        let admitted = |size| Self::Admitted {
            size,
            received_bytes: unfinished_bytes,
            expires_at_ms: now_ms + RESERVATION_TIMEOUT_MS,
        };

        match self {
            Self::Waiting {
                size,
                waiting_since_ms,
                next_check_at_ms,
            } if now_ms >= next_check_at_ms => {
                let has_room = room_bytes.is_none_or(|room_bytes| size <= room_bytes);
                if has_room || now_ms >= waiting_since_ms + ADMISSION_WAIT_MS_MAX {
                    return admitted(size);
                }
                Self::Waiting {
                    size,
                    waiting_since_ms,
                    next_check_at_ms: now_ms + ADMISSION_POLL_INTERVAL_MS,
                }
            }
            Self::Admitted {
                size,
                received_bytes,
                ..
            }
            | Self::Stalled {
                size,
                received_bytes,
            } if unfinished_bytes >= received_bytes + RESERVATION_RENEWAL_BYTES_MIN => {
                admitted(size)
            }
            Self::Admitted {
                size,
                received_bytes,
                expires_at_ms,
            } if now_ms >= expires_at_ms => Self::Stalled {
                size,
                received_bytes,
            },
            unchanged => unchanged,
        }
    }
}

impl BackPressure {
    pub(super) fn new(node: NodeMemory) -> Self {
        Self {
            in_flight_memory: HeldMemory::new(node),
            unapplied_bytes: 0,
            last_progress_at_ms: 0,
            large_message: LargeMessage::None,
            is_paused: false,
        }
    }

    /// Makes a large message, of which only the size is known so far, wait for room before its body
    /// is read.
    pub(super) fn on_large_message(&mut self, size: usize, now_ms: u64) {
        self.large_message = LargeMessage::Waiting {
            size,
            waiting_since_ms: now_ms,
            next_check_at_ms: now_ms,
        };
    }

    /// Updates the connection's bytes in flight, and decides whether to pause it. Must be called at
    /// the end of each turn. `unfinished_bytes` are those of partly received messages.
    pub(super) fn update(&mut self, unapplied_bytes: usize, unfinished_bytes: usize, now_ms: u64) {
        if self.unapplied_bytes == 0 || unapplied_bytes < self.unapplied_bytes {
            self.last_progress_at_ms = now_ms;
        }
        self.unapplied_bytes = unapplied_bytes;

        // Compute the share while this connection's previous reservation still counts as in flight.
        // Otherwise a client could keep its reservation forever, by announcing one large message
        // after the other.
        let share = self.in_flight_memory.fair_share_bytes();
        let room_bytes = share.map(|share| share.saturating_sub(unapplied_bytes));
        self.large_message = self
            .large_message
            .advance(unfinished_bytes, room_bytes, now_ms);

        self.is_paused = match self.large_message {
            LargeMessage::None | LargeMessage::Stalled { .. } => {
                share.is_some_and(|share| unapplied_bytes > share)
            }
            LargeMessage::Waiting { .. } => true,
            LargeMessage::Admitted { .. } => false,
        };

        // Stalled publishes, such as those to a queue without a majority, do not count as in
        // flight: they must not slow down publishes to other queues.
        let is_stalled = now_ms >= self.last_progress_at_ms + PUBLISH_STALL_TIMEOUT_MS;
        let mut in_flight_bytes = if is_stalled { 0 } else { unapplied_bytes };
        if let LargeMessage::Admitted { size, .. } = self.large_message {
            in_flight_bytes += size;
        }
        self.in_flight_memory.set(in_flight_bytes);
    }

    /// Whether the socket must not be read.
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Whether the node is close to pausing connections.
    pub(crate) fn is_node_busy(&self) -> bool {
        self.in_flight_memory.is_node_above_quarter_limit()
    }

    /// When [`BackPressure::update`] has to be called even if nothing happens; `None` if no timer
    /// is needed.
    pub(crate) fn next_update_at_ms(&self) -> Option<u64> {
        match self.large_message {
            LargeMessage::None | LargeMessage::Stalled { .. } => None,
            LargeMessage::Waiting {
                next_check_at_ms, ..
            } => Some(next_check_at_ms),
            LargeMessage::Admitted { expires_at_ms, .. } => Some(expires_at_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Creates `N` connections that share a limit of 16 MiB in flight, so that back-pressure starts
    /// at 8 MiB.
    fn connections<const N: usize>() -> [BackPressure; N] {
        let node = NodeMemory::new(16 * MIB);
        std::array::from_fn(|_| BackPressure::new(node.clone()))
    }

    fn begin_large_message(connection: &mut BackPressure) {
        connection.on_large_message(9 * MIB, 1);
        connection.update(0, 14, 1);
    }

    #[test]
    fn a_large_message_waits_until_earlier_ones_are_applied() {
        let [mut first, mut second, mut bystander] = connections();
        begin_large_message(&mut first);
        begin_large_message(&mut second);
        bystander.update(1_000, 0, 1);
        assert!(!first.is_paused() && second.is_paused() && !bystander.is_paused());
        first.update(9 * MIB, 0, 100);
        second.update(0, 14, 100);
        assert!(first.is_paused() && second.is_paused());
        first.update(0, 0, 200);
        second.update(0, 14, 200);
        assert!(!first.is_paused() && !second.is_paused());
    }

    #[test]
    fn a_reservation_is_renewed_by_the_body_and_not_by_another_header() {
        let [mut client] = connections();
        begin_large_message(&mut client);
        client.update(0, 14, 1 + RESERVATION_TIMEOUT_MS);
        assert_eq!(client.in_flight_memory.bytes(), 0);
        client.update(0, MIB, 1_000);
        assert_eq!(client.in_flight_memory.bytes(), 9 * MIB);
        client.on_large_message(9 * MIB, 1_000);
        client.update(0, MIB + 14, 1_000);
        assert!(client.is_paused() && client.in_flight_memory.bytes() == 0);
    }

    #[test]
    fn neither_a_stalled_client_nor_a_stalled_queue_holds_others_up_for_long() {
        for (unapplied_bytes, unfinished_bytes) in [(0, 14), (9 * MIB, 0)] {
            let [mut stalled, mut other] = connections();
            begin_large_message(&mut stalled);
            stalled.update(unapplied_bytes, unfinished_bytes, 1);
            begin_large_message(&mut other);
            assert!(other.is_paused());
            stalled.update(
                unapplied_bytes,
                unfinished_bytes,
                1 + PUBLISH_STALL_TIMEOUT_MS,
            );
            other.update(0, 14, 1 + PUBLISH_STALL_TIMEOUT_MS);
            assert!(!other.is_paused());
        }
    }
}
