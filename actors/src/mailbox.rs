//! Actor mailboxes that track their queue depth.
//!
//! ractor's mailboxes have no bound and do not report their length. So every message travels in an [`Envelope`], which
//! is counted from the moment it is sent until its handling begins. An envelope that is dropped unread, because its
//! actor has ended, is no longer counted either. Supervision events take another channel and are not counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ractor::{ActorCell, ActorRef};

/// A message that is counted while it waits.
pub(crate) struct Envelope<M> {
    message: M,
    _counted: Counted,
}

impl<M> Envelope<M> {
    /// Returns the message, which no longer counts as waiting.
    pub(crate) fn open(self) -> M {
        self.message
    }
}

/// Counts one waiting message until it is dropped.
struct Counted(Depth);

impl Drop for Counted {
    fn drop(&mut self) {
        // Relaxed: no other memory depends on this counter.
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The number of messages that wait for one actor; kept across its restarts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Depth(Arc<AtomicUsize>);

impl Depth {
    /// Returns the number of messages that wait now.
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Wraps a message that is sent to this actor at once.
    pub(crate) fn envelope<M>(&self, message: M) -> Envelope<M> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Envelope { message, _counted: Counted(self.clone()) }
    }
}

/// The sending end of an actor's mailbox, for messages that the actor's own message type wraps.
pub(crate) struct Mailbox<M> {
    actor: ActorCell,
    send: Box<dyn Fn(M) + Send + Sync>,
}

impl<M: 'static> Mailbox<M> {
    /// Returns the mailbox of an actor. `wrap` builds the actor's own message.
    pub(crate) fn new<A: Send + 'static>(
        actor: &ActorRef<Envelope<A>>,
        depth: &Depth,
        wrap: impl Fn(M) -> A + Send + Sync + 'static,
    ) -> Self {
        let receiver = actor.clone();
        let depth = depth.clone();
        let send = Box::new(move |message| {
            if receiver.cast(depth.envelope(wrap(message))).is_err() {
                tracing::debug!(message = std::any::type_name::<M>(), "message dropped: its actor has ended");
            }
        });
        Self { actor: actor.get_cell(), send }
    }

    /// Sends a message. It is dropped where the actor has ended: a restarted actor reads the current state by itself,
    /// and the supervisor's end is the node's.
    pub(crate) fn send(&self, message: M) {
        (self.send)(message);
    }

    /// Returns the actor that receives the messages.
    pub(crate) fn actor(&self) -> ActorCell {
        self.actor.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_counted_until_it_is_opened_or_dropped() {
        let depth = Depth::default();
        let read = depth.envelope("read");
        let dropped = depth.envelope("dropped");
        assert_eq!(depth.get(), 2);
        assert_eq!(read.open(), "read");
        assert_eq!(depth.get(), 1);

        drop(dropped);
        assert_eq!(depth.get(), 0);
    }
}
