//! The embedding engine: one thread that batches the texts of several requests.
//!
//! Requests are served round-robin, one text at a time, so a request with thousands of texts delays others by one step.
//! The embeddings of a request are sent to its sink in the order of its texts, those of a step at the same time. The
//! thread sleeps while there is nothing to do.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use helixflow_base::{FairLimit, FairPermit, LoadReport, TokenId};
use parking_lot::Mutex;

use super::pace::{Throttle, Unthrottled, delay_after_step};
use super::rate::TokenRate;
use super::worker::now;
use super::{EngineProgress, SubmitError};
use crate::compute::cpu::{Encoder, EncoderParameters, STEP_TEXTS};
use crate::compute::{ComputeError, LayerCounter};
use crate::kv::CacheSalt;
use crate::lower_priority;
use crate::schedule::{RequestFailure, RequestNumber, StepStats};

/// The most requests at a time: with more, clients would time out.
const MAX_REQUESTS: usize = 256;
/// The most tokens of all requests together, in 4 MiB; an idle engine takes a request of any length.
const MAX_TOKENS: usize = 1 << 20;

/// Receives the embeddings of a request in the order of its texts, or why there are no more. A cross-encoder's have one
/// element, the logit. Returns whether to continue. Called on the engine's thread, so it must not block.
pub type EmbeddingSink = Box<dyn FnMut(Result<Vec<f32>, RequestFailure>) -> bool + Send>;

/// A text that a model can never embed. Texts are counted from 0.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextRefusal {
    /// It has no tokens.
    #[error("text {text} is empty: send at least one token")]
    Empty {
        /// Its number.
        text: usize,
    },
    /// It is longer than the model's context.
    #[error("text {text} exceeds the model's context length of {context} tokens: shorten or split it")]
    TooLong {
        /// Its number.
        text: usize,
        /// The model's context.
        context: usize,
    },
    /// It has a token that the model does not have.
    #[error("text {text} contains token {token}, but the model's vocabulary size is {vocab_size}")]
    UnknownToken {
        /// Its number.
        text: usize,
        /// The token.
        token: u32,
        /// Number of tokens in the vocabulary.
        vocab_size: usize,
    },
}

/// Checks texts against the context and the vocabulary of a model.
pub fn check_texts(texts: &[Vec<TokenId>], context: usize, vocab_size: usize) -> Result<(), TextRefusal> {
    for (text, tokens) in texts.iter().enumerate() {
        if tokens.is_empty() {
            return Err(TextRefusal::Empty { text });
        }
        if tokens.len() > context {
            return Err(TextRefusal::TooLong { text, context });
        }
        if let Some(TokenId(token)) = tokens.iter().find(|token| token.0 as usize >= vocab_size) {
            return Err(TextRefusal::UnknownToken { text, token: *token, vocab_size });
        }
    }

    Ok(())
}

enum Command {
    Embed(RequestNumber, VecDeque<Vec<TokenId>>, OpenRequest),
    Cancel(RequestNumber),
    ShutDown,
}

/// What callers see of the thread.
#[derive(Default)]
struct State {
    next_number: u64,
    /// Requests that have not ended.
    requests: u32,
    rate: TokenRate,
    progress: EngineProgress,
    failure: Option<RequestFailure>,
    is_draining: bool,
}

/// A request's part of the limits on requests and on tokens.
type Permits = (FairPermit<CacheSalt>, FairPermit<CacheSalt>);

/// The sink of a request, which counts as open until this is dropped.
struct OpenRequest {
    sink: EmbeddingSink,
    /// Texts that are not computed yet.
    left: usize,
    _permits: Option<Permits>,
    state: Arc<Mutex<State>>,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.state.lock().requests -= 1;
    }
}

/// The handle of a request. Dropping it cancels what is not computed yet.
#[must_use = "dropping the handle cancels the request"]
pub struct EmbeddingHandle {
    number: RequestNumber,
    commands: Sender<Command>,
}

impl Drop for EmbeddingHandle {
    fn drop(&mut self) {
        // The thread has ended if nobody receives it.
        let _ = self.commands.send(Command::Cancel(self.number));
    }
}

