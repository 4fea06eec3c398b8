//! The failover mode of a stream: whether it may continue with other tokens than its lost replica would have computed.

/// The way in which a stream continues after the loss of its replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StreamFailover {
    /// Only a replica that computes the same tokens continues it.
    #[default]
    StrictReplay,
    /// An attached engine continues it by prefill. A stream on the built-in engine first waits for a replica of its numerics class.
    PreferExact,
    /// Any replica continues it at once.
    AnyNumerics,
}

/// The settings that choose a stream's failover mode, in the order of their precedence.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverOptions {
    /// The request's `helixflow-any-numerics`.
    pub requested: Option<bool>,
    /// Whether the request has a seed.
    pub has_seed: bool,
    /// The deployment's `any_numerics`.
    pub deployment: Option<bool>,
    /// Whether the request is a `Generate` of the native gRPC API, whose clients rely on strict replay.
    pub is_native_generate: bool,
}

impl StreamFailover {
    /// Returns the mode of a request.
    pub fn choose(options: FailoverOptions) -> Self {
        let FailoverOptions { requested, has_seed, deployment, is_native_generate } = options;
        match requested {
            Some(true) => Self::AnyNumerics,
            None if !has_seed && deployment.unwrap_or(!is_native_generate) => Self::PreferExact,
            _ => Self::StrictReplay,
        }
    }

    /// Whether an attached engine may continue the stream by prefill.
    pub fn allows_prefill(self) -> bool {
        self != Self::StrictReplay
    }

    /// Whether the stream may move to another numerics class. `has_waited` tells that the wait for its own class is over.
    pub const fn allows_other_class(self, is_attached: bool, has_waited: bool) -> bool {
        match self {
            Self::StrictReplay => false,
            Self::PreferExact => is_attached || has_waited,
            Self::AnyNumerics => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::StreamFailover::{AnyNumerics, PreferExact, StrictReplay};
    use super::*;

    #[test]
    fn the_header_precedes_the_seed_the_deployment_and_the_api() {
        for (requested, has_seed, deployment, is_native_generate, expected) in [
            (None, false, None, false, PreferExact),
            (None, false, None, true, StrictReplay),
            (None, false, Some(true), true, PreferExact),
            (None, false, Some(false), false, StrictReplay),
            (None, true, Some(true), false, StrictReplay),
            (Some(false), false, Some(true), false, StrictReplay),
            (Some(true), true, Some(false), true, AnyNumerics),
        ] {
            let options = FailoverOptions { requested, has_seed, deployment, is_native_generate };
            assert_eq!(StreamFailover::choose(options), expected, "{options:?}");
        }
    }
}
