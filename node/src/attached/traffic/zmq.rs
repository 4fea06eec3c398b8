//! The subscriber's side of a ZeroMQ connection (ZMTP 3.0 without security), on the node's own listener and with bounded frames.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// The events of a step that stores several million tokens.
const MAX_FRAME_BYTES: u64 = 64 << 20;
const MAX_FRAMES: usize = 4;
const GREETING_BYTES: usize = 64;
/// The signature, the version and the mechanism. Zeros fill the rest.
const GREETING: &[u8] = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL";
/// The command that names the socket's type, and a subscription to every topic.
const READY_AND_SUBSCRIBE: &[u8] = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB\0\x01\x01";
/// The flags of a frame.
const MORE: u8 = 1;
const LONG: u8 = 2;
const COMMAND: u8 = 4;

/// A connection from a publisher.
pub(crate) struct Subscription<C>(BufReader<C>);

impl<C: AsyncRead + AsyncWrite + Unpin> Subscription<C> {
    pub(crate) async fn start(mut connection: C) -> io::Result<Self> {
        let mut greeting = [0; GREETING_BYTES];
        greeting[..GREETING.len()].copy_from_slice(GREETING);
        connection.write_all(&greeting).await?;
        connection.read_exact(&mut greeting).await?;
        if greeting[0] != 0xff || greeting[10] < 3 || !greeting[12..].starts_with(b"NULL") {
            return Err(io::Error::other("the peer is no ZeroMQ publisher"));
        }

        connection.write_all(READY_AND_SUBSCRIBE).await?;
        Ok(Self(BufReader::new(connection)))
    }

    /// Returns the frames of the next message.
    pub(crate) async fn next(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let mut frames = Vec::new();
        loop {
            let flags = self.0.read_u8().await?;
            let length =
                if flags & LONG == 0 { self.0.read_u8().await?.into() } else { self.0.read_u64().await? };
            if length > MAX_FRAME_BYTES || frames.len() == MAX_FRAMES {
                return Err(io::Error::other("a message is too large"));
            }

            let mut frame = vec![0; length as usize];
            self.0.read_exact(&mut frame).await?;
            if flags & COMMAND == 0 {
                frames.push(frame);
                if flags & MORE == 0 {
                    return Ok(frames);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(bytes: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let (ours, mut theirs) = tokio::io::duplex(4096);
        theirs.write_all(&[GREETING, &[0; GREETING_BYTES - GREETING.len()], bytes].concat()).await?;
        theirs.shutdown().await?;
        Subscription::start(ours).await?.next().await
    }

    #[tokio::test]
    async fn commands_are_skipped_and_a_message_is_bounded() {
        let message = receive(b"\x04\x02hi\x01\x02kv\x02\0\0\0\0\0\0\0\x03abc").await.unwrap();
        assert_eq!(message, [&b"kv"[..], b"abc"]);
        for bytes in [&b"\x02\xff\0\0\0\0\0\0\0"[..], b"\x01\0\x01\0\x01\0\x01\0\0\0"] {
            assert_eq!(receive(bytes).await.unwrap_err().to_string(), "a message is too large");
        }
        assert!(receive(b"\0\x05cut").await.is_err());
    }
}
