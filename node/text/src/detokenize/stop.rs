//! Stop string matching: finds the first complete stop string, and the suffix of the text that may still become one.

/// The stop strings of a request.
#[derive(Clone)]
pub(crate) struct StopStrings {
    strings: Vec<String>,
}

/// A stop string found in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StopMatch {
    /// Index of the stop string in the request.
    pub(crate) stop: usize,
    /// Byte offset of its start.
    pub(crate) start: usize,
    /// Byte offset of its end, exclusive.
    end: usize,
}

impl StopStrings {
    pub(crate) fn new(strings: &[String]) -> Self {
        Self { strings: strings.to_vec() }
    }

    /// Returns the stop string that is complete first, of those that end after byte `ignored`; of two that end
    /// together, the longer. So the result does not depend on how the text was split into tokens.
    pub(crate) fn find(&self, text: &str, ignored: usize) -> Option<StopMatch> {
        let matches = self.non_empty().filter_map(|(stop, string)| {
            let from = text.ceil_char_boundary((ignored + 1).saturating_sub(string.len()));
            let start = from + text.get(from..)?.find(string)?;
            Some(StopMatch { stop, start, end: start + string.len() })
        });
        matches.min_by_key(|found| (found.end, found.start))
    }

    /// Returns how many bytes at the end of `text` may be the beginning of a stop string.
    pub(crate) fn partial_match_bytes(&self, text: &str) -> usize {
        let longest = self.non_empty().filter_map(|(_, string)| {
            let mut longest_first = string.char_indices().map(|(end, _)| end).rev().filter(|end| *end > 0);
            longest_first.find(|end| text.ends_with(string.get(..*end).unwrap_or(string)))
        });
        longest.max().unwrap_or(0)
    }

    fn non_empty(&self) -> impl Iterator<Item = (usize, &str)> {
        self.strings.iter().map(String::as_str).enumerate().filter(|(_, string)| !string.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stops(strings: &[&str]) -> StopStrings {
        StopStrings { strings: strings.iter().map(|string| (*string).to_owned()).collect() }
    }

    #[test]
    fn the_first_complete_stop_string_is_found() {
        let matches = stops(&["bcd", "c"]).find("abcd", 0);
        assert_eq!(matches, Some(StopMatch { stop: 1, start: 2, end: 3 }));
        let together = stops(&["c", "bc"]).find("abcd", 0);
        assert_eq!(together, Some(StopMatch { stop: 1, start: 1, end: 3 }));
    }

    #[test]
    fn a_stop_string_that_ends_too_early_is_ignored() {
        assert_eq!(stops(&["aa"]).find("aaa", 2), Some(StopMatch { stop: 0, start: 1, end: 3 }));
        assert_eq!(stops(&["aa"]).find("aab", 2), None);
        assert_eq!(stops(&["é"]).find("éxé", 2).map(|matches| matches.start), Some(3));
    }

    #[test]
    fn the_longest_partial_match_counts() {
        let stops = stops(&["<|end|>", "end of it"]);
        assert_eq!(stops.partial_match_bytes("x<|end"), 5);
        assert_eq!(stops.partial_match_bytes("the e"), 1);
        assert_eq!(stops.partial_match_bytes("x<|end|>"), 0);
        assert_eq!(stops.partial_match_bytes(""), 0);
    }
}
