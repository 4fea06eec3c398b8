//! The numerics class of an attached engine: a hash of its version, its settings and its kind of GPU. Pure.
//!
//! A stream is replayed only on a replica of its own class. So during a rolling upgrade, both releases must hash the same text, and
//! its format must not change. Append a new setting only where it differs from its default.

use helixflow_model::{DeviceKind, GpuTraits};
use sha2::{Digest, Sha256};

use crate::attached::config::{EngineConfig, RendererChoice};

/// Digits of the hash in a class.
const DIGITS: usize = 12;

/// A variable that the shipped configuration has gained, and that changes no result.
const UNHASHED: &str = "VLLM_NO_USAGE_STATS";

/// Returns the class of an engine that reports this version, with the arguments of a deployment.
pub(crate) fn class(
    config: &EngineConfig,
    arguments: &[String],
    version: Option<&str>,
    gpu: Option<&GpuTraits>,
) -> String {
    let command = list(config.command.iter().chain(arguments).map(|argument| quoted(argument)));
    let environment = list(
        config
            .environment
            .iter()
            .filter(|(name, _)| *name != UNHASHED)
            .map(|(name, value)| format!("{}: {}", quoted(name), quoted(value))),
    );

    let version = version.unwrap_or("unknown");
    let count = config.gpus;
    let gpu = gpu.map_or_else(|| "None".to_owned(), gpu_text);
    let renderer = if config.chat_renderer == RendererChoice::Engine { " engine" } else { "" };
    let image = config.image.as_deref().map(quoted).unwrap_or_default();
    let text = format!("{version} ([{command}], {{{environment}}}, {count}, {gpu}){renderer}{image}");
    let hash = hex::encode(Sha256::digest(text));
    format!("{}-{}", config.name, hash.get(..DIGITS).unwrap_or(&hash))
}

fn gpu_text(gpu: &GpuTraits) -> String {
    let kind = match gpu.kind {
        DeviceKind::Nvidia => "Nvidia",
        DeviceKind::Amd => "Amd",
        DeviceKind::Simulated => "Simulated",
    };

    let features =
        list(gpu.features.iter().map(|feature| format!("DeviceFeature({})", quoted(feature.as_str()))));
    format!("Some(GpuTraits {{ kind: {kind}, features: {{{features}}} }})")
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

fn quoted(text: &str) -> String {
    let escapes = [("\\", r"\\"), ("\"", "\\\""), ("\n", r"\n"), ("\r", r"\r"), ("\t", r"\t")];
    format!(
        "\"{}\"",
        escapes.into_iter().fold(text.to_owned(), |text, (plain, escaped)| text.replace(plain, escaped))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of a shipped command also changes its class. Strict streams then cannot move between the two releases, which
    /// `docs/operate/upgrading.md` must say.
    #[test]
    fn the_shipped_engines_have_the_classes_of_the_previous_release() {
        let features = ["fp8", "bf16"].map(|name| name.parse().unwrap()).into();
        let gpu = GpuTraits { kind: DeviceKind::Nvidia, features };
        for (engine, expected) in [
            ("llama-server", "llama-server-6154983ae3dd"),
            ("sglang", "sglang-d09c8b8ac49e"),
            ("vllm", "vllm-e23f32b7122f"),
        ] {
            assert_eq!(
                class(&EngineConfig::known(engine).unwrap()[0], &[], Some("1.0"), Some(&gpu)),
                expected
            );
        }
    }

    #[test]
    fn every_setting_is_hashed_as_in_the_previous_release() {
        let config = r#"
            name = "a"
            dialect = "vllm"
            command = ["run", "{\"it's\": \"ü\\\"}\n"]
            environment = { B = "\t", A = "1" }
            gpus = 2
            chat_renderer = "engine"
        "#;
        assert_eq!(
            class(&toml::from_str(config).unwrap(), &["--x".to_owned()], None, None),
            "a-e0508175f127"
        );
    }
}
