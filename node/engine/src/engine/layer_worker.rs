//! The worker thread of a pipeline parallel stage: computes a range of layers for batches that another node schedules.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{JoinHandle, sleep};

use super::pace::{Throttle, Unthrottled, delay_after_step};
use super::worker::now;
use crate::compute::{Batch, BatchRow, Compute, ComputeError, Input, Limits, Output, PageId};
use crate::lower_priority;
use crate::schedule::StepStats;

/// A batch with the activations of the layers before.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LayerBatch {
    /// The rows; their tokens are not used.
    pub rows: Vec<BatchRow>,
    /// The pages of each sequence.
    pub tables: Vec<Vec<PageId>>,
    /// `rows × hidden_size` activations.
    pub hidden: Vec<f32>,
}

/// Receives the activations of a batch, on the worker's thread.
type Answer = Box<dyn FnOnce(Result<Vec<f32>, ComputeError>) + Send>;

/// Computes batches in the order in which they are submitted. Dropping it ends the thread after the last one.
pub struct LayerWorker {
    batches: Sender<(LayerBatch, Answer)>,
    limits: Limits,
    thread: JoinHandle<()>,
}

impl LayerWorker {
    /// Starts the thread. Each batch takes longer by the delay that `pace` returns.
    pub fn start(compute: Box<dyn Compute>, pace: Option<Box<dyn Throttle>>) -> io::Result<Self> {
        let (batches, received) = channel();
        let limits = compute.limits();
        let pace = pace.unwrap_or_else(|| Box::new(Unthrottled));
        let thread = std::thread::Builder::new().name("layers".to_owned());
        let thread = thread.spawn(move || {
            lower_priority();
            run(compute, pace, &received);
        })?;
        Ok(Self { batches, limits, thread })
    }

    /// Returns the limits of one batch.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns whether the thread has ended: by a panic, or because the layers must be loaded again.
    pub fn has_failed(&self) -> bool {
        self.thread.is_finished()
    }

    /// Queues a batch. `answer` is dropped without a call if the thread has failed.
    pub fn submit(
        &self,
        batch: LayerBatch,
        answer: impl FnOnce(Result<Vec<f32>, ComputeError>) + Send + 'static,
    ) {
        // The error returns the batch and its answer, which are dropped.
        let _ = self.batches.send((batch, Box::new(answer)));
    }
}

fn run(mut compute: Box<dyn Compute>, mut pace: Box<dyn Throttle>, batches: &Receiver<(LayerBatch, Answer)>) {
    while let Ok((LayerBatch { rows, tables, hidden }, answer)) = batches.recv() {
        let started = now();
        let tables: Vec<&[PageId]> = tables.iter().map(Vec::as_slice).collect();
        let mut output = Output::default();
        let batch = Batch { rows: &rows, tables: &tables };
        let result = compute.forward(&batch, Input::Hidden(&hidden), &mut output);

        let step = StepStats { rows: rows.len(), tokens: 0 };
        if let (_, Some(next)) = delay_after_step(&mut *pace, step, started, now()) {
            #[expect(clippy::disallowed_methods, reason = "engine threads are not simulated")]
            sleep(next.saturating_duration_since(now()));
        }

        let is_lost = matches!(result, Err(ComputeError::Lost | ComputeError::Gpu(_)));
        answer(result.map(|()| output.hidden));
        if is_lost {
            return;
        }
    }
}
