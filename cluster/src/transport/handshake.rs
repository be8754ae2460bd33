//! The handshake that opens every stream, without IO. The format is in `transport.proto`.
//!
//! Before anything else is sent, both ends prove that they know the secret, the caller first. Each
//! proof covers both hellos with their challenges, the sender's role and the stream's purpose.
//!
//! Each hello offers a range of [format versions](crate::version), and the ranges must overlap. A
//! node offers other nodes nothing below its cluster's version, and offers tools all that it
//! supports.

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
pub(super) const TOOL: &str = "warrenctl";

const CHALLENGE_LEN: usize = 32;
const NAME_LEN_MAX: usize = 255;

/// What a stream is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    PeerLink,
    Snapshot,
    Admin,
}

impl Purpose {
    fn text(self) -> &'static str {
        match self {
            Self::PeerLink => "link",
            Self::Snapshot => "snapshot",
            Self::Admin => "admin",
        }
    }
}

/// One end of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Caller,
    Callee,
}

impl Role {
    fn text(self) -> &'static str {
        match self {
            Self::Caller => "warren caller",
            Self::Callee => "warren callee",
        }
    }
}

/// A hello with the bytes that were sent, which the proofs cover.
#[derive(Clone, Debug)]
pub(super) struct Signed {
    hello: Hello,
    bytes: Bytes,
}

impl Signed {
    fn new(hello: Hello) -> Self {
        let bytes = hello.encode_to_vec().into();
        Self { hello, bytes }
    }

    /// Decodes the other end's hello. `sender` is its name for error messages, as far as it is
    /// known.
    fn decode(bytes: Bytes, sender: &str) -> Result<Self, Refusal> {
        match Hello::decode(bytes.clone()) {
            Ok(hello) => Ok(Self { hello, bytes }),
            Err(_) => Err(Refusal::Malformed(
                sender.to_owned(),
                "its hello does not decode",
            )),
        }
    }
}

/// Why one end refuses the other. The first field is the other end's name, as claimed or as
/// expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("{0:?} broke the handshake: {1}")]
    Malformed(String, &'static str),
    #[error(
        "{0:?} is of an older release: it supports formats up to version {1}, and version {2} is \
         needed"
    )]
    TooOld(String, u32, u32),
    #[error(
        "{0:?} is of a newer release: it needs formats of version {1}, and this one supports up to \
         version {2}"
    )]
    TooNew(String, u32, u32),
    #[error("{0:?} belongs to the cluster {1:?}, not {2:?}")]
    Cluster(String, String, String),
    #[error(
        "{0:?} is not part of the cluster any more: it was forgotten, and may join again with an \
         empty data directory"
    )]
    Forgotten(String),
    #[error(
        "{0:?} has missed a forced recovery: if the recovery removed it, it may join again with \
         an empty data directory; if it is a survivor, run recover_lost_majority on it as well"
    )]
    Behind(String),
    #[error("{0:?} has taken part in a later forced recovery")]
    Ahead(String),
    #[error(
        "{0:?} has the data of another cluster of the same name: one of the two nodes has a \
         foreign data directory"
    )]
    Foreign(String),
    #[error("{0:?} (id {1}) is not part of the cluster: a new node has to join it")]
    Unknown(String, NodeId),
    #[error("{0:?} has the id {1}, which is that of {2:?}")]
    Duplicate(String, NodeId, String),
    #[error("{0:?} answered with the name {1:?} and the id {2}")]
    Other(String, String, NodeId),
    #[error("{0:?} has another cluster secret")]
    Secret(String),
    #[error("{0:?}: {1}")]
    Stale(String, Stale),
    #[error("{0:?} called a node that is stopped")]
    Stopped(String),
}

/// The knowledge about peers that the handshake checks a caller against.
pub(super) trait PeerRegistry {
    /// The name of the peer with this id.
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

/// The calling end, which waits for the callee's hello.
#[derive(Debug)]
pub(super) struct Caller {
    secret: Secret,
    purpose: Purpose,
    ours: Signed,
    /// The node that is expected to answer. `None` for a tool, which accepts any node.
    called: Option<(String, NodeId)>,
}

/// The calling end, which waits for the callee's proof.
#[derive(Debug)]
pub(super) struct ProvenCaller {
    caller: Caller,
    theirs: Signed,
}

impl Caller {
    /// Starts the handshake of a node that calls another node.
    pub(super) fn node(identity: &Identity, purpose: Purpose, name: &str, node: NodeId) -> Self {
        Self {
            secret: identity.secret.clone(),
            purpose,
            ours: Signed::new(hello(identity, node, challenge())),
            called: Some((name.to_owned(), node)),
        }
    }

    /// Tells the called node its latest incarnation that this node has met. That node may have
    /// forgotten it.
    pub(super) fn having_met(self, your_incarnation: u64) -> Self {
        Self {
            ours: Signed::new(Hello {
                your_incarnation,
                ..self.ours.hello
            }),
            ..self
        }
    }

