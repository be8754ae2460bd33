//! Tests of refusals, unauthenticated connections and admin calls.

use std::io::Write as _;

use warren_proto::transport as wire;

use super::*;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Checks two nodes of which at least one refuses the other: both report the reason, and nothing is
/// delivered.
fn check_refused(
    first: NodeIdentity,
    second: NodeIdentity,
    known: (Peer, Peer),
    at: (SocketAddr, SocketAddr),
    text: [&str; 2],
) {
    let first_node = known.1.node;
    let second_node = known.0.node;
    let (h1, r1) = start(first, at.0, vec![known.0], patient());
    let (h2, r2) = start(second, at.1, vec![known.1], patient());
    h1.transport()
        .send(second_node, envelope(1, 10))
        .expect("little");
    h2.transport()
        .send(first_node, envelope(1, 10))
        .expect("little");
    wait_refusal(&h1, text[0]);
    wait_refusal(&h2, text[1]);
    for (handle, recorder) in [(h1, r1), (h2, r2)] {
        assert_eq!(handle.transport().peer_states(), []);
        handle.shutdown();
        assert_eq!(*recorder.seen.lock().expect("no panic"), []);
    }
}

#[test]
fn a_wrong_secret_is_refused_at_both_ends() {
    let at1 = free();
    let at2 = free();
    check_refused(
        identity(NodeId(1), 1, "s"),
        identity(NodeId(2), 1, "other"),
        (peer(NodeId(2), at2), peer(NodeId(1), at1)),
        (at1, at2),
        [
            "node \"n1\" refuses a peer: \"n2\" has another",
            "node \"n2\" refuses a peer: \"n1\" has another",
        ],
    );
    let at1 = free();
    let at2 = free();
    check_refused(
        identity(NodeId(1), 1, "s"),
        identity(NodeId(2), 1, "other"),
        (peer(NodeId(2), at2), peer(NodeId(1), at1)),
        (at1, at2),
        [
            "node \"n1\" was refused by \"n2\"",
            "node \"n2\" was refused by \"n1\"",
        ],
    );
}

#[test]
fn a_foreign_cluster_is_refused() {
    let at1 = free();
    let at2 = free();
    let foreign = NodeIdentity {
        cluster: "warren".to_owned(),
        ..identity(NodeId(2), 1, "s")
    };
    check_refused(
        identity(NodeId(1), 1, "s"),
        foreign,
        (peer(NodeId(2), at2), peer(NodeId(1), at1)),
        (at1, at2),
        [
            "belongs to the cluster \"warren\", not \"burrow\"",
            "belongs to the cluster \"burrow\", not \"warren\"",
        ],
    );
}

#[test]
fn an_unknown_node_is_refused() {
    let at1 = free();
    let at2 = free();
    check_refused(
        identity(NodeId(1), 1, "s"),
        identity(NodeId(3), 1, "s"),
        (peer(NodeId(2), at2), peer(NodeId(1), at1)),
        (at1, at2),
        [
            "\"n3\" (id 3) is not part of the cluster: a new node has to join it",
            "was refused by \"n1\"",
        ],
    );
}

#[test]
fn another_node_with_this_nodes_id_is_refused() {
    let at1 = free();
    let at2 = free();
    let double = NodeIdentity {
        name: "n7".to_owned(),
        ..identity(NodeId(1), 1, "s")
    };
    let (h1, r1) = start(
        identity(NodeId(1), 1, "s"),
        at1,
        vec![peer(NodeId(2), at2)],
        patient(),
    );
    let (h2, r2) = start(
        double,
        at2,
        vec![Peer {
            node: NodeId(9),
            name: "n1".to_owned(),
            address: at1.to_string(),
        }],
        patient(),
    );
    wait_refusal(&h1, "\"n7\" has the id 1, which is that of \"n1\"");
    wait_refusal(&h2, "\"n7\" has the id 1, which is that of \"n1\"");
    assert_eq!(
        (
            r1.seen.lock().expect("no panic").len(),
            r2.seen.lock().expect("no panic").len()
        ),
        (0, 0)
    );
}

