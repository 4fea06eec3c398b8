//! Token streams, and their failover.
//!
//! ```text
//! start           starts or continues a stream on a replica
//! prefill         names the prefill replicas for it
//! relay           relays the tokens to the client, and moves the stream
//! replica_stream  the part that one replica sends
//! successor       the replica that takes over from a draining one
//! transcript      the output that the client has
//! received        the part of it that the next replica needs
//! forbidden_calls turns the calls that a client has not allowed into text
//! tags            prove to any coordinator what a stream has sent
//! ```

mod cache_miss;
mod forbidden_calls;
mod prefill;
mod received;
pub(crate) mod relay;
mod replica_stream;
mod start;
mod successor;
mod tags;
pub(crate) mod transcript;
