//! Handshakes without IO: which nodes are accepted, and what a man in the middle can do.

use super::*;
use crate::transport::{MembershipView, SharedMembershipView};
use crate::version;
use crate::version::FormatVersions;

fn identity(name: &str, node: NodeId, secret: &'static str) -> NodeIdentity {
    NodeIdentity {
        cluster: "burrow".to_owned(),
        name: name.to_owned(),
        node,
        incarnation: 7,
        data_dir_id: 5,
        address: format!("{name}:1"),
        membership: SharedMembershipView::default(),
        versions: FormatVersions::default(),
        secret: Secret::new(secret.as_bytes()),
        now_ms: || 1_000,
        read_clock_offset: Default::default,
    }
}

/// Knows the peers n1 to n3, and has seen incarnation 9 of n3.
struct Three;

impl PeerRegistry for Three {
    fn name_of(&self, node: NodeId) -> Option<String> {
        ["n1", "n2", "n3"]
            .get(usize::try_from(node.get()).ok()?.checked_sub(1)?)
            .map(|name| (*name).to_owned())
    }

    /// n4 was removed, with data directory ids up to 5.
    fn is_removed_from_cluster(&self, node: NodeId, data_dir_id: u64) -> bool {
        node == NodeId(4) && data_dir_id <= 5
    }

    fn check_incarnation_current(
        &self,
        node: NodeId,
        incarnation: u64,
    ) -> Result<(), StaleIncarnation> {
        if node == NodeId(3) && incarnation < 9 {
            Err(StaleIncarnation {
                claimed: incarnation,
                seen: 9,
            })
        } else {
            Ok(())
        }
    }
}

fn both(
    caller: &NodeIdentity,
    callee: &NodeIdentity,
) -> Result<(AuthenticatedPeer, AuthenticatedPeer), Refusal> {
    let from = Caller::for_node(caller, StreamPurpose::PeerLink, &callee.name, callee.node);
    let (at, answer) = Callee::new(callee, StreamPurpose::PeerLink, from.hello(), &Three)?;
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
    let (caller, callee) = both(
        &identity("n1", NodeId(1), "s"),
        &identity("n2", NodeId(2), "s"),
    )
    .expect("same secret");
    assert_eq!(
        (caller.name.as_str(), caller.node, caller.incarnation),
        ("n1", NodeId(1), 7)
    );
    assert_eq!(
        (callee.name.as_str(), callee.node, callee.incarnation),
        ("n2", NodeId(2), 7)
    );
}

#[test]
fn refusals_name_the_other_end() {
    let n2 = identity("n2", NodeId(2), "s");
    let check = |caller: NodeIdentity, text: &str| {
        let refusal = both(&caller, &n2).expect_err(text);
        assert_eq!(refusal.to_string(), text);
    };
    check(
        identity("n1", NodeId(1), "other"),
        "\"n1\" has another cluster secret",
    );
    check(
        identity("n9", NodeId(9), "s"),
        "\"n9\" (id 9) is not part of the cluster: a new node has to join it",
    );
    check(
        identity("n9", NodeId(1), "s"),
        "\"n9\" has the id 1, which is that of \"n1\"",
    );
    check(
        identity("n1", NodeId(2), "s"),
        "\"n1\" has the id 2, which is that of \"n2\"",
    );
    check(
        identity("n1", NodeId::NONE, "s"),
        "\"n1\" (id 0) is not part of the cluster: a new node has to join it",
    );
    check(
        identity("n3", NodeId(3), "s"),
        "\"n3\": incarnation 7 of that node has ended: incarnation 9 was seen",
    );
    let foreign = NodeIdentity {
        cluster: "warren".to_owned(),
        ..identity("n1", NodeId(1), "s")
    };
    check(
        foreign,
        "\"n1\" belongs to the cluster \"warren\", not \"burrow\"",
    );
}

