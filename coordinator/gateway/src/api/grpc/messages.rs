//! Guards the messages of a call before the gRPC library decodes them: charges their memory, decompresses them on another thread,
//! and refuses those with too many values.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::Status;
use tonic::body::Body;

use super::explain::too_large;
use super::value_count::MessageType;
use crate::admission::ticket::Ticket;
use crate::inference::Inference;
use crate::nodes::replies::FRAME_HEADER;
use crate::request::encoding::ContentCoding;
use crate::request::limits::{MAX_REQUEST, check_values, parsed_bytes};

/// The messages of one call.
pub(super) struct GuardedMessages {
    pub(super) body: Body,
    pub(super) kind: MessageType,
    /// `None` unless the call names a compression that the services accept.
    pub(super) coding: Option<ContentCoding>,
    pub(super) ticket: Ticket,
    pub(super) inference: Inference,
}

impl GuardedMessages {
    /// Returns a body with the same messages, uncompressed.
    pub(super) fn into_body(self) -> Body {
        let messages = stream::try_unfold((self, Bytes::new()), async |(mut call, mut unread)| {
            let message = call.next(&mut unread).await?;
            Ok::<_, Status>(message.map(|message| (message, (call, unread))))
        });
        Body::new(StreamBody::new(messages.map_ok(Frame::data)))
    }

    /// Returns the next message with its header. A malformed one is left for the library to refuse.
    async fn next(&mut self, unread: &mut Bytes) -> Result<Option<Bytes>, Status> {
        if !self.fill(unread).await? {
            return Ok(None);
        }

        // The previous message has become a request of its own.
        self.ticket.release_body();

        let mut frame = BytesMut::new();
        if !self.read(&mut frame, FRAME_HEADER, unread).await? {
            return Ok(Some(frame.freeze()));
        }

        let flag = frame[0];
        let length = (&frame[1..]).get_u32() as usize;
        if length > MAX_REQUEST {
            return Err(too_large(&format!("it has {length} bytes, and the limit is {MAX_REQUEST}")));
        }
        if !self.read(&mut frame, FRAME_HEADER + length, unread).await? {
            return Ok(Some(frame.freeze()));
        }

        if let 1 = flag
            && let Some(coding) = self.coding
        {
            frame = Box::pin(self.decompress(coding, frame)).await?;
        }

        let message = &frame[FRAME_HEADER..];
        let values = self.kind.count_values(message);
        check_values(values, message.len())?;
        self.ticket.charge_body(parsed_bytes(message.len(), values))?;
        Ok(Some(frame.freeze()))
    }

    /// Extends a frame to this length. Returns false if the body ends before. Memory is taken as the bytes arrive.
    async fn read(
        &mut self,
        frame: &mut BytesMut,
        length: usize,
        unread: &mut Bytes,
    ) -> Result<bool, Status> {
        while frame.len() < length && self.fill(unread).await? {
            let piece = unread.split_to(unread.len().min(length - frame.len()));
            // The library copies the frame once more.
            self.ticket.charge_body(2 * piece.len())?;
            frame.extend_from_slice(&piece);
        }
        Ok(frame.len() == length)
    }

    /// Waits until there are unread bytes. Returns false at the end of the body.
    async fn fill(&mut self, unread: &mut Bytes) -> Result<bool, Status> {
        while unread.is_empty() {
            let Some(frame) = self.body.frame().await else { return Ok(false) };
            *unread = frame?.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    async fn decompress(&mut self, coding: ContentCoding, mut frame: BytesMut) -> Result<BytesMut, Status> {
        let compressed = frame.split_off(FRAME_HEADER).into();
        let message =
            self.inference.decompressor().decode(coding, compressed, MAX_REQUEST, &self.ticket).await?;
        let message = message
            .ok_or_else(|| too_large(&format!("it has more than {MAX_REQUEST} bytes when decompressed")))?;
        let mut frame = BytesMut::with_capacity(FRAME_HEADER + message.len());
        frame.put_u8(0);

        frame.put_u32(message.len() as u32);
        frame.put_slice(&message);
        Ok(frame)
    }
}
