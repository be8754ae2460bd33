//! The codec of the gRPC services: protobuf, into a buffer that is reserved once for each message.
//!
//! tonic's own encoder lets the buffer grow field by field, which copies the payloads that it holds
//! already.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{self, BufferSettings, EncodeBuf};
use tonic_prost::ProstDecoder;

/// A gRPC codec that encodes protobuf messages of type `T`, and decodes those of type `U`.
#[derive(Default)]
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

impl<T: Message + 'static, U: Message + Default + 'static> codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self {
        Self(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::default())
    }
}

impl<T: Message, U> codec::Encoder for Codec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use tonic::codegen::{Body as _, tokio_stream};

    use super::*;
    use crate::transport::Envelope;

    #[test]
    fn a_field_after_a_long_payload_does_not_double_the_buffer() {
        let message = Envelope {
            payload: vec![0; 100_000].into(),
            rest: 1,
            ..Envelope::default()
        };
        let source = tokio_stream::iter([Ok(message)]);
        let body =
            codec::EncodeBody::new_client(Codec::<Envelope, ()>::default(), source, None, None);
        let polled = Box::pin(body)
            .as_mut()
            .poll_frame(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Some(Ok(frame))) = polled else {
            panic!("the message is ready")
        };
        let buffer = frame
            .into_data()
            .expect("data")
            .try_into_mut()
            .expect("the encoder is gone");
        assert_eq!(buffer.capacity(), buffer.len());
    }
}