#[test]
fn configurations_that_cannot_work_are_refused() {
    let check = |identity: NodeIdentity, listen: SocketAddr, peers: Vec<Peer>, text: &str| {
        let inbox = Arc::new(RecorderInbox(Arc::default()));
        let error = GrpcTransport::start(
            identity,
            listen,
            peers,
            Options::default(),
            inbox,
            Arc::new(TestAdminHandler),
        );
        assert_eq!(
            error.err().map(|error| error.to_string()).as_deref(),
            Some(text)
        );
    };
    let at = free();
    let any = || SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    check(
        identity(NodeId(1), 1, ""),
        any(),
        Vec::new(),
        "the cluster secret is empty",
    );
    check(
        identity(NodeId::NONE, 1, "s"),
        any(),
        Vec::new(),
        "node \"n0\" has the id 0",
    );
    check(
        identity(NodeId(1), 1, "s"),
        any(),
        vec![peer(NodeId(1), at)],
        "nodes \"n1\" and \"n1\" share an id or a name",
    );
    let same_id = Peer {
        name: "n3".to_owned(),
        ..peer(NodeId(2), at)
    };
    check(
        identity(NodeId(1), 1, "s"),
        any(),
        vec![peer(NodeId(2), at), same_id],
        "nodes \"n2\" and \"n3\" share an id or a name",
    );
    for address in ["nowhere", ":5", "host:", "host:99999", "a b:5"] {
        let bad = Peer {
            address: address.to_owned(),
            ..peer(NodeId(2), at)
        };
        let text = format!("the address of node \"n2\" is not host:port: {address:?}");
        check(identity(NodeId(1), 1, "s"), any(), vec![bad], &text);
    }
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let at = taken.local_addr().expect("bound");
    let text =
        format!("cannot listen for other nodes on {at}: Address already in use (os error 98)");
    check(identity(NodeId(1), 1, "s"), at, Vec::new(), &text);
}

#[test]
fn the_secret_is_not_shown() {
    assert!(!format!("{:?}", identity(NodeId(1), 1, "hunter2")).contains("hunter2"));
    assert_eq!(format!("{:?}", Secret::new("hunter2")), "Secret");
}

#[test]
fn envelopes_without_a_handshake_are_not_delivered() {
    let (h1, r1) = start(
        identity(NodeId(1), 1, "s"),
        free(),
        vec![peer(NodeId(2), free())],
        patient(),
    );
    let address = h1.address().to_string();
    let status = runtime().block_on(async {
        let endpoint = grpc::build_endpoint(&address).expect("an address");
        let mut client = grpc::build_client(endpoint.connect().await.expect("connected"));
        let batch = wire::Envelopes {
            envelopes: vec![wire::Envelope {
                port: 1,
                to: 1,
                payload: Bytes::from_static(b"x"),
                ..wire::Envelope::default()
            }],
        };
        let request = wire::PeerLinkRequest {
            kind: Some(wire::peer_link_request::Kind::Envelopes(batch)),
        };
        let mut responses = client
            .peer_link(tokio_stream::iter([request]))
            .await
            .expect("opened")
            .into_inner();
        responses.message().await.expect_err("refused")
    });
    assert!(failure::RpcFailure::from(status).is_refusal());
    assert_eq!(*r1.seen.lock().expect("no panic"), []);
}

#[test]
fn a_stranger_is_cut_off_when_it_sends_much_or_waits_long() {
    let options = Options {
        handshake_timeout_ms: 300,
        ..patient()
    };
    let (h1, _) = start(identity(NodeId(1), 1, "s"), free(), Vec::new(), options);
    // A client that sends nothing.
    let mut idle = TcpStream::connect(h1.address()).expect("connected");
    idle.set_read_timeout(Some(DEADLINE)).expect("set");
    let start = Instant::now();
    let mut answer = Vec::new();
    let _reset_or_closed = idle.read_to_end(&mut answer);
    assert!(start.elapsed() < DEADLINE, "it was not cut off");
    // A client that never stops sending.
    let mut loud = TcpStream::connect(h1.address()).expect("connected");
    loud.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .expect("the preface");
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    let mut written = 0;
    while loud.write_all(&ping.repeat(100)).is_ok() {
        written += ping.len() * 100;
        assert!(written < 64 << 20, "it was not cut off");
    }
}

