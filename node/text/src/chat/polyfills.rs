//! Rewrites the parts of a conversation that its renderer would reject or leave out.
//!
//! Each rewrite depends only on the template and on the neighbouring messages, so a longer conversation still begins with the
//! same prompt and hits the prefix cache.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::capabilities::Capability;
use super::history::REASONING;
use super::prompt::{CONTENT, Conversation, Message};

const SYSTEM: &str = "system";
const USER: &str = "user";
const ASSISTANT: &str = "assistant";
const TOOL: &str = "tool";
const CALLS: &str = "tool_calls";

/// Introduces the tools if the template does not.
const TOOLS_PROMPT: &str = r#"To call a tool, answer with JSON of the form {"name": NAME, "arguments": ARGUMENTS}. These are the tools:"#;

type Polyfill = fn(Vec<Message>) -> Vec<Message>;

/// In the order of their use: the earlier ones can produce what the later ones remove.
const POLYFILLS: [(Capability, Polyfill); 8] = [
    (Capability::Calls, write_calls_as_text),
    (Capability::ParallelCalls, split_parallel_calls),
    (Capability::SystemAfterResult, append_system_to_results),
    (Capability::ResultsWithoutCall, |messages| give_to_user(messages, is_result_without_call)),
    (Capability::System, |messages| give_to_user(messages, |_, message| message.role == SYSTEM)),
    (Capability::LaterSystem, |messages| {
        give_to_user(messages, |last, message| last.is_some() && message.role == SYSTEM)
    }),
    (Capability::UserAfterResult, acknowledge_results),
    (Capability::RepeatedRoles, merge_repeated_roles),
];

/// Rewrites the messages for a renderer with these capabilities.
pub(super) fn rewrite_messages(mut messages: Vec<Message>, supported: &BTreeSet<Capability>) -> Vec<Message> {
    for (capability, polyfill) in POLYFILLS {
        if !supported.contains(&capability) {
            messages = polyfill(messages);
        }
    }

    messages
}

/// Rewrites the tools and the calls for a template that a node renders. `can_call` tells whether the model calls tools even if its
/// template lists none, because it is trained to or because a JSON schema constrains the answer.
pub(super) fn rewrite_tools(
    mut conversation: Conversation,
    supported: &BTreeSet<Capability>,
    can_call: bool,
) -> Conversation {
    // Any other model would only pretend to call them.
    if can_call && !supported.contains(&Capability::Tools) {
        describe_tools(&mut conversation);
    }

    if !supported.contains(&Capability::ToolsWithoutDescription) {
        for function in
            conversation.tools.iter_mut().filter_map(|tool| tool.get_mut("function")?.as_object_mut())
        {
            function.entry("description").or_insert_with(|| json!(""));
        }
    }

    // The texts that stand for tools and calls are new messages, which the template may not support either.
    if !supported.contains(&Capability::Tools) || !supported.contains(&Capability::Calls) {
        conversation.messages = rewrite_messages(conversation.messages, supported);
    }

    conversation
}

/// Moves the tools into the system message.
fn describe_tools(Conversation { messages, tools }: &mut Conversation) {
    if tools.is_empty() {
        return;
    }

    let functions: Vec<String> = tools.drain(..).map(|tool| tool["function"].to_string()).collect();
    let text = format!("{TOOLS_PROMPT}\n{}", functions.join("\n"));
    match messages.first_mut().filter(|first| first.role == SYSTEM) {
        Some(system) => append(system, &text),
        None => messages.insert(0, Message::new(SYSTEM, text)),
    }
}

fn write_calls_as_text(mut messages: Vec<Message>) -> Vec<Message> {
    for message in &mut messages {
        for call in take_calls(message) {
            append(message, &call["function"].to_string());
        }
    }
    messages
}

/// Gives each call a message of its own, followed by a result.
fn split_parallel_calls(messages: Vec<Message>) -> Vec<Message> {
    let mut split = Vec::new();
    let mut rest = messages.into_iter().peekable();
    while let Some(mut message) = rest.next() {
        let calls = take_calls(&mut message);
        let mut results: Vec<Message> =
            calls.iter().map_while(|_| rest.next_if(|next| next.role == TOOL)).collect();
        let mut first = Some(message);
        for call in calls {
            let result =
                results.iter().position(|result| result.members.get("tool_call_id") == call.get("id"));
            let mut single = first.take().unwrap_or_else(|| Message::new(ASSISTANT, ""));
            single.members.insert(CALLS.to_owned(), json!([call]));
            split.push(single);
            split.extend(result.map(|index| results.remove(index)));
        }

        split.extend(first.into_iter().chain(results));
    }

    split
}

/// Appends each system message that follows a tool result to that result. As a message of the user it would end the task, and many
/// templates write only the reasoning of the running task.
fn append_system_to_results(messages: Vec<Message>) -> Vec<Message> {
    let mut changed: Vec<Message> = Vec::with_capacity(messages.len());
    for message in messages {
        match changed.last_mut().filter(|last| last.role == TOOL && message.role == SYSTEM) {
            Some(result) => {
                append(result, &format!("<system-reminder>\n{}\n</system-reminder>", text(&message)));
            }
            None => changed.push(message),
        }
    }

    changed
}

fn is_result_without_call(last: Option<&Message>, message: &Message) -> bool {
    message.role == TOOL && !last.is_some_and(|last| last.role == TOOL || has_calls(last))
}

/// Turns the chosen messages into messages of the user. `is_chosen` also gets the message before.
fn give_to_user(messages: Vec<Message>, is_chosen: fn(Option<&Message>, &Message) -> bool) -> Vec<Message> {
    let mut changed: Vec<Message> = Vec::with_capacity(messages.len());
    for message in messages {
        let is_chosen = is_chosen(changed.last(), &message);
        changed.push(if is_chosen { Message::new(USER, text(&message)) } else { message });
    }
    changed
}

/// Lets the assistant end its turn between a tool result and a message of the user.
fn acknowledge_results(messages: Vec<Message>) -> Vec<Message> {
    let mut changed: Vec<Message> = Vec::with_capacity(messages.len());
    for message in messages {
        if message.role == USER && changed.last().is_some_and(|last| last.role == TOOL) {
            changed.push(Message::new(ASSISTANT, "OK."));
        }
        changed.push(message);
    }

    changed
}

fn merge_repeated_roles(messages: Vec<Message>) -> Vec<Message> {
    let mut merged: Vec<Message> = Vec::with_capacity(messages.len());
    for mut message in messages {
        match merged
            .last_mut()
            .filter(|last| last.role == message.role && last.role != TOOL && !has_calls(last))
        {
            Some(last) => {
                append(last, text(&message));
                last.members.extend(message.members.remove_entry(CALLS));

                if let Some(reasoning) = message.members.remove(REASONING) {
                    last.members.entry(REASONING).or_insert(reasoning);
                }
            }
            None => merged.push(message),
        }
    }

    merged
}

fn has_calls(message: &Message) -> bool {
    message.members.contains_key(CALLS)
}

fn take_calls(message: &mut Message) -> Vec<Value> {
    if let Some(Value::Array(calls)) = message.members.shift_remove(CALLS) { calls } else { Vec::new() }
}

fn text(message: &Message) -> &str {
    message.members.get(CONTENT).and_then(Value::as_str).unwrap_or_default()
}

fn append(message: &mut Message, paragraph: &str) {
    match message.members.entry(CONTENT).or_insert(Value::Null) {
        Value::String(text) if !text.is_empty() => text.extend(["\n\n", paragraph]),
        empty => *empty = paragraph.into(),
    }
}
