//! The release numbers of inference engines.

use std::fmt;

/// The release of an engine, without the suffix of a candidate or a development build.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EngineVersion(pub [u32; 3]);

impl EngineVersion {
    /// Reads the version that an engine reports, such as `0.36.0rc1.dev5+cu130`.
    pub fn reported(text: &str) -> Option<Self> {
        let text = text.strip_prefix('v').unwrap_or(text);
        let release = text.split(|character: char| !character.is_ascii_digit() && character != '.').next()?;
        Self::written(&release.split_terminator('.').take(3).collect::<Vec<_>>().join("."))
    }

    /// Reads a version in a configuration: two or three numbers.
    pub fn written(text: &str) -> Option<Self> {
        match text.split('.').map(|part| part.parse().ok()).collect::<Option<Vec<u32>>>()?[..] {
            [major, minor] => Some(Self([major, minor, 0])),
            [major, minor, patch] => Some(Self([major, minor, patch])),
            _ => None,
        }
    }

    /// Returns whether a version is in a range, of which an empty end is open. An unknown version is only in the range of all versions.
    pub fn is_within(version: Option<Self>, since: &str, before: &str) -> bool {
        let is_before = |end: &str| Some(version? < Self::written(end)?);
        (since.is_empty() || is_before(since) == Some(false))
            && (before.is_empty() || is_before(before) == Some(true))
    }

    /// Checks the ends of a range. The error says what to write instead.
    pub fn check_range(since: &str, before: &str) -> Result<(), String> {
        if let Some(end) = [since, before].iter().find(|end| !end.is_empty() && Self::written(end).is_none())
        {
            return Err(format!("{end:?} is not a version: write it like \"0.36\" or \"0.36.1\""));
        }

        match Self::written(since).zip(Self::written(before)) {
            Some((first, end)) if first >= end => {
                Err(format!("no version is from {since} on and before {before}"))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for EngineVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_engines_report_them_and_compared_by_their_numbers() {
        for (text, expected) in [
            ("0.36.0", Some([0, 36, 0])),
            ("v0.36.1rc1.dev5+g1234.cu130", Some([0, 36, 1])),
            ("0.32.0+cpu", Some([0, 32, 0])),
            ("0.1.dev12345", Some([0, 1, 0])),
            ("0.10.1.1", Some([0, 10, 1])),
            ("dev", None),
        ] {
            assert_eq!(EngineVersion::reported(text), expected.map(EngineVersion), "{text}");
        }

        let within = |text| EngineVersion::is_within(EngineVersion::reported(text), "0.9", "0.36");
        assert_eq!(
            ["0.8.5", "0.9.0", "0.35.9", "0.36.0rc1", "dev"].map(within),
            [false, true, true, false, false]
        );
        assert!(EngineVersion::is_within(None, "", ""));

        for (since, before) in [(">=0.36", ""), ("", "36"), ("0.36", "0.36")] {
            assert!(EngineVersion::check_range(since, before).is_err(), "{since} {before}");
        }
    }
}
