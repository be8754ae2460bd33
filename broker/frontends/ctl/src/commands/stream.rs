//! The command-line definitions for the stream protocol: its commands from `rabbitmq-streams`, and
//! `truncate_stream`, which drops a stream's oldest messages.

use clap::value_parser;
use warren_api::listed::{self, names};

use crate::command::{Command, command};

/// The columns that stream connections have in addition to [`listed::CONNECTIONS`].
const CONNECTION_COLUMNS: &str = "conn_name connection_state heartbeat subscriptions";
const PUBLISHER_COLUMNS: &str = "connection_pid publisher_id stream reference messages_published messages_confirmed messages_errored node";
const CONSUMER_COLUMNS: &str = "connection_pid subscription_id stream messages_consumed offset offset_lag credits active activity_status properties node";
const CONSUMER_GROUP_COLUMNS: &str = "stream reference partition_index consumers";
const GROUP_MEMBER_COLUMNS: &str = "subscription_id connection_name state";

/// The commands that the stream protocol adds to the command line.
pub(super) fn commands() -> Vec<Command> {
    let with_stream_and_reference = |command: Command, reference_help| {
        command
            .arg("--stream=STREAM", "The stream")
            .arg("--reference=REFERENCE", reference_help)
    };
    let connection_columns = || {
        [CONNECTION_COLUMNS, listed::CONNECTIONS]
            .into_iter()
            .flat_map(names)
            .collect()
    };
    vec![
        command(
            "list_stream_connections",
            "Stream connections of all nodes [default columns: conn_name]",
        )
        .columns("conn_name", connection_columns)
        .global()
        .banner("Listing stream connections ..."),
        command(
            "list_stream_publishers",
            "Publishers of the stream protocol",
        )
        .columns(PUBLISHER_COLUMNS.trim_end_matches(" node"), || {
            names(PUBLISHER_COLUMNS)
        })
        .banner("Listing stream publishers ..."),
        command(
            "list_stream_consumers",
            "Subscriptions of the stream protocol",
        )
        .columns(CONSUMER_COLUMNS.trim_end_matches(" node"), || {
            names(CONSUMER_COLUMNS)
        })
        .banner("Listing stream consumers ..."),
        command(
            "list_stream_consumer_groups",
            "Groups with a single active consumer",
        )
        .columns(CONSUMER_GROUP_COLUMNS, || names(CONSUMER_GROUP_COLUMNS))
        .banner("Listing stream consumer groups ..."),
        with_stream_and_reference(
            command("list_stream_group_consumers", "The members of such a group"),
            "The group's name",
        )
        .columns(GROUP_MEMBER_COLUMNS, || names(GROUP_MEMBER_COLUMNS))
        .banner("Listing group consumers ..."),
        with_stream_and_reference(
            command(
                "activate_stream_consumer",
                "Tells a group's active member of its turn again",
            ),
            "The group's name",
        )
        .banner("Activating a consumer in the group ..."),
        command(
            "list_stream_tracking <STREAM>",
            "A stream's stored offsets, and its named producers' sequences",
        )
        .arg("--all", "Both, which is the default")
        .arg("--offset", "Only the stored offsets")
        .arg("--writer", "Only the sequences")
        .rows("type name tracking_value")
        .banner("Listing tracking information for stream {stream} ..."),
        with_stream_and_reference(
            command("reset_offset", "Sets a stored offset to 0"),
            "The offset's name",
        )
        .banner("Resetting stored offset ..."),
        command(
            "truncate_stream <STREAM>",
            "Drops a stream's oldest messages for good, and shows the offsets that are left",
        )
        .typed(
            "--before=BEFORE",
            "The offset of the first message that must stay",
            value_parser!(u64),
        )
        .rows("first_offset next_offset")
        .banner("Truncating stream {stream} in vhost \"{vhost}\" ..."),
        command(
            "add_super_stream <NAME>",
            "Declares a super stream with its partitions",
        )
        .typed(
            "--partitions=PARTITIONS",
            "Their number [default: 3]. They are named NAME-0, NAME-1 and so on",
            value_parser!(u64),
        )
        .arg(
            "--binding-keys=BINDING_KEYS",
            "Or their keys, separated by commas. They are named NAME-KEY",
        )
        .arg(
            "--max-length-bytes=BYTES",
            "The size limit of each, such as 20gb",
        )
        .arg(
            "--max-age=AGE",
            "How long messages are kept, such as PT10M30S or 7D",
        )
        .arg(
            "--stream-max-segment-size-bytes=BYTES",
            "The size of a segment, such as 500mb",
        )
        .arg(
            "--stream-filter-size-bytes=BYTES",
            "Is stored, and has no effect: filters are exact",
        )
        .arg(
            "--leader-locator=LOCATOR",
            "balanced, which is the default, or client-local",
        )
        .arg(
            "--initial-cluster-size=REPLICAS",
            "The number of replicas of each",
        )
        .banner("Adding a super stream ..."),
        command(
            "delete_super_stream <NAME>",
            "Deletes a super stream with its partitions and their messages",
        )
        .banner("Deleting a super stream ..."),
    ]
}
