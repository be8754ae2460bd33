//! The handshake that opens every stream, without IO. The format is in `transport.proto`.
//!
//! Before anything else is sent, both ends prove that they know the secret, the caller first. Each
//! proof covers both hellos with their challenges, the sender's role and the stream's purpose.
//!
//! Each hello offers a range of [format versions](crate::version), and the ranges must overlap. A
//! node offers other nodes nothing below its cluster's version, and offers tools all that it
//! supports.
//!
//! The *caller* opens the stream, and the *callee* serves it. A *hello* is an end's first message:
//! its identity, its view of the cluster, and a random challenge. A *proof* is an HMAC that is
//! keyed with the cluster secret. A *tool* is an operator's command-line client.

use bytes::Bytes;
use hmac::{Hmac, Mac as _};
use prost::Message as _;
use sha2::Sha256;
use warren_proto::transport::Hello;

pub(super) use self::stream::{HandshakeError, accept, call, first_message};
use super::{Identity, Introduction, Relation, Secret};
use crate::NodeId;
use crate::liveness::Stale;
use crate::version::{FIRST, LATEST};

/// The name that an operator's tool sends in its hello.
pub(super) const TOOL_NAME: &str = "warrenctl";
/// The node id that an operator's tool sends in its hello. No node has it.
const TOOL_NODE_ID: NodeId = 0;

/// The number of random bytes in a hello, which keep a proof from being replayed.
const CHALLENGE_LEN: usize = 32;
/// The size limit for each name, id and address in a hello, in bytes.
const NAME_LEN_MAX: usize = 255;
/// If a hello exceeds [`NAME_LEN_MAX`], the refusal shows this many characters of the sender's
/// name.
const TRUNCATED_NAME_LEN: usize = 32;

/// What a stream is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    PeerLink,
    Snapshot,
    Admin,
}

impl Purpose {
    /// The text for this purpose that goes into the handshake's HMAC. It is part of the protocol.
    fn label(self) -> &'static str {
        match self {
            Self::PeerLink => "link",
            Self::Snapshot => "snapshot",
            Self::Admin => "admin",
        }
    }
}

/// One end of a stream: the caller has opened it, and the callee serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Caller,
    Callee,
}

impl Role {
    /// The text for this role that goes into the handshake's HMAC. It is part of the protocol.
    fn label(self) -> &'static str {
        match self {
            Self::Caller => "warren caller",
            Self::Callee => "warren callee",
        }
    }
}

/// One end's first handshake message (hello), together with its bytes on the wire. The HMACs that
/// authenticate both ends cover those bytes.
#[derive(Clone, Debug)]
struct EncodedHello {
    hello: Hello,
    bytes: Bytes,
}

impl EncodedHello {
    fn new(hello: Hello) -> Self {
        let bytes = hello.encode_to_vec().into();
        Self { hello, bytes }
    }

    /// Decodes the other end's hello. `sender` is its name for error messages, as far as it is
    /// known.
    fn decode(bytes: Bytes, sender: &str) -> Result<Self, Refusal> {
        match Hello::decode(bytes.clone()) {
            Ok(hello) => Ok(Self { hello, bytes }),
            Err(_) => Err(Refusal::malformed(sender, Violation::UndecodableHello)),
        }
    }
}

/// How the other end has violated the handshake protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Violation {
    #[error("its hello does not decode")]
    UndecodableHello,
    #[error("a name is too long")]
    NameTooLong,
    #[error("a challenge of the wrong length")]
    WrongChallengeLength,
    #[error("unexpected handshake message")]
    UnexpectedMessage,
    #[error("it did not answer the hello")]
    MissingHello,
    #[error("it did not authenticate")]
    MissingProof,
    #[error("it did not accept the proof")]
    MissingAcceptance,
}

