//! This package exists for its manifest, which has the dev-dependencies of the whole workspace.
//!
//! Cargo enables only the features that the selected packages ask for, so `cargo test --package` would build many libraries a second
//! time. With `--package helixflow --package helixflow-features` beside it, it reuses those of `make build`.

fn main() {}
