//! Today's control repeats the decisions in a report of `make verify-card`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use helixflow_tests::gpu_recording::Recording;

#[test]
#[ignore = "needs a report of make verify-card: make verify-card-replay"]
fn the_recorded_readings_give_the_recorded_decisions() -> Result<()> {
    let report = std::env::var_os("HELIXFLOW_TEST_REPORT").context("HELIXFLOW_TEST_REPORT is not set")?;
    let recording = Recording::read(&PathBuf::from(report), "readings.jsonl")
        .context("the report has no readings: run make verify-card with its step `heat`")?;
    assert!(!recording.steps.is_empty(), "the recording has no reading");

    for (step, replayed) in recording.steps.iter().zip(recording.replay()) {
        assert_eq!(replayed, step.assessment, "{:?} after the node's start", step.input.now);
    }

    println!("{} readings of {} give the same decisions", recording.steps.len(), recording.header.gpu.name);
    Ok(())
}