/// Computes embeddings on its own thread.
pub struct Embedder {
    commands: Sender<Command>,
    state: Arc<Mutex<State>>,
    requests: FairLimit<CacheSalt>,
    tokens: FairLimit<CacheSalt>,
    parameters: EncoderParameters,
    /// The longest text in tokens.
    context: usize,
    computed: LayerCounter,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Embedder {
    /// Starts the thread. Texts may have up to `context` tokens, or as many as the model takes. Each step takes longer by the delay
    /// that `pace` returns.
    pub fn start(encoder: Encoder, context: usize, pace: Option<Box<dyn Throttle>>) -> io::Result<Self> {
        let (commands, received) = channel();
        let state = Arc::<Mutex<State>>::default();
        let parameters = encoder.parameters().clone();
        let context = context.min(parameters.context);

        let computed = encoder.layer_counter();
        let pace = pace.unwrap_or_else(|| Box::new(Unthrottled));
        let worker = Worker {
            encoder,
            pace,
            commands: received,
            waiting: VecDeque::new(),
            open: BTreeMap::new(),
            state: Arc::clone(&state),
            next_step_at: None,
        };

        let thread = std::thread::Builder::new().name("embedder".to_owned()).spawn(|| {
            lower_priority();
            worker.run();
        })?;

        let requests = FairLimit::new(MAX_REQUESTS);
        let tokens = FairLimit::new(MAX_TOKENS);
        let thread = Mutex::new(Some(thread));
        Ok(Self { commands, state, requests, tokens, parameters, context, computed, thread })
    }

    /// Queues a request. A health check has no tenant, and is admitted while the engine is full.
    pub fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sink: EmbeddingSink,
        tenant: Option<CacheSalt>,
    ) -> Result<EmbeddingHandle, SubmitError> {
        check_texts(&texts, self.context, self.parameters.vocab_size)?;
        let tokens = texts.iter().map(Vec::len).sum();
        let (number, permits) = self.enter(tokens, tenant)?;
        let open = OpenRequest { sink, left: texts.len(), _permits: permits, state: Arc::clone(&self.state) };
        if self.commands.send(Command::Embed(number, texts.into(), open)).is_err() {
            return Err(SubmitError::Stopped(RequestFailure::ShutDown));
        }

        Ok(EmbeddingHandle { number, commands: self.commands.clone() })
    }

    fn enter(
        &self,
        tokens: usize,
        tenant: Option<CacheSalt>,
    ) -> Result<(RequestNumber, Option<Permits>), SubmitError> {
        let mut state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Err(SubmitError::Stopped(failure.clone()));
        }
        if state.is_draining {
            return Err(SubmitError::Stopped(RequestFailure::ShutDown));
        }

        let full = || SubmitError::QueueFull { waiting: state.requests as usize, limit: MAX_REQUESTS };
        let acquire =
            |tenant| self.requests.try_acquire(&tenant, 1).zip(self.tokens.try_acquire(&tenant, tokens));
        let permits = tenant.map(|tenant| acquire(tenant).ok_or_else(full)).transpose()?;
        state.requests += 1;
        state.next_number += 1;
        Ok((RequestNumber(state.next_number), permits))
    }

    /// Returns the longest text in tokens.
    pub fn context(&self) -> usize {
        self.context
    }

    /// Returns the present load. The speed is that of computed tokens.
    pub fn load(&self) -> LoadReport {
        let state = self.state.lock();
        let sequences = STEP_TEXTS as u32;
        let active = state.requests.min(sequences);
        LoadReport {
            queued: state.requests - active,
            active,
            sequences,
            millitokens_per_second: state.rate.millitokens_per_second(),
            ..LoadReport::default()
        }
    }

    /// Returns the progress since the start.
    pub fn progress(&self) -> EngineProgress {
        EngineProgress { layers: self.computed.get(), ..self.state.lock().progress }
    }

    /// Returns why the thread has stopped, or `None` while it runs.
    pub fn failure(&self) -> Option<RequestFailure> {
        self.state.lock().failure.clone()
    }

    /// Refuses further requests and lets the others finish.
    pub fn drain(&self) {
        self.state.lock().is_draining = true;
    }

    /// Ends all requests with [`RequestFailure::ShutDown`] and waits for the thread, at most one step. Must not be called from a sink.
    pub fn shutdown(&self) {
        let _ = self.commands.send(Command::ShutDown);
        if let Some(thread) = self.thread.lock().take() {
            // The worker catches its own panics, so the result is always `Ok`.
            drop(thread.join());
        }
    }
}

impl Drop for Embedder {
    fn drop(&mut self) {
        self.shutdown();
    }
}

