//! The fuzz target of the answer parsers.
#![no_main]

use helixflow_fuzz::{answers, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds(answers::seeds()), |input: &[u8]| {
    answers::exercise(input);
});
