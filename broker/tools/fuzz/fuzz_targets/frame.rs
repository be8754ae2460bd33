//! Feeds arbitrary client bytes to the codec. It must not panic, and each decoded value must be
//! unchanged after it is encoded and decoded again.
//!
//! The bytes are taken as a stream of frames, and also as each kind of payload by itself, so that a
//! run need not first invent a frame around every payload.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use warren_codec::amqp091::content::{Header, put_content};
use warren_codec::amqp091::frame::{self, Kind};
use warren_codec::amqp091::method::{Method, put_method};
use warren_codec::amqp091::reply_code::Exception;
use warren_model::types::properties::{Properties, peek_properties, with_headers};
use warren_model::types::table::Table;

const FRAME_MAX: u32 = 131_072;

fuzz_target!(|data: &[u8]| {
    let mut stream = BytesMut::from(data);
    loop {
        match frame::decode(&mut stream, FRAME_MAX) {
            Ok(Some(frame)) => {
                let mut encoded = BytesMut::new();
                frame.encode(&mut encoded);
                let again = frame::decode(&mut encoded, FRAME_MAX);
                assert_eq!(again.as_ref(), Ok(&Some(frame.clone())));
                assert!(encoded.is_empty());
                match frame.kind {
                    Kind::Method => check_method(&frame.payload),
                    Kind::Header => check_header(&frame.payload),
                    Kind::Body | Kind::Heartbeat => {}
                }
            }
            Ok(None) => break,
            Err(error) => {
                let exception = Exception::from(error);
                assert!(exception.code.is_hard() && exception.reply_text().len() <= 255);
                break;
            }
        }
    }
    let payload = Bytes::copy_from_slice(data);
    check_method(&payload);
    check_header(&payload);
    check_properties(&payload);
    check_table(&payload);
});

fn check_method(payload: &Bytes) {
    match Method::decode(payload) {
        Ok(method) => {
            let mut framed = BytesMut::new();
            put_method(&mut framed, 1, &method);
            let frame = frame::decode(&mut framed, u32::MAX)
                .expect("a frame")
                .expect("all of it");
            assert_eq!(Method::decode(&frame.payload), Ok(method));
        }
        Err(error) => assert!(Exception::from(error).code.is_hard()),
    }
}

fn check_header(payload: &Bytes) {
    if let Ok(header) = Header::decode(payload) {
        let mut encoded = BytesMut::new();
        header.encode(&mut encoded);
        assert_eq!(Header::decode(&encoded.freeze()).as_ref(), Ok(&header));
        check_properties(&header.properties);
    }
}

fn check_properties(bytes: &Bytes) {
    let decoded = Properties::decode(bytes);
    let summary = peek_properties(bytes);
    assert_eq!(summary.as_ref().err(), decoded.as_ref().err());
    let (Ok(properties), Ok(summary)) = (decoded, summary) else {
        return;
    };
    assert_eq!(
        Properties::decode(&properties.to_bytes()).as_ref(),
        Ok(&properties)
    );
    let headers = summary
        .headers
        .map(|bytes| Table::decode(&bytes).expect("peek_properties has checked it"));
    assert_eq!(headers, properties.headers);

    // Replacing the headers with themselves may change their encoding, but not the decoded
    // properties.
    let replaced =
        with_headers(bytes, headers.as_ref(), true).expect("peek_properties has checked it");
    assert_eq!(Properties::decode(&replaced), Ok(properties));

    // The content header of a relayed message carries the original property bytes.
    let mut relayed = BytesMut::new();
    put_content(&mut relayed, 1, bytes, &Bytes::new(), FRAME_MAX);
    let frame = frame::decode(&mut relayed, u32::MAX)
        .expect("a frame")
        .expect("all of it");
    assert_eq!(
        Header::decode(&frame.payload)
            .map(|header| header.properties)
            .as_ref(),
        Ok(bytes)
    );
}

fn check_table(bytes: &Bytes) {
    for table in [Table::decode(bytes), Table::decode_fields(bytes)]
        .into_iter()
        .flatten()
    {
        assert_eq!(Table::decode(&table.to_bytes()).as_ref(), Ok(&table));
        assert_eq!(table.detach(), table);
        assert!(table.cmp(&table).is_eq());
    }
}
