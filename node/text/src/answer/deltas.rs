//! The output of the answer parser.

/// One step of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerDelta {
    /// Text for the user.
    Text(String),
    /// Reasoning.
    Reasoning(String),
    /// Begins a tool call.
    Call {
        /// The number of calls that began earlier.
        index: u32,
        /// The tool.
        name: String,
    },
    /// A part of the latest call's arguments, which add up to a JSON object.
    Arguments(String),
    /// The latest call is invalid or cut off.
    MalformedCall {
        /// The call as the model has written it.
        source: String,
    },
}

/// The deltas that have not been taken yet. Adjacent deltas of one kind are merged.
#[derive(Clone, Debug, Default)]
pub(super) struct DeltaBuffer {
    deltas: Vec<AnswerDelta>,
    calls: u32,
    /// Whether there has been text, reasoning or a malformed call.
    has_others: bool,
}

impl DeltaBuffer {
    pub(super) fn text(&mut self, text: &str) {
        self.has_others |= !text.is_empty();
        match self.deltas.last_mut() {
            Some(AnswerDelta::Text(last)) => last.push_str(text),
            _ if text.is_empty() => {}
            _ => self.deltas.push(AnswerDelta::Text(text.to_owned())),
        }
    }

    pub(super) fn reasoning(&mut self, text: &str) {
        self.has_others = true;
        match self.deltas.last_mut() {
            Some(AnswerDelta::Reasoning(last)) => last.push_str(text),
            _ => self.deltas.push(AnswerDelta::Reasoning(text.to_owned())),
        }
    }

    pub(super) fn arguments(&mut self, text: &str) {
        match self.deltas.last_mut() {
            Some(AnswerDelta::Arguments(last)) => last.push_str(text),
            _ if text.is_empty() => {}
            _ => self.deltas.push(AnswerDelta::Arguments(text.to_owned())),
        }
    }

    pub(super) fn call(&mut self, name: &str) {
        self.deltas.push(AnswerDelta::Call { index: self.calls, name: name.to_owned() });
        self.calls += 1;
    }

    pub(super) fn malformed_call(&mut self, source: String) {
        self.has_others = true;
        self.deltas.push(AnswerDelta::MalformedCall { source });
    }

    pub(super) const fn has_only_calls(&self) -> bool {
        !self.has_others
    }

    pub(super) fn take(&mut self) -> Vec<AnswerDelta> {
        std::mem::take(&mut self.deltas)
    }
}