/// Why one end refuses the other. The first field is the other end's name, as claimed or as
/// expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0:?} broke the handshake: {1}")]
    Malformed(String, Violation),
    #[error(
        "{name:?} is of an older release: it supports formats up to version {their_max}, and \
         version {our_min} is needed"
    )]
    TooOld {
        name: String,
        their_max: u32,
        our_min: u32,
    },
    #[error(
        "{name:?} is of a newer release: it needs formats of version {their_min}, and this one \
         supports up to version {our_max}"
    )]
    TooNew {
        name: String,
        their_min: u32,
        our_max: u32,
    },
    #[error("{name:?} belongs to the cluster {their_cluster:?}, not {our_cluster:?}")]
    WrongClusterName {
        name: String,
        their_cluster: String,
        our_cluster: String,
    },
    #[error(
        "{0:?} is not part of the cluster any more: it was forgotten, and may join again with an \
         empty data directory"
    )]
    Forgotten(String),
    #[error(
        "{0:?} has missed a forced recovery: if the recovery removed it, it may join again with \
         an empty data directory; if it is a survivor, run recover_lost_majority on it as well"
    )]
    OlderEpoch(String),
    #[error("{0:?} has taken part in a later forced recovery")]
    NewerEpoch(String),
    #[error(
        "{0:?} has the data of another cluster of the same name: one of the two nodes has a \
         foreign data directory"
    )]
    ForeignData(String),
    #[error("{0:?} (id {1}) is not part of the cluster: a new node has to join it")]
    UnknownNode(String, NodeId),
    #[error("{name:?} has the id {node}, which is that of {owner_name:?}")]
    DuplicateId {
        name: String,
        node: NodeId,
        owner_name: String,
    },
    #[error("{expected_name:?} answered with the name {name:?} and the id {node}")]
    WrongNode {
        expected_name: String,
        name: String,
        node: NodeId,
    },
    #[error("{0:?} has another cluster secret")]
    WrongSecret(String),
    #[error("{0:?}: {1}")]
    Stale(String, Stale),
    #[error("{0:?} called a node that is stopped")]
    Stopped(String),
}

impl Refusal {
    fn malformed(name: &str, violation: Violation) -> Self {
        Self::Malformed(name.to_owned(), violation)
    }
}

/// The knowledge about peers that the handshake checks a caller against.
pub(super) trait PeerRegistry {
    /// Returns the name of the peer with this id, or `None` if there is no such peer.
    fn name_of(&self, node: NodeId) -> Option<String>;
    /// Whether the cluster has permanently removed the node with that data directory.
    fn is_forgotten(&self, node: NodeId, data_dir_id: u64) -> bool;
    /// Refuses an incarnation that is older than the latest one seen.
    fn admit(&self, node: NodeId, incarnation: u64) -> Result<(), Stale>;
}

/// The other end, after it has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Authenticated {
    pub(super) name: String,
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
    /// The data directory id that the other end reports; 0 if unknown.
    pub(super) data_dir_id: u64,
    /// The view of the cluster that the other end reports.
    pub(super) introduction: Introduction,
}

/// The calling end of a handshake, while it waits for the callee's hello.
#[derive(Debug)]
pub(super) struct Caller {
    secret: Secret,
    purpose: Purpose,
    ours: EncodedHello,
    /// `None` for a tool, which accepts any node.
    expected_callee: Option<ExpectedCallee>,
}

/// The name and the id of the node that the caller expects at the other end of the stream.
#[derive(Debug)]
struct ExpectedCallee {
    name: String,
    node: NodeId,
}

/// The calling end of a handshake, after it has sent its proof and while it waits for the callee's.
#[derive(Debug)]
pub(super) struct CallerAwaitingProof {
    caller: Caller,
    theirs: EncodedHello,
}

impl Caller {
    /// Starts the handshake of a node that calls the node with the given name and id.
    pub(super) fn for_node(
        identity: &Identity,
        purpose: Purpose,
        name: &str,
        node: NodeId,
    ) -> Self {
        let name = name.to_owned();
        Self {
            secret: identity.secret.clone(),
            purpose,
            ours: EncodedHello::new(build_hello(identity, node)),
            expected_callee: Some(ExpectedCallee { name, node }),
        }
    }

