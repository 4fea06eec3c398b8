//! Coordinator discovery: a node starts with the configured coordinators and learns the current ones from the cluster.
//!
//! Once the cluster has named its coordinators, exactly those get reports. The desired state is requested from the
//! configured ones too, in case all that the cluster has named are gone.

use std::collections::BTreeSet;

/// The addresses of the coordinators. A configured one may be a name for several, which each connection looks up anew.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Coordinators {
    configured: Vec<String>,
    /// Empty until the cluster has named them.
    discovered: Vec<String>,
}

impl Coordinators {
    pub(crate) const fn new(configured: Vec<String>, discovered: Vec<String>) -> Self {
        Self { configured, discovered }
    }

    /// Returns the same configured coordinators with those that the cluster names now.
    pub(crate) fn with_discovered(&self, discovered: Vec<String>) -> Self {
        Self { configured: self.configured.clone(), discovered }
    }

    /// Returns the coordinators that get reports.
    pub(crate) fn report_targets(&self) -> BTreeSet<String> {
        let targets = if self.discovered.is_empty() { &self.configured } else { &self.discovered };
        targets.iter().cloned().collect()
    }

    /// Returns all coordinators, those that the cluster named first.
    pub(crate) fn all(&self) -> Vec<&String> {
        let others = self.configured.iter().filter(|address| !self.discovered.contains(address));
        self.discovered.iter().chain(others).collect()
    }

    /// Returns the coordinator to ask at this attempt, counted from 0: each in turn.
    pub(crate) fn for_attempt(&self, attempt: usize) -> Option<&String> {
        let all = self.all();
        all.get(attempt.checked_rem(all.len())?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coordinators(configured: &[&str], discovered: &[&str]) -> Coordinators {
        let owned = |addresses: &[&str]| addresses.iter().map(ToString::to_string).collect();
        Coordinators::new(owned(configured), owned(discovered))
    }

    fn attempts(coordinators: &Coordinators, count: usize) -> Vec<&str> {
        (0..count).filter_map(|attempt| coordinators.for_attempt(attempt)).map(String::as_str).collect()
    }

    #[test]
    fn the_configured_coordinators_get_reports_until_the_cluster_names_its_own() {
        let initial = coordinators(&["a:1", "b:1"], &[]);
        assert_eq!(Vec::from_iter(initial.report_targets()), ["a:1", "b:1"]);
        let named = initial.with_discovered(vec!["b:1".to_owned(), "c:1".to_owned()]);
        assert_eq!(Vec::from_iter(named.report_targets()), ["b:1", "c:1"]);
        assert_eq!(named.with_discovered(Vec::new()), initial);
    }

    #[test]
    fn every_known_coordinator_is_asked_in_turn_and_those_that_the_cluster_named_first() {
        assert_eq!(attempts(&coordinators(&["a:1", "b:1"], &[]), 3), ["a:1", "b:1", "a:1"]);
        let named = coordinators(&["a:1", "b:1"], &["b:1", "c:1"]);
        assert_eq!(attempts(&named, 4), ["b:1", "c:1", "a:1", "b:1"]);
        assert_eq!(attempts(&coordinators(&[], &[]), 2), <[&str; 0]>::default());
    }
}
