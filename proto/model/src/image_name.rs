//! The names of container images, as Docker and Podman read them.

/// The registry of a name that begins with no host.
const DEFAULT_REGISTRY: &str = "docker.io";
const MAX_BYTES: usize = 512;
const MAX_TAG_BYTES: usize = 128;

/// The text names no container image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not the name of an image: write it like vllm/vllm-openai:v0.36.0")]
pub struct InvalidImageName(String);

/// A container image: `[REGISTRY/]REPOSITORY[:TAG][@sha256:DIGEST]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageName {
    /// The repository with its registry, so that all spellings of one repository are equal.
    pub repository: String,
    /// The tag, which a registry may move to another image.
    pub tag: Option<String>,
    /// The digest with its algorithm. It stands for the same image for ever, and wins over the tag.
    pub digest: Option<String>,
}

impl ImageName {
    /// Parses a name.
    pub fn parse(text: &str) -> Result<Self, InvalidImageName> {
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };

        // A colon before a slash belongs to the registry's port.
        let (repository, tag) = match name.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => (repository, Some(tag)),
            _ => (name, None),
        };

        let (registry, path) = match repository.split_once('/') {
            Some(("index.docker.io", path)) => (DEFAULT_REGISTRY, path),
            Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
            _ => (DEFAULT_REGISTRY, repository),
        };

        let is_valid = text.len() <= MAX_BYTES
            && is_registry(registry)
            && path.split('/').all(is_path_component)
            && tag.is_none_or(is_tag)
            && digest.is_none_or(is_digest);
        if !is_valid {
            return Err(InvalidImageName(text.to_owned()));
        }

        let namespace = if registry == DEFAULT_REGISTRY && !path.contains('/') { "library/" } else { "" };
        Ok(Self {
            repository: format!("{registry}/{namespace}{path}"),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }

    /// Returns the name that a runtime gets: with the digest if it is known, and otherwise with the tag.
    pub fn reference(&self) -> String {
        match &self.digest {
            Some(digest) => format!("{}@{digest}", self.repository),
            None => format!("{}:{}", self.repository, self.tag.as_deref().unwrap_or("latest")),
        }
    }

    /// Returns a name as it was written, with this digest in place of any that it has.
    pub fn pin(text: &str, digest: &str) -> String {
        let name = text.split('@').next().unwrap_or_default();
        format!("{name}@{digest}")
    }
}

fn is_registry(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:".contains(&byte))
}

fn is_path_component(text: &str) -> bool {
    let is_plain = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();

    text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text.chars().all(|character| is_plain(character) || "._-".contains(character))
}

fn is_tag(text: &str) -> bool {
    (1..=MAX_TAG_BYTES).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:").is_some_and(|digits| {
        digits.len() == 64 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_names_its_repository_with_the_registry() {
        for (text, expected) in [
            ("vllm/vllm-openai:v0.36.0", "docker.io/vllm/vllm-openai:v0.36.0"),
            ("index.docker.io/vllm/vllm-openai", "docker.io/vllm/vllm-openai:latest"),
            ("python:3", "docker.io/library/python:3"),
            ("localhost/engine", "localhost/engine:latest"),
            ("registry.example:5000/team/engine", "registry.example:5000/team/engine:latest"),
        ] {
            assert_eq!(ImageName::parse(text).unwrap().reference(), expected);
        }
    }

    #[test]
    fn a_digest_wins_over_the_tag() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let pinned = ImageName::pin("vllm/vllm-openai:nightly", &digest);

        assert_eq!(ImageName::pin(&pinned, &digest), pinned);
        assert_eq!(
            ImageName::parse(&pinned).unwrap().reference(),
            format!("docker.io/vllm/vllm-openai@{digest}")
        );
    }

    #[test]
    fn options_and_addresses_are_no_names() {
        for text in [
            "",
            "--privileged",
            "-v.a/b",
            "a b",
            "Vllm/x",
            "a/../b",
            "a:",
            "a@sha256:1",
            "https://a.example/b",
            "u:p@a.example/b",
        ] {
            assert!(ImageName::parse(text).is_err(), "{text:?} was accepted");
        }
    }
}
