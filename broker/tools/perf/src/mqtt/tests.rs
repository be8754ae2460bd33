use clap::Parser as _;
use tokio::io::{AsyncWriteExt as _, duplex};

use super::{sender::tag_from_packet_id, *};

#[test]
fn the_codec_reads_templates() {
    for (protocol, version) in [("mqtt311", Version::V311), ("mqtt5", Version::V5)] {
        for size in [0, 16, 200, 20_000] {
            let options = Options::parse_from([
                "warren-perf",
                "--protocol",
                protocol,
                "--size",
                &size.to_string(),
            ]);
            let mut out = BytesMut::new();
            set_packet_id(
                publish_template(&options, 2).append_copy(&mut out, 5, 6),
                299,
            );
            let Ok(Some(Packet::Publish(publish))) = Packet::decode(&mut out, version) else {
                panic!("{out:?}")
            };
            assert_eq!(
                (&*publish.topic, publish.packet_id, publish.payload.len()),
                ("perf/3", 300, size)
            );
            assert_eq!(
                crate::template::read_prefix_if_intact(&publish.payload, &body_filler(size)),
                (size > 0).then_some((5, 6))
            );
        }
    }
}

#[test]
fn packet_ids_wrap_around() {
    assert_eq!([0, 65_534, 65_535].map(packet_id_of), [1, 65_535, 1]);
    assert_eq!([1, 2, 3].map(|id| tag_from_packet_id(2, id)), [1, 2, 0]);
    assert_eq!(
        [65_535, 1, 2].map(|id| tag_from_packet_id(65_536, id)),
        [65_535, 65_536, 2]
    );
}

#[tokio::test]
async fn only_pubrel_frees_the_packet_id_of_a_delivery_with_qos_2() {
    let properties = Properties {
        message_expiry_s: Some(9),
        ..Properties::default()
    };
    let publish = |qos, dup, payload: &'static str| {
        let topic = "t".to_owned();
        let properties = properties.clone();
        let payload = payload.into();
        Packet::Publish(Publish {
            topic,
            qos,
            dup,
            packet_id: 7,
            properties,
            payload,
            retain: false,
        })
    };
    let mut bytes = BytesMut::new();
    for packet in [
        publish(Qos::ExactlyOnce, false, "a"),
        publish(Qos::ExactlyOnce, true, "a"),
        Packet::PubRel(7, ReasonCode::SUCCESS),
        publish(Qos::ExactlyOnce, true, "b"),
        publish(Qos::AtLeastOnce, true, "c"),
    ] {
        packet.encode(Version::V5, &mut bytes);
    }
    let (own, mut server) = duplex(1024);
    server.write_all(&bytes).await.expect("it has room");
    let mut socket = Socket::new(Box::new(own), String::new());
    let mut got = Vec::new();
    socket.write_and_read().await.expect("it is open");
    let mut client = Client::new(
        &Options::parse_from(["warren-perf", "--protocol", "mqtt5"]),
        0,
    );
    client
        .receive_deliveries(&mut socket, |payload, is_dup| {
            got.push((payload[0], is_dup));
        })
        .expect("they are valid");
    assert_eq!(got, [(b'a', false), (b'b', false), (b'c', true)]);
    assert_eq!(
        socket.output,
        [0x50, 0x50, 0x70, 0x50, 0x40]
            .map(|first| [first, 2, 0, 7])
            .as_flattened()
    );
}
