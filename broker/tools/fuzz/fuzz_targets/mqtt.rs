//! Feeds arbitrary client bytes to everything that reads MQTT. Nothing may panic, a packet must be
//! the same after it is written and read again, and a message must reach the clients of every
//! protocol in a valid form.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use warren_model::amqp10::message::Sections;
use warren_model::message::content::DeliveryContent;
use warren_model::mqtt::message::{MessageForSubscriber, PublishAttributes};
use warren_model::mqtt::topic::Mapping;
use warren_model::types::peek_properties;
use warren_proto::record;

use warren_mqtt::codec::{Packet, Publish, Version, peek_version};

fuzz_target!(|data: &[u8]| {
    peek_version(data);
    for version in [Version::V31, Version::V311, Version::V5] {
        let mut input = BytesMut::from(data);
        while let Ok(Some(packet)) = Packet::decode(&mut input, version) {
            let mut encoded = BytesMut::new();
            packet.encode(version, &mut encoded);
            let again = Packet::decode(&mut encoded, version).expect("an encoded packet is valid");
            // Version 3.1 has no Session Present.
            let is_lossy = version == Version::V31 && matches!(packet, Packet::ConnAck { .. });
            assert!(again.as_ref() == Some(&packet) || is_lossy);
            match packet {
                Packet::Publish(publish) => deliver(&publish),
                Packet::Connect(connect) => connect.will.iter().for_each(deliver),
                _ => {}
            }
        }
    }
});

fn deliver(publish: &Publish) {
    let Publish {
        topic,
        qos,
        retain,
        properties,
        payload,
        ..
    } = publish;
    for mapping in [Mapping::Plain, Mapping::Sparkplug, Mapping::Exact] {
        let (Some(key), mut back) = (mapping.to_routing_key(topic), String::new()) else {
            continue;
        };
        mapping.write_topic(&key, &mut back);
        assert!(mapping != Mapping::Exact || back == *topic);
    }
    let head = PublishAttributes {
        qos: *qos,
        retain: *retain,
        client_id: "c",
        received_at_ms: 1,
        properties,
    }
    .to_message_head("e", Mapping::Plain);
    let format = head.format;
    let body = &[payload.clone()][..];
    let mut stored = BytesMut::new();
    record::Publish {
        format,
        properties: &head.properties,
        body,
        ..Default::default()
    }
    .encode(&mut stored);
    let stored = stored.freeze();
    let content = DeliveryContent::read(&stored, None).expect("a stored message is well-formed");
    let outgoing = MessageForSubscriber::from_content(&content, Mapping::Plain, |_| 1);
    assert_eq!(
        (&outgoing.forwarded_properties, &outgoing.payload),
        (&properties.forwarded, payload)
    );
    peek_properties(&content.encoded_properties().to_vec().into())
        .expect("converted properties are well-formed");
    let mut sections = BytesMut::new();
    let rest = content.encode_sections(&mut sections);
    sections.extend_from_slice(&rest);
    Sections::read(&sections).expect("a converted message is well-formed");
}
