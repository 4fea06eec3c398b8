//! The admission that every operation passes after authentication: the model's visibility, the tenant's regions, this gateway's
//! limits, and the rate limits. A request that it or anything else refuses gets a usage record here.

use std::time::Duration;

use helixflow_model::ModelId;
use helixflow_policy::routing::{GatewayPosition, admit, check_region};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_records::Receipt;
use helixflow_records::entry::record_id;

use super::Dispatch;
use super::model_name::ModelName;
use crate::accounting::cost::RequestCost;
use crate::accounting::meter::{MEASURED_OPERATIONS, Meter};
use crate::accounting::request_log::Step;
use crate::admission::active::RequestPlace;
use crate::admission::quotas::Arrival;
use crate::admission::ticket::{Permits, Ticket};
use crate::nodes::upstream::MAX_STREAMS;
use crate::request::error::RequestError;
use crate::request::memory::NodeMessage;
use crate::request::target::Target;

impl Dispatch {
    /// Returns the model that a request names, and records it in the ticket.
    pub(crate) async fn resolve(&self, name: &ModelName, ticket: &Ticket) -> Result<Target, RequestError> {
        let target = self.find_model(name, &ticket.context).await;
        let model = target.as_ref().map_or_else(|_| name.id(), |target| Some(target.name().clone()));
        ticket.set_model(model);
        if target.is_err() {
            // The coordinator that the tenant has to use may know the model, and guessing names counts towards the rate limit.
            Box::pin(self.admit(ticket, name.id().as_ref(), Arrival::New)).await?;
        }

        target
    }

    /// The same for an operation that takes no adapter, since its base would answer in its place.
    pub(crate) async fn resolve_base(
        &self,
        name: &ModelName,
        ticket: &Ticket,
    ) -> Result<Target, RequestError> {
        let target = self.resolve(name, ticket).await?;
        let Some(adapter) = &target.adapter else { return Ok(target) };
        Box::pin(self.admit(ticket, Some(&adapter.name), Arrival::New)).await?;
        Err(RequestError::invalid(
            "model",
            format!("{} is a LoRA adapter: use it for chats and completions", adapter.name),
        ))
    }

    /// Admits a request before its operation starts, so that it may fetch or store something first.
    pub(crate) async fn admit_early(
        &self,
        ticket: &Ticket,
        model: Option<&ModelId>,
    ) -> Result<(), RequestError> {
        self.admit(ticket, model, Arrival::New).await.map(|permits| ticket.put_permits(permits))
    }

    /// Admits a request that reads, cancels or deletes what its tenant has stored, whatever limits that has used up.
    pub(crate) async fn admit_management(&self, ticket: &Ticket) -> Result<(), RequestError> {
        self.admit(ticket, None, Arrival::Management).await.map(|permits| ticket.put_permits(permits))
    }

    /// Admits a request whose operation starts. From now on, its message is charged in place of its body.
    pub(crate) async fn permit(
        &self,
        ticket: &Ticket,
        target: &Target,
        arrival: Arrival,
        message: &impl NodeMessage,
    ) -> Result<Permits, RequestError> {
        let mut permits = self.admit(ticket, Some(target.name()), arrival).await?;
        ticket.release_body();
        permits.memory = Some(ticket.reserve(message.kept_bytes())?);
        Ok(permits)
    }

    async fn admit(
        &self,
        ticket: &Ticket,
        model: Option<&ModelId>,
        arrival: Arrival,
    ) -> Result<Permits, RequestError> {
        if let Some(permits) = ticket.take_permits() {
            return Ok(permits);
        }

        let place = self.take_place()?;
        self.check_position(&ticket.context, model).await?;

        let request = self.requests.try_acquire(&ticket.context.tenant, 1).ok_or_else(too_many_requests)?;
        let mut admission = self.quotas.admit(&ticket.context, arrival).await?;
        if self.batch_line.is_some() {
            admission.leave_tokens_to_batch();
        }

        Ok(Permits { admission, _place: place, _request: request, memory: None })
    }

    /// Refuses a request that this coordinator is in the wrong region for, or too stale.
    async fn check_position(
        &self,
        context: &CallContext,
        model: Option<&ModelId>,
    ) -> Result<(), RequestError> {
        loop {
            let replaced = self.current.replaced();
            let snapshot = self.current.load_full();
            let gateway = GatewayPosition { region: &self.region, quorum_age: snapshot.quorum_age };
            let checked = match model {
                Some(model) => admit(&snapshot.state, gateway, &context.tenant, model),
                None => check_region(&snapshot.state, &self.region, &context.tenant),
            };

            let Err(why) = checked else { return Ok(()) };
            if !snapshot.may_be_incomplete(&why) || !self.wait_for_reports(replaced, context).await {
                return Err(snapshot.no_replica_error(&why));
            }
        }
    }

    /// Takes one of the places for requests.
    pub(crate) fn take_place(&self) -> Result<RequestPlace, RequestError> {
        if self.stop.is_cancelled() {
            let text = "this coordinator is shutting down: send the request to another";
            return Err(RequestError::new(Reason::Draining, text));
        }
        self.active.take_place(self.batch_line.is_some()).ok_or_else(too_many_requests)
    }

    /// Records a refused request, unless its operation has begun a record.
    pub(crate) fn record_refusal(&self, ticket: &Ticket, reason: Reason) -> Receipt {
        if !ticket.begin_record() {
            return Receipt::default();
        }

        let Ticket { context, operation, .. } = ticket;
        let model = ticket.model();
        let snapshot = self.current.load_full();
        let name = model.as_ref().map_or("", ModelId::as_str);
        self.log.begin(context, name).add(Step::Told(format!("the request is refused: {}", reason.as_str())));

        let id =
            || record_id(&[context.request_id.as_str().as_bytes(), &self.random.next_u64().to_le_bytes()]);
        let usage = self.begin_usage(id, operation, context, name, &RequestCost::default());
        if MEASURED_OPERATIONS.contains(operation) {
            Meter::begin(operation, snapshot.label(model.as_ref()), usage)
                .end(Some(&RequestError::new(reason, "")))
        } else {
            usage.map(|usage| usage.end(reason.as_str().to_lowercase(), Duration::ZERO)).unwrap_or_default()
        }
    }
}

fn too_many_requests() -> RequestError {
    let message = format!("this coordinator serves {MAX_STREAMS} requests already: try another, or wait");
    RequestError::new(Reason::QueueFull, message)
}
