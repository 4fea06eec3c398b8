//! Follows both [readings](Reading) of a call whose value has the format's own tags.
//!
//! For example, a model writes a file that shows a whole call, with `</parameter></function>` in its middle. The state machine goes on
//! with the lenient reading, for which the call ends there. A copy of it, the rival, takes those tags for text. No delta is sent until
//! it is known which one is right: the rival wins as soon as its call ends properly, and loses if the answer ends first.

use super::deltas::AnswerDelta;
use super::machine::{Constraint, Machine, State};
use super::markers::Lexeme;
use super::tags::Reading;

/// The part of a state machine in a contest between two readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Main,
    /// A rival that is still inside its call.
    Rival,
    Winner,
    Loser,
}

impl Machine {
    /// Starts a rival if the two readings differ on the next lexeme of a call.
    pub(super) fn fork_if_ambiguous(&mut self, lexeme: Lexeme) {
        let State::Call(call) = &self.state else { return };
        if self.rival.is_some() || !call.is_ambiguous(lexeme, &self.options.tools) {
            return;
        }

        // The grammar of a strict call keeps tags out of its values, and ends with the call.
        if self.constraint == Constraint::Active && !call.has_open_tag() {
            return;
        }

        let mut rival = self.clone();
        rival.role = Role::Rival;
        rival.opened_call = None;
        rival.choose(Reading::Literal);
        rival.read_call(lexeme);
        rival.read_pending(false);

        self.choose(Reading::Lenient);
        self.rival = Some(Box::new(rival));
    }

    fn choose(&mut self, reading: Reading) {
        if let State::Call(call) = &mut self.state {
            call.choose(reading);
        }
    }

    fn adopt(&mut self, rival: Self) {
        *self = rival;
        self.role = Role::Main;
    }

    /// Goes on as a rival that has won, or drops one that has lost.
    pub(super) fn settle_rival(&mut self) {
        if let Some(rival) = self.rival.take_if(|rival| rival.role != Role::Rival)
            && rival.role == Role::Winner
        {
            self.adopt(*rival);
        }
    }

    /// Decides between the readings at the end of the answer. `is_cut` tells that a limit has ended it.
    pub(super) fn finish_rivals(&mut self, is_cut: bool) {
        while let Some(mut rival) = self.rival.take() {
            rival.read_pending(true);

            // After a cut, the model may have been in the middle of the value. Such a call must not be run.
            let has_won = match &rival.state {
                State::Call(call) if rival.role == Role::Rival => is_cut || call.has_all_tags(),
                _ => rival.role == Role::Winner,
            };

            if has_won {
                self.adopt(*rival);
            }
        }
    }

    /// Returns the deltas since the last call of this method; none while they depend on a rival.
    pub(super) fn take_deltas(&mut self) -> Vec<AnswerDelta> {
        if self.rival.is_some() { Vec::new() } else { self.deltas.take() }
    }
}
