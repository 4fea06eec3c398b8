//! The engine: one thread that runs a whole model for many requests.
//!
//! [`Engine::submit`] adds a request to a bounded queue and returns a handle. The events are sent to the request's
//! [`Sink`]. The thread sleeps while there is nothing to do. If a step fails or panics, every stream ends with
//! [`RequestEvent::Failed`], [`Engine::failure`] returns the cause, and the engine must be started again.
//!
//! The engine has no deadlines: the caller cancels requests, which are removed before the next step.

mod command_queue;
mod embedder;
mod layer_worker;
mod pace;
mod rate;
mod worker;

use std::sync::Arc;
use std::thread::JoinHandle;

use helixflow_base::{LayerRange, LoadReport};
use parking_lot::Mutex;

use crate::compute::{Compute, LayerCounter};
use crate::schedule::{
    Budget, NgramDrafter, Request, RequestEvent, RequestFailure, RequestLimits, RequestNumber,
    RequestRefusal, Scheduler, SinkResponse,
};
use command_queue::CommandQueue;
pub use embedder::{Embedder, EmbeddingHandle, EmbeddingSink, TextRefusal, check_texts};
pub use layer_worker::{LayerBatch, LayerWorker};
pub use pace::Throttle;
use pace::Unthrottled;
pub use rate::TokenRate;
use worker::Worker;

/// Default maximum number of running sequences. The rows of a batch share each load of the weights. With more than
/// about sixteen, computing costs more than loading, and each stream only gets slower.
const DEFAULT_SEQUENCES: usize = 16;
/// Default maximum number of waiting requests. In a longer queue, clients would time out.
const DEFAULT_QUEUE: usize = 64;
/// Default maximum number of prompt rows in a step in which other sequences generate: about 0.1 s on two cores.
const DEFAULT_PREFILL_ROWS: usize = 32;

/// Options of the engine. They are reduced to the compute limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineOptions {
    /// Maximum running sequences.
    pub sequences: usize,
    /// Maximum waiting requests.
    pub queue: usize,
    /// Maximum prompt rows of a step in which other sequences generate.
    pub prefill_rows: usize,
    /// Maximum sequence length in tokens, where the model's own is longer.
    pub context: usize,
    /// Whether steps verify drafts from n-grams of prompt and answer. That changes no token.
    pub speculation: bool,
}

impl Default for EngineOptions {
    fn default() -> Self {
        Self {
            sequences: DEFAULT_SEQUENCES,
            queue: DEFAULT_QUEUE,
            prefill_rows: DEFAULT_PREFILL_ROWS,
            context: usize::MAX,
            speculation: true,
        }
    }
}

/// Receives the events of one request. Called on the engine's thread, so it must not block.
pub trait Sink: Send {
    /// Handles an event and returns whether to continue.
    fn emit(&mut self, event: RequestEvent) -> SinkResponse;
}

/// The engine cannot start.
#[derive(Debug, thiserror::Error)]
pub enum EngineStartError {
    /// Some layers of the model are missing.
    #[error(
        "the engine needs all {model_layers} layers of the model, but has only {}..{}; load all layers",
        .layers.first, .layers.end
    )]
    PartialModel {
        /// The loaded layers.
        layers: LayerRange,
        /// Number of layers of the model.
        model_layers: u32,
    },
    /// The compute limits do not allow a single sequence.
    #[error("the KV cache is too small for a single sequence; give it more pages")]
    NoMemory,
    /// The thread could not be started.
    #[error("cannot start the engine's thread; raise the limit of processes (`ulimit -u`)")]
    Thread(#[source] std::io::Error),
}

