//! The verbs that protocols add, and what their handlers need of the node.

use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use warren_api::{Failure, Request, Rows};
use warren_directory::directory::Inbound;
use warren_directory::one_shot::ask_queue;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::Command;
use warren_proto::{GroupId, NodeId};
use warren_replicas::queue::MachineKinds;

use crate::local::Question;
use crate::{Broker, NODES_TIMEOUT, json};

/// What the node's protocols add.
#[derive(Default)]
pub struct Protocols {
    pub verbs: Vec<&'static Verb>,
    pub kinds: MachineKinds,
}

/// A protocol's verb.
pub struct Verb {
    pub name: &'static str,
    /// For a verb that destroys something: see [`Request::check_fields`].
    pub signature: Option<&'static str>,
    pub handle: for<'a> fn(&'a Broker, &'a Request) -> LocalBoxFuture<'a, Rows>,
}

/// A [`Verb`] with a name, an async function of the node and the request, and perhaps a signature.
#[macro_export]
macro_rules! verb {
    ($name:literal, $handler:expr) => {
        $crate::verb!($name, $handler, None)
    };
    ($name:literal, $handler:expr, $signature:expr) => {
        Verb {
            name: $name,
            signature: $signature,
            handle: |broker, request| Box::pin($handler(broker, request)),
        }
    };
}

/// `None` if no protocol has the request's verb.
pub(crate) fn handle_for_protocol<'a>(
    broker: &'a Broker,
    request: &'a Request,
) -> Option<Result<LocalBoxFuture<'a, Rows>, Failure>> {
    let verb = broker
        .info
        .protocols
        .verbs
        .iter()
        .find(|verb| verb.name == request.verb)?;
    let checked = verb
        .signature
        .map_or(Ok(()), |signature| request.check_fields(signature));
    Some(checked.map(|()| (verb.handle)(broker, request)))
}

/// Has every reachable node perform a protocol's verb. Returns the rows of those that succeed
/// in time.
pub async fn perform_everywhere<T: DeserializeOwned + Send + 'static>(
    broker: &Broker,
    request: &Request,
) -> Vec<T> {
    broker
        .read_all(Question::Protocol {
            request: request.encode(),
        })
        .await
}

/// Asks a queue's machine. `None` unless this node leads its queue.
pub async fn query_here<T: DeserializeOwned>(
    broker: &Broker,
    group: GroupId,
    question: &(impl Serialize + Sync),
) -> Option<T> {
    let (answer_tx, answer) = oneshot::channel();
    // The mailbox bound can be ignored: one message per admin call.
    broker
        .directory
        .group_mailbox(group)?
        .force_send(Inbound::Query {
            question: json(question),
            answer: answer_tx,
        });
    serde_json::from_str(
        &tokio::time::timeout(NODES_TIMEOUT / 2, answer)
            .await
            .ok()?
            .ok()?,
    )
    .ok()
}

/// Calls a queue's machine on any node, and returns its answer.
pub async fn call_machine(
    broker: &Broker,
    group: GroupId,
    request: &[u8],
) -> Result<bytes::Bytes, Failure> {
    match ask_queue(
        broker.directory.clone(),
        group,
        &Command::Call {
            offset: 0,
            payload: &[],
            request,
        },
    )
    .await
    .map_err(crate::queues::removal::unanswered)?
    {
        Reply::Answer(answer) => Ok(answer),
        _ => Err(Failure::unavailable()),
    }
}

/// The nodes that a new queue may be placed on, and its usual number of replicas.
pub fn places(broker: &Broker) -> (Vec<NodeId>, usize) {
    (
        broker.nodes().into_keys().collect(),
        broker.info.reconciler.default_group_size,
    )
}
