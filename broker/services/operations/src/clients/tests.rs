use serde::Serialize;
use warren_api::{Query as _, encode_query, json};

use super::channels::ListedChannel;
use super::connections::ListedConnection;
use super::consumers::ListedConsumer;
use super::sessions::{Amqp10SessionRow, ListedLink, MessageSizeLimit};
use super::{OwnConnections, SampleRanges};

fn check_columns<Row: Default + Serialize>(columns: &[&str]) {
    let row = serde_json::to_value(Row::default()).expect("a row is JSON");
    for column in columns {
        assert!(row.get(column).is_some(), "{row} lacks the column {column}");
    }
}

#[test]
fn each_column_is_a_field_of_its_row() {
    check_columns::<ListedConnection>(ListedConnection::COLUMNS);
    check_columns::<ListedChannel>(ListedChannel::COLUMNS);
    check_columns::<ListedConsumer>(ListedConsumer::COLUMNS);
    check_columns::<Amqp10SessionRow>(Amqp10SessionRow::COLUMNS);
    check_columns::<ListedLink>(ListedLink::COLUMNS);
}

#[cfg(all(feature = "mqtt", feature = "stomp", feature = "stream"))]
#[test]
fn each_column_of_a_protocol_is_a_field_of_its_row() {
    use crate::protocols::mqtt::connections::ListedMqttConnection;
    use crate::protocols::mqtt::retained::RetainedMessageRow;
    use crate::protocols::mqtt::sessions::MqttSessionRow;
    use crate::protocols::stomp::ListedStompConnection;
    use crate::protocols::stream::connections::ListedStreamConnection;
    use crate::protocols::stream::consumers::ListedStreamConsumer;
    use crate::protocols::stream::groups::{ConsumerGroupRow, GroupMemberRow};
    use crate::protocols::stream::publishers::ListedStreamPublisher;

    check_columns::<ListedMqttConnection>(ListedMqttConnection::OWN_COLUMNS);
    check_columns::<RetainedMessageRow>(RetainedMessageRow::COLUMNS);
    check_columns::<MqttSessionRow>(MqttSessionRow::COLUMNS);
    check_columns::<ListedStompConnection>(ListedStompConnection::OWN_COLUMNS);
    check_columns::<ListedStreamConnection>(ListedStreamConnection::OWN_COLUMNS);
    check_columns::<ListedStreamConsumer>(ListedStreamConsumer::COLUMNS);
    check_columns::<ConsumerGroupRow>(ConsumerGroupRow::COLUMNS);
    check_columns::<GroupMemberRow>(GroupMemberRow::COLUMNS);
    check_columns::<ListedStreamPublisher>(ListedStreamPublisher::COLUMNS);
}

#[test]
fn the_query_for_connections_has_the_form_of_the_first_release() {
    let query = OwnConnections {
        with_channels: true,
        ranges: SampleRanges::default(),
    };
    let encoded = encode_query(OwnConnections::NAME, &query);
    assert!(encoded.starts_with(r#"{"connections":{"with_channels":true,"spans":{"#));
}

#[test]
fn a_size_limit_is_a_number_or_a_word() {
    for text in ["1024", r#""unlimited""#] {
        let limit: MessageSizeLimit = json::read(text).expect("it is a limit");
        assert_eq!(json::write(&limit), text);
    }
}
