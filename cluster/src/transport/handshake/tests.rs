//! Handshakes without IO: which nodes are accepted, and what a man in the middle can do.

use super::*;
use crate::transport::{Membership, MembershipView};
use crate::version;
use crate::version::Versions;

fn identity(name: &str, node: NodeId, secret: &'static str) -> Identity {
    Identity {
        cluster: "burrow".to_owned(),
        name: name.to_owned(),
        node,
        incarnation: 7,
        data_dir_id: 5,
        address: format!("{name}:1"),
        membership: Membership::default(),
        versions: Versions::default(),
        secret: Secret::new(secret.as_bytes()),
        now_ms: || 1_000,
        clock_opinion: Default::default,
    }
}

/// Knows the peers n1 to n3, and has seen incarnation 9 of n3.
struct Three;

impl PeerRegistry for Three {
    fn name_of(&self, node: NodeId) -> Option<String> {
        ["n1", "n2", "n3"]
            .get(usize::try_from(node).ok()?.checked_sub(1)?)
            .map(|name| (*name).to_owned())
    }

    /// n4 was removed, with data directory ids up to 5.
    fn is_forgotten(&self, node: NodeId, data_dir_id: u64) -> bool {
        node == 4 && data_dir_id <= 5
    }

    fn admit(&self, node: NodeId, incarnation: u64) -> Result<(), Stale> {
        if node == 3 && incarnation < 9 {
            Err(Stale {
                claimed: incarnation,
                seen: 9,
            })
        } else {
            Ok(())
        }
    }
}

fn both(caller: &Identity, callee: &Identity) -> Result<(Authenticated, Authenticated), Refusal> {
    let from = Caller::for_node(caller, Purpose::PeerLink, &callee.name, callee.node);
    let (at, answer) = Callee::new(callee, Purpose::PeerLink, from.hello(), &Three)?;
    let (from, proof) = from.answer_hello(answer)?;
    let decision = at.verify_proof(&proof)?;
    let called = from.verify_proof(&decision.proof)?;
    match decision.deferred_refusal {
        Some(refusal) => Err(refusal),
        None => Ok((decision.caller, called)),
    }
}

/// Returns a copy of the encoded `hello` with `change` applied.
fn changed(hello: &Bytes, change: impl FnOnce(&mut Hello)) -> Bytes {
    let mut hello = Hello::decode(hello.clone()).expect("a hello");
    change(&mut hello);
    hello.encode_to_vec().into()
}

#[test]
fn both_ends_learn_the_others_identity() {
    let (caller, callee) =
        both(&identity("n1", 1, "s"), &identity("n2", 2, "s")).expect("same secret");
    assert_eq!(
        (caller.name.as_str(), caller.node, caller.incarnation),
        ("n1", 1, 7)
    );
    assert_eq!(
        (callee.name.as_str(), callee.node, callee.incarnation),
        ("n2", 2, 7)
    );
}

#[test]
fn refusals_name_the_other_end() {
    let n2 = identity("n2", 2, "s");
    let check = |caller: Identity, text: &str| {
        let refusal = both(&caller, &n2).expect_err(text);
        assert_eq!(refusal.to_string(), text);
    };
    check(
        identity("n1", 1, "other"),
        "\"n1\" has another cluster secret",
    );
    check(
        identity("n9", 9, "s"),
        "\"n9\" (id 9) is not part of the cluster: a new node has to join it",
    );
    check(
        identity("n9", 1, "s"),
        "\"n9\" has the id 1, which is that of \"n1\"",
    );
    check(
        identity("n1", 2, "s"),
        "\"n1\" has the id 2, which is that of \"n2\"",
    );
    check(
        identity("n1", 0, "s"),
        "\"n1\" (id 0) is not part of the cluster: a new node has to join it",
    );
    check(
        identity("n3", 3, "s"),
        "\"n3\": incarnation 7 of that node has ended: incarnation 9 was seen",
    );
    let foreign = Identity {
        cluster: "warren".to_owned(),
        ..identity("n1", 1, "s")
    };
    check(
        foreign,
        "\"n1\" belongs to the cluster \"warren\", not \"burrow\"",
    );
}

