use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use warren_machines::client::ChannelId;
use warren_proto::NodeId;
use warren_proto::record::SessionId;

use super::{
    REPLY_OVERHEAD_BYTES, REPLY_TO_QUEUE, Registry, RegistryHandle, Reply, Token, UNREAD_BYTES_MAX,
    is_reply_name,
};

const TOKEN: Token = Token {
    session: SessionId {
        node: NodeId(3),
        incarnation: u64::MAX,
        id: 77,
    },
    channel: 2_047,
    secret: [9; 16],
};

const CHANNEL: ChannelId = ChannelId {
    number: 2_047,
    open_serial: 5,
};

fn reply(len: usize) -> Reply {
    Reply {
        token: TOKEN,
        vhost: "/".into(),
        payload: Bytes::from(vec![0; len]),
        in_transit: None,
    }
}

#[test]
fn a_token_survives_encoding_as_a_name() {
    let name = TOKEN.to_reply_name();
    assert!(name.len() <= 255 && is_reply_name(&name), "{name}");
    assert_eq!(Token::parse(&name), Some(TOKEN));
}

#[test]
fn other_names_are_not_decoded() {
    let name = TOKEN.to_reply_name();
    let cut = &name[..name.len() - 1];
    let longer = format!("{name}A");
    let padded = format!("{name}=");
    for other in [
        "",
        "q",
        REPLY_TO_QUEUE,
        "amq.rabbitmq.reply-to.",
        "amq.rabbitmq.reply-to.x",
        cut,
        &longer,
        &padded,
    ] {
        assert_eq!(Token::parse(other), None, "{other}");
    }
}

#[test]
fn dropping_a_registration_removes_it() {
    let registry = Arc::new(Registry::default());
    let handle = RegistryHandle::new(Arc::clone(&registry));
    let registration = handle.register(TOKEN, "/".into(), CHANNEL);
    assert!(registry.has_consumer(&TOKEN, "/"));
    assert!(
        !registry.has_consumer(&TOKEN, "other"),
        "a name is valid in its vhost only"
    );
    let guessed = Token {
        secret: [8; 16],
        ..TOKEN
    };
    assert!(!registry.has_consumer(&guessed, "/"));
    assert_eq!(
        registry
            .accept_reply(reply(1))
            .map(|accepted| accepted.channel),
        Some(CHANNEL)
    );
    let elsewhere = Reply {
        vhost: "other".into(),
        ..reply(1)
    };
    assert!(registry.accept_reply(elsewhere).is_none());
    drop(registration);
    assert!(!registry.has_consumer(&TOKEN, "/"));
    assert!(registry.accept_reply(reply(1)).is_none());
}

#[test]
fn unread_replies_are_bounded() {
    let registry = Arc::new(Registry::default());
    let handle = RegistryHandle::new(Arc::clone(&registry));
    let _registration = handle.register(TOKEN, "/".into(), CHANNEL);
    let len = UNREAD_BYTES_MAX / 4 - REPLY_OVERHEAD_BYTES;
    let mut guards: Vec<_> = (0..4)
        .map(|_| {
            registry
                .accept_reply(reply(len))
                .expect("it fits")
                .unread_guard
        })
        .collect();
    assert!(registry.accept_reply(reply(0)).is_none());
    assert_eq!(
        handle.unread_bytes.load(Ordering::Relaxed),
        UNREAD_BYTES_MAX,
        "a dropped reply does not count"
    );
    guards.truncate(2);
    assert!(registry.accept_reply(reply(2 * len)).is_some());
    guards.clear();
    assert_eq!(handle.unread_bytes.load(Ordering::Relaxed), 0);
    assert!(
        registry.accept_reply(reply(2 * UNREAD_BYTES_MAX)).is_some(),
        "a single reply is always accepted"
    );
}
