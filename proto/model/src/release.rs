//! This release and the previous one, which is the only other one whose processes can be in the same cluster.

use helixflow_base::FeatureLevel;

/// The oldest release that passes the handshake.
pub const PREVIOUS_RELEASE: &str = "0.1.6";

/// The feature level of [`PREVIOUS_RELEASE`].
pub const PREVIOUS_LEVEL: FeatureLevel = FeatureLevel(13);

/// The feature level of this build. The first new command or replicated field after a release raises it by one.
pub const FEATURE_LEVEL: FeatureLevel = FeatureLevel(14);
