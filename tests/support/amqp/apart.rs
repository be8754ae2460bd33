//! Keeps clients and queue leaders on different nodes.
//!
//! A queue is led by the node where it was first declared. With [`brokers::is_apart`], everything
//! that has a leader is declared through the next node first. The test's own declaration then finds
//! that it exists already, and all further traffic crosses the peer link between the two nodes.

use super::Login;
use super::method::{Call, ChannelOpen, ExchangeDeclare, Method, QueueDeclare};
use super::wire::{Reader, Writer};
use crate::brokers;

/// Sends a declaration to the next node first, if it is for a named, non-exclusive queue or a
/// delayed exchange. The reply is ignored, because the test's own declaration gets the same reply.
pub(super) fn declare_elsewhere<C: Call>(login: &Login, method: &C) {
    // A client with an address of its own belongs to a test with a cluster of its own.
    if login.address.is_some() || !brokers::is_apart() {
        return;
    }
    let (queue, exchange) = (
        read::<C, QueueDeclare>(method),
        read::<C, ExchangeDeclare>(method),
    );
    let shared =
        queue.filter(|declare| !declare.passive && !declare.exclusive && !declare.queue.is_empty());
    let delayed =
        exchange.filter(|declare| !declare.passive && declare.kind == "x-delayed-message");
    if shared.is_none() && delayed.is_none() {
        return;
    }
    let next = Login {
        endpoint: login.endpoint + 1,
        ..login.clone()
    };
    let Ok(mut client) = next.attempt() else {
        return;
    };
    // Keeps the helper client from recursing into this function.
    client.login = None;
    if client.try_call(1, &ChannelOpen::default()).is_err() {
        return;
    }
    let declared = match (shared, delayed) {
        (Some(declare), _) => client
            .try_call(
                1,
                &QueueDeclare {
                    nowait: false,
                    ..declare
                },
            )
            .map(drop),
        (None, Some(declare)) => client
            .try_call(
                1,
                &ExchangeDeclare {
                    nowait: false,
                    ..declare
                },
            )
            .map(drop),
        (None, None) => Ok(()),
    };
    // After close-ok, the helper connection no longer counts against any quota.
    if !declared.is_err_and(|closed| closed.hard) {
        client.close();
    }
}

/// Converts `method` to an `M`; `None` if it is another method.
fn read<C: Method, M: Method>(method: &C) -> Option<M> {
    if C::ID != M::ID {
        return None;
    }
    let mut out = Writer::default();
    method.put(&mut out);
    let bytes = out.finish();
    M::take(&mut Reader::new(&bytes))
}
