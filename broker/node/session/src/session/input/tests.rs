//! Runs [`read_frames`] and [`Session::connect`] with a protocol whose frames are single letters.

use std::sync::Arc;

use bytes::Buf as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use warren_directory::alarms::ActiveAlarms;
use warren_directory::statistics::ClientGauges;
use warren_machines::auth::{Identity, Mechanism, PlainCredentials, Principal};
use warren_machines::metadata::{AddUser, Bootstrap, Change, MetadataMachine, Request, View};
use warren_proto::machine::{Machine as _, Meta};

use super::*;
use crate::session::describe::Details;
use crate::session::{
    Buffered, ClientLogin, Completion, ConnectRequest, Drive, Endpoints, Name, Neighbours,
};

/// `r` is a request that keeps the protocol busy, `a` an acknowledgement, `p` a publish, and `L`
/// the start of a message that is too large.
struct Letters {
    session: Session,
    is_busy: bool,
    performed: String,
    events: Vec<Event>,
}

impl Protocol for Letters {
    fn name(&self) -> &'static Name {
        unreachable!("nothing is listed")
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        read_frames(self, input);
    }

    fn on_event(&mut self, event: Event) {
        if let Event::Close(_) = event {
            self.session.end(crate::session::End::AfterOutput);
        }
        self.events.push(event);
    }

    fn finish_work(&mut self) {}

    fn has_work(&self) -> bool {
        false
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn poll_ms(&self) -> Option<u64> {
        None
    }

    fn buffered(&self) -> Buffered {
        Buffered::default()
    }

    fn details(&self) -> Details {
        Details::default()
    }

    fn gauges(&self, _: u16) -> ClientGauges {
        ClientGauges::default()
    }
}

impl FrameReader for Letters {
    type Frame = char;

    fn needs_metadata(_: &[u8]) -> bool {
        false
    }

    fn may_overtake(&self, input: &[u8]) -> bool {
        input[0] == b'a'
    }

    fn must_await_alarm(&self, input: &[u8]) -> bool {
        input[0] == b'p'
    }

    fn measure(&mut self, input: &mut BytesMut) -> Measured<char> {
        match input[0] {
            b'L' => Measured::Incomplete {
                message_size: Some(u64::MAX),
            },
            letter => Measured::complete(letter.into()),
        }
    }

    fn perform(&mut self, letter: char, input: &mut BytesMut) -> Performed {
        input.advance(1);
        self.performed.push(letter);
        if letter == 'r' {
            self.is_busy = true;
        }
        Performed::Done
    }
}

/// The metadata of a cluster with the user `u` and the virtual host `v`.
fn metadata() -> View {
    let bootstrap = Change::Bootstrap(Bootstrap {
        version: 1,
        cluster_id: "c".into(),
        token_key: "key".into(),
        defaults: Default::default(),
        vhost: "v".into(),
        permissions: None,
        user: AddUser {
            name: "u".into(),
            password: None,
            tags: Vec::new(),
        },
    });
    let request = Request {
        node: 1,
        incarnation: 1,
        id: 1,
    };
    let meta = Meta {
        index: 1,
        term: 1,
        time_ms: 1,
        version: 1,
    };
    let mut machine = MetadataMachine::new();
    machine.apply(&meta, &bootstrap.encode(request), &mut Vec::new());
    let view = View::new();
    view.publish(machine.catalog().clone());
    view
}

/// A client that has asked for this virtual host, and whose login has succeeded.
fn connect(vhost: &str) -> Letters {
    let local = ([127, 0, 0, 1], 0).into();
    let endpoints = Endpoints {
        peer: local,
        local,
        connected_at_ms: 0,
    };
    let session = Session::new(
        Arc::default(),
        &Neighbours::default(),
        Default::default(),
        endpoints,
        metadata(),
        StdRng::seed_from_u64(0),
        1,
    );
    let mut client = Letters {
        session,
        is_busy: false,
        performed: String::new(),
        events: Vec::new(),
    };

    let credentials = PlainCredentials {
        user: "u".into(),
        password: "p".into(),
    };
    let request = ConnectRequest {
        login: Some(ClientLogin {
            identity: Identity::Password(Mechanism::Plain, credentials),
            device: None,
            heartbeat_ms: 3_000,
            client_heartbeat_ms: 0,
        }),
        vhost: vhost.into(),
        channel_number: 7,
        client_kind: "test clients",
    };
    client.begin(1);
    client.act(|session| session.connect(request));
    let user = Arc::new(Principal::local("u".into()));
    client.act(|session| session.complete(Completion::LogIn(Ok(user))));
    client
}

#[test]
fn connecting_is_answered_with_one_event() {
    let client = connect("v");
    assert!(matches!(client.events[..], [Event::Connected(Ok(channel))] if channel.number == 7));
    assert_eq!(client.session.io.heartbeat_ms, 3_000);

    let client = connect("missing");
    assert!(matches!(client.events[..], [Event::Connected(Err(_))]));
}

#[test]
fn frames_wait_for_a_busy_protocol_unless_they_may_overtake() {
    let mut client = connect("v");
    let mut input = BytesMut::from("rapa");
    client.receive(&mut input, 4);
    assert_eq!(client.performed, "ra");
    assert!(!client.session.wants_input() && !client.has_unfinished_work());

    client.is_busy = false;
    client.act(|_| {});
    assert!(client.has_unfinished_work());
    client.receive(&mut input, 0);
    assert_eq!(client.performed, "rapa");
    assert_eq!(client.session.io.traffic.recv_cnt, 4);
}

#[test]
fn a_publish_waits_for_the_end_of_an_alarm() {
    let mut client = connect("v");
    let alarms = ActiveAlarms {
        memory: true,
        disk: false,
    };
    client.act(|session| session.set_alarms(alarms));
    let mut input = BytesMut::from("apa");
    client.receive(&mut input, 3);
    assert_eq!(client.performed, "a");
    assert!(client.session.has_input_left() && !client.has_unfinished_work());

    client.act(|session| session.set_alarms(ActiveAlarms::default()));
    assert!(client.has_unfinished_work());
    client.receive(&mut input, 0);
    assert_eq!(client.performed, "apa");
}

#[test]
fn a_message_that_is_too_large_closes_the_connection_before_it_has_arrived() {
    let mut client = connect("v");
    let mut input = BytesMut::from("L");
    client.receive(&mut input, 1);
    assert!(matches!(
        client.events[1..],
        [Event::Close(_), Event::Ended]
    ));
    assert!(input.is_empty());
}
