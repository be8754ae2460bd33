//! Reads and writes the arguments of methods, with the packing of bits.

use bytes::{Bytes, BytesMut};
use warren_model::types::encoding::{Error, Reader, put_long_bytes, put_short_bytes};
use warren_model::types::short_str::ShortStr;
use warren_model::types::table::Table;
use warren_proto::buffer::Append;

/// Writes a method's arguments. Tracks the octet into which consecutive bit arguments are packed.
pub(super) struct Writer<'a> {
    pub(super) out: &'a mut BytesMut,
    /// The mask of the next bit in the last octet of `out`; 0 if the next bit starts a new octet.
    next_bit_mask: u8,
}

impl<'a> Writer<'a> {
    pub(super) fn new(out: &'a mut BytesMut) -> Self {
        Self {
            out,
            next_bit_mask: 0,
        }
    }

    /// Appends a bit argument. Up to eight consecutive ones share an octet, the lowest bit first.
    pub(super) fn put_bit(&mut self, set: bool) {
        if self.next_bit_mask == 0 {
            self.out.put_u8(0);
            self.next_bit_mask = 1;
        }
        if set && let Some(octet) = self.out.last_mut() {
            *octet |= self.next_bit_mask;
        }
        self.next_bit_mask <<= 1;
    }

    /// Ends the current run of bits, and returns the buffer for writing any other type.
    pub(super) fn finish_bits(&mut self) -> &mut BytesMut {
        self.next_bit_mask = 0;
        self.out
    }
}

/// One argument of a method; each Rust type stands for exactly one wire type.
pub(super) trait Field: Sized {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Error>;
    fn write(&self, writer: &mut Writer<'_>);
}

/// Implements [`Field`] for each `type: how to read it, how to write it;`.
macro_rules! fields {
    ($($field:ty: |$reader:ident| $read:expr, |$value:ident, $writer:ident| $write:expr;)*) => {$(
        impl Field for $field {
            #[inline]
            fn read($reader: &mut Reader<'_>) -> Result<Self, Error> {
                $read
            }

            #[inline]
            fn write(&self, $writer: &mut Writer<'_>) {
                let $value = self;
                $write
            }
        }
    )*};
}

fields! {
    bool: |reader| reader.bit(), |value, writer| writer.put_bit(*value);
    u8: |reader| reader.octet(), |value, writer| writer.finish_bits().put_u8(*value);
    u16: |reader| reader.short(), |value, writer| writer.finish_bits().put_u16(*value);
    u32: |reader| reader.long(), |value, writer| writer.finish_bits().put_u32(*value);
    u64: |reader| reader.long_long(), |value, writer| writer.finish_bits().put_u64(*value);
    ShortStr: |reader| reader.short_str(),
        |value, writer| put_short_bytes(writer.finish_bits(), value.as_bytes());
    Bytes: |reader| reader.long_str(), |value, writer| put_long_bytes(writer.finish_bits(), value);
    Table: |reader| Table::read(reader), |value, writer| value.encode(writer.finish_bits());
}
