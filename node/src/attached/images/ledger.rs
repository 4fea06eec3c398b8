//! The images that a node has pulled itself, and the decision which of them it removes. Pure.

use std::collections::BTreeSet;

use helixflow_model::ImageName;
use serde::{Deserialize, Serialize};

/// How long an image stays that no version has had yet, as after a dry run or a refused change.
const UNDEPLOYED_LIFE_MS: i64 = 24 * 3600 * 1000;

/// An image that the machine did not have before the node pulled it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PulledImage {
    /// The command of Docker or Podman.
    pub(super) runtime: Vec<String>,
    pub(super) id: String,
    /// The names that the node's pulls have given the image, as [`ImageName::reference`] writes them.
    pub(super) names: BTreeSet<String>,
    /// The time at which the node last asked for the image.
    pub(super) requested_unix_ms: i64,
    /// Whether a version has had the image since then.
    pub(super) was_deployed: bool,
}

impl PulledImage {
    /// Returns whether one of these images of versions is this one.
    pub(super) fn is_among(&self, deployed: &BTreeSet<String>) -> bool {
        deployed
            .iter()
            .filter_map(|name| ImageName::parse(name).ok())
            .any(|name| self.names.contains(&name.reference()))
    }

    /// Returns whether no version needs the image, or is about to.
    pub(super) fn is_obsolete(&self, deployed: &BTreeSet<String>, now_unix_ms: i64) -> bool {
        let has_waited = now_unix_ms.saturating_sub(self.requested_unix_ms) >= UNDEPLOYED_LIFE_MS;
        !self.is_among(deployed) && (self.was_deployed || has_waited)
    }

    /// Returns whether somebody else has given the image a name, and so made it theirs.
    pub(super) fn is_adopted(&self, present_names: &[ImageName]) -> bool {
        present_names.iter().any(|name| !self.names.contains(&name.reference()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pinned(digit: &str) -> String {
        format!("vllm/vllm-openai:nightly@sha256:{}", digit.repeat(64))
    }

    fn pulled(was_deployed: bool) -> PulledImage {
        let names = [ImageName::parse(&pinned("a")).unwrap().reference()].into();
        PulledImage { runtime: Vec::new(), id: String::new(), names, requested_unix_ms: 0, was_deployed }
    }

    #[test]
    fn an_image_goes_with_its_last_version() {
        assert!(!pulled(true).is_obsolete(&[pinned("a"), pinned("b")].into(), i64::MAX));
        assert!(pulled(true).is_obsolete(&[pinned("b")].into(), 0));
    }

    #[test]
    fn an_image_that_was_never_deployed_stays_for_a_day() {
        assert!(!pulled(false).is_obsolete(&BTreeSet::new(), UNDEPLOYED_LIFE_MS - 1));
        assert!(pulled(false).is_obsolete(&BTreeSet::new(), UNDEPLOYED_LIFE_MS));
    }

    #[test]
    fn a_further_tag_makes_an_image_somebody_elses() {
        let name = |text: &str| ImageName::parse(text).unwrap();

        assert!(!pulled(true).is_adopted(&[name(&pinned("a"))]));
        assert!(pulled(true).is_adopted(&[name(&pinned("a")), name("team/vllm:kept")]));
    }
}
