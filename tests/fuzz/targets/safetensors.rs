//! The fuzz target of the safetensors reader.
#![no_main]

use helixflow_fuzz::{safetensors, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds(safetensors::seeds()), |input: &[u8]| {
    safetensors::exercise(input);
});
