//! WebSocket's frames (RFC 6455, section 5).

use std::io::IoSlice;

use bytes::{BufMut as _, BytesMut};

/// The longest payload whose length fits into the header's 7-bit field. It is also the limit for
/// control frames.
const SHORT_LEN_MAX: usize = 125;

/// The bit of a frame's first byte that marks the last frame of a message.
pub const FINAL_BIT: u8 = 0x80;
/// The bit of a frame's first byte that the opcodes of all control frames have.
const CONTROL_BIT: u8 = 0x08;
/// The bit of a frame's second byte that announces a mask. The other bits are the short length.
const MASK_BIT: u8 = 0x80;

/// The short lengths that announce an extended length of 16 or 64 bits.
const LEN_IN_16_BITS: u8 = 126;
const LEN_IN_64_BITS: u8 = 127;

/// The size of a header without extended length and mask.
const FIXED_HEADER_LEN: usize = 2;
const MASK_LEN: usize = 4;

// The opcodes, in a frame's first byte.
pub const CONTINUATION: u8 = 0;
pub const TEXT: u8 = 1;
pub const BINARY: u8 = 2;
pub const CLOSE: u8 = 8;
pub const PING: u8 = 9;
pub const PONG: u8 = 10;

// The status codes of a close frame.
pub const NORMAL_CLOSURE: u16 = 1000;
pub const PROTOCOL_ERROR: u16 = 1002;
pub const UNSUPPORTED_DATA: u16 = 1003;

/// Why a client's frame is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    TextNotAccepted,
    UnexpectedFrame,
    NotMasked,
    ControlFrameTooLong,
}

impl Violation {
    /// The status code for the close frame.
    pub fn close_status(self) -> u16 {
        match self {
            Self::TextNotAccepted => UNSUPPORTED_DATA,
            Self::UnexpectedFrame | Self::NotMasked | Self::ControlFrameTooLong => PROTOCOL_ERROR,
        }
    }

    /// The explanation for the log.
    pub fn reason(self) -> &'static str {
        match self {
            Self::TextNotAccepted => "a frame has text",
            Self::UnexpectedFrame => "a frame has an unexpected type or flag",
            Self::NotMasked => "a frame is not masked",
            Self::ControlFrameTooLong => "a control frame is too long",
        }
    }
}

/// Parses a client's WebSocket frames, no matter how their bytes are split across reads.
#[derive(Default)]
pub struct FrameReader {
    /// An incomplete frame header or control frame.
    pub partial_frame: Vec<u8>,
    /// How many bytes of the current data frame's payload have yet to arrive.
    payload_remaining_len: u64,
    /// The current data frame's mask, rotated so that it begins at the payload's next byte.
    mask: [u8; MASK_LEN],
    /// The last data frame was not the final one of its message.
    is_fragmented: bool,
    /// The payload of the latest ping that has no answer yet. Earlier pings need no answer.
    pub unanswered_ping: Option<Vec<u8>>,
    /// A pong has arrived since this flag was last cleared.
    pub has_received_pong: bool,
    /// A close frame has arrived. All later bytes are ignored.
    pub is_closed: bool,
}

impl FrameReader {
    /// Appends the payloads of data frames to `input`, and acts on control frames. Text frames are
    /// a violation unless `accepts_text` is set.
    pub fn read(
        &mut self,
        mut bytes: &[u8],
        accepts_text: bool,
        input: &mut BytesMut,
    ) -> Result<(), Violation> {
        while !bytes.is_empty() && !self.is_closed {
            let consumed_len = if self.payload_remaining_len == 0 {
                self.read_frame_start(bytes, accepts_text)?
            } else {
                self.read_payload(bytes, input)
            };
            bytes = &bytes[consumed_len..];
        }
        self.partial_frame.shrink_to_fit();
        Ok(())
    }

    /// Collects a data frame's header or a whole control frame, and acts on it once it is complete.
    /// Returns how many of `bytes` it has consumed.
    fn read_frame_start(&mut self, bytes: &[u8], accepts_text: bool) -> Result<usize, Violation> {
        let missing_len = frame_start_len(&self.partial_frame)? - self.partial_frame.len();
        let len = bytes.len().min(missing_len);
        self.partial_frame.extend_from_slice(&bytes[..len]);

        // The new bytes may show that more are needed.
        if self.partial_frame.len() == frame_start_len(&self.partial_frame)? {
            self.begin_frame(accepts_text)?;
            self.partial_frame.clear();
        }
        Ok(len)
    }

    /// Appends the part of `bytes` that belongs to the current data frame to `input`, unmasked.
    /// Returns the length of that part.
    fn read_payload(&mut self, bytes: &[u8], input: &mut BytesMut) -> usize {
        let len = self.payload_remaining_len.min(bytes.len() as u64) as usize;
        let start = input.len();
        input.extend_from_slice(&bytes[..len]);
        unmask(&mut input[start..], self.mask);

        self.mask.rotate_left(len % MASK_LEN);
        self.payload_remaining_len -= len as u64;
        len
    }