#[test]
fn a_caller_that_cannot_prove_itself_is_refused() {
    let n1 = identity("n1", 1, "other");
    let n2 = identity("n2", 2, "s");
    let from = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2);
    let ours = from.ours.clone();
    let (at, answer) =
        Callee::new(&n2, Purpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let theirs = EncodedHello::decode(answer, "n2").expect("a hello");
    let more = EncodedHello::new(Hello {
        lists_you: Some(true),
        ..ours.hello.clone()
    });
    for proof in [
        prove(&n1.secret, Role::Caller, Purpose::PeerLink, &ours, &theirs),
        // The callee's proof instead of the caller's.
        prove(&n2.secret, Role::Callee, Purpose::PeerLink, &ours, &theirs),
        // A proof for a stream with another purpose.
        prove(&n2.secret, Role::Caller, Purpose::Snapshot, &ours, &theirs),
        // A proof that covers another hello.
        prove(&n2.secret, Role::Caller, Purpose::PeerLink, &more, &theirs),
        Bytes::new(),
        prove(&n2.secret, Role::Caller, Purpose::PeerLink, &ours, &theirs).slice(..31),
    ] {
        let again = Callee {
            secret: at.secret.clone(),
            ours: at.ours.clone(),
            theirs: at.theirs.clone(),
            deferred_refusal: at.deferred_refusal.clone(),
            ..at
        };
        assert_eq!(
            again.verify_proof(&proof),
            Err(Refusal::WrongSecret("n1".to_owned()))
        );
    }
    assert!(
        at.verify_proof(&prove(
            &n2.secret,
            Role::Caller,
            Purpose::PeerLink,
            &ours,
            &theirs
        ))
        .is_ok()
    );
}

#[test]
fn a_forgotten_node_is_told_only_after_it_has_authenticated() {
    let n2 = identity("n2", 2, "s");
    let old = identity("n4", 4, "s");
    assert_eq!(both(&old, &n2), Err(Refusal::Forgotten("n4".to_owned())));
    let stranger = identity("n4", 4, "guess");
    assert_eq!(
        both(&stranger, &n2),
        Err(Refusal::WrongSecret("n4".to_owned()))
    );
    // With a new data directory, n4 counts as a new, unknown node.
    let new = Identity {
        data_dir_id: 6,
        ..identity("n4", 4, "s")
    };
    assert_eq!(
        both(&new, &n2),
        Err(Refusal::UnknownNode("n4".to_owned(), 4))
    );
}

#[test]
fn a_node_without_the_agreed_version_is_refused() {
    let versions = Versions::new(version::NEXT);
    let n2 = Identity {
        versions: versions.clone(),
        ..identity("n2", 2, "s")
    };
    let old = Identity {
        versions: Versions::new(version::FIRST),
        ..identity("n1", 1, "s")
    };
    assert!(both(&old, &n2).is_ok() && both(&n2, &old).is_ok());
    versions.agree(version::NEXT);
    let first = version::FIRST.into();
    let next = version::NEXT.into();
    assert_eq!(
        both(&old, &n2),
        Err(Refusal::TooOld {
            name: "n1".to_owned(),
            their_max: first,
            our_min: next
        })
    );
    assert_eq!(
        both(&n2, &old),
        Err(Refusal::TooNew {
            name: "n2".to_owned(),
            their_min: next,
            our_max: first
        })
    );
    // The older release's tool goes on working.
    let from = Caller::for_tool("burrow", n2.secret.clone());
    let (at, answer) =
        Callee::new(&n2, Purpose::Admin, from.hello(), &Three).expect("a good hello");
    let (_, proof) = from.answer_hello(answer).expect("a good hello");
    assert!(
        at.verify_proof(&proof)
            .is_ok_and(|decision| decision.deferred_refusal.is_none())
    );
}