#[test]
fn a_caller_that_cannot_prove_itself_is_refused() {
    let n1 = identity("n1", NodeId(1), "other");
    let n2 = identity("n2", NodeId(2), "s");
    let from = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2));
    let ours = from.our_hello.clone();
    let (at, answer) =
        Callee::new(&n2, StreamPurpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let theirs = EncodedHello::decode(answer, "n2").expect("a hello");
    let more = EncodedHello::new(Hello {
        lists_you: Some(true),
        ..ours.hello.clone()
    });
    for proof in [
        compute_proof(
            &n1.secret,
            Role::Caller,
            StreamPurpose::PeerLink,
            &ours,
            &theirs,
        ),
        // The callee's proof instead of the caller's.
        compute_proof(
            &n2.secret,
            Role::Callee,
            StreamPurpose::PeerLink,
            &ours,
            &theirs,
        ),
        // A proof for a stream with another purpose.
        compute_proof(
            &n2.secret,
            Role::Caller,
            StreamPurpose::Snapshot,
            &ours,
            &theirs,
        ),
        // A proof that covers another hello.
        compute_proof(
            &n2.secret,
            Role::Caller,
            StreamPurpose::PeerLink,
            &more,
            &theirs,
        ),
        Bytes::new(),
        compute_proof(
            &n2.secret,
            Role::Caller,
            StreamPurpose::PeerLink,
            &ours,
            &theirs,
        )
        .slice(..31),
    ] {
        let again = Callee {
            secret: at.secret.clone(),
            our_hello: at.our_hello.clone(),
            their_hello: at.their_hello.clone(),
            deferred_refusal: at.deferred_refusal.clone(),
            ..at
        };
        assert_eq!(
            again.verify_proof(&proof),
            Err(Refusal::WrongSecret("n1".to_owned()))
        );
    }
    assert!(
        at.verify_proof(&compute_proof(
            &n2.secret,
            Role::Caller,
            StreamPurpose::PeerLink,
            &ours,
            &theirs
        ))
        .is_ok()
    );
}

#[test]
fn a_forgotten_node_is_told_only_after_it_has_authenticated() {
    let n2 = identity("n2", NodeId(2), "s");
    let old = identity("n4", NodeId(4), "s");
    assert_eq!(
        both(&old, &n2),
        Err(Refusal::RemovedFromCluster("n4".to_owned()))
    );
    let stranger = identity("n4", NodeId(4), "guess");
    assert_eq!(
        both(&stranger, &n2),
        Err(Refusal::WrongSecret("n4".to_owned()))
    );
    // With a new data directory, n4 counts as a new, unknown node.
    let new = NodeIdentity {
        data_dir_id: 6,
        ..identity("n4", NodeId(4), "s")
    };
    assert_eq!(
        both(&new, &n2),
        Err(Refusal::UnknownNode("n4".to_owned(), NodeId(4)))
    );
}

#[test]
fn a_node_without_the_agreed_version_is_refused() {
    let versions = FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS);
    let n2 = NodeIdentity {
        versions: versions.clone(),
        ..identity("n2", NodeId(2), "s")
    };
    let old = NodeIdentity {
        versions: FormatVersions::new(version::OLDEST_SUPPORTED),
        ..identity("n1", NodeId(1), "s")
    };
    assert!(both(&old, &n2).is_ok() && both(&n2, &old).is_ok());
    versions.raise_cluster_version(version::NEXT_FOR_UPGRADE_TESTS);
    let first = version::OLDEST_SUPPORTED.into();
    let next = version::NEXT_FOR_UPGRADE_TESTS.into();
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
    let from = Caller::for_admin_tool("burrow", n2.secret.clone());
    let (at, answer) =
        Callee::new(&n2, StreamPurpose::Admin, from.hello(), &Three).expect("a good hello");
    let (_, proof) = from.answer_hello(answer).expect("a good hello");
    assert!(
        at.verify_proof(&proof)
            .is_ok_and(|decision| decision.deferred_refusal.is_none())
    );
}

