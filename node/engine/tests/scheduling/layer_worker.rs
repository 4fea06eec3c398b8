//! Tests of a pipeline stage's worker thread: it fails when its layers fail, but survives an invalid batch.

use std::sync::mpsc::channel;

use helixflow_engine::compute::{Batch, Compute, ComputeError, Input, Limits, Output, Shape};
use helixflow_engine::{LayerBatch, LayerWorker};
use helixflow_gpu::GpuError;

use crate::test_scheduler::AMPLE_LIMITS;
use crate::toy_model::ToyModel;

/// Answers every batch with this error.
struct FailingModel(ToyModel, ComputeError);

impl Compute for FailingModel {
    fn shape(&self) -> &Shape {
        self.0.shape()
    }

    fn limits(&self) -> Limits {
        self.0.limits()
    }

    fn forward(&mut self, _: &Batch<'_>, _: Input<'_>, _: &mut Output) -> Result<(), ComputeError> {
        Err(self.1.clone())
    }
}

#[test]
fn a_worker_fails_with_its_gpu_or_threads_but_not_with_an_invalid_batch() {
    for (error, is_lost) in [
        (GpuError::Process("has ended".to_owned()).into(), true),
        (ComputeError::Lost, true),
        (ComputeError::InvalidRow { row: 0, reason: "no such page" }, false),
    ] {
        let model = Box::new(FailingModel(ToyModel::new(AMPLE_LIMITS), error.clone()));
        let worker = LayerWorker::start(model, None).expect("a thread");
        let compute = || {
            let (answer, answered) = channel();
            worker.submit(LayerBatch::default(), move |result| drop(answer.send(result)));
            answered.recv().ok()
        };

        assert_eq!(compute(), Some(Err(error.clone())));
        assert_eq!(compute().is_none(), is_lost, "the next batch after: {error}");

        while worker.has_failed() != is_lost {
            std::thread::yield_now();
        }
    }
}