    /// Adds to this node's hello the latest incarnation (process lifetime) of the callee that this
    /// node has met. The callee may have lost that number with its disk.
    pub(super) fn with_callee_incarnation(mut self, incarnation: u64) -> Self {
        let mut hello = self.ours.hello;
        hello.your_incarnation = incarnation;
        self.ours = EncodedHello::new(hello);
        self
    }

    /// Starts the handshake of an operator's tool, which may call any node of the cluster.
    pub(super) fn for_tool(cluster: &str, secret: Secret) -> Self {
        let hello = Hello {
            version_min: FIRST.into(),
            version_max: LATEST.into(),
            cluster: cluster.to_owned(),
            name: TOOL_NAME.to_owned(),
            node: TOOL_NODE_ID,
            incarnation: 0,
            challenge: random_challenge(),
            ..Hello::default()
        };
        Self {
            secret,
            purpose: Purpose::Admin,
            ours: EncodedHello::new(hello),
            expected_callee: None,
        }
    }

    /// Returns the encoded hello, which is the first message to send.
    pub(super) fn hello(&self) -> Bytes {
        self.ours.bytes.clone()
    }

    /// Checks the callee's hello. Returns the next state, and the proof to send.
    pub(super) fn answer_hello(
        self,
        callee_hello: Bytes,
    ) -> Result<(CallerAwaitingProof, Bytes), Refusal> {
        let callee_name = match &self.expected_callee {
            Some(expected) => expected.name.as_str(),
            None => "the node",
        };
        let theirs = EncodedHello::decode(callee_hello, callee_name)?;
        check_hello(&theirs.hello, &self.ours.hello)?;
        if let Some(expected) = &self.expected_callee
            && (expected.name != theirs.hello.name || expected.node != theirs.hello.node)
        {
            return Err(Refusal::WrongNode {
                expected_name: expected.name.clone(),
                name: theirs.hello.name,
                node: theirs.hello.node,
            });
        }

        let proof = prove(
            &self.secret,
            Role::Caller,
            self.purpose,
            &self.ours,
            &theirs,
        );
        let next_state = CallerAwaitingProof {
            caller: self,
            theirs,
        };
        Ok((next_state, proof))
    }
}

impl CallerAwaitingProof {
    /// Verifies the callee's proof, and returns who the callee is.
    pub(super) fn verify_proof(self, proof: &[u8]) -> Result<Authenticated, Refusal> {
        let Self { caller, theirs } = self;
        let expected = proof_mac(
            &caller.secret,
            Role::Callee,
            caller.purpose,
            &caller.ours,
            &theirs,
        );
        // `verify_slice` compares in constant time.
        if expected.verify_slice(proof).is_err() {
            return Err(Refusal::WrongSecret(theirs.hello.name));
        }
        Ok(Authenticated::from_hello(theirs.hello))
    }
}

/// The called end of a handshake, while it waits for the caller's proof.
#[derive(Debug)]
pub(super) struct Callee {
    secret: Secret,
    purpose: Purpose,
    /// Why the caller will be refused. The refusal is deferred until the caller has authenticated,
    /// so that this node still learns the caller's view of the cluster.
    deferred_refusal: Option<Refusal>,
    ours: EncodedHello,
    theirs: EncodedHello,
}

/// The callee's decision about a caller whose proof is valid.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HandshakeDecision {
    /// Who the caller is.
    pub(super) caller: Authenticated,
    /// Why the caller is refused despite its valid proof.
    pub(super) deferred_refusal: Option<Refusal>,
    /// The callee's own proof, which is sent even if the caller is refused.
    pub(super) proof: Bytes,
}

impl Callee {
    /// Checks the caller's hello. Returns the callee's state, and the hello to send in reply.
    pub(super) fn new(
        identity: &Identity,
        purpose: Purpose,
        caller_hello: Bytes,
        peers: &dyn PeerRegistry,
    ) -> Result<(Self, Bytes), Refusal> {
        let theirs = EncodedHello::decode(caller_hello, "the caller")?;
        let ours = EncodedHello::new(build_hello(identity, theirs.hello.node));
        check_hello(&theirs.hello, &ours.hello)?;

        let is_tool = purpose == Purpose::Admin && theirs.hello.node == TOOL_NODE_ID;
        let deferred_refusal = if is_tool {
            None
        } else {
            check_calling_node(identity, &theirs.hello, peers)?
        };

        let reply = ours.bytes.clone();
        let callee = Self {
            secret: identity.secret.clone(),
            purpose,
            deferred_refusal,
            ours,
            theirs,
        };
        Ok((callee, reply))
    }

