//! A simulated person, who goes through one conversation after the other.

use std::collections::VecDeque;
use std::time::Duration;

use super::AgentCrowd;
use super::conversations::{Prompt, RecordedRequest, unfold};
use crate::fleet::below;
use crate::random::{Stream, bits, unit};

/// The first people begin at once, and the last ones after this time.
const ARRIVALS: Duration = Duration::from_millis(112_500);
/// A person joins the first conversation at any request but so many last ones.
const LAST_REQUESTS: usize = 10;

pub(super) struct User<'a> {
    conversations: &'a [Vec<RecordedRequest>],
    crowd: AgentCrowd,
    /// The id of the present conversation, which also selects it.
    session: u64,
    /// The remaining prompts of that conversation, each after its pause.
    remaining: VecDeque<(Duration, Prompt)>,
    /// The time of the next prompt; `None` while a request is open.
    due: Option<Duration>,
}

impl<'a> User<'a> {
    pub(super) fn new(conversations: &'a [Vec<RecordedRequest>], crowd: AgentCrowd, number: u32) -> Self {
        let arrival = ARRIVALS.mul_f64(unit(crowd.seed, Stream::InterarrivalTimes, number.into()));
        let session = u64::from(number) << 20;
        let mut user = Self { conversations, crowd, session, remaining: VecDeque::new(), due: Some(arrival) };

        user.begin_conversation();
        let starts = user.remaining.len().saturating_sub(LAST_REQUESTS).max(1);
        user.remaining.drain(..below(bits(crowd.seed, Stream::Beginnings, number.into()), starts));

        if let Some((_, first)) = user.remaining.front_mut() {
            first.new_tokens = first.tokens();
        }
        user
    }

    /// Returns the next prompt if its pause is over.
    pub(super) fn take_due_prompt(&mut self, now: Duration) -> Option<Prompt> {
        self.due.take_if(|due| *due <= now)?;
        self.remaining.pop_front().map(|(_, prompt)| prompt)
    }

    /// Begins the pause after an answer. The next conversation follows without one.
    pub(super) fn pause(&mut self, now: Duration) {
        let pause = self.remaining.front().map(|(pause, _)| *pause);
        if pause.is_none() {
            self.begin_conversation();
        }

        self.due = Some(now + pause.unwrap_or_default().min(self.crowd.longest_pause));
    }

    fn begin_conversation(&mut self) {
        self.session += 1;

        let chosen = below(bits(self.crowd.seed, Stream::Sessions, self.session), self.conversations.len());
        let requests = self.conversations.get(chosen).map_or(&[][..], Vec::as_slice);
        self.remaining =
            requests.iter().map(|request| request.pause).zip(unfold(requests, self.session)).collect();
    }
}