    /// Starts the handshake of an operator's tool, which may call any node of the cluster.
    pub(super) fn tool(cluster: &str, secret: Secret) -> Self {
        let hello = Hello {
            version_min: FIRST.into(),
            version_max: LATEST.into(),
            cluster: cluster.to_owned(),
            name: TOOL.to_owned(),
            node: 0,
            incarnation: 0,
            challenge: challenge(),
            ..Hello::default()
        };
        Self {
            secret,
            purpose: Purpose::Admin,
            ours: Signed::new(hello),
            called: None,
        }
    }

    /// The encoded hello, which is the first message to send.
    pub(super) fn hello(&self) -> Bytes {
        self.ours.bytes.clone()
    }

    /// Checks the callee's hello, and returns the proof to send.
    pub(super) fn answer(self, theirs: Bytes) -> Result<(ProvenCaller, Bytes), Refusal> {
        let called = self.called.as_ref().map_or("the node", |(name, _)| name);
        let theirs = Signed::decode(theirs, called)?;
        check(&theirs.hello, &self.ours.hello)?;
        if let Some((name, node)) = &self.called
            && (*name != theirs.hello.name || *node != theirs.hello.node)
        {
            return Err(Refusal::Other(
                name.clone(),
                theirs.hello.name,
                theirs.hello.node,
            ));
        }
        let proof = prove(
            &self.secret,
            Role::Caller,
            self.purpose,
            &self.ours,
            &theirs,
        );
        Ok((
            ProvenCaller {
                caller: self,
                theirs,
            },
            proof,
        ))
    }
}

impl ProvenCaller {
    /// Verifies the callee's proof.
    pub(super) fn proof(self, proof: &[u8]) -> Result<Authenticated, Refusal> {
        let Self { caller, theirs } = self;
        if !verify(
            &caller.secret,
            Role::Callee,
            caller.purpose,
            &caller.ours,
            &theirs,
            proof,
        ) {
            return Err(Refusal::Secret(theirs.hello.name));
        }
        Ok(proven(theirs.hello))
    }
}

/// The called end, which waits for the caller's proof.
#[derive(Debug)]
pub(super) struct Callee {
    secret: Secret,
    purpose: Purpose,
    /// Why the caller will be refused. The refusal is deferred until the caller has authenticated,
    /// so that this node still learns the caller's view of the cluster.
    refused: Option<Refusal>,
    ours: Signed,
    theirs: Signed,
}

/// The callee's decision about a caller whose proof is valid.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HandshakeDecision {
    /// Who the caller is.
    pub(super) proven: Authenticated,
    /// Why the caller is refused despite its valid proof.
    pub(super) refused: Option<Refusal>,
    /// The callee's own proof, which is sent even if the caller is refused.
    pub(super) proof: Bytes,
}

impl Callee {
    /// Checks the caller's hello, and returns the hello to send.
    pub(super) fn new(
        identity: &Identity,
        purpose: Purpose,
        theirs: Bytes,
        book: &dyn PeerRegistry,
    ) -> Result<(Self, Bytes), Refusal> {
        let theirs = Signed::decode(theirs, "the caller")?;
        let caller = &theirs.hello;
        let ours = Signed::new(hello(identity, caller.node, challenge()));
        check(caller, &ours.hello)?;
        let tool = purpose == Purpose::Admin && caller.node == 0;
        let mut refused = None;
        if !tool {
            let named = || caller.name.clone();
            if caller.node == identity.node {
                return Err(Refusal::Duplicate(
                    named(),
                    caller.node,
                    identity.name.clone(),
                ));
            }
            let name = book.name_of(caller.node);
            match name {
                _ if book.is_forgotten(caller.node, caller.data_dir_id) => {
                    refused = Some(Refusal::Forgotten(named()))
                }
                None if caller.node == 0 => return Err(Refusal::Unknown(named(), caller.node)),
                None => refused = Some(Refusal::Unknown(named(), caller.node)),
                Some(name) if name != caller.name => {
                    return Err(Refusal::Duplicate(named(), caller.node, name));
                }
                Some(_) => {}
            }
            if let Err(stale) = book.admit(caller.node, caller.incarnation) {
                return Err(Refusal::Stale(named(), stale));
            }
        }
        let answer = ours.bytes.clone();
        let callee = Self {
            secret: identity.secret.clone(),
            purpose,
            refused,
            ours,
            theirs,
        };
        Ok((callee, answer))
    }

    /// The name that the caller claims.
    pub(super) fn caller(&self) -> &str {
        &self.theirs.hello.name
    }

