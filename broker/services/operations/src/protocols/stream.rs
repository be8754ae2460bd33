//! The clients of the stream protocol, and what only they use of streams: consumer groups, stored
//! offsets, producers' sequences and super streams.
//!
//! A [`GroupId`] identifies a stream by its Raft group. It has nothing to do with a consumer group.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use serde::de::DeserializeOwned;
use warren_api::{Cause, Failure, Handlers};
use warren_machines::metadata::{Kind, Queue};
use warren_machines::stream;
use warren_proto::queue::{StreamAnswer, StreamRequest, stream_request};
use warren_proto::{GroupId, version};

use super::check_vhost_exists;
use crate::Broker;
use crate::queues::removal;

pub mod connections;
pub mod consumers;
pub mod groups;
pub mod offsets;
pub mod publishers;
pub mod super_streams;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    connections::register(handlers, broker);
    consumers::register(handlers, broker);
    groups::register(handlers, broker);
    offsets::register(handlers, broker);
    publishers::register(handlers, broker);
    super_streams::register(handlers, broker);
}

/// The value of the command line's option `--name`, which must be there.
fn required<'a>(name: &str, value: Option<&'a str>) -> Result<&'a str, Failure> {
    value.ok_or_else(|| Failure::invalid(format!("--{name} must be given")))
}

fn known_stream(broker: &Broker, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
    check_vhost_exists(broker, vhost)?;
    match broker.catalog().queue(vhost, name) {
        Some(queue) if queue.kind == Kind::Stream => Ok(queue.clone()),
        _ => {
            let text = format!("there is no stream '{name}' in vhost '{vhost}'");
            Err(Failure::new(Cause::NotFound, text))
        }
    }
}

/// Fails unless the cluster's format version supports the stream protocol.
fn check_format_version(broker: &Broker) -> Result<(), Failure> {
    if broker.catalog().format_version() < version::STREAM_PROTOCOL {
        return Err(Failure::invalid(
            "this needs the cluster's newer formats: run 'warrenctl enable_feature_flag all'",
        ));
    }
    Ok(())
}

/// Proposes a command to a stream's Raft log, and returns the stream's answer.
async fn propose(
    broker: &Broker,
    vhost: &str,
    stream: &str,
    command: stream_request::Kind,
) -> Result<StreamAnswer, Failure> {
    check_format_version(broker)?;
    let stream = known_stream(broker, vhost, stream)?;
    removal::check_moved(broker, vhost)?;

    let request = StreamRequest {
        kind: Some(command),
        ..StreamRequest::default()
    };
    let answer = super::call_machine(broker, stream.group, &request.encode_to_vec()).await?;
    StreamAnswer::decode(answer).map_err(|_| Failure::unavailable())
}

/// The answers of those `streams` that this node leads.
async fn ask_own_leaders<T: DeserializeOwned>(
    broker: &Broker,
    streams: BTreeSet<GroupId>,
    question: &stream::Query,
) -> Vec<(GroupId, T)> {
    let mut answers = Vec::new();
    for stream in streams {
        if let Some(answer) = super::query_here(broker, stream, question).await {
            answers.push((stream, answer));
        }
    }
    answers
}

fn no_leader(stream: &Queue) -> Failure {
    let text = format!("the leader of {} did not answer in time", stream.resource());
    Failure::new(Cause::Temporary, text)
}
