//! The code of the fuzz targets, which `make fuzz` runs.
//!
//! Each module has `exercise`, which must not panic, hang or exhaust the memory for any input, and valid `seeds` to start from.

pub mod answers;
pub mod gguf;
mod model;
pub mod safetensors;
mod tiny_models;

use std::path::Path;

/// Writes inputs into the folder `$HELIXFLOW_FUZZ_SEEDS`, which the fuzzer then reads.
///
/// # Panics
/// When a file cannot be written.
#[expect(
    clippy::disallowed_methods,
    clippy::expect_used,
    reason = "a fuzzer without its seeds must not start"
)]
pub fn write_seeds(seeds: Vec<Vec<u8>>) {
    let Some(folder) = std::env::var_os("HELIXFLOW_FUZZ_SEEDS") else { return };
    for (number, seed) in seeds.into_iter().enumerate() {
        std::fs::write(Path::new(&folder).join(format!("seed-{number}")), seed).expect("writing a seed");
    }
}
