//! Finds out what a chat template supports, by rendering a small conversation for each capability.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::prompt::{Conversation, Message, visit_texts};

/// Texts that a template must write to pass a probe.
pub(super) const MARKERS: [&str; 2] = ["probe7first", "probe7second"];
const CALL_IDS: [&str; 2] = ["call00001", "call00002"];

/// Something that some published templates reject, or silently leave out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Capability {
    Tools,
    ToolsWithoutDescription,
    Calls,
    ParallelCalls,
    ResultsWithoutCall,
    UserAfterResult,
    System,
    LaterSystem,
    /// A system message after a tool result stays in its place, and leaves the earlier reasoning as it is.
    SystemAfterResult,
    RepeatedRoles,
}

impl Capability {
    pub(super) const ALL: [Self; 10] = [
        Self::Tools,
        Self::ToolsWithoutDescription,
        Self::Calls,
        Self::ParallelCalls,
        Self::ResultsWithoutCall,
        Self::UserAfterResult,
        Self::System,
        Self::LaterSystem,
        Self::SystemAfterResult,
        Self::RepeatedRoles,
    ];

    /// Returns the capabilities of a template. `render` returns `None` if the template fails.
    pub(super) fn detect(render: impl Fn(&Conversation) -> Option<String>) -> BTreeSet<Self> {
        let passes = |capability: &Self| {
            let mut probe = capability.probe();
            let Some(prompt) = render(&probe) else { return false };

            let mut has_all = true;
            visit_texts(&probe.messages, &probe.tools, &mut |text| {
                has_all &= !MARKERS.contains(&text) || prompt.contains(text);
            });

            if *capability == Self::SystemAfterResult {
                probe.messages.pop();
                let before = render(&probe).unwrap_or_default();
                has_all &= before.split_once(MARKERS[0]).is_some_and(|(start, _)| prompt.starts_with(start));
            }

            has_all
        };
        Self::ALL.into_iter().filter(passes).collect()
    }

    pub(super) fn probe(self) -> Conversation {
        let [first, second] = MARKERS;
        let user = |text| Message::new("user", text);
        let assistant = |text| Message::new("assistant", text);

        let system = |text| Message::new("system", text);
        let with_tool = |messages| (messages, vec![tool("f", Some("d"))]);
        let (messages, tools) = match self {
            Self::Tools => (vec![user("?")], vec![tool(first, Some("d"))]),
            Self::ToolsWithoutDescription => (vec![user("?")], vec![tool(first, None)]),
            Self::Calls => with_tool(vec![user("?"), calls(&[first]), result(0, "r")]),
            Self::ParallelCalls => {
                with_tool(vec![user("?"), calls(&MARKERS), result(0, "r"), result(1, "r")])
            }
            Self::ResultsWithoutCall => {
                // Some templates need the name of the tool, and some count the turns around a result.
                let mut orphan = result(0, first);
                orphan.members.remove("name");
                with_tool(vec![user("?"), assistant("!"), orphan, assistant("!"), user("?")])
            }
            Self::UserAfterResult => with_tool(vec![user("?"), calls(&["a"]), result(0, "r"), user(first)]),
            Self::System => (vec![system(first), user("?")], Vec::new()),
            Self::LaterSystem => {
                (vec![system(first), user("?"), assistant("!"), system(second), user("?")], Vec::new())
            }
            Self::SystemAfterResult => {
                let mut call = calls(&["a"]);
                call.members.insert("reasoning_content".to_owned(), json!("r"));
                with_tool(vec![system("s"), user("?"), call, result(0, first), system(second)])
            }
            Self::RepeatedRoles => {
                (vec![user(first), user(second), assistant("!"), assistant("!"), user("?")], Vec::new())
            }
        };
        Conversation { messages, tools }
    }
}

fn tool(name: &str, description: Option<&str>) -> Value {
    let argument = json!({ "type": "string", "description": "d" });
    let parameters = json!({ "type": "object", "properties": { "a": argument }, "required": ["a"] });
    let mut function =
        Map::from_iter([("name".to_owned(), json!(name)), ("parameters".to_owned(), parameters)]);
    function.extend(description.map(|text| ("description".to_owned(), json!(text))));
    json!({ "type": "function", "function": function })
}

fn calls(arguments: &[&str]) -> Message {
    let call = |(id, argument): (&&str, &&str)| json!({ "id": id, "type": "function", "function": { "name": "f", "arguments": { "a": argument } } });
    let mut message = Message::new("assistant", "");
    message.members.insert("tool_calls".to_owned(), CALL_IDS.iter().zip(arguments).map(call).collect());
    message
}

fn result(call: usize, text: &str) -> Message {
    let mut message = Message::new("tool", text);
    message
        .members
        .extend([("tool_call_id".to_owned(), json!(CALL_IDS.get(call))), ("name".to_owned(), json!("f"))]);
    message
}
