//! Defines the shovels that move the messages which a switch has left at the source.

use serde::Serialize;
use warren_api::json;
use warren_bridge::definition::SHOVEL_COMPONENT;
use warren_machines::metadata::Parameter;
use warren_machines::metadata::migration::{QueueTransfer, SourceBroker};
use warren_model::name::{VhostName, percent_encode};

use crate::amqp::{UserAndPassword, source_uris};

/// How the name of the source's user for a migration's shovels begins.
pub(crate) const SHOVEL_USER_PREFIX: &str = "warren-shovel-";

/// The value of a shovel's parameter.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Definition<'a> {
    src_uri: Vec<String>,
    src_queue: &'a str,
    src_predeclared: bool,
    src_delete_after: &'a str,
    dest_protocol: &'a str,
    dest_uri: String,
    dest_queue: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    src_consumer_args: Option<StreamConsumerArguments>,
}

#[derive(Serialize)]
struct StreamConsumerArguments {
    #[serde(rename = "x-stream-offset")]
    offset: StreamOffset,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum StreamOffset {
    First,
    #[serde(untagged)]
    At(u64),
}

/// The name of the shovel for this queue.
pub(crate) fn shovel_name(queue: &str) -> String {
    format!("migrate:{}", &queue[..queue.floor_char_boundary(240)])
}

/// The parameter of the shovel for a queue. The shovel deletes itself once the messages that are
/// left have moved, unless more may come.
pub(crate) fn shovel_parameter(
    source: &SourceBroker,
    login: UserAndPassword<'_>,
    vhost: &VhostName,
    queue: &str,
    transfer: &QueueTransfer,
    is_stream: bool,
) -> Parameter {
    let may_get_more = is_stream || transfer.way.expects_late_messages();
    let mut definition = Definition {
        src_uri: source_uris(source, login, vhost),
        src_queue: queue,
        src_predeclared: true,
        src_delete_after: if may_get_more {
            "never"
        } else {
            "queue-length"
        },
        dest_protocol: "local",
        dest_uri: format!("amqp:///{}", percent_encode(vhost)),
        dest_queue: queue,
        src_consumer_args: None,
    };
    if is_stream {
        let offset = if transfer.moved.count == 0 {
            StreamOffset::First
        } else {
            StreamOffset::At(transfer.moved.mark)
        };
        definition.src_consumer_args = Some(StreamConsumerArguments { offset });
    }

    Parameter {
        vhost: vhost.clone(),
        component: SHOVEL_COMPONENT.to_owned(),
        name: shovel_name(queue),
        value: json::write(&definition),
        ..Parameter::default()
    }
}