#[test]
fn a_callee_in_the_middle_is_refused() {
    let n1 = identity("n1", NodeId(1), "s");
    let n2 = identity("n2", NodeId(2), "s");
    let n3 = identity("n3", NodeId(3), "s");
    let secret = || Err(Refusal::WrongSecret("n2".to_owned()));
    // The attacker answers by itself, and has to guess the secret.
    let mallory = identity("n2", NodeId(2), "guess");
    let from = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2));
    let (at, answer) =
        Callee::new(&mallory, StreamPurpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let (from, proof) = from.answer_hello(answer).expect("a good hello");
    assert_eq!(
        at.verify_proof(&proof),
        Err(Refusal::WrongSecret("n1".to_owned()))
    );
    // The attacker reflects the caller's proof.
    assert_eq!(from.verify_proof(&proof), secret());
    // The attacker relays the caller's hello to another node, and that node's hello back to the
    // caller.
    let from = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2));
    let (_, answer) =
        Callee::new(&n3, StreamPurpose::PeerLink, from.hello(), &Three).expect("a good hello");
    assert_eq!(
        from.answer_hello(answer).map(drop),
        Err(Refusal::WrongNode {
            expected_name: "n2".to_owned(),
            name: "n3".to_owned(),
            node: NodeId(3)
        })
    );
    // The attacker relays the hellos and changes the callee's name on the way: the callee does not
    // accept the proof.
    let from = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2));
    let (at, answer) =
        Callee::new(&n3, StreamPurpose::PeerLink, from.hello(), &Three).expect("a good hello");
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
    let from = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2));
    let (at, answer) =
        Callee::new(&n2, StreamPurpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let answer = changed(&answer, |hello| hello.lists_you = Some(false));
    let (_, proof) = from.answer_hello(answer).expect("a good hello");
    assert_eq!(
        at.verify_proof(&proof),
        Err(Refusal::WrongSecret("n1".to_owned()))
    );
    // The attacker replays what the real n2 has said in an earlier handshake.
    let earlier = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2));
    let (at, answer) =
        Callee::new(&n2, StreamPurpose::PeerLink, earlier.hello(), &Three).expect("a good hello");
    let (_, proof) = earlier.answer_hello(answer.clone()).expect("a good hello");
    let decision = at.verify_proof(&proof).expect("the same secret");
    let (from, _) = Caller::for_node(&n1, StreamPurpose::PeerLink, "n2", NodeId(2))
        .answer_hello(answer)
        .expect("a good hello");
    assert_eq!(from.verify_proof(&decision.proof), secret());
}

#[test]
fn a_tool_may_make_admin_calls_but_open_no_other_stream() {
    let n2 = identity("n2", NodeId(2), "s");
    let tool = Caller::for_admin_tool("burrow", Secret::new(&b"s"[..]));
    let (at, answer) =
        Callee::new(&n2, StreamPurpose::Admin, tool.hello(), &Three).expect("a tool");
    let (tool, proof) = tool.answer_hello(answer).expect("the cluster's node");
    let decision = at.verify_proof(&proof).expect("proven");
    assert_eq!(decision.caller.name, ADMIN_TOOL_NAME);
    assert_eq!(
        tool.verify_proof(&decision.proof).expect("proven").name,
        "n2"
    );
    for purpose in [StreamPurpose::PeerLink, StreamPurpose::Snapshot] {
        let hello = Caller::for_admin_tool("burrow", Secret::new(&b"s"[..])).hello();
        let refusal = Callee::new(&n2, purpose, hello, &Three).expect_err("not for tools");
        assert_eq!(
            refusal,
            Refusal::UnknownNode(ADMIN_TOOL_NAME.to_owned(), NodeId::NONE)
        );
    }
}

