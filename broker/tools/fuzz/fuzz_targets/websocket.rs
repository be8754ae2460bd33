//! Feeds arbitrary client bytes to the reader of WebSocket's frames. Nothing may panic, it must not
//! matter how the bytes are cut, and the reader must hold no more than one control frame.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use warren_net::connection::websocket::frame;

/// A header of 2 bytes, a mask of 4, and the longest payload.
const CONTROL_LEN_MAX: usize = 131;

fuzz_target!(|data: &[u8]| {
    for accepts_text in [false, true] {
        let read = |step| {
            let mut reader = frame::FrameReader::default();
            let mut input = BytesMut::new();
            let result = data
                .chunks(step)
                .try_for_each(|part| reader.read(part, accepts_text, &mut input));
            assert!(reader.partial_frame.len() <= CONTROL_LEN_MAX && input.len() <= data.len());
            (
                result,
                input,
                reader.unanswered_ping,
                reader.has_received_pong,
                reader.is_closed,
            )
        };
        assert_eq!(read(usize::MAX), read(1 + data.len() % 7));
    }
});
