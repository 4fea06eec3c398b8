//! The requests of the quick checks, and whether their answers pass.

use helixflow_model::RepetitionDetector;
use helixflow_policy::state::{CHECK_ATTEMPTS, QuickCheck, Symptom};
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatInput, ChatTurn, Sampling, ShardGenerateRequest, ToolDefinition};
use serde_json::{Value, json};

const TOOL: &str = "get_weather";
const CITY: &str = "paris";
/// Enough for a model that reasons although it is asked not to.
const MAX_TOKENS: u32 = 1024;
/// A model that has written this much text without a call or the answer will not come to it.
const MAX_TEXT_BYTES: usize = 400;
/// The characters of a wrong answer that a failure quotes.
const QUOTED: usize = 80;

/// The questions of each check. A failure is confirmed with the later ones, which all have the same answer.
const CHAT_QUESTIONS: [&str; CHECK_ATTEMPTS as usize] = [
    "What is the capital of France?",
    "Name the capital of France.",
    "I am planning a trip. Which city is the capital of France?",
];
const TOOL_QUESTIONS: [&str; CHECK_ATTEMPTS as usize] = [
    "What is the weather in Paris?",
    "Please look up the current weather in Paris, France.",
    "I land in France in an hour. Use your tool to get the weather in Paris.",
];

/// Returns the part of a check's request that is the same for all replicas. Sampling is greedy.
pub(super) fn request_of(check: QuickCheck, question: u8) -> ShardGenerateRequest {
    let parameters =
        json!({ "type": "object", "properties": { "city": { "type": "string" } }, "required": ["city"] });
    let tool = ToolDefinition {
        name: TOOL.to_owned(),
        description: Some("Returns the current weather in a city.".to_owned()),
        parameters: parameters.to_string(),
        ..ToolDefinition::default()
    };

    // The call is not forced, since a grammar would hide a wrong template or parser.
    let (questions, tools) = match check {
        QuickCheck::Chat => (CHAT_QUESTIONS, Vec::new()),
        QuickCheck::ToolCall => (TOOL_QUESTIONS, vec![tool]),
    };
    let question = questions[usize::from(question) % questions.len()];

    let messages =
        vec![ChatTurn { role: "user".to_owned(), content: question.to_owned(), ..ChatTurn::default() }];
    ShardGenerateRequest {
        prompt: Some(Prompt::ChatInput(ChatInput {
            messages,
            tools,
            thinking: Some(false),
            ..ChatInput::default()
        })),
        sampling: Some(Sampling { max_tokens: Some(MAX_TOKENS), ..Sampling::default() }),
        is_unseeded: true,
        ..ShardGenerateRequest::default()
    }
}

/// The answer to a check, as far as it has arrived.
pub(super) struct CheckAnswer {
    check: QuickCheck,
    text: String,
    /// The name and the arguments of the latest call.
    call: Option<(String, String)>,
    is_malformed: bool,
    /// The detector also follows the reasoning, which would otherwise go on for all permitted tokens.
    repetition: RepetitionDetector,
}

impl CheckAnswer {
    pub(super) fn new(check: QuickCheck) -> Self {
        Self {
            check,
            text: String::new(),
            call: None,
            is_malformed: false,
            repetition: RepetitionDetector::default(),
        }
    }

    pub(super) fn read(&mut self, event: Event) {
        let deltas = match event {
            Event::Chunk(chunk) => {
                self.repetition.push(&chunk.token_ids);
                chunk.deltas
            }
            Event::ChoiceEnd(end) => end.deltas,
            Event::Start(_) | Event::End(_) => return,
        };

        for kind in deltas.into_iter().filter_map(|delta| delta.kind) {
            match kind {
                Kind::Text(text) => self.text.push_str(&text),
                Kind::Call(call) => self.call = Some((call.name, String::new())),
                Kind::Arguments(part) => self.call.iter_mut().for_each(|(_, all)| all.push_str(&part)),
                Kind::MalformedCall(_) => self.is_malformed = true,
                Kind::Reasoning(_) => {}
            }
        }
    }

