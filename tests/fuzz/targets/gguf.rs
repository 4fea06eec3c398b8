//! The fuzz target of the GGUF reader.
#![no_main]

use helixflow_fuzz::{gguf, write_seeds};

libfuzzer_sys::fuzz_target!(init: write_seeds(gguf::seeds()), |input: &[u8]| {
    gguf::exercise(input);
});