/// The engine refused a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The queue is full.
    #[error("the queue is full with {waiting} of {limit} requests; retry later or use another replica")]
    QueueFull {
        /// Number of waiting requests.
        waiting: usize,
        /// Maximum number of waiting requests.
        limit: usize,
    },
    /// The request can never run.
    #[error(transparent)]
    Refused(#[from] RequestRefusal),
    /// The model can never embed these texts.
    #[error(transparent)]
    Texts(#[from] TextRefusal),
    /// The engine has stopped.
    #[error("the engine has stopped: {0}")]
    Stopped(#[source] RequestFailure),
}

/// Counters that increase while the engine makes progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineProgress {
    /// Batches computed.
    pub steps: u64,
    /// Tokens generated.
    pub tokens: u64,
    /// Layers computed on the CPU, including those of the running step.
    pub layers: u64,
}

/// The handle of a submitted request. Dropping it cancels the request: it ends with [`RequestFailure::Cancelled`] within
/// one step.
#[must_use = "dropping the handle cancels the request"]
pub struct RequestHandle {
    number: RequestNumber,
    commands: Arc<CommandQueue>,
}

impl Drop for RequestHandle {
    fn drop(&mut self) {
        self.commands.cancel(self.number);
    }
}

/// Runs a whole model on its own thread.
pub struct Engine {
    commands: Arc<CommandQueue>,
    bounds: RequestLimits,
    computed: LayerCounter,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Engine {
    /// Starts the engine. `compute` must have all layers of its model.
    pub fn start(compute: Box<dyn Compute>, options: &EngineOptions) -> Result<Self, EngineStartError> {
        Self::start_throttled(compute, options, Box::new(Unthrottled))
    }

    /// Starts an engine that is slowed down: it waits after each step for the delay that `pace` returns.
    pub fn start_throttled(
        compute: Box<dyn Compute>,
        options: &EngineOptions,
        pace: Box<dyn Throttle>,
    ) -> Result<Self, EngineStartError> {
        let shape = compute.shape();
        let limits = compute.limits();
        let layers = shape.layers;
        let model_layers = shape.model_layers;
        if layers != (LayerRange { first: 0, end: model_layers }) {
            return Err(EngineStartError::PartialModel { layers, model_layers });
        }

        if limits.pages == 0 || limits.max_batched_tokens == 0 || limits.logit_rows == 0 {
            return Err(EngineStartError::NoMemory);
        }

        let mut bounds = RequestLimits::new(shape, limits);
        bounds.context = bounds.context.min(options.context.max(1));

        let budget = Budget::new(limits, options.sequences, options.prefill_rows);
        let commands = Arc::new(CommandQueue::new(options.queue.max(1), limits.pages));
        let mut scheduler = Scheduler::new(bounds, budget);
        if options.speculation {
            scheduler.speculate(Box::<NgramDrafter>::default());
        }

        let computed = compute.layer_counter();
        let worker = Worker::new(Arc::clone(&commands), compute, scheduler, pace);
        let thread = worker::spawn(worker).map_err(EngineStartError::Thread)?;
        Ok(Self { commands, bounds, computed, thread: Mutex::new(Some(thread)) })
    }

    /// Queues a request. Its events are sent to `sink`.
    pub fn submit(&self, request: Request, sink: Box<dyn Sink>) -> Result<RequestHandle, SubmitError> {
        self.bounds.check(&request)?;
        let number = self.commands.submit(request, sink)?;
        Ok(RequestHandle { number, commands: Arc::clone(&self.commands) })
    }

    /// Returns the limits for requests.
    pub fn bounds(&self) -> RequestLimits {
        self.bounds
    }

    /// Returns the load as of the last step. The speed is measured over busy time, including throttling delays, so it
    /// also holds for an idle engine.
    pub fn load(&self) -> LoadReport {
        self.commands.load()
    }

    /// Returns the progress since the start.
    pub fn progress(&self) -> EngineProgress {
        EngineProgress { layers: self.computed.get(), ..self.commands.progress() }
    }

    /// Returns why the engine has stopped, or `None` while it runs.
    pub fn failure(&self) -> Option<RequestFailure> {
        self.commands.failure()
    }

    /// Refuses further requests and lets the others finish. From now on, an engine without load stays without.
    pub fn drain(&self) {
        self.commands.drain();
    }

    /// Ends every stream with [`RequestFailure::ShutDown`] and waits for the thread, at most one step. Must not be called
    /// from a [`Sink`].
    pub fn shutdown(&self) {
        self.commands.shut_down();
        if let Some(thread) = self.thread.lock().take() {
            // The worker catches its own panics, so the result is always `Ok`.
            drop(thread.join());
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.shutdown();
    }
}