    /// Whether the rest of the answer cannot change the result.
    pub(super) fn is_decided(&self) -> bool {
        let has_answered = self.check == QuickCheck::Chat && self.result().is_ok();
        has_answered || self.text.len() > MAX_TEXT_BYTES || self.repetition.has_repeated()
    }

    /// Returns how a wrong answer is wrong.
    pub(super) const fn symptom(&self) -> Symptom {
        if self.repetition.has_repeated() { Symptom::Repetition } else { Symptom::WrongAnswer }
    }

    pub(super) fn result(&self) -> Result<(), String> {
        let quote = |text: &str| format!("{:?}", text.trim().chars().take(QUOTED).collect::<String>());
        let names_city = |text: &str| text.to_lowercase().contains(CITY);
        match (self.check, &self.call) {
            (QuickCheck::Chat, _) if names_city(&self.text) => Ok(()),
            (QuickCheck::Chat, _) => Err(format!("it gave {} as the capital of France", quote(&self.text))),
            _ if self.is_malformed => Err(format!("its call was malformed: {}", quote(&self.text))),
            (_, None) => Err(format!("it wrote {} instead of a call", quote(&self.text))),
            (_, Some((name, arguments))) => {
                let parsed: Value = serde_json::from_str(arguments).unwrap_or_default();
                let is_right = name == TOOL && parsed["city"].as_str().is_some_and(names_city);
                is_right
                    .then_some(())
                    .ok_or_else(|| format!("it called {} with {}", quote(name), quote(arguments)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{TokenChunk, ToolCallStart};

    use super::*;

    fn judge(check: QuickCheck, kinds: Vec<Kind>) -> String {
        let mut answer = CheckAnswer::new(check);
        let chunk = |kind: Kind| Event::Chunk(TokenChunk { deltas: vec![kind.into()], ..Default::default() });
        for kind in kinds {
            if !answer.is_decided() {
                answer.read(chunk(kind));
            }
        }
        answer.result().err().unwrap_or_default()
    }

    #[test]
    fn reasoning_that_repeats_one_token_fails_at_once() {
        let mut answer = CheckAnswer::new(QuickCheck::Chat);
        let deltas = vec![Kind::Reasoning("!".repeat(40)).into()];
        answer.read(Event::Chunk(TokenChunk { token_ids: vec![0; 40], deltas, ..Default::default() }));

        assert!(answer.is_decided() && answer.result().is_err());
        assert_eq!(answer.symptom(), Symptom::Repetition);
    }

    #[test]
    fn only_the_answer_or_a_sound_call_passes() {
        let text = |text: &str| Kind::Text(text.to_owned());
        assert_eq!(judge(QuickCheck::Chat, vec![text("It is PA"), text("RIS.")]), "");
        assert_eq!(
            judge(QuickCheck::Chat, vec![Kind::Reasoning("Paris".to_owned()), text("!!\n!")]),
            r#"it gave "!!\n!" as the capital of France"#
        );

        let call = |name: &str, arguments: &str| {
            let start = ToolCallStart { name: name.to_owned(), ..Default::default() };
            vec![Kind::Call(start), Kind::Arguments(arguments.to_owned())]
        };
        let paris = r#"{"city": "Paris, France"}"#;
        assert_eq!(judge(QuickCheck::ToolCall, call(TOOL, paris)), "");

        for (kinds, failure) in [
            (call("weather", paris), "it called \"weather\""),
            (call(TOOL, "{}"), "with \"{}\""),
            ([call(TOOL, paris), vec![Kind::MalformedCall(true)]].concat(), "malformed"),
            (vec![text("<tool_call>Paris")], "instead of a call"),
            ([vec![text(&"a".repeat(500))], call(TOOL, paris)].concat(), "instead of a call"),
        ] {
            assert!(judge(QuickCheck::ToolCall, kinds).contains(failure), "{failure}");
        }
    }
}