#[test]
fn a_stopped_nodes_process_tells_peers_and_answers_operators() {
    let at1 = free();
    let at2 = free();
    let at3 = free();
    let stopped = Options {
        is_node_stopped: true,
        ..patient()
    };
    // A stopped node's process listens at the address that n1 has for n2, so connections are not
    // refused. Only that process's answer in the handshake tells n1 that n2's incarnation has
    // ended.
    let (h3, _) = start(identity(NodeId(2), 1, "s"), at3, Vec::new(), stopped);
    let (_h1, r1) = start(
        identity(NodeId(1), 1, "s"),
        at1,
        vec![peer(NodeId(2), at3)],
        patient(),
    );
    let (_h2, _) = start(
        identity(NodeId(2), 1, "s"),
        at2,
        vec![peer(NodeId(1), at1)],
        patient(),
    );
    r1.wait_for(&up(NodeId(2), 1));
    r1.wait_for(&dead(NodeId(2), 1));
    let address = h3.address().to_string();
    let rows = runtime().block_on(async {
        let rows = admin_call(
            &address,
            "burrow",
            Secret::new("s"),
            None,
            "count".to_owned(),
        )
        .await?;
        rows.collect().await
    });
    assert_eq!(rows.expect("answered").len(), 1_000);
}

#[test]
fn an_operators_call_is_answered() {
    let (h1, _) = start(identity(NodeId(1), 1, "s"), free(), Vec::new(), patient());
    let address = h1.address().to_string();
    let call = |secret: &'static str, call: &str| {
        let call = call.to_owned();
        runtime().block_on(async {
            let rows = admin_call(
                &address,
                "burrow",
                Secret::new(secret.as_bytes()),
                None,
                call,
            )
            .await?;
            rows.collect().await
        })
    };
    let rows = call("s", "count").expect("answered");
    assert_eq!(
        rows,
        (0..1_000).map(|row| row.to_string()).collect::<Vec<_>>()
    );
    assert_eq!(
        call("s", "fail"),
        Err(AdminError::new(64u8, "no such verb"))
    );
    let gave_up = AdminError::new(70u8, "the node gave up on the call");
    assert_eq!(call("s", "drop"), Err(gave_up));
    let denied = AdminError::new(
        77u8,
        "node \"n1\" refuses a peer: \"warrenctl\" has another cluster secret",
    );
    assert_eq!(call("other", "count"), Err(denied));
    h1.shutdown();
    assert_eq!(call("s", "count").expect_err("nobody listens").status, 69);
}

#[test]
fn a_node_that_learns_its_cluster_ends_its_peer_link_to_another_cluster() {
    let view = |id: &str| crate::transport::MembershipView {
        cluster_id: id.to_owned(),
        ..Default::default()
    };
    let at1 = free();
    let at2 = free();
    let empty = identity(NodeId(1), 1, "s");
    let foreign = identity(NodeId(2), 1, "s");
    let membership = empty.membership.clone();
    foreign.membership.set(view("theirs"));
    let (h1, r1) = start(empty, at1, vec![peer(NodeId(2), at2)], patient());
    let (h2, r2) = start(foreign, at2, vec![peer(NodeId(1), at1)], patient());
    r1.wait_for(&Seen::Writable(NodeId(2)));
    r2.wait_for(&Seen::Writable(NodeId(1)));
    membership.set(view("ours"));
    h1.transport()
        .send(NodeId(2), envelope(1, 10))
        .expect("room");
    h2.transport()
        .send(NodeId(1), envelope(2, 10))
        .expect("room");
    for recorder in [r1, r2] {
        recorder.wait("the end of both streams", |seen| {
            seen.iter()
                .filter(|seen| matches!(seen, Seen::Reset(_)))
                .count()
                >= 2
        });
        assert_eq!(recorder.envelopes(), 0);
    }
}
