//! Converts the events of a native stream to replies: the text, and the other outputs that a request asked for.

use helixflow_proto::inference::infer_parameter::ParameterChoice;
use helixflow_proto::inference::model_infer_request::InferRequestedOutputTensor;
use helixflow_proto::inference::model_infer_response::InferOutputTensor;
use helixflow_proto::inference::{InferParameter, ModelInferResponse};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{FinishReason, GenerateResponse, TokenLogprob, TokenLogprobs};
use serde_json::{Value, json};

use super::parameters::Parameters;
use super::tensors::Inputs;
use crate::api::answer::Answer;
use crate::request::error::RequestError;

/// The response parameter that marks the last reply to a request.
const FINAL: &str = "triton_final_response";
/// The output that every reply with outputs has.
pub(super) const TEXT_OUTPUT: &str = "text_output";
/// A JSON array with the log-probability of each token and of its alternatives.
pub(super) const LOGPROBS_OUTPUT: &str = "logprobs";

/// Builds the replies to one request.
pub(super) struct Replies {
    model: String,
    id: String,
    inputs: Inputs,
    has_logprobs: bool,
    /// Whether a reply without outputs marks the end.
    empty_final: bool,
    /// What has arrived; texts and log-probabilities leave it when they are sent.
    answer: Answer,
}

impl Replies {
    pub(super) fn new(
        model: &str,
        id: String,
        inputs: Inputs,
        has_logprobs: bool,
        empty_final: bool,
    ) -> Self {
        let mut answer = Answer::default();
        if inputs.echo {
            answer.choice(0).text.clone_from(&inputs.text);
        }
        Self { model: model.to_owned(), id, inputs, has_logprobs, empty_final, answer }
    }

    /// Processes the next message and returns the replies that are ready.
    pub(super) fn process(&mut self, message: GenerateResponse) -> Vec<ModelInferResponse> {
        let is_chunk = matches!(message.event, Some(Event::Chunk(_)));
        let is_end = matches!(message.event, Some(Event::End(_)));
        self.answer.add(message);
        if is_chunk && self.inputs.stream && self.has_unsent() {
            let outputs = self.outputs();
            return vec![self.reply(outputs, false)];
        }

        if is_end { self.last() } else { Vec::new() }
    }

    fn last(&mut self) -> Vec<ModelInferResponse> {
        let summary = self.summary();
        let has_rest = self.has_unsent() || !self.inputs.stream || !summary.is_empty();
        let outputs = self.outputs().into_iter().chain(summary).collect();
        if !self.empty_final {
            return vec![self.reply(outputs, true)];
        }

        let rest = has_rest.then(|| self.reply(outputs, false));
        rest.into_iter().chain([self.reply(Vec::new(), true)]).collect()
    }

    /// Returns the outputs that are sent once, at the end.
    fn summary(&mut self) -> Vec<(InferOutputTensor, Vec<u8>)> {
        let mut summary = Vec::new();
        let usage = self.answer.usage;

        if self.inputs.return_finish_reason {
            summary.push(bytes("finish_reason", finish_reason(self.answer.choice(0).reason)));
        }

        if self.inputs.return_num_input_tokens {
            summary.push(count("num_input_tokens", usage.prompt_tokens));
        }
        if self.inputs.return_num_output_tokens {
            summary.push(count("num_output_tokens", usage.generated_tokens));
        }

        summary
    }

    fn has_unsent(&mut self) -> bool {
        let has_logprobs = self.has_logprobs;
        let choice = self.answer.choice(0);
        !choice.text.is_empty() || (has_logprobs && !choice.logprobs.is_empty())
    }

    /// Returns the outputs since the last reply.
    fn outputs(&mut self) -> Vec<(InferOutputTensor, Vec<u8>)> {
        let choice = self.answer.choice(0);
        let mut outputs = vec![bytes(TEXT_OUTPUT, &std::mem::take(&mut choice.text))];
        let tokens = std::mem::take(&mut choice.logprobs);
        if self.has_logprobs {
            let logprobs: Value = tokens.iter().map(logprobs).collect();
            outputs.push(bytes(LOGPROBS_OUTPUT, &logprobs.to_string()));
        }

        outputs
    }

    fn reply(&self, outputs: Vec<(InferOutputTensor, Vec<u8>)>, is_last: bool) -> ModelInferResponse {
        let (outputs, raw_output_contents) = outputs.into_iter().unzip();
        let mut reply = without_outputs(&self.id, is_last);
        if self.answer.start.cached {
            let cached = InferParameter { parameter_choice: Some(ParameterChoice::BoolParam(true)) };
            reply.parameters.insert("cached".to_owned(), cached);
        }

        if let Some(tokens) = self.answer.usage.other_numerics_from {
            let tokens =
                InferParameter { parameter_choice: Some(ParameterChoice::Int64Param(tokens.into())) };
            reply.parameters.insert("other_numerics_from".to_owned(), tokens);
        }

        ModelInferResponse {
            model_name: self.model.clone(),
            model_version: self.answer.start.model_version.clone(),
            outputs,
            raw_output_contents,
            ..reply
        }
    }
}

