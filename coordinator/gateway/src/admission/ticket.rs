//! The state of one request on its way in: the memory of its body, its admission, and whether it has a record.

use std::sync::Arc;

use helixflow_model::{FairLimit, FairPermit, ModelId, TenantId};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use parking_lot::Mutex;

use super::active::RequestPlace;
use super::quotas::Admission;
use crate::request::error::RequestError;

/// The memory of all requests of a gateway in bytes, without the reserve for tenants that hold little.
pub(crate) const MEMORY_BUDGET: usize = 2 << 30;

/// A part of the memory budget, which is held until this is dropped.
pub(crate) type MemoryPermit = FairPermit<TenantId>;

/// The permits that a request holds until it ends.
pub(crate) struct Permits {
    pub(crate) admission: Admission,
    pub(crate) _place: RequestPlace,
    pub(crate) _request: FairPermit<TenantId>,
    pub(crate) memory: Option<MemoryPermit>,
}

/// An authenticated request. Every operation needs one, and each API creates it before it reads the body. Clones share the state.
#[derive(Clone)]
pub(crate) struct Ticket {
    pub(crate) context: CallContext,
    /// The name of the operation in the record of a refusal.
    pub(crate) operation: &'static str,
    budget: FairLimit<TenantId>,
    state: Arc<Mutex<TicketState>>,
}

#[derive(Default)]
struct TicketState {
    model: Option<ModelId>,
    body: Option<MemoryPermit>,
    /// Present from an early admission until the operation starts.
    permits: Option<Permits>,
    has_record: bool,
}

impl Ticket {
    pub(crate) fn new(operation: &'static str, context: CallContext, budget: FairLimit<TenantId>) -> Self {
        Self { context, operation, budget, state: Arc::default() }
    }

    /// Charges memory that the body takes until the operation starts.
    pub(crate) fn charge_body(&self, bytes: usize) -> Result<(), RequestError> {
        let body = &mut self.state.lock().body;
        match body {
            Some(permit) => permit.try_grow(bytes).then_some(()).ok_or_else(no_memory),
            None => self.reserve(bytes).map(|permit| *body = Some(permit)),
        }
    }

    pub(crate) fn release_body(&self) {
        self.state.lock().body = None;
    }

    /// Charges memory that the request keeps for longer than its body.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<MemoryPermit, RequestError> {
        self.budget.try_acquire(&self.context.tenant, bytes).ok_or_else(no_memory)
    }

    pub(crate) fn set_model(&self, model: Option<ModelId>) {
        self.state.lock().model = model;
    }

    pub(crate) fn model(&self) -> Option<ModelId> {
        self.state.lock().model.clone()
    }

    pub(crate) fn put_permits(&self, permits: Permits) {
        self.state.lock().permits = Some(permits);
    }

    pub(crate) fn take_permits(&self) -> Option<Permits> {
        self.state.lock().permits.take()
    }

    /// Notes that the request gets a usage record. Returns whether that is its first.
    pub(crate) fn begin_record(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().has_record, true)
    }
}

fn no_memory() -> RequestError {
    let text = "this coordinator's memory limit for requests is reached: try another coordinator, or wait";
    RequestError::new(Reason::QueueFull, text)
}
