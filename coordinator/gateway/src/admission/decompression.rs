//! Decompresses requests away from the gateway's threads, where tenants take turns.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use helixflow_model::TenantId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::ticket::Ticket;
use crate::request::encoding::ContentCoding;
use crate::request::error::RequestError;

/// The requests that are decompressed at a time. Their windows and their output are charged to no budget meanwhile.
const THREADS: usize = 2;

/// Decompresses the requests of one gateway.
pub(crate) struct Decompressor {
    threads: Arc<Semaphore>,
    /// Each tenant waits for a thread with one request at a time, so that its backlog is not ahead of other tenants.
    turns: Mutex<BTreeMap<TenantId, Weak<Semaphore>>>,
}

impl Default for Decompressor {
    fn default() -> Self {
        Self { threads: Arc::new(Semaphore::new(THREADS)), turns: Mutex::default() }
    }
}

impl Decompressor {
    /// Returns the decompressed body and charges it to the ticket; `None` if it has more than `limit` bytes.
    #[expect(clippy::disallowed_methods, reason = "no simulated client compresses")]
    pub(crate) async fn decode(
        &self,
        coding: ContentCoding,
        body: Vec<u8>,
        limit: usize,
        ticket: &Ticket,
    ) -> Result<Option<Vec<u8>>, RequestError> {
        if coding == ContentCoding::Identity {
            return Ok(Some(body));
        }

        // The semaphores are never closed.
        let turn = self.turn_of(&ticket.context.tenant).acquire_owned().await;
        let thread = Arc::clone(&self.threads).acquire_owned().await;

        // The permits come back with the output, so that no further output is made before this one is charged.
        let work = tokio::task::spawn_blocking(move || (coding.decode(body, limit), Some((turn, thread))));
        let (decoded, _permits) = work.await.unwrap_or_else(|error| (Err(io::Error::other(error)), None));
        let decoded = decoded.map_err(|error| {
            let text = format!("the request cannot be read: it does not match its encoding ({error})");
            RequestError::invalid("", text)
        })?;

        ticket.charge_body(decoded.as_ref().map_or(0, Vec::capacity))?;
        Ok(decoded)
    }

    fn turn_of(&self, tenant: &TenantId) -> Arc<Semaphore> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        turns.insert(tenant.clone(), Arc::downgrade(&turn));
        turn
    }
}