    /// Handles the frame start that was collected in `partial_frame`: begins a data frame's payload
    /// after its header, or acts on a whole control frame.
    fn begin_frame(&mut self, accepts_text: bool) -> Result<(), Violation> {
        let is_final = self.partial_frame[0] & FINAL_BIT != 0;
        // The reserved bits stay in the opcode, so a frame that has one matches no known opcode.
        let opcode = self.partial_frame[0] & !FINAL_BIT;
        let short_len = self.partial_frame[1] & !MASK_BIT;
        let (extended_len, mask_and_payload) =
            self.partial_frame[FIXED_HEADER_LEN..].split_at_mut(extended_len_size(short_len));
        let (mask, payload) = mask_and_payload
            .split_first_chunk_mut()
            .expect("the header is complete");
        unmask(payload, *mask);

        match opcode {
            TEXT if !accepts_text => return Err(Violation::TextNotAccepted),
            TEXT | BINARY | CONTINUATION => {
                let is_continuation = opcode == CONTINUATION;
                if is_continuation != self.is_fragmented {
                    return Err(Violation::UnexpectedFrame);
                }
                self.payload_remaining_len = payload_len(short_len, extended_len);
                self.mask = *mask;
                self.is_fragmented = !is_final;
            }
            PING if is_final => self.unanswered_ping = Some(payload.to_vec()),
            PONG if is_final => self.has_received_pong = true,
            CLOSE if is_final => self.is_closed = true,
            _ => return Err(Violation::UnexpectedFrame),
        }
        Ok(())
    }
}

/// How many bytes of a frame are needed to act on it: a data frame's header, or a whole control
/// frame. `partial_frame` is the part of the frame that has arrived. While that is less than two
/// bytes, the answer is two.
fn frame_start_len(partial_frame: &[u8]) -> Result<usize, Violation> {
    let [first, second, ..] = *partial_frame else {
        return Ok(FIXED_HEADER_LEN);
    };
    if second & MASK_BIT == 0 {
        return Err(Violation::NotMasked);
    }

    let short_len = second & !MASK_BIT;
    let is_data_frame = first & CONTROL_BIT == 0;
    if is_data_frame {
        return Ok(FIXED_HEADER_LEN + extended_len_size(short_len) + MASK_LEN);
    }
    if usize::from(short_len) > SHORT_LEN_MAX {
        return Err(Violation::ControlFrameTooLong);
    }
    Ok(FIXED_HEADER_LEN + MASK_LEN + usize::from(short_len))
}

/// The size in bytes of the extended length that follows a header's 7-bit length.
fn extended_len_size(short_len: u8) -> usize {
    match short_len {
        LEN_IN_16_BITS => 2,
        LEN_IN_64_BITS => 8,
        _ => 0,
    }
}

/// A frame's payload length: its big-endian extended length if it has one, else the short one.
fn payload_len(short_len: u8, extended_len: &[u8]) -> u64 {
    if extended_len.is_empty() {
        return short_len.into();
    }
    extended_len
        .iter()
        .fold(0, |len, byte| len << 8 | u64::from(*byte))
}

/// Removes a client's mask from `payload`, four bytes at a time (RFC 6455, section 5.3).
fn unmask(payload: &mut [u8], mask: [u8; MASK_LEN]) {
    let (words, last_bytes) = payload.as_chunks_mut();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, mask_byte) in last_bytes.iter_mut().zip(mask) {
        *byte ^= mask_byte;
    }
}

/// Appends the header of a frame that is a whole message with `len` bytes.
pub fn put_header(out: &mut BytesMut, opcode: u8, len: usize) {
    let first = FINAL_BIT | opcode;
    if len <= SHORT_LEN_MAX {
        out.put_slice(&[first, len as u8]);
    } else if let Ok(len) = u16::try_from(len) {
        let [high, low] = len.to_be_bytes();
        out.put_slice(&[first, LEN_IN_16_BITS, high, low]);
    } else {
        out.put_slice(&[first, LEN_IN_64_BITS]);
        out.put_u64(len as u64);
    }
}

/// The total length of the first frames of `output`, which must begin with a frame. Counts frames
/// until the total reaches `enough_len`. The last counted frame may end beyond the slices.
pub fn whole_frames_len(output: &[IoSlice<'_>], enough_len: usize) -> usize {
    // Both are offsets into the whole output.
    let mut slice_start = 0;
    let mut frames_end = 0;
    for slice in output {
        // A header is appended at once, so it lies in one slice.
        while frames_end < enough_len
            && let Some([_, short_len, following @ ..]) = slice.get(frames_end - slice_start..)
        {
            let extended_len = &following[..extended_len_size(*short_len)];
            let header_len = FIXED_HEADER_LEN + extended_len.len();
            frames_end += header_len + payload_len(*short_len, extended_len) as usize;
        }
        slice_start += slice.len();
        if frames_end < slice_start {
            break;
        }
    }
    frames_end
}
