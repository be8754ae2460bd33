//! Feeds arbitrary client bytes to STOMP's codec. Nothing may panic, it must not matter how the
//! bytes are cut, and a frame must be the same after it is written and read again.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;

use warren_stomp::codec::{Decoder, Error, Frame, FrameHead};

const CACHE_SIZE_MAX: usize = 2_000;

fuzz_target!(|data: &[u8]| {
    let (frames, error) = decode(data, usize::MAX);
    let (cut, cut_error) = decode(data, 1 + data.len() % 7);
    assert!(frames.iter().map(contents).eq(cut.iter().map(contents)) && error == cut_error);
    for mut frame in frames {
        let mut head = FrameHead::new("MESSAGE");
        let mut encoded = BytesMut::new();
        contents(&frame)
            .0
            .into_iter()
            .for_each(|(name, value)| head.add_header(name, value));
        head.write_frame(frame.body.clone(), &mut encoded, |_, _| {});
        match Decoder::default().decode(&mut encoded, usize::MAX) {
            // Its content-length may be one header too many.
            Err(Error::TooManyHeaders) => {}
            again => assert_eq!(
                contents(&again.expect("it is valid").expect("it is complete")),
                contents(&frame)
            ),
        }
        frame.trim_header_values();
        assert!(frame.headers().all(|(_, value)| !value.starts_with(' ')));
    }
});

fn contents(frame: &Frame) -> (Vec<(&str, &str)>, &Bytes) {
    (
        frame
            .headers()
            .filter(|(name, _)| *name != "content-length")
            .collect(),
        &frame.body,
    )
}

fn decode(data: &[u8], step: usize) -> (Vec<Frame>, Option<Error>) {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut frames = Vec::new();
    for part in data.chunks(step) {
        input.extend_from_slice(part);
        while let Some(frame) = decoder.decode(&mut input, CACHE_SIZE_MAX).transpose() {
            match frame {
                Ok(frame) => frames.push(frame),
                Err(error) => return (frames, Some(error)),
            }
        }
        assert!(input.len() < CACHE_SIZE_MAX);
    }
    (frames, None)
}
