//! Feeds an arbitrary frame to the stream protocol's codec, and what it publishes to the readers of
//! other protocols. Nothing may panic, a bundle must have the entries that were put into it, and
//! each message must come out of it as one that can be delivered.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use warren_model::message::bundle::{self, Builder};
use warren_model::message::content::DeliveryContent;
use warren_proto::record::{Publish, StoredMessage};

use warren_stream::codec::Frame;

/// Keeps the runs quick.
const DECOMPRESSED_BYTES_MAX: usize = 1 << 16;

fuzz_target!(|data: &[u8]| {
    let Ok(Frame::Publish { entries, .. }) = Frame::decode(data) else {
        return;
    };
    let entries = Vec::from_iter(
        entries
            .map(|(_, entry)| entry)
            .filter(|entry| entry.validate(DECOMPRESSED_BYTES_MAX).is_ok()),
    );
    let mut builder = Builder::default();
    let mut payload = BytesMut::new();
    entries.iter().for_each(|entry| builder.push(entry));
    let messages = builder.message_count;
    let (head, body) = builder.finish();
    Publish {
        format: head.format,
        properties: &head.properties,
        body: &[body],
        ..Publish::default()
    }
    .encode(&mut payload);
    assert!(
        bundle::entries(&StoredMessage::decode(&payload).expect("it was just encoded")).eq(entries)
    );
    for message in bundle::unbundle_messages(payload.freeze(), 0, usize::MAX) {
        let content =
            DeliveryContent::read(&message.payload, None).expect("it is a publish payload");
        assert!(message.index_in_bundle < messages && content.decoded_properties().is_some());
        content.body();
        content.encode_sections(&mut BytesMut::new());
    }
});
