//! Feeds arbitrary client bytes to everything that reads AMQP 1.0. Nothing may panic, what the
//! broker writes must be readable, and a bare message must leave as it came.
//!
//! The bytes are taken as a stream of frames, and also as a value, a message, filters, and AMQP
//! 0-9-1 properties.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use warren_model::amqp10::filter::FilterExpressions;
use warren_model::amqp10::message::{
    DeliveryAttempt, IncomingMessage, Sections, merge_annotations, put_leading_sections,
};
use warren_model::amqp10::{Value, Writer, address, convert};
use warren_model::message::Message;
use warren_model::types::{Table, peek_properties};
use warren_proto::record::{Format, Publish};

use warren_amqp10::codec::frame;
use warren_amqp10::codec::performative::{Field as _, Performative};

/// The message for filters: it has the subject `ab`, and the application property `n` = 5.
const FILTERED: &[u8] =
    b"\0\x53\x73\xc0\x08\x04\x40\x40\x40\xa1\x02ab\0\x53\x74\xc1\x06\x02\xa1\x01n\x54\x05";

fuzz_target!(|data: &[u8]| {
    let bytes = Bytes::copy_from_slice(data);
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(frame)) = frame::decode(&mut buffer, 131_072) {
        performative(&frame.body);
    }
    performative(data);
    value(data);
    message(&bytes);
    filters(data);
    if let Ok(text) = str::from_utf8(data) {
        address::parse_target(text);
        let sql = Writer::write_to_new_buffer(|out| out.put(text));
        filters(&[b"\0\xa3\x0famqp:sql-filter", &sql[..]].concat());
    }
    if peek_properties(&bytes).is_ok() {
        let delivered = deliver(Format::Amqp091, data, bytes.clone());
        Sections::read(&delivered).expect("a converted message is well-formed");
    }
});

fn performative(mut body: &[u8]) {
    match Performative::decode(&mut body) {
        Ok(Performative::Unknown) | Err(_) => {}
        Ok(known) => {
            let encoded = Writer::write_to_new_buffer(|out| known.write(out));
            Performative::decode(&mut &encoded[..])
                .expect("an encoded performative is well-formed");
        }
    }
}

fn value(data: &[u8]) {
    let value = Value::from_trusted(data);
    let table = convert::to_table(value);
    assert_eq!(Table::decode(&table.to_bytes()).as_ref(), Ok(&table));
    let map = Writer::write_to_new_buffer(|out| convert::put_table(out, &table));
    Value::from_trusted(&map)
        .validate_and_count_elements()
        .expect("a converted table is well-formed");
    assert_eq!(
        Value::from_trusted(&Writer::write_to_new_buffer(|out| out.put(value)))
            .validate_and_count_elements(),
        value.validate_and_count_elements()
    );
    let merged = merge_annotations(&[], data);
    assert_eq!(merge_annotations(&merged, data), merged);
}

fn message(bytes: &Bytes) {
    let Ok(incoming) = IncomingMessage::read(bytes) else {
        return;
    };
    let sent = incoming.sections;
    sent.body.truncate(3);
    let delivered = deliver(Format::Amqp10, &incoming.head.properties, incoming.body);
    let head = delivered
        .strip_suffix(sent.body.0)
        .expect("the body is unchanged");
    let received = Sections::from_trusted(head, &[]);
    assert_eq!(received.properties, sent.properties);
    assert_eq!(received.application_properties, sent.application_properties);
}

/// Stores a message, checks what an AMQP 0-9-1 consumer gets, and returns what an AMQP 1.0 consumer
/// gets.
fn deliver(format: Format, properties: &[u8], body: Bytes) -> BytesMut {
    let mut payload = BytesMut::new();
    Publish {
        format,
        properties,
        body: &[body],
        ..Publish::default()
    }
    .encode(&mut payload);
    let message = Message::read(&payload).expect("a stored message is well-formed");
    peek_properties(&message.encoded_properties(None).to_vec().into())
        .expect("properties are well-formed");
    let mut delivered = BytesMut::new();
    let rest_len = put_leading_sections(&mut delivered, &message, DeliveryAttempt::default());
    delivered.extend_from_slice(&payload[payload.len() - rest_len..]);
    delivered
}

fn filters(encoded: &[u8]) {
    if let Some(filters) = FilterExpressions::parse(encoded) {
        filters.matches(&Sections::from_trusted(FILTERED, &[]), Some(4), 1, &mut 0);
    }
}
