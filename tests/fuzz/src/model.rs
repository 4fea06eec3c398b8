//! The steps of a node with a model in either format: it describes it from its headers, then loads it and computes.

use helixflow_base::TokenId;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions, Encoder, EncoderParameters};
use helixflow_engine::compute::gpu::GpuModel;
use helixflow_engine::compute::{Batch, BatchRow, Compute, Input, Output, PageId};
use helixflow_engine::tensors::TensorSource;

/// Bytes of tensor data in a file that is loaded. They are zeros, so that all mutations go into the headers.
pub(crate) const DATA_BYTES: usize = 256 << 10;
/// Size of a file that is only described, large enough for any tensor.
pub(crate) const HUGE_FILE: u64 = 1 << 62;

/// Runs the checks that need no tensor data.
pub(crate) fn describe(source: &dyn TensorSource) {
    _ = Encoder::check(source).map(|encoder| encoder.working_memory());
    _ = CpuModel::check(source).map(|hyper| hyper.page_bytes(hyper.all_layers()));
    _ = (CpuModel::inactive_bytes(source), GpuModel::check(source));
}

/// Computes two tokens; `None` if the model is refused.
pub(crate) fn compute(source: &dyn TensorSource) -> Option<()> {
    let tokens = [TokenId(0), TokenId(1)];
    if EncoderParameters::fit(source).ok()? {
        let mut encoder = Encoder::load(source, 1, KernelSet::best(), &mut |_, _| {}).ok()?;
        return encoder.embed(&[&tokens]).ok().map(drop);
    }

    let layers = CpuModel::check(source).ok()?.all_layers();
    let options = CpuOptions { max_batched_tokens: 2, logit_rows: 2, pages: 1, ..CpuOptions::default() };
    let mut model = CpuModel::load(source, layers, &options, &mut |_, _| {}).ok()?;
    let rows = tokens.map(|token| BatchRow { token, position: token.0, table: 0, logits: true });
    model.forward(&Batch { rows: &rows, tables: &[&[PageId(0)]] }, Input::Tokens, &mut Output::default()).ok()
}
