//! The engine's 8-bit activations do not reduce quality: on the texts of `data/texts`, the perplexity is that of f32
//! activations, and the likeliest token agrees with f32 as often as llama.cpp's, which quantizes activations as well.
//!
//! The test prints every position at which the engine predicts another token than f32, with f32's margin: there, two
//! tokens should be nearly equal. It uses whole texts, since on a part of one a few such ties decide:
//! the shortest in `make verify-engine-suites`, and all in `make verify-engine`.
#![expect(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a test prints its figures and stops at a panic"
)]

use anyhow::Result;
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::gguf::GgufFile;
use helixflow_model::TokenId;
use helixflow_tests::agreement::{Prediction, perplexity, prediction, sign_test};
use helixflow_tests::default_model::{self, Text};
use helixflow_tests::llamacpp::{self, Job};
use helixflow_tests::reference::{self, Plain};
use helixflow_tests::{full_counts, model_file, teacher_forced};
use helixflow_text::Tokenizer;

/// The minimum number of positions of the comparison with llama.cpp: in `make verify-engine-suites`, and in `make verify-engine`.
const POSITIONS: [usize; 2] = [200, 2000];
/// The maximum relative deviation of the perplexity, of each full text and of all texts together.
const PERPLEXITY: f64 = 0.01;
/// Below this probability the engine counts as significantly worse than llama.cpp.
const SIGNIFICANCE: f64 = 0.05;

/// The results of the engine and of f32 on one text.
struct Outcome {
    ours: Vec<Prediction>,
    exact: Vec<Prediction>,
    our_perplexity: f64,
    exact_perplexity: f64,
}

fn compare(file: &GgufFile, text: &Text) -> Result<Outcome> {
    let tokens: Vec<usize> = text.tokens.iter().map(|token| token.0 as usize).collect();
    let ours = teacher_forced::logits(file, &CpuOptions::default(), &text.tokens)?;
    let exact = reference::logits(file, &text.tokens, &Plain)?;
    Ok(Outcome {
        ours: ours.iter().map(prediction).collect(),
        exact: exact.iter().map(prediction).collect(),
        our_perplexity: perplexity(&ours, &tokens),
        exact_perplexity: perplexity(&exact, &tokens),
    })
}

fn compare_all(file: &GgufFile, texts: &[Text]) -> Result<Vec<Outcome>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = texts.iter().map(|text| scope.spawn(|| compare(file, text))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    })
}

/// Prints the positions at which the engine predicts another token than f32.
fn print_misses(tokenizer: &Tokenizer, text: &Text, outcome: &Outcome) -> Result<()> {
    let show = |token: usize| -> Result<String> {
        Ok(format!("{:?}", default_model::decode(tokenizer, &[TokenId(u32::try_from(token)?)])?))
    };
    for (position, (ours, exact)) in outcome.ours.iter().zip(&outcome.exact).enumerate() {
        if ours.token != exact.token {
            let name = &text.name;
            let margin = exact.margin;
            let ours = show(ours.token)?;
            let exact = show(exact.token)?;
            println!("  miss at {name} {position}: {ours} for {exact}, which leads by {margin:.3}");
        }
    }

    Ok(())
}

/// Sums over the texts.
#[derive(Default)]
struct Tally {
    positions: usize,
    /// Positions at which only the engine predicts f32's token, and positions at which only llama.cpp does.
    better: u32,
    worse: u32,
    /// Positions at which the engine predicts llama.cpp's token.
    same: usize,
    /// The sum over the texts of the natural logarithm of the perplexities' ratio, times positions.
    log_ratio_sum: f64,
    largest_deviation: f64,
}

impl Tally {
    fn add(&mut self, name: &str, outcome: &Outcome, theirs: &[usize]) {
        let Outcome { ours, exact, our_perplexity, exact_perplexity } = outcome;
        let deviation = our_perplexity / exact_perplexity - 1.0;
        let mut we_agree = 0;
        let mut they_agree = 0;
        for ((ours, theirs), exact) in ours.iter().zip(theirs).zip(exact) {
            let us = ours.token == exact.token;
            let them = *theirs == exact.token;
            we_agree += u32::from(us);
            they_agree += u32::from(them);
            self.better += u32::from(us && !them);
            self.worse += u32::from(them && !us);
        }

        self.same += ours.iter().zip(theirs).filter(|(ours, theirs)| ours.token == **theirs).count();
        println!(
            "{name:8} {} positions: perplexity {our_perplexity:.4}, f32 {exact_perplexity:.4} ({:+.2} %); \
             as f32 predicts: ours {we_agree}, llama.cpp {they_agree}",
            exact.len(),
            100.0 * deviation,
        );

        self.positions += exact.len();
        self.log_ratio_sum += exact.len() as f64 * (our_perplexity / exact_perplexity).ln();
        self.largest_deviation = self.largest_deviation.max(deviation.abs());
    }

    /// Returns the deviation of the perplexity of all texts together.
    fn deviation(&self) -> f64 {
        (self.log_ratio_sum / self.positions as f64).exp() - 1.0
    }
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn perplexity_equals_f32_and_predictions_are_as_good_as_llamacpps() -> Result<()> {
    let file = default_model::open()?;
    let path = model_file()?;
    let tokenizer = Tokenizer::new(&default_model::vocabulary(file.metadata())?)?;
    let mut texts = default_model::full_texts(&tokenizer)?;
    if !full_counts() {
        texts.sort_by_key(|text| text.tokens.len());
        texts.truncate(1);
    }

    let sequences = texts.iter().map(|text| text.tokens.as_slice()).collect();
    let theirs = llamacpp::predict(&[Job { model: &path, sequences, logits: false }])?.remove(0).top1;
    let mut tally = Tally::default();
    for ((text, outcome), theirs) in texts.iter().zip(compare_all(&file, &texts)?).zip(theirs) {
        tally.add(&text.name, &outcome, &theirs);
        print_misses(&tokenizer, text, &outcome)?;
    }

    let deviation = tally.deviation();
    let chance = sign_test(tally.better, tally.worse);
    let Tally { positions, better, worse, same, largest_deviation, .. } = tally;
    println!("all {positions} positions: perplexity deviates by {:+.2} %", 100.0 * deviation);
    println!("the same token as llama.cpp at {same} positions");
    println!("against llama.cpp: better at {better}, worse at {worse}, p = {chance:.3}");

    assert!(positions >= POSITIONS[usize::from(full_counts())], "only {positions} positions");
    assert!(deviation.abs() <= PERPLEXITY, "perplexity deviates by {deviation:+.4}");
    assert!(largest_deviation <= PERPLEXITY, "a text deviates by {largest_deviation:.4}");
    assert!(chance > SIGNIFICANCE, "worse than llama.cpp at {worse}, better at {better}: p = {chance:.4}");

    Ok(())
}
