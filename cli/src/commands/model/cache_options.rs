//! The option `--host-tier` of `model add` and `model rollout`, and the larger caches that `model add` proposes.

use bytesize::ByteSize;
use helixflow_model::Bytes;
use helixflow_proto::v1::{AppliedDeployment, CacheProposal, HostTierEdit};

use crate::output::terminal;

/// A value of `--host-tier`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostTier {
    Off,
    Automatic,
    Size(u64),
}

impl HostTier {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        match text.trim().to_ascii_lowercase().as_str() {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Automatic),
            size => size
                .parse()
                .map(|ByteSize(bytes)| Self::Size(bytes))
                .map_err(|_| "use auto, off, or a size such as 200GiB"),
        }
    }
}

impl From<HostTier> for HostTierEdit {
    fn from(tier: HostTier) -> Self {
        match tier {
            HostTier::Off => Self { is_off: true, host_bytes: None },
            HostTier::Automatic => Self { is_off: false, host_bytes: None },
            HostTier::Size(bytes) => Self { is_off: false, host_bytes: Some(bytes) },
        }
    }
}

/// Describes the larger caches that a new version could have; `None` if there is none.
pub(super) fn describe_proposals(applied: &AppliedDeployment) -> Option<String> {
    let CacheProposal { conversations_before, conversation_tokens, .. } = applied.cache_proposals.first()?;
    let launch = applied.after.as_ref().and_then(|deployment| deployment.launch.as_ref());
    let engine_args = launch.map_or(&[][..], |launch| &launch.engine_args);

    let mut table = terminal::table(&["with", "conversations", "GPUs", "add to the command"]);
    for proposal in &applied.cache_proposals {
        table.add_row([
            describe(proposal),
            proposal.conversations.to_string(),
            proposal.gpus.to_string(),
            options(proposal, engine_args),
        ]);
    }

    let mut text = format!(
        "{} keeps {conversations_before} conversations of {conversation_tokens} tokens cached on each replica. Coding agents need one \
         each, and more fit:\n{}",
        applied.name,
        table.trim_fmt()
    );
    if applied.cache_proposals.iter().any(|proposal| !proposal.fp8_argument.is_empty()) {
        text.push_str("\nAn FP8 cache can change the quality of answers, and a host tier does not.");
    }

    Some(text)
}

fn describe(proposal: &CacheProposal) -> String {
    match (proposal.host_tier_bytes, proposal.fp8_argument.is_empty()) {
        (0, _) => "an FP8 cache".to_owned(),
        (bytes, true) => format!("a host tier of {}", Bytes(bytes)),
        (_, false) => "both".to_owned(),
    }
}

/// Returns the options that take a proposal. Engine arguments replace those that the model has, so those are repeated.
fn options(proposal: &CacheProposal, engine_args: &[String]) -> String {
    let mut words = Vec::new();

    if proposal.host_tier_bytes > 0 {
        words.push("--host-tier auto".to_owned());
    }
    if !proposal.fp8_argument.is_empty() {
        words.push("--".to_owned());
        words.extend(
            engine_args.iter().chain([&proposal.fp8_argument]).map(|word| terminal::shell_word(word)),
        );
    }

    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tier_is_read_as_people_write_it() {
        assert_eq!(HostTier::parse("Auto"), Ok(HostTier::Automatic));
        assert_eq!(HostTier::parse("200 GiB"), Ok(HostTier::Size(200 << 30)));
        assert_eq!(HostTier::parse("off"), Ok(HostTier::Off));
        assert!(HostTier::parse("50%").is_err());
    }

    #[test]
    fn the_options_for_an_fp8_cache_keep_the_other_engine_arguments() {
        let proposal =
            CacheProposal { fp8_argument: "--kv-cache-dtype=fp8".to_owned(), ..Default::default() };

        assert_eq!(
            options(&proposal, &["--enforce-eager".to_owned()]),
            "-- --enforce-eager --kv-cache-dtype=fp8"
        );
    }
}