#[test]
fn a_callee_in_the_middle_is_refused() {
    let n1 = identity("n1", 1, "s");
    let n2 = identity("n2", 2, "s");
    let n3 = identity("n3", 3, "s");
    let secret = || Err(Refusal::WrongSecret("n2".to_owned()));
    // The attacker answers by itself, and has to guess the secret.
    let mallory = identity("n2", 2, "guess");
    let from = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2);
    let (at, answer) =
        Callee::new(&mallory, Purpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let (from, proof) = from.answer_hello(answer).expect("a good hello");
    assert_eq!(
        at.verify_proof(&proof),
        Err(Refusal::WrongSecret("n1".to_owned()))
    );
    // The attacker reflects the caller's proof.
    assert_eq!(from.verify_proof(&proof), secret());
    // The attacker relays the caller's hello to another node, and that node's hello back to the
    // caller.
    let from = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2);
    let (_, answer) =
        Callee::new(&n3, Purpose::PeerLink, from.hello(), &Three).expect("a good hello");
    assert_eq!(
        from.answer_hello(answer).map(drop),
        Err(Refusal::WrongNode {
            expected_name: "n2".to_owned(),
            name: "n3".to_owned(),
            node: 3
        })
    );
    // The attacker relays the hellos and changes the callee's name on the way: the callee does not
    // accept the proof.
    let from = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2);
    let (at, answer) =
        Callee::new(&n3, Purpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let answer = changed(&answer, |hello| {
        "n2".clone_into(&mut hello.name);
        hello.node = 2;
    });
    let (_, proof) = from.answer_hello(answer).expect("it looks like n2");
    assert_eq!(
        at.verify_proof(&proof),
        Err(Refusal::WrongSecret("n1".to_owned()))
    );
    // The attacker tampers with the real n2's hello, for example with its view of the cluster.
    let from = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2);
    let (at, answer) =
        Callee::new(&n2, Purpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let answer = changed(&answer, |hello| hello.lists_you = Some(false));
    let (_, proof) = from.answer_hello(answer).expect("a good hello");
    assert_eq!(
        at.verify_proof(&proof),
        Err(Refusal::WrongSecret("n1".to_owned()))
    );
    // The attacker replays what the real n2 has said in an earlier handshake.
    let earlier = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2);
    let (at, answer) =
        Callee::new(&n2, Purpose::PeerLink, earlier.hello(), &Three).expect("a good hello");
    let (_, proof) = earlier.answer_hello(answer.clone()).expect("a good hello");
    let decision = at.verify_proof(&proof).expect("the same secret");
    let (from, _) = Caller::for_node(&n1, Purpose::PeerLink, "n2", 2)
        .answer_hello(answer)
        .expect("a good hello");
    assert_eq!(from.verify_proof(&decision.proof), secret());
}

#[test]
fn a_tool_may_make_admin_calls_but_open_no_other_stream() {
    let n2 = identity("n2", 2, "s");
    let tool = Caller::for_tool("burrow", Secret::new(&b"s"[..]));
    let (at, answer) = Callee::new(&n2, Purpose::Admin, tool.hello(), &Three).expect("a tool");
    let (tool, proof) = tool.answer_hello(answer).expect("the cluster's node");
    let decision = at.verify_proof(&proof).expect("proven");
    assert_eq!(decision.caller.name, TOOL_NAME);
    assert_eq!(
        tool.verify_proof(&decision.proof).expect("proven").name,
        "n2"
    );
    for purpose in [Purpose::PeerLink, Purpose::Snapshot] {
        let hello = Caller::for_tool("burrow", Secret::new(&b"s"[..])).hello();
        let refusal = Callee::new(&n2, purpose, hello, &Three).expect_err("not for tools");
        assert_eq!(refusal, Refusal::UnknownNode(TOOL_NAME.to_owned(), 0));
    }
}

#[test]
fn malformed_hellos_are_refused() {
    let n2 = identity("n2", 2, "s");
    let good = Caller::for_node(&identity("n1", 1, "s"), Purpose::PeerLink, "n2", 2).hello();
    let check = |hello: Bytes, text: &str| {
        let refusal = Callee::new(&n2, Purpose::PeerLink, hello, &Three).expect_err(text);
        assert_eq!(refusal.to_string(), text);
    };
    check(
        changed(&good, |hello| {
            hello.version_min = 7;
            hello.version_max = 8;
        }),
        &format!(
            "\"n1\" is of a newer release: it needs formats of version 7, and this one supports up \
             to version {LATEST}"
        ),
    );
    check(
        changed(&good, |hello| {
            hello.challenge = Bytes::from_static(b"short");
        }),
        "\"n1\" broke the handshake: a challenge of the wrong length",
    );
    check(
        changed(&good, |hello| hello.name = "x".repeat(300)),
        &format!(
            "\"{}\" broke the handshake: a name is too long",
            "x".repeat(32)
        ),
    );
    check(
        Bytes::from_static(b"\xff"),
        "\"the caller\" broke the handshake: its hello does not decode",
    );
}