    /// Verifies the caller's proof. Does not check whether a newer incarnation of the caller has
    /// appeared since its hello; the code that uses the stream must do that.
    pub(super) fn proof(self, proof: &[u8]) -> Result<HandshakeDecision, Refusal> {
        let Self {
            secret,
            purpose,
            refused,
            ours,
            theirs,
        } = self;
        if !verify(&secret, Role::Caller, purpose, &theirs, &ours, proof) {
            return Err(Refusal::Secret(theirs.hello.name));
        }
        Ok(HandshakeDecision {
            proof: prove(&secret, Role::Callee, purpose, &theirs, &ours),
            refused,
            proven: proven(theirs.hello),
        })
    }
}

/// Builds this node's hello for the node `to`, which is 0 for a tool.
fn hello(identity: &Identity, to: NodeId, challenge: Bytes) -> Hello {
    let view = identity.membership.view();
    Hello {
        version_min: if to == 0 {
            FIRST
        } else {
            identity.versions.agreed()
        }
        .into(),
        version_max: identity.versions.supported().into(),
        cluster: identity.cluster.clone(),
        name: identity.name.clone(),
        node: identity.node,
        incarnation: identity.incarnation,
        challenge,
        data_dir_id: identity.data_dir_id,
        cluster_id: view.cluster_id.clone(),
        recovery_epoch: (!view.cluster_id.is_empty()).then_some(view.recovery_epoch),
        lists_you: view.lists(to),
        address: identity.address.clone(),
        time_ms: (identity.now_ms)(),
        your_incarnation: 0,
        clock_opinion: Some((identity.clock_opinion)()),
    }
}

/// Refuses a node from another cluster or with another recovery epoch.
pub(super) fn check_relation(identity: &Identity, theirs: &Authenticated) -> Result<(), Refusal> {
    let name = || theirs.name.clone();
    match identity.membership.view().relation_to(&theirs.introduction) {
        Relation::Same => Ok(()),
        Relation::OlderEpoch => Err(Refusal::Behind(name())),
        Relation::NewerEpoch => Err(Refusal::Ahead(name())),
        Relation::OtherCluster => Err(Refusal::Foreign(name())),
    }
}

fn challenge() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; CHALLENGE_LEN]>())
}

fn proven(hello: Hello) -> Authenticated {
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
    Authenticated {
        introduction,
        name: hello.name,
        node: hello.node,
        incarnation: hello.incarnation,
        data_dir_id: hello.data_dir_id,
    }
}

fn check(theirs: &Hello, ours: &Hello) -> Result<(), Refusal> {
    let texts = [
        &theirs.name,
        &theirs.cluster,
        &theirs.cluster_id,
        &theirs.address,
    ];
    if texts.iter().any(|text| text.len() > NAME_LEN_MAX) {
        return Err(Refusal::Malformed(
            theirs.name.chars().take(32).collect(),
            "a name is too long",
        ));
    }
    if theirs.version_max < ours.version_min {
        return Err(Refusal::TooOld(
            theirs.name.clone(),
            theirs.version_max,
            ours.version_min,
        ));
    }
    if theirs.version_min > ours.version_max {
        return Err(Refusal::TooNew(
            theirs.name.clone(),
            theirs.version_min,
            ours.version_max,
        ));
    }
    if theirs.cluster != ours.cluster {
        return Err(Refusal::Cluster(
            theirs.name.clone(),
            theirs.cluster.clone(),
            ours.cluster.clone(),
        ));
    }
    if theirs.challenge.len() != CHALLENGE_LEN {
        return Err(Refusal::Malformed(
            theirs.name.clone(),
            "a challenge of the wrong length",
        ));
    }
    Ok(())
}

fn prove(secret: &Secret, role: Role, purpose: Purpose, caller: &Signed, callee: &Signed) -> Bytes {
    let proof = mac(secret, role, purpose, caller, callee)
        .finalize()
        .into_bytes();
    Bytes::copy_from_slice(&proof)
}

/// Verifies a proof in constant time.
fn verify(
    secret: &Secret,
    role: Role,
    purpose: Purpose,
    caller: &Signed,
    callee: &Signed,
    proof: &[u8],
) -> bool {
    mac(secret, role, purpose, caller, callee)
        .verify_slice(proof)
        .is_ok()
}

fn mac(
    secret: &Secret,
    role: Role,
    purpose: Purpose,
    caller: &Signed,
    callee: &Signed,
) -> Hmac<Sha256> {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(secret.expose()).expect("HMAC takes a key of any length");
    text(&mut mac, role.text().as_bytes());
    text(&mut mac, purpose.text().as_bytes());
    text(&mut mac, &caller.bytes);
    text(&mut mac, &callee.bytes);
    mac
}

fn text(mac: &mut Hmac<Sha256>, text: &[u8]) {
    mac.update(&(text.len() as u64).to_le_bytes());
    mac.update(text);
}

mod stream;
#[cfg(test)]
mod tests;
