//! A variant of tonic's prost codec that reserves buffer space for the whole message before encoding it.
//!
//! Without the reservation, the buffer grows just enough to fit a payload. Encoding the next field then
//! reallocates the buffer, which copies the whole payload (up to 1 MiB) again.

use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Encodes `T` and decodes `U`.
#[derive(Default)]
pub struct SizedCodec<T, U>(std::marker::PhantomData<(T, U)>);

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec for SizedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> SizedEncoder<T> {
        SizedEncoder(ProstEncoder::default())
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::default()
    }
}

/// An encoder that reserves the size of each message first.
pub struct SizedEncoder<T>(ProstEncoder<T>);

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        self.0.encode(message, buffer)
    }
}
