//! The command-line definitions for the stream protocol: its commands from `rabbitmq-streams`, and
//! `truncate_stream`, which drops a stream's oldest messages.

use clap::value_parser;
use warren_operations::clients::connections::ListedConnection;
use warren_operations::protocols::stream::connections::{
    ListStreamConnections, ListedStreamConnection,
};
use warren_operations::protocols::stream::consumers::{ListStreamConsumers, ListedStreamConsumer};
use warren_operations::protocols::stream::groups::{
    ActivateStreamConsumer, ConsumerGroupRow, GroupMemberRow, ListStreamConsumerGroups,
    ListStreamGroupConsumers,
};
use warren_operations::protocols::stream::offsets::{
    ListStreamTracking, ResetOffset, TruncateStream,
};
use warren_operations::protocols::stream::publishers::{
    ListStreamPublishers, ListedStreamPublisher,
};
use warren_operations::protocols::stream::super_streams::{AddSuperStream, DeleteSuperStream};

use crate::command::{Command, command, owned, table};

/// The commands that the stream protocol adds to the command line.
pub(super) fn commands() -> Vec<Command> {
    table![
        command::<ListStreamConnections>(
            "list_stream_connections",
            "Stream connections of all nodes [default columns: conn_name]"
        )
        .columns(&["conn_name"], || owned(
            &[
                ListedStreamConnection::OWN_COLUMNS,
                ListedConnection::COLUMNS
            ]
            .concat()
        ))
        .fixed_banner("Listing stream connections ..."),
        command::<ListStreamPublishers>(
            "list_stream_publishers",
            "Publishers of the stream protocol"
        )
        .columns(&without_node(ListedStreamPublisher::COLUMNS), || owned(
            ListedStreamPublisher::COLUMNS
        ))
        .fixed_banner("Listing stream publishers ..."),
        command::<ListStreamConsumers>(
            "list_stream_consumers",
            "Subscriptions of the stream protocol"
        )
        .columns(&without_node(ListedStreamConsumer::COLUMNS), || owned(
            ListedStreamConsumer::COLUMNS
        ))
        .fixed_banner("Listing stream consumers ..."),
        command::<ListStreamConsumerGroups>(
            "list_stream_consumer_groups",
            "Groups with a single active consumer"
        )
        .columns(ConsumerGroupRow::COLUMNS, || owned(
            ConsumerGroupRow::COLUMNS
        ))
        .fixed_banner("Listing stream consumer groups ..."),
        command::<ListStreamGroupConsumers>(
            "list_stream_group_consumers",
            "The members of such a group"
        )
        .arg("--stream=STREAM", "The stream")
        .arg("--reference=REFERENCE", "The group's name")
        .columns(GroupMemberRow::COLUMNS, || owned(GroupMemberRow::COLUMNS))
        .fixed_banner("Listing group consumers ..."),
        command::<ActivateStreamConsumer>(
            "activate_stream_consumer",
            "Tells a group's active member of its turn again"
        )
        .arg("--stream=STREAM", "The stream")
        .arg("--reference=REFERENCE", "The group's name")
        .fixed_banner("Activating a consumer in the group ..."),
        command::<ListStreamTracking>(
            "list_stream_tracking <STREAM>",
            "A stream's stored offsets, and its named producers' sequences"
        )
        .arg("--all", "Both, which is the default")
        .arg("--offset", "Only the stored offsets")
        .arg("--writer", "Only the sequences")
        .rows(&["type", "name", "tracking_value"])
        .banner(|op| format!("Listing tracking information for stream {} ...", op.stream))
        .ignores(&["all"]),
        command::<ResetOffset>("reset_offset", "Sets a stored offset to 0")
            .destructive()
            .arg("--stream=STREAM", "The stream")
            .arg("--reference=REFERENCE", "The offset's name")
            .fixed_banner("Resetting stored offset ..."),
        command::<TruncateStream>(
            "truncate_stream <STREAM>",
            "Drops a stream's oldest messages for good, and shows the offsets that are \
             left"
        )
        .destructive()
        .typed(
            "--before=BEFORE",
            "The offset of the first message that must stay",
            value_parser!(u64)
        )
        .rows(&["first_offset", "next_offset"])
        .banner(|op| format!(
            "Truncating stream {} in vhost \"{}\" ...",
            op.stream, op.vhost
        )),
        command::<AddSuperStream>(
            "add_super_stream <NAME>",
            "Declares a super stream with its partitions"
        )
        .typed(
            "--partitions=PARTITIONS",
            "Their number [default: 3]. They are named NAME-0, NAME-1 and so on",
            value_parser!(u64)
        )
        .arg(
            "--binding-keys=BINDING_KEYS",
            "Or their keys, separated by commas. They are named NAME-KEY"
        )
        .arg(
            "--max-length-bytes=BYTES",
            "The size limit of each, such as 20gb"
        )
        .arg(
            "--max-age=AGE",
            "How long messages are kept, such as PT10M30S or 7D"
        )
        .arg(
            "--stream-max-segment-size-bytes=BYTES",
            "The size of a segment, such as 500mb"
        )
        .arg(
            "--stream-filter-size-bytes=BYTES",
            "Is stored, and has no effect: filters are exact"
        )
        .arg(
            "--leader-locator=LOCATOR",
            "balanced, which is the default, or client-local"
        )
        .arg(
            "--initial-cluster-size=REPLICAS",
            "The number of replicas of each"
        )
        .fixed_banner("Adding a super stream ..."),
        command::<DeleteSuperStream>(
            "delete_super_stream <NAME>",
            "Deletes a super stream with its partitions and their messages"
        )
        .destructive()
        .fixed_banner("Deleting a super stream ..."),
    ]
}

fn without_node(columns: &[&'static str]) -> Vec<&'static str> {
    let others = columns.iter().filter(|name| **name != "node");
    others.copied().collect()
}
