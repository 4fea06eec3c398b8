//! Tests of the source tree: its style, its links, and the dependencies between its crates and modules.
//!
//! This crate depends on no other one of the workspace, so `make check` can run it after every change without a long build.

#[cfg(test)]
mod architecture;
#[cfg(test)]
mod checkout;
#[cfg(test)]
mod features;
#[cfg(test)]
mod links;
#[cfg(test)]
mod profiles;
pub mod rules;
pub mod rust_file;
pub mod tree;
#[cfg(test)]
mod workspace;