#[test]
fn malformed_hellos_are_refused() {
    let n2 = identity("n2", NodeId(2), "s");
    let good = Caller::for_node(
        &identity("n1", NodeId(1), "s"),
        StreamPurpose::PeerLink,
        "n2",
        NodeId(2),
    )
    .hello();
    let check = |hello: Bytes, text: &str| {
        let refusal = Callee::new(&n2, StreamPurpose::PeerLink, hello, &Three).expect_err(text);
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
fn of(cluster_id: &str, recovery_epoch: u64, nodes: &[NodeId], node: NodeIdentity) -> NodeIdentity {
    let membership = SharedMembershipView::default();
    membership.set(MembershipView {
        cluster_id: cluster_id.to_owned(),
        peers_met_before_cluster_id: Vec::new(),
        recovery_epoch,
        nodes: nodes.iter().copied().collect(),
        is_up_to_date: true,
    });
    NodeIdentity { membership, ..node }
}

#[test]
fn an_authenticated_non_member_exchanges_membership_views() {
    // n1 has lost its disk, and does not know the caller.
    let empty = identity("n1", NodeId(1), "s");
    let member = of(
        "id",
        7,
        &[NodeId(1), NodeId(9)],
        identity("n9", NodeId(9), "s"),
    );
    let from = Caller::for_node(&member, StreamPurpose::PeerLink, "n1", NodeId(1));
    let (at, answer) = Callee::new(&empty, StreamPurpose::PeerLink, from.hello(), &Three)
        .expect("it may prove itself");
    let (_, proof) = from.answer_hello(answer).expect("a good hello");
    let HandshakeDecision {
        caller: proven,
        deferred_refusal: refused,
        ..
    } = at.verify_proof(&proof).expect("same secret");
    assert_eq!(
        refused,
        Some(Refusal::UnknownNode("n9".to_owned(), NodeId(9)))
    );
    let said = PeerIntroduction {
        node: NodeId(9),
        name: "n9".to_owned(),
        address: "n9:1".to_owned(),
        data_dir_id: member.data_dir_id,
        cluster_id: "id".to_owned(),
        recovery_epoch: Some(7),
        our_listing: Listing::Member,
        sent_at_ms: 1_000,
        clock_offset_report: Default::default(),
        our_last_seen_incarnation: 0,
    };
    assert_eq!(proven.introduction, said);
    // n1 calls a node that does not list it as a member.
    let other = of(
        "id",
        0,
        &[NodeId(2), NodeId(3)],
        identity("n2", NodeId(2), "s"),
    );
    let from = Caller::for_node(&empty, StreamPurpose::PeerLink, "n2", NodeId(2));
    let (at, answer) =
        Callee::new(&other, StreamPurpose::PeerLink, from.hello(), &Three).expect("a good hello");
    let (from, proof) = from.answer_hello(answer).expect("a good hello");
    let decision = at.verify_proof(&proof).expect("same secret");
    let proven = from.verify_proof(&decision.proof).expect("same secret");
    assert_eq!(
        (
            proven.introduction.our_listing,
            proven.introduction.recovery_epoch
        ),
        (Listing::NotMember, Some(0))
    );
    // A node that knows of no cluster omits these fields.
    let (caller, _) = both(&empty, &other).expect("it is known by name");
    assert_eq!(
        (
            caller.introduction.our_listing,
            caller.introduction.recovery_epoch
        ),
        (Listing::Unknown, None)
    );
    assert_eq!(check_same_cluster_and_epoch(&other, &caller), Ok(()));
}

#[test]
fn another_cluster_id_or_recovery_epoch_is_refused() {
    let n2 = of(
        "id",
        5,
        &[NodeId(1), NodeId(2)],
        identity("n2", NodeId(2), "s"),
    );
    for (n1, side) in [
        (
            of("id", 0, &[], identity("n1", NodeId(1), "s")),
            Err(Refusal::OlderRecoveryEpoch("n1".to_owned())),
        ),
        (
            of("id", 6, &[], identity("n1", NodeId(1), "s")),
            Err(Refusal::NewerRecoveryEpoch("n1".to_owned())),
        ),
        (
            of("no", 5, &[], identity("n1", NodeId(1), "s")),
            Err(Refusal::OtherClusterData("n1".to_owned())),
        ),
        (of("id", 5, &[], identity("n1", NodeId(1), "s")), Ok(())),
    ] {
        let (caller, _) = both(&n1, &n2).expect("same secret");
        assert_eq!(check_same_cluster_and_epoch(&n2, &caller), side);
    }
}

#[test]
fn a_second_secret_is_accepted_from_callers_and_is_not_used_to_call() {
    let changing = |name, node, own: &'static str, other: &'static str| NodeIdentity {
        secret: Secret::new(own).also_accepting(other),
        ..identity(name, NodeId(node), own)
    };
    let before = changing("n1", 1, "old", "new");
    let after = changing("n2", 2, "new", "old");
    assert!(both(&before, &after).is_ok());
    assert!(both(&after, &before).is_ok());

    let only_old = identity("n1", NodeId(1), "old");
    assert!(both(&only_old, &after).is_ok());
    let refusal = Refusal::WrongSecret("n2".to_owned());
    assert_eq!(both(&after, &only_old).err(), Some(refusal));
    assert!(both(&identity("n1", NodeId(1), "third"), &after).is_err());
}
