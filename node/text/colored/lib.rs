//! Stands in for the crate `colored`, whose licence (MPL-2.0) `deny.toml` does not allow. `tokenizers` depends on it through `ptr_hash`,
//! which only makes one trace message bold.

/// The part of the original trait that `ptr_hash` calls.
pub trait Colorize: Sized {
    /// Returns the text as it is.
    #[must_use]
    fn bold(self) -> Self {
        self
    }
}

impl Colorize for String {}
