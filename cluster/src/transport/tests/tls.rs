//! Peer links over TLS: only nodes with a certificate from the cluster's CA are accepted.

use super::*;
use crate::tls::tests::Authority;
use crate::tls::{Credentials, Settings};

fn secured(files: Settings) -> Options {
    let credentials = Credentials::load_for_listener(files).expect("they fit");
    Options {
        tls: Some(credentials),
        ..patient()
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

#[test]
fn envelopes_pass_between_nodes_of_one_authority() {
    let authority = Authority::new("links");
    let [(h1, _, at1), (_h2, r2, _)] = pair(secured(authority.issue("n")));
    let sent: Vec<Envelope> = (0..20).map(|to| envelope(to, 100_000)).collect();
    for envelope in &sent {
        h1.transport()
            .send(NodeId(2), envelope.clone())
            .expect("room");
    }
    let seen = r2.wait("all envelopes", |seen| {
        seen.iter()
            .filter(|seen| matches!(seen, Seen::Envelope(..)))
            .count()
            == sent.len()
    });
    let arrived: Vec<Envelope> = seen
        .into_iter()
        .filter_map(|seen| match seen {
            Seen::Envelope(NodeId(1), envelope) => Some(envelope),
            _ => None,
        })
        .collect();
    assert_eq!(arrived, sent);

    // The operator's tool needs a certificate like a node.
    let address = at1.to_string();
    let call = |tls| {
        let secret = Secret::new(&b"s"[..]);
        runtime().block_on(async {
            admin_call(&address, "burrow", secret, tls, "count".into())
                .await?
                .collect()
                .await
        })
    };
    let tls = Credentials::load_for_listener(authority.issue("tool")).expect("they fit");
    assert_eq!(call(Some(tls)).expect("an answer").len(), 1_000);
    let stranger = Authority::new("links-stranger");
    let tls = Credentials::load_for_listener(stranger.issue("tool")).expect("they fit");
    assert_eq!(
        call(Some(tls))
            .expect_err("no authority that it knows")
            .status,
        69
    );
    assert_eq!(call(None).expect_err("no TLS at all").status, 69);
}

/// Checks that two nodes do not connect if at least one does not trust the other.
fn check_apart(first: Options, second: Options, text: &str) {
    let at1 = free();
    let at2 = free();
    let (h1, r1) = start(
        identity(NodeId(1), 1, "s"),
        at1,
        vec![peer(NodeId(2), at2)],
        first,
    );
    let (h2, r2) = start(
        identity(NodeId(2), 1, "s"),
        at2,
        vec![peer(NodeId(1), at1)],
        second,
    );
    wait_refusal(&h1, text);
    for (handle, recorder) in [(h1, r1), (h2, r2)] {
        assert_eq!(handle.transport().peer_states(), []);
        handle.shutdown();
        assert_eq!(*recorder.seen.lock().expect("no panic"), []);
    }
}

#[test]
fn certificates_of_another_authority_are_not_trusted() {
    let ours = Authority::new("ours");
    let theirs = Authority::new("theirs");
    check_apart(
        secured(ours.issue("n1")),
        secured(theirs.issue("n2")),
        "has no TLS connection to \"n2\": the certificate 'CN=n2' from 'CN=ca' is refused: ",
    );
}

#[test]
fn a_certificate_that_the_settings_forbid_is_not_trusted() {
    let authority = Authority::new("forbidden");
    let good = authority.issue("n");
    for strict in [
        Settings {
            ca_file: good.cert_file.clone(),
            allows_pinning: false,
            ..good.clone()
        },
        Settings {
            crl_check: warren_proto::tls::CrlCheck::Peer,
            ..good.clone()
        },
    ] {
        check_apart(
            secured(strict),
            secured(good.clone()),
            "is refused: unable to get",
        );
    }
}

#[test]
fn a_node_without_tls_is_not_talked_to() {
    let authority = Authority::new("plain");
    check_apart(
        secured(authority.issue("n1")),
        patient(),
        "has no TLS connection to \"n2\"",
    );
}

#[test]
fn certificates_are_rotated_by_restart_or_reload() {
    let authority = Authority::new("renewed");
    let files = authority.issue("n1");
    let options = secured(files);
    let credentials = options.tls.clone().expect("given");
    let at1 = free();
    let at2 = free();
    let (h1, r1) = start(
        identity(NodeId(1), 1, "s"),
        at1,
        vec![peer(NodeId(2), at2)],
        options,
    );
    let (h2, r2) = start(
        identity(NodeId(2), 1, "s"),
        at2,
        vec![peer(NodeId(1), at1)],
        secured(authority.issue("n2")),
    );
    r2.wait_for(&up(NodeId(1), 1));
    r1.wait_for(&Seen::Writable(NodeId(2)));
    authority.issue("n1");
    assert!(credentials.reload_if_changed().expect("they fit"));
    h1.transport()
        .send(NodeId(2), envelope(7, 10))
        .expect("room");
    r2.wait_for(&Seen::Envelope(NodeId(1), envelope(7, 10)));
    let resets = |recorder: &Recorder| {
        let seen = recorder.seen.lock().expect("no panic");
        seen.iter()
            .filter(|seen| matches!(seen, Seen::Reset(_)))
            .count()
    };
    assert_eq!(resets(&r1), 0, "the peer link goes on");

    h2.shutdown();
    let (_h2, r2) = start(
        identity(NodeId(2), 2, "s"),
        at2,
        vec![peer(NodeId(1), at1)],
        secured(authority.issue("n2")),
    );
    r2.wait_for(&up(NodeId(1), 1));
    r1.wait_for(&up(NodeId(2), 2));
}
