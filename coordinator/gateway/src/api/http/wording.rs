//! The words in which the maker of each chat API refuses a long prompt or an image. Agents look for them, and then compact their
//! history or drop the image. Pure.

use helixflow_proto::error::Reason;

use crate::request::error::RequestError;

/// Anthropic's words for a prompt that exceeds the context, and OpenAI's code for it. Every such refusal has both.
const TOO_LONG: &str = "prompt is too long";
pub(super) const CONTEXT_OVERFLOW: &str = "context_length_exceeded";
/// The words before the number of a prompt's tokens in the refusals of nodes, vLLM and SGLang.
const BEFORE_TOKENS: [&str; 6] =
    ["prompt has", "request has", "prompt contains", "input (", "prompt (length", "a total of"];
const BEFORE_CONTEXT: [&str; 2] = ["context length", "model length"];

/// A chat API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChatApi {
    Completions,
    Messages,
    Responses,
}

/// Returns the error of a chat in the words of its API.
pub(super) fn reword(error: RequestError, api: ChatApi, has_images: bool) -> RequestError {
    let message = match error.reason {
        Reason::PromptTooLong => overflow(&error.message, api),
        Reason::InvalidParameter if has_images => image_refusal(&error.message, api),
        _ => None,
    };
    RequestError { message: message.unwrap_or(error.message), ..error }
}

/// Adds the two phrases to a refusal of a long prompt that has no wording yet.
pub(super) fn with_overflow_phrases(message: &str) -> String {
    if message.contains(CONTEXT_OVERFLOW) {
        return message.to_owned();
    }
    format!("{TOO_LONG}: {message} ({CONTEXT_OVERFLOW})")
}

fn overflow(message: &str, api: ChatApi) -> Option<String> {
    let context = number_after(message, &BEFORE_CONTEXT)?;

    // The first token of the answer has to fit too.
    let tokens = number_after(message, &BEFORE_TOKENS).unwrap_or(0).max(context.saturating_add(1));
    let limit = format!("This model's maximum context length is {context} tokens");
    let excess = format!("{TOO_LONG}: {tokens} tokens > {context} maximum");
    Some(match api {
        ChatApi::Messages => format!("{excess}. {limit}, so shorten the prompt ({CONTEXT_OVERFLOW})"),
        ChatApi::Completions => format!(
            "{limit}. However, your messages resulted in {tokens} tokens. Please reduce the length of the messages: the {TOO_LONG} ({CONTEXT_OVERFLOW})"
        ),
        ChatApi::Responses => format!(
            "Your input exceeds the context window of this model. {limit}, so shorten the input: the {excess} ({CONTEXT_OVERFLOW})"
        ),
    })
}

fn number_after(message: &str, phrases: &[&str]) -> Option<u32> {
    let (_, rest) = phrases.iter().find_map(|phrase| message.split_once(phrase))?;
    rest.split(|letter: char| !letter.is_ascii_digit()).find(|digits| !digits.is_empty())?.parse().ok()
}

/// The gateway, a node and an engine may each refuse an image, and only the message tells that the image is the cause.
fn image_refusal(message: &str, api: ChatApi) -> Option<String> {
    let lower = message.to_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| lower.contains(word));
    let is_text_model = has(&["does not take images", "not a multimodal model"]);
    let start = match (api, is_text_model) {
        _ if !has(&["image", "multimodal", "multi-modal"]) => return None,
        (ChatApi::Messages, _) => "Could not process image",
        (ChatApi::Completions, true) => "Invalid content type. image_url is only supported by certain models",
        (ChatApi::Completions, false) => "You uploaded an unsupported image",
        (ChatApi::Responses, true) => "This model does not support image inputs",
        (ChatApi::Responses, false) => "The image data you provided does not represent a valid image",
    };
    Some(format!("{start}: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_of_an_overflow_are_read_from_the_refusals_of_engines() {
        for (message, tokens) in [
            ("This model's maximum context length is 512 tokens, and the prompt has 512 tokens or more", 513),
            (
                "This model's maximum context length is 512 tokens. However, your request has 700 input tokens.",
                700,
            ),
            (
                "maximum context length is 512 tokens. However, you requested 9 output tokens and your prompt contains at least 700",
                700,
            ),
            ("The decoder prompt (length 700) is longer than the maximum model length of 512.", 700),
            ("The input (700 tokens) is longer than the model's context length (512 tokens).", 700),
            ("This model's maximum context length is 512 tokens.", 513),
        ] {
            let worded = overflow(message, ChatApi::Messages).unwrap();
            assert!(
                worded.starts_with(&format!("prompt is too long: {tokens} tokens > 512 maximum")),
                "{worded}"
            );
        }

        assert_eq!(overflow("the chat has more than 8 MiB of text", ChatApi::Messages), None);
    }
}