/// The state of the thread.
struct Worker {
    encoder: Encoder,
    pace: Box<dyn Throttle>,
    commands: Receiver<Command>,
    /// The texts of each request that are not computed yet. The first request is next.
    waiting: VecDeque<(RequestNumber, VecDeque<Vec<TokenId>>)>,
    open: BTreeMap<RequestNumber, OpenRequest>,
    state: Arc<Mutex<State>>,
    /// When the next step may start; `None` for immediately.
    next_step_at: Option<Instant>,
}

impl Worker {
    /// Runs until shutdown or failure, then ends every request.
    fn run(mut self) {
        let failure = match catch_unwind(AssertUnwindSafe(|| self.serve())) {
            Ok(Ok(())) => RequestFailure::ShutDown,
            Ok(Err(error)) => error.into(),
            Err(_) => RequestFailure::Panicked,
        };
        self.state.lock().failure = Some(failure.clone());

        let pending = self.commands.try_iter().filter_map(|command| match command {
            Command::Embed(_, _, open) => Some(open),
            Command::Cancel(_) | Command::ShutDown => None,
        });
        for mut request in self.open.into_values().chain(pending) {
            // A panic in one sink must not prevent the others from learning of the end.
            drop(catch_unwind(AssertUnwindSafe(|| (request.sink)(Err(failure.clone())))));
        }
    }

    fn serve(&mut self) -> Result<(), ComputeError> {
        loop {
            while let Some(command) = self.next_command() {
                match command {
                    Command::Embed(number, texts, open) if !texts.is_empty() => {
                        self.open.insert(number, open);
                        self.waiting.push_back((number, texts));
                    }
                    Command::Embed(..) => {}
                    Command::Cancel(number) => self.end(number),
                    Command::ShutDown => return Ok(()),
                }
            }

            self.step()?;
        }
    }

    /// Returns the next command; `None` when a step is due.
    fn next_command(&mut self) -> Option<Command> {
        if self.waiting.is_empty() {
            return Some(self.commands.recv().unwrap_or(Command::ShutDown));
        }

        let pause = self.next_step_at.map(|next| next.saturating_duration_since(now()));
        let Some(pause) = pause.filter(|pause| !pause.is_zero()) else {
            return match self.commands.try_recv() {
                Ok(command) => Some(command),
                Err(TryRecvError::Empty) => None,
                Err(TryRecvError::Disconnected) => Some(Command::ShutDown),
            };
        };

        match self.commands.recv_timeout(pause) {
            Ok(command) => Some(command),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Command::ShutDown),
        }
    }

    /// Forgets a request.
    fn end(&mut self, number: RequestNumber) {
        if self.open.remove(&number).is_some() {
            self.waiting.retain(|(waiting, _)| *waiting != number);
        }
    }

    /// Takes texts for one step: one of each request in turn.
    fn take_texts(&mut self) -> Vec<(RequestNumber, Vec<TokenId>)> {
        let mut taken = Vec::new();
        let mut tokens = 0;
        while let Some((number, mut texts)) = self.waiting.pop_front() {
            tokens += texts.front().map_or(0, Vec::len);
            if !Encoder::fits_in_step(taken.len() + 1, tokens) {
                self.waiting.push_front((number, texts));
                break;
            }

            taken.extend(texts.pop_front().map(|text| (number, text)));
            if !texts.is_empty() {
                self.waiting.push_back((number, texts));
            }
        }

        taken
    }

    fn step(&mut self) -> Result<(), ComputeError> {
        let taken = self.take_texts();
        let texts: Vec<&[TokenId]> = taken.iter().map(|(_, text)| text.as_slice()).collect();
        let started = now();
        let embeddings = self.encoder.embed(&texts)?;
        let tokens = texts.iter().map(|text| text.len()).sum();
        let duration;
        (duration, self.next_step_at) =
            delay_after_step(&mut *self.pace, StepStats { rows: tokens, tokens: 0 }, started, now());

        {
            let mut state = self.state.lock();
            state.rate.observe(tokens as u64, duration);
            state.progress.steps += 1;
            state.progress.tokens += tokens as u64;
        }

        for ((number, _), embedding) in taken.iter().zip(embeddings) {
            let Some(request) = self.open.get_mut(number) else { continue };
            request.left -= 1;
            if !(request.sink)(Ok(embedding)) || request.left == 0 {
                self.end(*number);
            }
        }

        Ok(())
    }
}
