//! Diverts a prompt to the fallback of its model. Once a model has accepted the prompt, it writes the whole answer.

use helixflow_policy::routing::{FallbackCause, FallbackRequest, GatewayPosition, fallback};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::StreamStart;
use helixflow_proto::v1::shard_generate_request::Prompt;

use super::{ClientPrompt, Inference};
use crate::accounting::request_log::Step;
use crate::admission::ticket::Ticket;
use crate::dispatch::client_request::AfterLoss;
use crate::dispatch::model_name::ModelName;
use crate::dispatch::text_tokens;
use crate::request::error::RequestError;
use crate::request::target::Target;

impl Inference {
    /// Replaces the target if the fallback is to answer, and returns the reason for the request's log and the requested model.
    pub(super) async fn divert(
        &self,
        prompt: &ClientPrompt,
        target: &mut Target,
        ticket: &Ticket,
    ) -> Result<Option<(Step, Box<(Target, AfterLoss)>)>, RequestError> {
        let dispatch = &self.dispatch;
        let tenant = &ticket.context.tenant;
        let choose =
            || {
                let snapshot = dispatch.current.load();
                snapshot.state.deployments().get(&target.model)?.spec.fallback.as_ref().filter(|_| {
                    target.version.is_none() && target.adapter.is_none() && !self.is_batch_line()
                })?;

                let gateway = GatewayPosition { region: &dispatch.region, quorum_age: snapshot.quorum_age };
                let request = FallbackRequest {
                    model: &target.model,
                    tenant,
                    prompt_tokens: portable_tokens(prompt)?,
                    gateway,
                };

                let (other, cause) = fallback(&snapshot.state, &snapshot.table, request, |replica| {
                    snapshot.in_flight(replica)
                })?;
                Some((other.clone(), cause, snapshot.wakes(target, tenant)))
            };
        let Some((other, cause, wakes)) = choose() else { return Ok(None) };

        // Only an admitted request may start a model.
        Box::pin(dispatch.admit_early(ticket, Some(&target.model))).await?;

        let own = Box::new((target.clone(), prompt.after_loss(target, &ticket.context, dispatch)));
        let requested = std::mem::replace(&mut target.model, other.clone());
        ticket.set_model(Some(other));

        if wakes {
            dispatch.wake_queue.count_diverted(&requested, cause);
        }

        let state = if cause == FallbackCause::NotReady { "has no ready replica" } else { "is overloaded" };
        Ok(Some((Step::Told(format!("model {requested} {state}: its fallback answers")), own)))
    }

    /// Returns the name of the model that answers a started request: as the client wrote it, unless that is the fallback.
    pub(crate) fn answering_name(&self, requested: ModelName, ticket: &Ticket) -> String {
        let target = requested.resolve(&self.dispatch.current.load(), &ticket.context.tenant);
        ticket
            .model()
            .filter(|model| target.is_ok_and(|target| target.name() != model))
            .map_or(requested.name, Into::into)
    }

    /// Returns the model that has begun a stream: the requested one, or its fallback.
    pub(super) async fn resumed_target(
        &self,
        prompt: &ClientPrompt,
        start: &StreamStart,
        ticket: &Ticket,
    ) -> Result<Target, RequestError> {
        let target = self.resolve_prompt(prompt, ticket).await?;
        if start.adapter_sha256 != target.adapter_sha256() {
            return Err(RequestError::new(
                Reason::CannotResume,
                "the adapter's weights have changed since the stream began: send the request again",
            ));
        }

        let other = self
            .dispatch
            .current
            .load()
            .state
            .deployments()
            .get(&target.model)
            .and_then(|deployment| deployment.spec.fallback.clone());
        if other.is_some_and(|other| other.as_str() == start.model) {
            return self.dispatch.resolve(&ModelName::any_version(start.model.clone()), ticket).await;
        }

        Ok(target)
    }
}

/// Returns the length of a prompt that any model can read. Token ids belong to one vocabulary, and few models take images or a suffix.
fn portable_tokens(prompt: &ClientPrompt) -> Option<u32> {
    let has_ids = prompt
        .sampling
        .as_ref()
        .is_some_and(|sampling| !sampling.logit_bias.is_empty() || !sampling.stop_token_ids.is_empty());
    match &prompt.prompt {
        _ if has_ids || !prompt.may_fall_back => None,
        Prompt::Text(text) => Some(text_tokens(text)),
        Prompt::ChatInput(chat) if chat.images().next().is_none() => Some(chat.estimated_tokens()),
        _ => None,
    }
}
