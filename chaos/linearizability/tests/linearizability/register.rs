//! A real register with concurrent clients: histories that are valid by construction.

use helixflow_linearizability::{Operation, RegisterAction};
use proptest::prelude::*;

/// Time between two effects. An operation that is longer than this on either side overlaps with others.
const DISTANCE: u64 = 10;

/// One operation of a client, without its time and result.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    is_write: bool,
    /// Time from its invocation to its effect, and from its effect to its response.
    before: u64,
    after: u64,
    /// The result of a write.
    result: WriteResult,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum WriteResult {
    Acknowledged,
    /// It took effect, but the response was lost.
    ResponseLost,
    /// It never took effect, and there was no response.
    Lost,
}

/// Up to `max` steps, each overlapping with up to `overlap` others on either side.
pub(crate) fn steps(max: usize, overlap: u64) -> impl Strategy<Value = Vec<Step>> {
    let width = 0..=overlap * DISTANCE;
    let result = prop_oneof![6 => Just(WriteResult::Acknowledged), 1 => Just(WriteResult::ResponseLost), 1 => Just(WriteResult::Lost)];
    let step = (any::<bool>(), width.clone(), width, result)
        .prop_map(|(is_write, before, after, result)| Step { is_write, before, after, result });
    prop::collection::vec(step, 0..max)
}

/// The register and the recorded history.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) history: Vec<Operation<u8, u64>>,
    /// The register's value.
    pub(crate) value: Option<u64>,
    /// The time of the last effect.
    now: u64,
    writes: u64,
}

impl Recorded {
    /// Executes the steps one after the other; none overlaps with earlier calls of this function.
    pub(crate) fn run(mut self, key: u8, steps: &[Step]) -> Self {
        let start = self.now;
        for step in steps {
            self.now += DISTANCE;

            let action = if step.is_write {
                self.writes += 1;
                if step.result != WriteResult::Lost {
                    self.value = Some(self.writes);
                }
                RegisterAction::Write(self.writes)
            } else {
                RegisterAction::Read(self.value)
            };

            let has_response = !step.is_write || step.result == WriteResult::Acknowledged;
            self.history.push(Operation {
                key,
                action,
                invoked: self.now.saturating_sub(step.before).max(start + 1),
                returned: has_response.then_some(self.now + step.after),
            });
        }

        self.advance_past_responses()
    }

    /// Advances the time past every response.
    fn advance_past_responses(mut self) -> Self {
        self.now = self.history.iter().filter_map(|operation| operation.returned).fold(self.now, u64::max)
            + DISTANCE;
        self
    }

    /// Records an operation that overlaps with no other, whether it is correct or not.
    pub(crate) fn alone(mut self, key: u8, action: RegisterAction<u64>) -> Self {
        self.history.push(Operation { key, action, invoked: self.now, returned: Some(self.now + 1) });
        self.advance_past_responses()
    }

    /// Writes a new value without overlap, and returns it.
    pub(crate) fn write_alone(mut self, key: u8) -> (Self, u64) {
        self.writes += 1;
        let value = self.writes;
        self.value = Some(value);
        (self.alone(key, RegisterAction::Write(value)), value)
    }
}
