//! WebSocket's frames (RFC 6455, section 5).

use std::io::IoSlice;

use bytes::{BufMut as _, BytesMut};

/// The longest payload of a control frame, and of any frame with the shortest header.
const SHORT_LEN_MAX: usize = 125;

/// The bits of a frame's first byte.
pub(super) const FINAL: u8 = 0x80;
pub(super) const CONTINUATION: u8 = 0;
pub(super) const TEXT: u8 = 1;
pub(super) const BINARY: u8 = 2;
pub(super) const CLOSE: u8 = 8;
pub(super) const PING: u8 = 9;
pub(super) const PONG: u8 = 10;

/// The status codes of a close frame.
pub(super) const NORMAL: u16 = 1000;
pub(super) const PROTOCOL_ERROR: u16 = 1002;
pub(super) const UNSUPPORTED_DATA: u16 = 1003;

/// The status of a close frame, and the reason for the log.
type Fault = (u16, &'static str);

/// Reads a client's frames, however their bytes are cut.
#[derive(Default)]
pub(super) struct Reader {
    /// An incomplete frame header or control frame.
    pub(super) held: Vec<u8>,
    /// How much of the current data frame's payload has yet to arrive, and the mask from its next
    /// byte on.
    unread_len: u64,
    mask: [u8; 4],
    /// The last data frame was not the final one of its message.
    is_fragmented: bool,
    /// The payload of the latest ping that has no answer yet. Earlier ones need none.
    pub(super) ping: Option<Vec<u8>>,
    pub(super) has_pong: bool,
    pub(super) is_closed: bool,
}

impl Reader {
    /// Appends the payloads of data frames to `input`, and acts on control frames.
    pub(super) fn read(
        &mut self,
        mut bytes: &[u8],
        takes_text: bool,
        input: &mut BytesMut,
    ) -> Result<(), Fault> {
        while !bytes.is_empty() && !self.is_closed {
            if self.unread_len == 0 {
                let (start, rest) =
                    bytes.split_at(bytes.len().min(start_len(&self.held)? - self.held.len()));
                self.held.extend_from_slice(start);
                bytes = rest;
                if self.held.len() == start_len(&self.held)? {
                    self.begin_frame(takes_text)?;
                    self.held.clear();
                }
            } else {
                let (payload, rest) =
                    bytes.split_at(self.unread_len.min(bytes.len() as u64) as usize);
                input.extend_from_slice(payload);
                let start = input.len() - payload.len();
                unmask(&mut input[start..], self.mask);
                self.mask.rotate_left(payload.len() % 4);
                self.unread_len -= payload.len() as u64;
                bytes = rest;
            }
        }
        self.held.shrink_to_fit();
        Ok(())
    }

    /// Acts on `held`, which is a data frame's header or a whole control frame.
    fn begin_frame(&mut self, takes_text: bool) -> Result<(), Fault> {
        let first = self.held[0];
        let short_len = self.held[1] & 0x7f;
        let (long_len, rest) = self.held[2..].split_at_mut(long_len_size(short_len));
        let (mask, payload) = rest
            .split_first_chunk_mut()
            .expect("the header is complete");
        unmask(payload, *mask);
        match (first & !FINAL, first & FINAL > 0) {
            (TEXT, _) if !takes_text => return Err((UNSUPPORTED_DATA, "a frame has text")),
            (kind @ (TEXT | BINARY | CONTINUATION), is_final)
                if (kind == CONTINUATION) == self.is_fragmented =>
            {
                self.unread_len = payload_len(short_len, long_len);
                self.mask = *mask;
                self.is_fragmented = !is_final;
            }
            (PING, true) => self.ping = Some(payload.to_vec()),
            (PONG, true) => self.has_pong = true,
            (CLOSE, true) => self.is_closed = true,
            _ => return Err((PROTOCOL_ERROR, "a frame has an unexpected type or flag")),
        }
        Ok(())
    }
}

/// How many bytes of a frame must be held before it is acted on, as far as those that are `held`
/// tell.
fn start_len(held: &[u8]) -> Result<usize, Fault> {
    let [first, second, ..] = *held else {
        return Ok(2);
    };
    match (second.checked_sub(0x80), first & CLOSE > 0) {
        (None, _) => Err((PROTOCOL_ERROR, "a frame is not masked")),
        (Some(len), false) => Ok(2 + long_len_size(len) + 4),
        (Some(len), true) if usize::from(len) <= SHORT_LEN_MAX => Ok(2 + 4 + usize::from(len)),
        (Some(_), true) => Err((PROTOCOL_ERROR, "a control frame is too long")),
    }
}

/// The size of the length that follows a header's 7-bit length.
fn long_len_size(short_len: u8) -> usize {
    match short_len {
        126 => 2,
        127 => 8,
        _ => 0,
    }
}

fn payload_len(short_len: u8, long_len: &[u8]) -> u64 {
    let long = long_len
        .iter()
        .map(|byte| u64::from(*byte))
        .reduce(|len, byte| len << 8 | byte);
    long.unwrap_or_else(|| short_len.into())
}

fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = payload.as_chunks_mut();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    rest.iter_mut()
        .zip(mask)
        .for_each(|(byte, mask)| *byte ^= mask);
}

/// Appends the header of a frame that is a whole message.
pub(super) fn put_header(out: &mut BytesMut, kind: u8, len: usize) {
    match len {
        ..=SHORT_LEN_MAX => out.put_slice(&[FINAL | kind, len as u8]),
        126..=0xffff => out.put_slice(&[FINAL | kind, 126, (len >> 8) as u8, len as u8]),
        _ => {
            out.put_slice(&[FINAL | kind, 127]);
            out.put_u64(len as u64);
        }
    }
}

/// The length of the first frames of an output that begins with one, until that is `enough`. The
/// last of them may end beyond the slices.
pub(super) fn whole_frames_len(output: &[IoSlice<'_>], enough: usize) -> usize {
    let mut start = 0;
    let mut end = 0;
    for slice in output {
        // A header is appended at once, so it lies in one slice.
        while end < enough
            && let Some([_, short_len, rest @ ..]) = slice.get(end - start..)
        {
            let long_len = &rest[..long_len_size(*short_len)];
            end += 2 + long_len.len() + payload_len(*short_len, long_len) as usize;
        }
        start += slice.len();
        if end < start {
            break;
        }
    }
    end
}