/// Gives `node` an up-to-date view of a cluster with these members.
fn of(cluster_id: &str, recovery_epoch: u64, nodes: &[NodeId], node: Identity) -> Identity {
    let membership = Membership::default();
    membership.set(MembershipView {
        cluster_id: cluster_id.to_owned(),
        first_peers: Vec::new(),
        recovery_epoch,
        nodes: nodes.iter().copied().collect(),
        is_up_to_date: true,
    });
    Identity { membership, ..node }
}

#[test]
fn an_authenticated_non_member_exchanges_membership_views() {
    // n1 has lost its disk, and does not know the caller.
    let empty = identity("n1", 1, "s");
    let member = of("id", 7, &[1, 9], identity("n9", 9, "s"));
    let from = Caller::for_node(&member, Purpose::PeerLink, "n1", 1);
    let (at, answer) =
        Callee::new(&empty, Purpose::PeerLink, from.hello(), &Three).expect("it may prove itself");
    let (_, proof) = from.answer_hello(answer).expect("a good hello");
    let HandshakeDecision {
        caller: proven,
        deferred_refusal: refused,
        ..
    } = at.verify_proof(&proof).expect("same secret");
    assert_eq!(refused, Some(Refusal::UnknownNode("n9".to_owned(), 9)));
    let said = Introduction {
        node: 9,
        name: "n9".to_owned(),
        address: "n9:1".to_owned(),
        data_dir_id: member.data_dir_id,
        cluster_id: "id".to_owned(),
        recovery_epoch: Some(7),
        lists_us: Some(true),
        time_ms: 1_000,
        clock_opinion: Default::default(),
        our_incarnation: 0,
    };
    assert_eq!(proven.introduction, said);
    // n1 calls a node that does not list it as a member.
    let other = of("id", 0, &[2, 3], identity("n2", 2, "s"));
    let from = Caller::for_node(&empty, Purpose::PeerLink, "n2", 2);
    let (at, answer) =
        Callee::new(&other, Purpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let (from, proof) = from.answer_hello(answer).expect("a good hello");
    let decision = at.verify_proof(&proof).expect("same secret");
    let proven = from.verify_proof(&decision.proof).expect("same secret");
    assert_eq!(
        (
            proven.introduction.lists_us,
            proven.introduction.recovery_epoch
        ),
        (Some(false), Some(0))
    );
    // A node that knows of no cluster omits these fields.
    let (caller, _) = both(&empty, &other).expect("it is known by name");
    assert_eq!(
        (
            caller.introduction.lists_us,
            caller.introduction.recovery_epoch
        ),
        (None, None)
    );
    assert_eq!(check_relation(&other, &caller), Ok(()));
}

#[test]
fn another_cluster_id_or_recovery_epoch_is_refused() {
    let n2 = of("id", 5, &[1, 2], identity("n2", 2, "s"));
    for (n1, side) in [
        (
            of("id", 0, &[], identity("n1", 1, "s")),
            Err(Refusal::OlderEpoch("n1".to_owned())),
        ),
        (
            of("id", 6, &[], identity("n1", 1, "s")),
            Err(Refusal::NewerEpoch("n1".to_owned())),
        ),
        (
            of("no", 5, &[], identity("n1", 1, "s")),
            Err(Refusal::ForeignData("n1".to_owned())),
        ),
        (of("id", 5, &[], identity("n1", 1, "s")), Ok(())),
    ] {
        let (caller, _) = both(&n1, &n2).expect("same secret");
        assert_eq!(check_relation(&n2, &caller), side);
    }
}
