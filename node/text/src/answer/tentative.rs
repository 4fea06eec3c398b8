//! Calls inside reasoning. A model that only considers a call goes on reasoning. One that has forgotten to close its reasoning
//! ends its turn after the call, so the text is held back until either happens.

use super::deltas::{AnswerDelta, DeltaBuffer};
use super::machine::Machine;
use super::markers::Symbol;

#[derive(Clone, Debug)]
pub(super) struct TentativeCalls {
    /// Reads the text as calls.
    machine: Machine,
    /// The same text as reasoning.
    pub(super) reasoning: String,
}

impl TentativeCalls {
    pub(super) const fn new(machine: Machine) -> Self {
        Self { machine, reasoning: String::new() }
    }

    /// Returns whether the text still consists of calls.
    pub(super) fn push(&mut self, symbol: Symbol) -> bool {
        self.machine.push(symbol);
        self.machine.deltas.has_only_calls()
    }

    /// Ends the answer, and writes the text either as calls or as reasoning.
    pub(super) fn finish(mut self, is_cut: bool, out: &mut DeltaBuffer) {
        self.machine.finish(is_cut);
        let deltas = self.machine.deltas.take();
        if is_cut || deltas.is_empty() || !self.machine.deltas.has_only_calls() {
            return out.reasoning(&self.reasoning);
        }

        for delta in deltas {
            match delta {
                AnswerDelta::Call { index: 1, .. } if !self.machine.options.parallel_calls => return,
                AnswerDelta::Call { name, .. } => out.call(&name),
                AnswerDelta::Arguments(json) => out.arguments(&json),
                AnswerDelta::Text(_) | AnswerDelta::Reasoning(_) | AnswerDelta::MalformedCall { .. } => {}
            }
        }
    }
}