/// Returns a reply without outputs to the request with this id.
pub(super) fn without_outputs(id: &str, is_last: bool) -> ModelInferResponse {
    let is_last = InferParameter { parameter_choice: Some(ParameterChoice::BoolParam(is_last)) };
    ModelInferResponse {
        id: id.to_owned(),
        parameters: [(FINAL.to_owned(), is_last)].into_iter().collect(),
        ..Default::default()
    }
}

/// Refuses requested outputs that no reply would have.
pub(super) fn check_requested(
    outputs: &[InferRequestedOutputTensor],
    inputs: &Inputs,
    parameters: &Parameters,
) -> Result<(), RequestError> {
    for InferRequestedOutputTensor { name, parameters: extras } in outputs {
        let is_served = match name.as_str() {
            TEXT_OUTPUT => true,
            LOGPROBS_OUTPUT => parameters.sampling.logprobs.is_some(),
            "finish_reason" => inputs.return_finish_reason,
            "num_input_tokens" => inputs.return_num_input_tokens,
            "num_output_tokens" => inputs.return_num_output_tokens,
            _ => false,
        };

        if !is_served {
            let message = format!(
                "unsupported output {name:?}: ask for {TEXT_OUTPUT}, or first set the input return_{name}, \
                 or the parameter {LOGPROBS_OUTPUT}"
            );
            return Err(RequestError::invalid(name, message));
        }

        if let Some(extra) = extras.keys().min() {
            return Err(RequestError::invalid(
                name,
                format!("unsupported parameter of output {name}: {extra:?}"),
            ));
        }
    }

    Ok(())
}

fn bytes(name: &str, text: &str) -> (InferOutputTensor, Vec<u8>) {
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX).to_le_bytes();
    (tensor(name, "BYTES"), [&length[..], text.as_bytes()].concat())
}

fn count(name: &str, count: u32) -> (InferOutputTensor, Vec<u8>) {
    (tensor(name, "UINT32"), count.to_le_bytes().to_vec())
}

fn tensor(name: &str, datatype: &str) -> InferOutputTensor {
    InferOutputTensor {
        name: name.to_owned(),
        datatype: datatype.to_owned(),
        shape: vec![1],
        ..Default::default()
    }
}

fn logprobs(token: &TokenLogprobs) -> Value {
    let one = |token: &TokenLogprob| json!({ "token_id": token.token_id, "logprob": token.logprob });
    let mut chosen = one(&token.chosen.unwrap_or_default());
    if let Value::Object(members) = &mut chosen {
        members.insert("alternatives".to_owned(), token.alternatives.iter().map(one).collect());
    }
    chosen
}

/// Names a finish reason as other inference servers do.
const fn finish_reason(reason: FinishReason) -> &'static str {
    match reason {
        FinishReason::EndOfSequence | FinishReason::Stop => "stop",
        FinishReason::Length => "length",
        FinishReason::Unspecified => "",
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{ChoiceEnd, StreamEnd, TokenChunk};

    use super::*;

    fn replies(inputs: Inputs, has_logprobs: bool, empty_final: bool) -> Vec<(String, bool, usize)> {
        let mut replies = Replies::new("m", "7".to_owned(), inputs, has_logprobs, empty_final);
        let chunk = |text: &str| {
            let logprobs = vec![TokenLogprobs::default()];
            Event::Chunk(TokenChunk { text: text.to_owned(), logprobs, ..Default::default() })
        };
        let events = [
            chunk("a"),
            chunk("b"),
            Event::ChoiceEnd(ChoiceEnd::default()),
            Event::End(StreamEnd::default()),
        ];

        let made =
            events.into_iter().flat_map(|event| replies.process(GenerateResponse { event: Some(event) }));
        made.map(|reply| {
            let text =
                reply.raw_output_contents.first().map(|raw| String::from_utf8_lossy(&raw[4..]).into_owned());
            let is_last = reply.parameters[FINAL].parameter_choice == Some(ParameterChoice::BoolParam(true));
            assert_eq!(reply.id, "7");
            (text.unwrap_or_default(), is_last, reply.outputs.len())
        })
        .collect()
    }

    fn reply(text: &str, is_last: bool, outputs: usize) -> (String, bool, usize) {
        (text.to_owned(), is_last, outputs)
    }

    #[test]
    fn a_single_reply_has_the_whole_text() {
        assert_eq!(replies(Inputs::default(), false, false), [reply("ab", true, 1)]);
        let echo =
            Inputs { text: "x".to_owned(), echo: true, return_finish_reason: true, ..Inputs::default() };
        assert_eq!(replies(echo, true, false), [reply("xab", true, 3)]);
    }

    #[test]
    fn replies_of_a_stream_have_only_new_text_and_exactly_one_is_the_last() {
        let stream = || Inputs { stream: true, ..Inputs::default() };
        let pieces = [reply("a", false, 1), reply("b", false, 1)];
        assert_eq!(replies(stream(), false, false), [&pieces[..], &[reply("", true, 1)]].concat());
        let with_empty = [&pieces[..], &[reply("", true, 0)]].concat();
        assert_eq!(replies(stream(), false, true), with_empty);
    }
}