    /// The name that the caller claims.
    pub(super) fn caller_name(&self) -> &str {
        &self.theirs.hello.name
    }

    /// Verifies the caller's proof. Does not check whether a newer incarnation of the caller has
    /// appeared since its hello; the code that uses the stream must do that.
    pub(super) fn verify_proof(self, proof: &[u8]) -> Result<HandshakeDecision, Refusal> {
        let Self {
            secret,
            purpose,
            deferred_refusal,
            ours,
            theirs,
        } = self;
        let expected = proof_mac(&secret, Role::Caller, purpose, &theirs, &ours);
        // `verify_slice` compares in constant time.
        if expected.verify_slice(proof).is_err() {
            return Err(Refusal::WrongSecret(theirs.hello.name));
        }

        Ok(HandshakeDecision {
            proof: prove(&secret, Role::Callee, purpose, &theirs, &ours),
            deferred_refusal,
            caller: Authenticated::from_hello(theirs.hello),
        })
    }
}

impl Authenticated {
    /// Builds the identity of the other end from what its `hello` claims. That end must have proved
    /// that it knows the secret.
    fn from_hello(hello: Hello) -> Self {
        let introduction = Introduction {
            node: hello.node,
            name: hello.name.clone(),
            address: hello.address,
            data_dir_id: hello.data_dir_id,
            cluster_id: hello.cluster_id,
            recovery_epoch: hello.recovery_epoch,
            lists_us: hello.lists_you,
            time_ms: hello.time_ms,
            clock_opinion: hello.clock_opinion.unwrap_or_default(),
            our_incarnation: hello.your_incarnation,
        };
        Self {
            introduction,
            name: hello.name,
            node: hello.node,
            incarnation: hello.incarnation,
            data_dir_id: hello.data_dir_id,
        }
    }
}

/// Checks a calling node's id, name and incarnation against the known peers.
///
/// An error refuses the caller at once. `Ok(Some(_))` is a refusal that waits until the caller has
/// authenticated: the caller was removed from the cluster, or is not known yet.
fn check_calling_node(
    identity: &Identity,
    caller: &Hello,
    peers: &dyn PeerRegistry,
) -> Result<Option<Refusal>, Refusal> {
    let duplicate_id = |owner_name| Refusal::DuplicateId {
        name: caller.name.clone(),
        node: caller.node,
        owner_name,
    };
    if caller.node == identity.node {
        return Err(duplicate_id(identity.name.clone()));
    }

    let known_name = peers.name_of(caller.node);
    let deferred_refusal = if peers.is_forgotten(caller.node, caller.data_dir_id) {
        Some(Refusal::Forgotten(caller.name.clone()))
    } else if let Some(known_name) = known_name {
        if known_name != caller.name {
            return Err(duplicate_id(known_name));
        }
        None
    } else {
        let refusal = Refusal::UnknownNode(caller.name.clone(), caller.node);
        // A tool that opens a node's stream has no view of the cluster to learn from.
        if caller.node == TOOL_NODE_ID {
            return Err(refusal);
        }
        Some(refusal)
    };

    if let Err(stale) = peers.admit(caller.node, caller.incarnation) {
        return Err(Refusal::Stale(caller.name.clone(), stale));
    }
    Ok(deferred_refusal)
}

