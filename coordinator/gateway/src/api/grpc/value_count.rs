//! Counts the strings and nested messages of an encoded request, by the descriptor of its type. An empty one has two bytes on the wire
//! and up to a few hundred in memory.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::{DescriptorProto, FileDescriptorSet};

/// The services whose requests are counted.
const SERVICES: [&str; 2] = ["helixflow.v1.InferenceService", "inference.GRPCInferenceService"];
/// The nesting beyond which the decoder refuses a message.
const MAX_DEPTH: usize = 100;

static TYPES: LazyLock<Types> = LazyLock::new(Types::read);

#[derive(Default)]
struct Types {
    /// The name of each method's request, by the method's path.
    requests: BTreeMap<String, String>,
    /// For each message, the type names of its fields by their numbers.
    messages: BTreeMap<String, BTreeMap<u32, String>>,
}

impl Types {
    fn read() -> Self {
        let mut types = Self::default();
        for file in FileDescriptorSet::decode(helixflow_proto::DESCRIPTORS).unwrap_or_default().file {
            types.add_messages(&format!(".{}", file.package()), &file.message_type);
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                let methods = service.method.iter().filter(|_| SERVICES.contains(&name.as_str()));
                types
                    .requests
                    .extend(methods.map(|method| {
                        (format!("/{name}/{}", method.name()), method.input_type().to_owned())
                    }));
            }
        }

        types
    }

    fn add_messages(&mut self, scope: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_messages(&name, &message.nested_type);
            let fields = message.field.iter();
            let fields =
                fields.filter_map(|field| Some((field.number().unsigned_abs(), field.type_name.clone()?)));
            self.messages.insert(name, fields.collect());
        }
    }
}

/// The type of a message.
#[derive(Clone, Copy)]
pub(super) struct MessageType(&'static BTreeMap<u32, String>);

impl MessageType {
    /// Returns the type of a method's requests; `None` unless it is a method of an inference service.
    pub(super) fn of_method(path: &str) -> Option<Self> {
        Self::named(TYPES.requests.get(path)?)
    }

    fn named(name: &str) -> Option<Self> {
        TYPES.messages.get(name).map(Self)
    }

    /// Returns the number of values, as far as the message can be decoded.
    pub(super) fn count_values(self, message: &[u8]) -> usize {
        let mut count = 0;
        self.add_values(message, 0, &mut count);
        count
    }

    fn add_values(self, mut message: &[u8], depth: usize, count: &mut usize) -> Option<()> {
        while !message.is_empty() && depth <= MAX_DEPTH {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            let length = match wire_type {
                WireType::Varint => decode_varint(&mut message).ok().and(Some(0))?,
                WireType::ThirtyTwoBit => 4,
                WireType::SixtyFourBit => 8,
                // The decoder skips a group and goes on after it, so the count has to go on as well.
                WireType::StartGroup | WireType::EndGroup => 0,
                WireType::LengthDelimited => usize::try_from(decode_varint(&mut message).ok()?).ok()?,
            };

            let value = message.split_off(..length)?;
            if wire_type == WireType::LengthDelimited {
                *count += 1;
                let inner = self.0.get(&number).and_then(|name| Self::named(name));
                inner.and_then(|inner| inner.add_values(value, depth + 1, count));
            }
        }

        Some(())
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{ChatInput, ChatRequest, ChatTurn, ToolCall};

    use super::*;

    #[test]
    fn nested_messages_are_counted_and_the_contents_of_strings_are_not() {
        let content = "\n\0".repeat(50);
        let tool_calls = vec![ToolCall::default(); 3];
        let messages = vec![ChatTurn { content, tool_calls, ..Default::default() }; 2];
        let chat =
            ChatRequest { input: Some(ChatInput { messages, ..Default::default() }), ..Default::default() };
        let kind = MessageType::of_method("/helixflow.v1.InferenceService/Chat").unwrap();
        assert_eq!(kind.count_values(&chat.encode_to_vec()), 11);

        let after_group = [&[0x7b, 0x7c][..], &chat.encode_to_vec()].concat();
        assert_eq!((ChatRequest::decode(&after_group[..]), kind.count_values(&after_group)), (Ok(chat), 11));
    }
}
