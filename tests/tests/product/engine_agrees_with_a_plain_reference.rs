//! The engine's logits are identical to the bit to those of a simple scalar reference with the same rules for rounding and
//! order, teacher-forced on the default model and the texts of `data/texts`.
//!
//! `make verify-engine` uses the full texts.

use anyhow::Result;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::gguf::GgufFile;
use helixflow_tests::agreement::{largest_difference, same_predictions};
use helixflow_tests::default_model::{self, Text};
use helixflow_tests::reference::{self, AsEngine};
use helixflow_tests::{full_counts, teacher_forced};
use helixflow_text::Tokenizer;

/// The minimum number of positions over all texts.
const POSITIONS: usize = 200;
/// The positions of each text but the first in `make test`.
const SHORT_SAMPLE: usize = 40;
/// The minimum share of positions of each text at which both predict the same token. Below it, the engine is wrong.
const AGREEMENT: f64 = 0.99;
/// The maximum difference between two logits. If only this limit is exceeded, the order of some sum has changed. If that
/// is intended, change `reference::AsEngine` and the engine's arithmetic revision as well.
const DIFFERENCE: f32 = 0.0;

/// Returns the share of equal predictions and the largest difference between logits.
fn compare(file: &GgufFile, text: &Text) -> Result<(f64, f32)> {
    let ours = teacher_forced::logits(file, &CpuOptions::default(), &text.tokens)?;
    let plain = reference::logits(file, &text.tokens, &AsEngine)?;
    Ok((same_predictions(&ours, &plain), largest_difference(&ours, &plain)))
}

#[test]
fn every_logit_is_identical_to_the_reference() -> Result<()> {
    let file = default_model::open()?;
    let mut texts = default_model::texts(&Tokenizer::new(&default_model::vocabulary(file.metadata())?)?)?;
    if !full_counts() {
        texts.iter_mut().skip(1).for_each(|text| text.tokens.truncate(SHORT_SAMPLE));
    }

    let positions: usize = texts.iter().map(|text| text.tokens.len()).sum();
    assert!(positions >= POSITIONS, "only {positions} positions");

    let outcomes = std::thread::scope(|scope| {
        let threads: Vec<_> = texts.iter().map(|text| scope.spawn(|| compare(&file, text))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect::<Result<Vec<_>>>()
    })?;
    println!("{} kernels, {positions} positions", KernelSet::best());

    for (text, (agreement, difference)) in texts.iter().zip(outcomes) {
        let name = &text.name;
        let positions = text.tokens.len();
        println!(
            "{name:8} {positions:4} positions: agreement {agreement:.4}, largest difference {difference}"
        );
        assert!(agreement >= AGREEMENT, "{name}: only {agreement:.4} of the predictions are the same");
        assert!(difference <= DIFFERENCE, "{name}: logits differ by up to {difference}");
    }

    Ok(())
}
