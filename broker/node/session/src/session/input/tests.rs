//! Runs [`read_frames`] and [`Session::connect`] with a protocol whose frames are single letters.

use std::sync::Arc;

use bytes::Buf as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use warren_directory::alarms::ActiveAlarms;
use warren_directory::statistics::ClientGauges;
use warren_machines::auth::{ClaimedIdentity, PlainCredentials, Principal, SaslMechanism};
use warren_machines::metadata::{AddUser, Bootstrap, Change, MetadataMachine, RequestId, View};
use warren_proto::NodeId;
use warren_proto::machine::{Machine as _, Meta};

use super::*;
use crate::session::describe::ProtocolDetails;
use crate::session::{
    ClientLogin, Completion, ConnectRequest, DriveSession, Endpoints, ProtocolMemory, ProtocolName,
    SharedRegistries,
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
    fn name(&self) -> &'static ProtocolName {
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
        if let Event::CloseWithError(_) = event {
            self.session
                .begin_close(crate::session::CloseMode::AfterOutput);
        }
        self.events.push(event);
    }

    fn run_deferred_work(&mut self) {}

    fn has_deferred_work(&self) -> bool {
        false
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }

    fn poll_interval_ms(&self) -> Option<u64> {
        None
    }

    fn memory_usage(&self) -> ProtocolMemory {
        ProtocolMemory::default()
    }

    fn listing_details(&self) -> ProtocolDetails {
        ProtocolDetails::default()
    }

    fn channel_gauges(&self, _: u16) -> ClientGauges {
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

    fn is_blocked_by_alarm(&self, input: &[u8]) -> bool {
        input[0] == b'p'
    }

    fn parse_frame(&mut self, input: &mut BytesMut) -> ParseOutcome<char> {
        match input[0] {
            b'L' => ParseOutcome::Incomplete {
                message_size: Some(u64::MAX),
            },
            letter => ParseOutcome::complete(letter.into()),
        }
    }

    fn execute_frame(&mut self, letter: char, input: &mut BytesMut) -> FrameOutcome {
        input.advance(1);
        self.performed.push(letter);
        if letter == 'r' {
            self.is_busy = true;
        }
        FrameOutcome::Done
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
    let request = RequestId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let meta = Meta {
        index: 1,
        term: 1,
        timestamp_ms: 1,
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
        &SharedRegistries::default(),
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
            identity: ClaimedIdentity::Password(SaslMechanism::Plain, credentials),
            device: None,
            incoming_heartbeat_ms: 3_000,
            outgoing_heartbeat_ms: 0,
        }),
        vhost: vhost.into(),
        channel_number: 7,
        clients_label: "test clients",
    };
    client.begin_turn(1);
    client.with_session(|session| session.connect(request));
    let user = Arc::new(Principal::internal_user("u".into()));
    client.with_session(|session| session.on_effect_completed(Completion::LogIn(Ok(user))));
    client
}

#[test]
fn connecting_is_answered_with_one_event() {
    let client = connect("v");
    assert!(matches!(client.events[..], [Event::Connected(Ok(channel))] if channel.number == 7));
    assert_eq!(client.session.io.incoming_heartbeat_ms, 3_000);

    let client = connect("missing");
    assert!(matches!(client.events[..], [Event::Connected(Err(_))]));
}

#[test]
fn frames_wait_for_a_busy_protocol_unless_they_may_overtake() {
    let mut client = connect("v");
    let mut input = BytesMut::from("rapa");
    client.process_input(&mut input, 4);
    assert_eq!(client.performed, "ra");
    assert!(!client.session.wants_input() && !client.has_unfinished_work());

    client.is_busy = false;
    client.with_session(|_| {});
    assert!(client.has_unfinished_work());
    client.process_input(&mut input, 0);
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
    client.with_session(|session| session.set_alarms(alarms));
    let mut input = BytesMut::from("apa");
    client.process_input(&mut input, 3);
    assert_eq!(client.performed, "a");
    assert!(client.session.has_pending_input() && !client.has_unfinished_work());

    client.with_session(|session| session.set_alarms(ActiveAlarms::default()));
    assert!(client.has_unfinished_work());
    client.process_input(&mut input, 0);
    assert_eq!(client.performed, "apa");
}

#[test]
fn a_message_that_is_too_large_closes_the_connection_before_it_has_arrived() {
    let mut client = connect("v");
    let mut input = BytesMut::from("L");
    client.process_input(&mut input, 1);
    assert!(matches!(
        client.events[1..],
        [Event::CloseWithError(_), Event::Ended]
    ));
    assert!(input.is_empty());
}
