//! A scheduler that tests drive step by step, with a record of all events.

use std::collections::BTreeMap;

use helixflow_base::{FinishReason, LoadReport, Sampling, TokenId, Usage};
use helixflow_engine::compute::{Compute, Limits};
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::SampledToken;
use helixflow_engine::schedule::{
    Budget, Request, RequestEvent, RequestFailure, RequestLimits, RequestNumber, Scheduler, SinkResponse,
    StepError, StepStats,
};

use crate::oracle::Stream;
use crate::toy_model::ToyModel;

pub(crate) const EOS: TokenId = TokenId(2);

/// Limits with which no request has to wait.
pub(crate) const AMPLE_LIMITS: Limits = Limits { max_batched_tokens: 64, logit_rows: 64, pages: 256 };

/// Returns a prompt of `length` different tokens. Prompts of the same `family` share their prefix.
pub(crate) fn prompt(family: u32, length: usize) -> Vec<TokenId> {
    (0..length as u32).map(|i| TokenId((i * 7 + i / 11 + family * 13) % 30 + 3)).collect()
}

pub(crate) fn request(prompt: Vec<TokenId>, sampling: Sampling) -> Request {
    Request {
        prompt,
        generated: Vec::new(),
        sampling,
        constraints: Vec::new(),
        seed: 11,
        eos: vec![EOS],
        salt: CacheSalt(1),
        priority: 0,
    }
}

/// Sampling parameters with which seeds matter and every truncation applies.
pub(crate) fn warm(max_tokens: u32) -> Sampling {
    Sampling {
        temperature: 1.2,
        top_k: 20,
        top_p: 0.95,
        min_p: 0.01,
        repetition_penalty: 1.3,
        presence_penalty: 0.5,
        frequency_penalty: 0.125,
        logit_bias: [(TokenId(5), 1.5)].into(),
        ignore_eos: true,
        logprobs: Some(3),
        max_tokens,
        ..Sampling::default()
    }
}

/// The recorded events of one request.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RecordedEvents {
    pub(crate) prompt: Option<Vec<SampledToken>>,
    pub(crate) tokens: BTreeMap<u32, Vec<SampledToken>>,
    pub(crate) finishes: BTreeMap<u32, FinishReason>,
    pub(crate) end: Option<Result<Usage, RequestFailure>>,
}

impl RecordedEvents {
    /// Records an event and checks that it is valid now. `from` returns the first index of each choice.
    pub(crate) fn record(&mut self, event: RequestEvent, from: impl Fn(u32) -> usize) {
        assert_eq!(self.end, None, "an event after the end: {event:?}");

        match event {
            RequestEvent::Prompt(tokens) => {
                assert_eq!(*self, Self::default(), "an event before the prompt's");
                self.prompt = Some(tokens);
            }
            RequestEvent::Token { choice, index, token, logprobs } => {
                assert!(!self.finishes.contains_key(&choice), "a token after the choice's end");
                let tokens = self.tokens.entry(choice).or_default();
                assert_eq!(index as usize, from(choice) + tokens.len());
                tokens.push(SampledToken { token, logprobs });
            }
            RequestEvent::ChoiceEnd { choice, finish } => {
                assert_eq!(self.finishes.insert(choice, finish), None, "a choice ended twice");
            }
            RequestEvent::End { usage } => self.end = Some(Ok(usage)),
            RequestEvent::Failed(failure) => self.end = Some(Err(failure)),
        }
    }

    /// Returns the streams of all choices that have ended.
    pub(crate) fn streams(&self) -> Vec<Stream> {
        let stream = |(&choice, &finish): (&u32, &FinishReason)| Stream {
            tokens: self.tokens.get(&choice).cloned().unwrap_or_default(),
            finish,
        };
        self.finishes.iter().map(stream).collect()
    }

    pub(crate) fn usage(&self) -> Usage {
        self.end.clone().expect("the request has ended").expect("it did not fail")
    }
}