/// Builds this node's hello, with a new challenge. `receiver` is a node's id or [`TOOL_NODE_ID`].
fn build_hello(identity: &Identity, receiver: NodeId) -> Hello {
    let view = identity.membership.view();
    let version_min = if receiver == TOOL_NODE_ID {
        FIRST
    } else {
        identity.versions.agreed()
    };
    let recovery_epoch = if view.cluster_id.is_empty() {
        None
    } else {
        Some(view.recovery_epoch)
    };

    Hello {
        version_min: version_min.into(),
        version_max: identity.versions.supported().into(),
        cluster: identity.cluster.clone(),
        name: identity.name.clone(),
        node: identity.node,
        incarnation: identity.incarnation,
        challenge: random_challenge(),
        data_dir_id: identity.data_dir_id,
        cluster_id: view.cluster_id.clone(),
        recovery_epoch,
        lists_you: view.lists(receiver),
        address: identity.address.clone(),
        time_ms: (identity.now_ms)(),
        your_incarnation: 0,
        clock_opinion: Some((identity.clock_opinion)()),
    }
}

/// Refuses a node from another cluster or with another recovery epoch.
pub(super) fn check_relation(identity: &Identity, other: &Authenticated) -> Result<(), Refusal> {
    match identity.membership.view().relation_to(&other.introduction) {
        Relation::Same => Ok(()),
        Relation::OlderEpoch => Err(Refusal::OlderEpoch(other.name.clone())),
        Relation::NewerEpoch => Err(Refusal::NewerEpoch(other.name.clone())),
        Relation::OtherCluster => Err(Refusal::ForeignData(other.name.clone())),
    }
}

fn random_challenge() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; CHALLENGE_LEN]>())
}

/// Checks that the other end's hello is well formed, shares a format version with this end's, and
/// names the same cluster.
fn check_hello(theirs: &Hello, ours: &Hello) -> Result<(), Refusal> {
    let texts = [
        &theirs.name,
        &theirs.cluster,
        &theirs.cluster_id,
        &theirs.address,
    ];
    if texts.iter().any(|text| text.len() > NAME_LEN_MAX) {
        let name = theirs.name.chars().take(TRUNCATED_NAME_LEN).collect();
        return Err(Refusal::Malformed(name, Violation::NameTooLong));
    }

    if theirs.version_max < ours.version_min {
        return Err(Refusal::TooOld {
            name: theirs.name.clone(),
            their_max: theirs.version_max,
            our_min: ours.version_min,
        });
    }
    if theirs.version_min > ours.version_max {
        return Err(Refusal::TooNew {
            name: theirs.name.clone(),
            their_min: theirs.version_min,
            our_max: ours.version_max,
        });
    }

    if theirs.cluster != ours.cluster {
        return Err(Refusal::WrongClusterName {
            name: theirs.name.clone(),
            their_cluster: theirs.cluster.clone(),
            our_cluster: ours.cluster.clone(),
        });
    }
    if theirs.challenge.len() != CHALLENGE_LEN {
        return Err(Refusal::malformed(
            &theirs.name,
            Violation::WrongChallengeLength,
        ));
    }
    Ok(())
}

/// Computes the proof with which the end in `role` shows that it knows the secret.
fn prove(
    secret: &Secret,
    role: Role,
    purpose: Purpose,
    caller: &EncodedHello,
    callee: &EncodedHello,
) -> Bytes {
    let mac = proof_mac(secret, role, purpose, caller, callee);
    Bytes::copy_from_slice(&mac.finalize().into_bytes())
}

/// Returns the HMAC with which the end in `role` proves that it knows the secret, ready to be
/// finalized or verified. It covers the role, the stream's purpose and both hellos.
fn proof_mac(
    secret: &Secret,
    role: Role,
    purpose: Purpose,
    caller: &EncodedHello,
    callee: &EncodedHello,
) -> Hmac<Sha256> {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(secret.expose()).expect("HMAC takes a key of any length");
    let fields: [&[u8]; 4] = [
        role.label().as_bytes(),
        purpose.label().as_bytes(),
        &caller.bytes,
        &callee.bytes,
    ];
    for field in fields {
        // The length prefix keeps bytes from being moved from one field to the next.
        mac.update(&(field.len() as u64).to_le_bytes());
        mac.update(field);
    }
    mac
}

mod stream;
#[cfg(test)]
mod tests;
