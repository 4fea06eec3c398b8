//! The messages of a chat as one string of bytes, with which each of its later turns begins.

use helixflow_proto::v1::{ChatInput, ChatTurn};
use helixflow_records::entry::digest;

/// These bytes occur in no UTF-8, so no text can imitate them.
const MESSAGE_START: u8 = 0xff;
const FIELD_END: u8 = 0xfe;

/// The encoded messages of a chat. Reasoning is left out, since clients drop it from earlier turns.
pub(super) struct Transcript(Vec<u8>);

impl Transcript {
    /// Returns `None` for a chat with only system messages, which many conversations share.
    pub(super) fn of(chat: &ChatInput) -> Option<Self> {
        let is_instruction = |message: &ChatTurn| matches!(message.role.as_str(), "system" | "developer");
        if chat.messages.iter().all(is_instruction) {
            return None;
        }

        let mut transcript = Self(Vec::new());
        chat.messages.iter().for_each(|message| transcript.push_message(message));
        Some(transcript)
    }

    fn push_message(&mut self, message: &ChatTurn) {
        self.0.push(MESSAGE_START);
        self.push_field(&message.role);

        for call in &message.tool_calls {
            self.push_field(&call.name);
            self.push_field(&call.arguments);
        }

        for image in &message.images {
            self.push_field(&digest(&[&image.data, image.url.as_bytes()]).to_string());
        }

        self.0.extend_from_slice(message.content.as_bytes());
    }

    fn push_field(&mut self, text: &str) {
        self.0.extend_from_slice(text.as_bytes());
        self.0.push(FIELD_END);
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the first bytes, if an earlier turn can have ended there.
    ///
    /// A turn can also end with a line: after an error, Claude Code adds what its user types to the message that has failed.
    pub(super) fn earlier_turn(&self, length: usize) -> Option<&[u8]> {
        let (earlier, rest) = self.0.split_at_checked(length)?;
        let is_boundary = matches!(rest.first(), None | Some(&(MESSAGE_START | b'\n')));

        // Two parts of a message are joined without a line break if the first ends with white space.
        let ends_with_space = earlier.last().is_some_and(u8::is_ascii_whitespace);
        (is_boundary || ends_with_space).then_some(earlier)
    }
}
