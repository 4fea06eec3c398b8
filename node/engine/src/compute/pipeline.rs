//! Pipeline parallelism within one node: chains layer ranges into one, for a shard that does not fit on a single GPU.

use helixflow_base::LayerRange;

use super::{Batch, Compute, ComputeError, Input, Limits, LocalLayers, Output, Shape};

/// Two ranges with the same limits, of which the first passes its activations to the second.
pub struct Pipeline {
    first: Box<dyn LocalLayers>,
    second: Box<dyn LocalLayers>,
    shape: Shape,
    between: Output,
}

impl Pipeline {
    /// Joins consecutive ranges; `None` if there are none.
    pub fn join(ranges: Vec<Box<dyn LocalLayers>>) -> Option<Box<dyn LocalLayers>> {
        ranges.into_iter().reduce(|first, second| {
            let layers = LayerRange { first: first.shape().layers.first, end: second.shape().layers.end };
            Box::new(Self {
                shape: Shape { layers, ..first.shape().clone() },
                first,
                second,
                between: Output::default(),
            })
        })
    }
}

impl Compute for Pipeline {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn limits(&self) -> Limits {
        self.first.limits()
    }

    fn forward(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        output: &mut Output,
    ) -> Result<(), ComputeError> {
        self.first.forward(batch, input, &mut self.between)?;
        self.second.forward(batch, Input::Hidden(&self.between.hidden), output)
    }
}

impl LocalLayers for Pipeline {
    fn logits(&mut self, hidden: &[f32], output: &mut Output) -> Result<(), ComputeError> {
        self.first.logits(hidden, output)
    }
}
