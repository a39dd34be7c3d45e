//! The protobuf codec of all generated services and clients.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// Initial size of a call's encoding and decoding buffers, which grow as needed. tonic's default of 8 KiB is
/// slow to allocate for every call, and a decoded `Bytes` field keeps its whole buffer alive.
const BUFFER_BYTES: usize = 1 << 10;
/// A stream passes its encoded messages to the transport once they have this size. Same as tonic's default.
const STREAM_CHUNK_BYTES: usize = 32 << 10;

/// Encodes `T` and decodes `U` like tonic's default codec, but with smaller buffers.
#[derive(Debug)]
pub struct SmallBufferCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBufferCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SmallBufferCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ReservingEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ReservingEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, STREAM_CHUNK_BYTES))
    }
}

/// Reserves a message's whole size first. A buffer that grows by doubling copies a large message twice.
#[derive(Debug)]
pub struct ReservingEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ReservingEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        // `Message::encode` would compute the size again.
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, STREAM_CHUNK_BYTES)
    }
}
