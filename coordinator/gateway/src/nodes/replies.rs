//! Decodes the gRPC messages of a node's reply directly from its HTTP/2 frames.
//!
//! tonic's `Streaming` would copy each token to a buffer of the stream, behind a boxed body and a boxed decoder. Nodes do not compress, and
//! every failure without a node's reason means the same to the gateway, so little else of it is needed.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use http_body::{Body, Frame};
use prost::Message;
use tonic::{Code, Status};

use super::upstream::ReplyBody;
use crate::request::limits::MAX_MESSAGE;

/// The bytes before each gRPC message: whether it is compressed, and its length.
pub(crate) const FRAME_HEADER: usize = 5;

/// The messages of a reply. It ends with an error unless its trailers tell of success. Dropping it cancels the call.
pub(crate) struct Replies<M, B = ReplyBody> {
    body: B,
    /// What has arrived and is not decoded yet.
    unread: Bytes,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default, B> Replies<M, B> {
    pub(crate) const fn new(body: B) -> Self {
        Self { body, unread: Bytes::new(), message: PhantomData }
    }

    /// Returns the next message if all of it has arrived.
    fn take_message(&mut self) -> Result<Option<M>, Status> {
        let Some(&[flags, length @ ..]) = self.unread.first_chunk::<FRAME_HEADER>() else { return Ok(None) };
        let length = u32::from_be_bytes(length) as usize;
        if flags != 0 || length > MAX_MESSAGE {
            return Err(Status::internal("a message of the reply is compressed or too large"));
        }
        if self.unread.len() < FRAME_HEADER + length {
            return Ok(None);
        }

        // Unlike `advance`, this lets go of the connection's buffer once all is read.
        let framed = self.unread.split_to(FRAME_HEADER + length);
        M::decode(&framed[FRAME_HEADER..]).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    /// Copies only if a message spans frames.
    fn append(&mut self, data: Bytes) {
        if self.unread.is_empty() {
            self.unread = data;
        } else {
            let mut joined = BytesMut::from(std::mem::take(&mut self.unread));
            joined.extend_from_slice(&data);
            self.unread = joined.freeze();
        }
    }
}

impl<M, B> Stream for Replies<M, B>
where
    M: Message + Default,
    B: Body<Data = Bytes, Error = h2::Error> + Unpin,
{
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = self.take_message()? {
                return Poll::Ready(Some(Ok(message)));
            }

            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => self.append(data),
                end => return Poll::Ready(failure(end.and_then(Result::err)).map(Err)),
            }
        }
    }
}

/// Returns the error of a reply that ends with these trailers, if it has failed.
fn failure(trailers: Option<Frame<Bytes>>) -> Option<Status> {
    let status = trailers.and_then(|frame| Status::from_header_map(frame.trailers_ref()?));
    let status = status.unwrap_or_else(|| Status::unknown("the reply ends without a status"));
    (status.code() != Code::Ok).then_some(status)
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, TryStreamExt, stream};
    use helixflow_proto::error::{Reason, status};
    use http::HeaderMap;
    use http_body_util::StreamBody;

    use super::*;

    type Received = Result<Frame<Bytes>, h2::Error>;

    fn data(bytes: &[u8]) -> Received {
        Ok(Frame::data(Bytes::copy_from_slice(bytes)))
    }

    fn trailers(status: &Status) -> Received {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).expect("valid headers");
        Ok(Frame::trailers(headers))
    }

    fn framed(text: &str) -> Vec<u8> {
        let message = text.to_owned().encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    fn read(frames: impl IntoIterator<Item = Received>) -> Result<Vec<String>, Status> {
        let replies = Replies::<String, _>::new(StreamBody::new(stream::iter(frames)));
        replies.try_collect().now_or_never().expect("all frames have arrived")
    }

    #[test]
    fn messages_are_the_same_wherever_frames_divide_them() {
        let texts = ["one", "", "a longer one"];
        let bytes = texts.map(framed).concat();
        for size in 1..=bytes.len() {
            let frames = bytes.chunks(size).map(data).chain([data(&[]), trailers(&Status::ok(""))]);
            assert_eq!(read(frames).expect("a complete reply"), texts, "frames of {size} bytes");
        }
    }

    #[test]
    fn only_an_error_of_the_node_has_a_reason() {
        let reason = |end: Option<Received>| {
            Reason::of(&read([data(&framed("one"))].into_iter().chain(end)).expect_err("a failure"))
        };
        assert_eq!(reason(Some(trailers(&status(Reason::QueueFull, "full")))).as_deref(), Some("QUEUE_FULL"));

        for end in [None, Some(Ok(Frame::trailers(HeaderMap::new()))), Some(Err(h2::Reason::CANCEL.into()))] {
            assert_eq!(reason(end), None);
        }
    }

    #[test]
    fn a_message_that_is_compressed_too_large_or_malformed_is_refused() {
        let too_large = [&[0][..], &(MAX_MESSAGE as u32 + 1).to_be_bytes()].concat();
        for bytes in [&[1, 0, 0, 0, 0][..], &too_large, &[0, 0, 0, 0, 1, 0xff]] {
            let refused = read([data(bytes), trailers(&Status::ok(""))]).expect_err("a refusal");
            assert_eq!(refused.code(), Code::Internal, "{bytes:?}");
        }
    }
}
