//! A request of the Open Inference Protocol, converted to a native one.

use std::collections::BTreeMap;

use futures::{Stream, TryStreamExt, stream};
use helixflow_proto::inference::{ModelInferRequest, ModelInferResponse};
use helixflow_proto::v1::shard_generate_request::Prompt;

use super::MAX_ID_BYTES;
use super::parameters::Parameters;
use super::reply::{Replies, check_requested};
use super::tensors::{self, Inputs};
use crate::admission::ticket::Ticket;
use crate::dispatch::model_name::ModelName;
use crate::inference::{ClientPrompt, Inference};
use crate::request::error::RequestError;
use crate::request::limits::check_length;

/// A valid request.
pub(super) struct InferRequest {
    model: ModelName,
    id: String,
    inputs: Inputs,
    parameters: Parameters,
}

/// Reads a request and refuses by name what is not supported.
pub(super) fn read(request: ModelInferRequest) -> Result<InferRequest, RequestError> {
    check_length("id", request.id.len(), MAX_ID_BYTES)?;
    let mut parameters = Parameters::default();
    let inputs = tensors::read(&request, &mut parameters)?;

    // Sorted, so that the same request is always refused for the same parameter.
    for (name, parameter) in request.parameters.into_iter().collect::<BTreeMap<_, _>>() {
        parameters.set_typed(&name, parameter)?;
    }

    check_requested(&request.outputs, &inputs, &parameters)?;
    let model = ModelName { name: request.model_name, version: request.model_version };
    Ok(InferRequest { model, id: request.id, inputs, parameters })
}

impl InferRequest {
    /// Refuses a request that would get several replies.
    pub(super) fn expect_one_reply(&self) -> Result<(), RequestError> {
        if self.inputs.stream || self.parameters.empty_final {
            let message = "ModelInfer gives one reply: use ModelStreamInfer, or leave out `stream` and the empty final reply";
            return Err(RequestError::invalid("stream", message));
        }
        Ok(())
    }

    /// Starts it on a replica. Dropping the replies cancels it there.
    pub(super) async fn start(
        self,
        inference: &Inference,
        mut ticket: Ticket,
    ) -> Result<impl Stream<Item = Result<ModelInferResponse, RequestError>> + use<>, RequestError> {
        let Self { model, id, inputs, parameters } = self;
        ticket.context = parameters.context(&ticket.context);

        let Parameters { sampling, seed, empty_final, .. } = parameters;
        let prompt = Prompt::Text(inputs.text.clone());
        let is_stream = inputs.stream;
        let requested = model.clone();
        let has_logprobs = sampling.logprobs.is_some();
        let prompt = ClientPrompt { sampling: Some(sampling), seed, ..ClientPrompt::new(model, prompt) };
        let relay = inference.run(prompt, &ticket).await?;

        let mut replies = Replies::new(
            &inference.answering_name(requested, &ticket),
            id,
            inputs,
            has_logprobs,
            empty_final,
        );
        let convert = move |message| stream::iter(replies.process(message).into_iter().map(Ok));
        Ok(relay.messages(is_stream).map_ok(convert).try_flatten())
    }
}
