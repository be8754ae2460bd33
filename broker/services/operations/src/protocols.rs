//! The operations of the optional protocols, each behind the cargo feature of its name, and the
//! calls to a queue's state machine on which they stand.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;
use warren_api::{EncodedAnswer, Failure, Handlers, Query, encode_query, json};
use warren_directory::directory::Inbound;
use warren_directory::one_shot::ask_queue;
use warren_proto::queue::reply;
use warren_proto::record::Command;
use warren_proto::{GroupId, NodeId};

use crate::Broker;
use crate::peers::{self, NODES_TIMEOUT, Patience};
use crate::queues::removal;

#[cfg(feature = "mqtt")]
pub mod mqtt;
#[cfg(feature = "stomp")]
pub mod stomp;
#[cfg(feature = "stream")]
pub mod stream;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    #[cfg(feature = "mqtt")]
    mqtt::register(handlers, broker);
    #[cfg(feature = "stomp")]
    stomp::register(handlers, broker);
    #[cfg(feature = "stream")]
    stream::register(handlers, broker);

    let broker = broker.clone();
    handlers.add_encoded_query(Envelope::NAME, move |envelope: Envelope| {
        envelope.answer(&broker)
    });
}

/// Carries a protocol's query to another node. A node that lacks the protocol answers without rows,
/// where it would not answer an unknown query at all.
#[derive(Serialize, Deserialize)]
struct Envelope {
    /// The query's name and fields, as a JSON array of the two.
    request: String,
}

impl Envelope {
    const NAME: &str = "protocol";

    fn encode<Q: Query>(query: &Q) -> String {
        let request = json::write(&(Q::NAME, query));
        encode_query(Self::NAME, &Self { request })
    }

    fn answer(self, broker: &Broker) -> LocalBoxFuture<'static, EncodedAnswer> {
        if let Ok((name, fields)) = json::read::<(String, Value)>(&self.request)
            && let Some(answering) = broker
                .handlers()
                .answer_query(&encode_query(&name, &fields))
        {
            return answering;
        }
        Box::pin(std::future::ready(EncodedAnswer::default()))
    }
}

/// Like [`peers::ask_all`], for a query that only the nodes with its protocol know.
pub async fn ask_all<Q: Query>(broker: &Broker, query: &Q) -> Vec<Q::Row> {
    let answers = peers::ask_encoded(broker, Envelope::encode(query), Patience::Usual).await;
    let mut all = Vec::new();
    for (_, rows) in answers {
        all.extend(peers::decode_rows(rows).await);
    }
    all
}

/// Asks a queue's state machine. Returns `None` unless this node leads the queue.
pub async fn query_here<T: DeserializeOwned>(
    broker: &Broker,
    group: GroupId,
    question: &(impl Serialize + Sync),
) -> Option<T> {
    let mailbox = broker.directory.group_mailbox(group)?;
    let (answer_tx, answer_rx) = oneshot::channel();
    // The mailbox's bound can be ignored: an operation sends one message.
    mailbox.force_send(Inbound::Query {
        question: json::write(question),
        answer: answer_tx,
    });

    let Ok(Ok(answer)) = tokio::time::timeout(NODES_TIMEOUT / 2, answer_rx).await else {
        return None;
    };
    serde_json::from_str(&answer).ok()
}

/// Calls a queue's state machine on any node, and returns its answer.
pub async fn call_machine(
    broker: &Broker,
    group: GroupId,
    request: &[u8],
) -> Result<Bytes, Failure> {
    let command = Command::Call {
        offset: 0,
        payload: &[],
        request,
    };
    let reply = ask_queue(broker.directory.clone(), group, &command).await;
    match reply.map_err(removal::unanswered)? {
        reply::Kind::Answer(answer) => Ok(answer),
        _ => Err(Failure::unavailable()),
    }
}

/// The nodes that a new queue may be placed on, and its usual number of replicas.
pub fn places(broker: &Broker) -> (Vec<NodeId>, usize) {
    let nodes = broker.nodes().into_keys().collect();
    (nodes, broker.info.reconciler.default_group_size)
}

#[cfg(any(feature = "mqtt", feature = "stream"))]
fn check_vhost_exists(broker: &Broker, vhost: &str) -> Result<(), Failure> {
    if broker.catalog().vhost(vhost).is_none() {
        let text = format!("Virtual host '{vhost}' does not exist");
        return Err(Failure::invalid(text));
    }
    Ok(())
}

/// The user whom the client's certificate has named, or `none` after another kind of login.
#[cfg(any(feature = "mqtt", feature = "stomp"))]
fn ssl_login_name(connection: &warren_session::session::describe::ConnectionInfo) -> String {
    if connection.auth_mechanism == "EXTERNAL" {
        connection.user.to_string()
    } else {
        "none".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Sample {
        group: u64,
    }

    impl Query for Sample {
        const NAME: &str = "sample";
        type Row = u64;
        type Service = ();

        async fn answer(self, (): &()) -> Vec<u64> {
            vec![self.group]
        }
    }

    #[test]
    fn an_envelope_has_the_form_of_the_first_release() {
        assert_eq!(
            Envelope::encode(&Sample { group: 7 }),
            r#"{"protocol":{"request":"[\"sample\",{\"group\":7}]"}}"#
        );
    }
}
