//! The fields of a request that the gateway has ignored, as a header lists them and as a metric counts them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// Together, these limits keep the header below the 4 KiB that nginx allows for all headers of a response.
const MAX_FIELDS: usize = 32;
const MAX_PATH_BYTES: usize = 64;
/// Ends a path or a list that has been truncated.
const MORE: &str = "...";

/// The fields that the metric counts by name. Clients choose the names, so all others share one label.
const LABELS: [&str; 18] = [
    "cache_control",
    "context_management",
    "effort",
    "include",
    "keep_alive",
    "metadata",
    "prediction",
    "prompt_cache_key",
    "prompt_cache_retention",
    "reasoning",
    "reasoning_effort",
    "safety_identifier",
    "service_tier",
    "store",
    "thinking",
    "truncation",
    "user",
    "verbosity",
];

/// The paths of one request's ignored fields, such as `messages.cache_control`. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct IgnoredFields(Arc<Mutex<BTreeSet<String>>>);

impl IgnoredFields {
    pub(crate) fn add(&self, path: &str) {
        let mut paths = self.0.lock();
        if paths.len() <= MAX_FIELDS {
            paths.insert(escape(path));
        }
    }

    pub(crate) fn paths(&self) -> Vec<String> {
        let paths = self.0.lock();
        paths
            .iter()
            .take(MAX_FIELDS)
            .cloned()
            .chain((paths.len() > MAX_FIELDS).then(|| MORE.to_owned()))
            .collect()
    }

    /// Returns the value of the header.
    pub(crate) fn list(&self) -> String {
        self.paths().join(", ")
    }

    pub(crate) fn labels(&self) -> BTreeSet<&'static str> {
        let label = |path: &String| {
            let name = path.rsplit('.').next();
            LABELS.into_iter().find(|label| Some(*label) == name).unwrap_or("other")
        };
        self.0.lock().iter().map(label).collect()
    }
}

/// Percent-encodes and truncates a path, so that no name can break the header or its list.
fn escape(path: &str) -> String {
    let mut escaped = String::new();
    for byte in path.bytes() {
        if escaped.len() >= MAX_PATH_BYTES {
            return escaped + MORE;
        }
        if byte.is_ascii_alphanumeric() || b"_-.$".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped += &format!("%{byte:02X}");
        }
    }

    escaped
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use proptest::prelude::{prop, proptest};

    use super::*;

    #[test]
    fn known_fields_have_their_own_label() {
        let ignored = IgnoredFields::default();
        for path in ["user", "system.cache_control", "messages.cache_control", "a, b\r\n"] {
            ignored.add(path);
        }
        assert_eq!(ignored.list(), "a%2C%20b%0D%0A, messages.cache_control, system.cache_control, user");
        assert_eq!(ignored.labels(), BTreeSet::from(["cache_control", "other", "user"]));
    }

    proptest! {
        #[test]
        fn any_names_give_a_short_valid_header(paths in prop::collection::vec("(?s).{0,100}", 0..80)) {
            let ignored = IgnoredFields::default();
            paths.iter().for_each(|path| ignored.add(path));
            assert!(HeaderValue::try_from(ignored.list()).unwrap().len() < 2500);
            assert!(ignored.labels().iter().all(|label| *label == "other" || LABELS.contains(label)));
        }
    }
}
