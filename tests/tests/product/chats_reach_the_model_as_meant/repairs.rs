//! The table of repairs. The test sends each row through every API, to a model that the node renders and to two that the engine renders.
//!
//! To add a repair, add one row.

use helixflow_client::v1::{ChatInput, ChatTurn, ToolCall, ToolChoice, ToolDefinition};

/// A chat as a client sends it, and a part of the prompt that the model must get.
pub(super) struct Repair {
    pub(super) name: &'static str,
    pub(super) chat: ChatInput,
    /// In the notation of the test's template, with a call as `(ID ARGUMENTS)`.
    pub(super) expected: &'static str,
}

fn says(role: &str, content: &str) -> ChatTurn {
    ChatTurn { role: role.to_owned(), content: content.to_owned(), ..Default::default() }
}

/// Returns parallel calls of the tool `read`. The id of each is the name of its file.
fn reads(files: &[&str]) -> ChatTurn {
    let call = |file: &&str| ToolCall {
        id: (*file).to_owned(),
        name: "read".to_owned(),
        arguments: format!(r#"{{"path":"{file}"}}"#),
    };
    ChatTurn { tool_calls: files.iter().map(call).collect(), ..says("assistant", "") }
}

fn text_of(file: &str) -> ChatTurn {
    ChatTurn { tool_call_id: Some(file.to_owned()), ..says("tool", &format!("text of {file}")) }
}

/// Returns a chat with the tools `read` and `write`, in which these messages follow the question.
pub(super) fn after_question(turns: &[ChatTurn]) -> ChatInput {
    let tool = |name: &str| ToolDefinition { name: name.to_owned(), ..Default::default() };

    ChatInput {
        messages: [&[says("user", "Compare.")], turns].concat(),
        tools: vec![tool("read"), tool("write")],
        ..Default::default()
    }
}

pub(super) fn with_effort(effort: &str) -> ChatInput {
    ChatInput { reasoning_effort: effort.to_owned(), ..after_question(&[]) }
}

pub(super) fn without_calls() -> ChatInput {
    ChatInput { tool_choice: ToolChoice::None.into(), ..after_question(&[]) }
}

pub(super) fn only_reading() -> ChatInput {
    ChatInput { allowed_tools: vec!["read".to_owned()], ..after_question(&[]) }
}

pub(super) fn all() -> Vec<Repair> {
    let reminder = says("user", "<system-reminder>Hurry.</system-reminder>");
    let instructions =
        vec![says("system", "Be brief."), says("developer", "Be exact."), says("user", "Hello.")];
    let mut truncated = reads(&["a"]);
    truncated.tool_calls[0].arguments.truncate(5);

    vec![
        Repair {
            name: "results follow the order of their calls",
            chat: after_question(&[reads(&["a", "b"]), text_of("b"), text_of("a")]),
            expected: "[tool functions.read:0]text of a[tool functions.read:1]text of b[assistant]",
        },
        Repair {
            name: "a missing result keeps its place",
            chat: after_question(&[reads(&["a", "b"]), text_of("b")]),
            expected: "[tool functions.read:0][no result][tool functions.read:1]text of b",
        },
        Repair {
            name: "a reminder joins the result of the last call",
            chat: after_question(&[reads(&["a", "b"]), text_of("b"), text_of("a"), reminder]),
            expected: "text of b\n\n<system-reminder>Hurry.</system-reminder>[assistant]",
        },
        Repair {
            name: "call ids have the model's own form",
            chat: after_question(&[reads(&["a"]), text_of("a"), reads(&["b"]), text_of("b")]),
            expected: r#"[assistant](functions.read:1 {"path":"b"})[tool functions.read:1]"#,
        },
        Repair {
            name: "truncated arguments are an empty object",
            chat: after_question(&[truncated, text_of("a")]),
            expected: "(functions.read:0 {})",
        },
        Repair {
            name: "a result without its call is a message of the user",
            chat: after_question(&[says("assistant", "Well."), text_of("a")]),
            expected: "[assistant]Well.[user]text of a[assistant]",
        },
        Repair {
            name: "an empty answer is left out",
            chat: after_question(&[says("assistant", ""), says("user", "Go on.")]),
            expected: "[user]Compare.\n\nGo on.[assistant]",
        },
        Repair {
            name: "the first system and developer messages are one",
            chat: ChatInput { messages: instructions, ..after_question(&[]) },
            expected: "[system]Be brief.\n\nBe exact.[user]Hello.",
        },
        Repair {
            name: "a later system message joins the user's message",
            chat: after_question(&[says("system", "Be brief.")]),
            expected: "[user]Compare.\n\nBe brief.[assistant]",
        },
        Repair {
            name: "a system message after a result joins that result",
            chat: after_question(&[reads(&["a"]), text_of("a"), says("system", "Be brief.")]),
            expected: "text of a\n\n<system-reminder>\nBe brief.\n</system-reminder>[assistant]",
        },
        Repair {
            name: "a missing level becomes the nearest",
            chat: with_effort("medium"),
            expected: "[effort low]",
        },
        Repair { name: "the highest level stays", chat: with_effort("max"), expected: "[effort max]" },
        Repair {
            name: "off has the model's own word",
            chat: with_effort("none"),
            expected: "[effort no_think]",
        },
        Repair {
            name: "tool_choice none keeps the tools",
            chat: without_calls(),
            expected: "[tools read write]",
        },
        Repair {
            name: "allowed_tools keeps the others",
            chat: only_reading(),
            expected: "[tools read write]",
        },
    ]
}
