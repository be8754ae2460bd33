//! Appends numbers and bytes to a [`BytesMut`], on the message path.
//!
//! The methods have the same names and meaning as those of `bytes::BufMut`. They exist because
//! `BufMut`'s are not inlined into other crates: a function call for each number took 5 % of a
//! node's CPU time with small messages.

use bytes::BytesMut;

/// Defines the trait `Append`, with one method for each `name type, conversion;` that is listed.
macro_rules! define_append_trait {
    ($($name:ident $kind:ty, $to_bytes:ident;)*) => {
        /// Appends numbers and bytes at the end of a buffer.
        pub trait Append {
            /// Appends a copy of `bytes`.
            fn put_slice(&mut self, bytes: &[u8]);
            $(
                /// Appends a number: big-endian, or little-endian if the method's name ends with
                /// `le`.
                #[inline]
                fn $name(&mut self, number: $kind) {
                    self.put_slice(&number.$to_bytes());
                }
            )*
        }
    };
}

define_append_trait! {
    put_u8 u8, to_be_bytes;
    put_u16 u16, to_be_bytes;
    put_u32 u32, to_be_bytes;
    put_u64 u64, to_be_bytes;
    put_i8 i8, to_be_bytes;
    put_i16 i16, to_be_bytes;
    put_i32 i32, to_be_bytes;
    put_i64 i64, to_be_bytes;
    put_f32 f32, to_be_bytes;
    put_f64 f64, to_be_bytes;
    put_u16_le u16, to_le_bytes;
    put_u32_le u32, to_le_bytes;
    put_u64_le u64, to_le_bytes;
}

impl Append for BytesMut {
    #[inline]
    fn put_slice(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}