/// How the client of a request responds to events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientBehavior {
    ReadAll,
    /// Reports a stop string at this length of a choice.
    StopAfter(usize),
    /// Disconnects at this length of a choice.
    DisconnectAfter(usize),
}

pub(crate) struct TestScheduler {
    pub(crate) scheduler: Scheduler,
    compute: Box<dyn Compute>,
    next: u64,
    behaviors: BTreeMap<RequestNumber, (ClientBehavior, Vec<usize>)>,
    pub(crate) events: BTreeMap<RequestNumber, RecordedEvents>,
}

impl TestScheduler {
    /// Creates a scheduler with the toy model.
    pub(crate) fn new(limits: Limits, budget: Budget) -> Self {
        Self::on(Box::new(ToyModel::new(limits)), budget)
    }

    pub(crate) fn on(compute: Box<dyn Compute>, budget: Budget) -> Self {
        Self {
            scheduler: Scheduler::new(RequestLimits::new(compute.shape(), compute.limits()), budget),
            compute,
            next: 0,
            behaviors: BTreeMap::new(),
            events: BTreeMap::new(),
        }
    }

    pub(crate) fn with_ample_limits() -> Self {
        Self::new(AMPLE_LIMITS, Budget::new(AMPLE_LIMITS, 32, 32))
    }

    pub(crate) fn submit(&mut self, request: Request) -> RequestNumber {
        self.submit_to(ClientBehavior::ReadAll, request)
    }

    pub(crate) fn submit_to(&mut self, behavior: ClientBehavior, request: Request) -> RequestNumber {
        let number = RequestNumber(self.next);
        self.next += 1;

        let from = request.generated.iter().map(Vec::len).collect();
        self.behaviors.insert(number, (behavior, from));
        self.events.insert(number, RecordedEvents::default());
        self.scheduler.submit(number, request).expect("the request is fine");
        number
    }

    pub(crate) fn try_step(&mut self) -> Result<StepStats, StepError> {
        let behaviors = &self.behaviors;
        let events = &mut self.events;
        let mut deliver = |number: RequestNumber, event: RequestEvent| {
            let (behavior, from) = &behaviors[&number];
            let events = events.get_mut(&number).expect("a known request");
            let length = match &event {
                RequestEvent::Token { index, .. } => *index as usize + 1,
                _ => 0,
            };
            events.record(event, |choice| from.get(choice as usize).copied().unwrap_or(0));

            match behavior {
                ClientBehavior::StopAfter(stop) if length == *stop => SinkResponse::Stop,
                ClientBehavior::DisconnectAfter(gone) if length == *gone => SinkResponse::Disconnected,
                _ => SinkResponse::Continue,
            }
        };

        self.scheduler.admit(&mut deliver);
        self.scheduler.step(&mut *self.compute, &mut deliver)
    }

    pub(crate) fn step(&mut self) -> StepStats {
        let stepped = self.try_step().expect("the layers do not fail");
        assert!(stepped.rows > 0 || !self.scheduler.has_work(), "there is work, but no step");
        stepped
    }

    /// Runs steps until all requests have ended. Returns the number of rows computed.
    pub(crate) fn finish(&mut self) -> usize {
        let mut rows = 0;
        while self.scheduler.has_work() {
            rows += self.step().rows;
        }
        rows
    }

    /// Runs one request and returns its events.
    pub(crate) fn run(&mut self, request: Request) -> RecordedEvents {
        let number = self.submit(request);
        self.finish();
        self.events[&number].clone()
    }

    pub(crate) fn load(&self) -> LoadReport {
        self.scheduler.load()
    }

    pub(crate) fn assert_all_pages_free(&self) {
        let load = self.load();
        let idle = LoadReport {
            kv_pages_free: load.kv_pages_total,
            kv_pages_total: load.kv_pages_total,
            sequences: load.sequences,
            ..LoadReport::default()
        };
        assert_eq!(load, idle);
    }
}
