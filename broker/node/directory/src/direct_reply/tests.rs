use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use warren_machines::client::ChannelId;
use warren_proto::record::SessionId;

use super::{OVERHEAD, QUEUE, Registry, RegistryHandle, Reply, Token, UNREAD_MAX, is_reply_name};

const TOKEN: Token = Token {
    session: SessionId {
        node: 3,
        incarnation: u64::MAX,
        id: 77,
    },
    channel: 2_047,
    secret: [9; 16],
};

const CHANNEL: ChannelId = ChannelId {
    number: 2_047,
    opening: 5,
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
    let name = TOKEN.name();
    assert!(name.len() <= 255 && is_reply_name(&name), "{name}");
    assert_eq!(Token::parse(&name), Some(TOKEN));
}

#[test]
fn other_names_are_not_decoded() {
    let name = TOKEN.name();
    let cut = &name[..name.len() - 1];
    let longer = format!("{name}A");
    let padded = format!("{name}=");
    for other in [
        "",
        "q",
        QUEUE,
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
    assert!(registry.contains(&TOKEN, "/"));
    assert!(
        !registry.contains(&TOKEN, "other"),
        "a name is valid in its vhost only"
    );
    let guessed = Token {
        secret: [8; 16],
        ..TOKEN
    };
    assert!(!registry.contains(&guessed, "/"));
    assert_eq!(
        registry.accept(reply(1)).map(|accepted| accepted.channel),
        Some(CHANNEL)
    );
    let elsewhere = Reply {
        vhost: "other".into(),
        ..reply(1)
    };
    assert!(registry.accept(elsewhere).is_none());
    drop(registration);
    assert!(!registry.contains(&TOKEN, "/"));
    assert!(registry.accept(reply(1)).is_none());
}

#[test]
fn unread_replies_are_bounded() {
    let registry = Arc::new(Registry::default());
    let handle = RegistryHandle::new(Arc::clone(&registry));
    let _registration = handle.register(TOKEN, "/".into(), CHANNEL);
    let len = UNREAD_MAX / 4 - OVERHEAD;
    let mut guards: Vec<_> = (0..4)
        .map(|_| registry.accept(reply(len)).expect("it fits").guard)
        .collect();
    assert!(registry.accept(reply(0)).is_none());
    assert_eq!(
        handle.unread.load(Ordering::Relaxed),
        UNREAD_MAX,
        "a dropped reply does not count"
    );
    guards.truncate(2);
    assert!(registry.accept(reply(2 * len)).is_some());
    guards.clear();
    assert_eq!(handle.unread.load(Ordering::Relaxed), 0);
    assert!(
        registry.accept(reply(2 * UNREAD_MAX)).is_some(),
        "a single reply is always accepted"
    );
}
