//! The options of `join` and `init` that configure a node: its engine, its labels, its weights and its token for the hub.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use clap::ValueHint;
use clap::builder::PossibleValuesParser;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_model::{NodeLabels, check_labels};
use helixflow_node::{EngineConfig, NodeConfig};
use serde_json::{Value, json};

use crate::context::ca;
use crate::context::machine::MachineFiles;
use crate::output::terminal;

/// The options. It has no `Debug` of its own, which would show the token.
#[derive(clap::Args)]
#[command(next_help_heading = "Node options")]
pub(crate) struct NodeSetup {
    /// Inference engine that the node starts on its GPUs [default: the built-in engine, on the CPU]
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(EngineConfig::KNOWN_NAMES))]
    engine: Option<String>,
    /// Container image of the engine, such as vllm/vllm-openai:v0.36.0 [default: its program on the PATH]
    #[arg(long, requires = "engine")]
    image: Option<String>,
    /// Program that runs the image [default: docker, or podman if only that is installed]
    #[arg(long, value_name = "NAME", requires = "image", value_parser = ["docker", "podman"])]
    container_runtime: Option<String>,
    /// Label by which deployments select this node; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Folder for model files, on a large disk [default: in the node's data folder]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    weights_dir: Option<PathBuf>,
    /// Access token for Hugging Face, which is stored beside the node's configuration; prefer the variable, which other users cannot see
    #[arg(long, value_name = "TOKEN", env = "HF_TOKEN", hide_env_values = true)]
    hf_token: Option<String>,
}

impl std::fmt::Debug for NodeSetup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeSetup").finish_non_exhaustive()
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write it as KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn is_installed(program: &str) -> bool {
    std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(program).is_file()))
}

impl NodeSetup {
    /// The options that [`Self::is_given`] looks at. The token may come from the environment without being meant.
    pub(crate) const NAMES: &str = "--engine, --label and --weights-dir";

    pub(crate) const fn is_given(&self) -> bool {
        self.engine.is_some() || !self.labels.is_empty() || self.weights_dir.is_some()
    }

    fn token(&self) -> Option<&str> {
        self.hf_token.as_deref().map(str::trim).filter(|token| !token.is_empty())
    }

    /// Returns the keys for the node's configuration. They are checked here, before a join token is used up.
    pub(crate) fn keys(&self, files: &MachineFiles) -> anyhow::Result<Value> {
        let labels: NodeLabels = self.labels.iter().cloned().collect();
        check_labels(&labels).map_err(|problem| anyhow!("--label: {problem}"))?;
        if self.image.as_deref().is_some_and(|image| !EngineConfig::is_image_name(image)) {
            bail!("--image: write the name of an image, such as vllm/vllm-openai:v0.36.0");
        }

        let mut keys = json!({
            "engines": self.engine.as_ref().map(|name| [self.engine_entry(name, files)]),
            "labels": (!labels.is_empty()).then_some(labels),
            "weights_dir": self.weights_dir.as_ref().map(std::path::absolute).transpose().context("--weights-dir")?,
            "hf_token_file": self.token().map(|_| token_file(files)),
        });
        keys.as_object_mut().into_iter().for_each(|keys| keys.retain(|_, value| !value.is_null()));
        Ok(keys)
    }

    fn engine_entry(&self, name: &str, files: &MachineFiles) -> Value {
        let Some(image) = &self.image else { return json!(name) };
        let detected = if is_installed("podman") && !is_installed("docker") { "podman" } else { "docker" };
        let runtime = match self.container_runtime.as_deref().unwrap_or(detected) {
            // The sandbox of the node's unit forbids what Podman does to start a container, so its own service must do it.
            "podman" if files.is_service() => vec!["podman", "--remote"],
            runtime => vec![runtime],
        };
        json!({ "extends": name, "image": image, "container_runtime": runtime })
    }

    /// Stores the token of a new node.
    pub(crate) fn store_token(&self, env: &Env, files: &MachineFiles) -> anyhow::Result<()> {
        self.write_token(env, &token_file(files))
    }

    /// Refuses options for a node whose configuration is kept, and renews its token.
    pub(crate) fn apply_to_kept(
        &self,
        env: &Env,
        files: &MachineFiles,
        known: &NodeConfig,
    ) -> anyhow::Result<()> {
        if self.is_given() {
            bail!("{} exists and is kept: omit {}, or change it there", files.config.display(), Self::NAMES);
        }
        known
            .hf_token_file
            .iter()
            .filter(|file| **file == token_file(files))
            .try_for_each(|file| self.write_token(env, file))
    }

    fn write_token(&self, env: &Env, file: &Path) -> anyhow::Result<()> {
        let Some(token) = self.token() else { return Ok(()) };
        ca::write(env, file, &format!("{token}\n"))?;
        terminal::message(format_args!("the token for Hugging Face is stored in {}", file.display()));
        Ok(())
    }
}

fn token_file(files: &MachineFiles) -> PathBuf {
    files.config.with_file_name("hf-token")
}
