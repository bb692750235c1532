//! Messages without their types, so that gRPC's generic code is compiled once, in this crate,
//! instead of once for each call.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{Stream, StreamExt as _};
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, Streaming};

/// A request or a reply of any call. One that stays on this node is never encoded.
pub struct Payload(Form);

enum Form {
    Value(Box<dyn AnyMessage>),
    Encoded(Bytes),
}

impl Payload {
    /// Erases the type of a message.
    pub fn new(message: impl Message + 'static) -> Self {
        Self(Form::Value(Box::new(message)))
    }

    /// Restores the type of a message.
    ///
    /// # Errors
    /// Another node has sent bytes that are not such a message.
    pub fn into_message<M: Message + Default + 'static>(self) -> Result<M, Status> {
        match self.0 {
            Form::Encoded(bytes) => M::decode(bytes).map_err(malformed),
            Form::Value(value) => {
                let message = (value as Box<dyn Any>).downcast();
                Ok(*message.expect("a path has one type of request and of reply"))
            }
        }
    }

    /// The size of the encoding in bytes.
    pub fn encoded_len(&self) -> usize {
        match &self.0 {
            Form::Value(value) => value.size(),
            Form::Encoded(bytes) => bytes.len(),
        }
    }

    /// Encodes the message.
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            Form::Value(value) => value.to_bytes(),
            Form::Encoded(bytes) => bytes.clone(),
        }
    }
}

impl From<Bytes> for Payload {
    fn from(encoded: Bytes) -> Self {
        Self(Form::Encoded(encoded))
    }
}

fn malformed(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

trait AnyMessage: Any + Send + Sync {
    fn size(&self) -> usize;
    fn write(&self, buffer: &mut EncodeBuf<'_>);
    fn to_bytes(&self) -> Bytes;
}

impl<M: Message + 'static> AnyMessage for M {
    fn size(&self) -> usize {
        self.encoded_len()
    }

    fn write(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows as needed");
    }

    fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }
}

/// The messages that arrive in a [`StreamCall`](crate::StreamCall).
pub struct Incoming<M> {
    payloads: Box<Streaming<Payload>>,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default + 'static> Incoming<M> {
    pub(crate) fn new(payloads: Streaming<Payload>) -> Self {
        Self {
            payloads: Box::new(payloads),
            message: PhantomData,
        }
    }

    /// The next message, or `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// The stream has failed.
    pub async fn message(&mut self) -> Result<Option<M>, Status> {
        self.next().await.transpose()
    }

    /// The next message, which must exist.
    ///
    /// # Errors
    /// The stream has failed or ended.
    pub async fn first(&mut self) -> Result<M, Status> {
        let message = self.message().await?;
        message.ok_or_else(|| Status::invalid_argument("the call has no request"))
    }

    /// The request of a call that has only one.
    ///
    /// # Errors
    /// As [`first`](Self::first).
    pub async fn single(mut self) -> Result<M, Status> {
        let request = self.first().await?;
        // HTTP/2 would reset a stream that is dropped before its end.
        self.message().await?;
        Ok(request)
    }
}

impl<M: Message + Default + 'static> Stream for Incoming<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = std::task::ready!(poll_payload(&mut self.payloads, cx));
        Poll::Ready(next.map(|payload| payload?.into_message()))
    }
}

/// This is not generic, so that the decoder is compiled only here.
#[inline(never)]
fn poll_payload(
    payloads: &mut Streaming<Payload>,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Payload, Status>>> {
    payloads.poll_next_unpin(cx)
}

/// Writes payloads into gRPC messages, and reads them without a copy.
#[derive(Clone, Copy)]
pub(crate) struct PayloadCodec;

impl Codec for PayloadCodec {
    type Encode = Payload;
    type Decode = Payload;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PayloadCodec {
    type Item = Payload;
    type Error = Status;

    fn encode(&mut self, payload: Payload, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        match payload.0 {
            Form::Value(value) => value.write(buffer),
            Form::Encoded(bytes) => buffer.put_slice(&bytes),
        }
        Ok(())
    }
}

impl Decoder for PayloadCodec {
    type Item = Payload;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Payload>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).into()))
    }
}
