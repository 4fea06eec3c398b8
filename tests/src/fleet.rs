//! The fixture for tests of attached engines: a cluster whose engines are stand-ins, and a stand-in for the Hugging Face hub.
//!
//! A test and its stand-ins share one folder. The test writes *orders* there, such as `exit` to make an engine exit in its next answer.
//! The stand-ins write *notes* there, such as `last-request`. Each script in `tests/scripts` lists its orders and notes.
//!
//! ```text
//! let setup = FleetSetup::new()?;
//! let command = setup.stand_in("stand_in_engine.py", &["8", "vllm"])?;
//! setup.set_engines(&[json!({ "name": "vllm", "dialect": "vllm", "command": command })])?;
//! let fleet = setup.start(&["--coordinators=1", "--nodes=2"])?;
//!
//! fleet.order("exit", "")?;
//! let (status, answer) = fleet.complete(&json!({ "model": "tiny", "prompt": "a" }))?;
//! ```
#![expect(clippy::disallowed_methods, reason = "a test controls real processes through real files")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{TIMEOUT, TestCluster, new_data_dir, write_tiny_model};
use crate::stand_in_hub::StandInHub;
use crate::{http, python, workspace_root};

const ENGINE_FILE: &str = "engine.toml";

/// A fleet before its start.
pub struct FleetSetup {
    pub hub: StandInHub,
    /// The path of the model that the cluster serves from its start. By default it is [`TINY_MODEL`](crate::cluster::TINY_MODEL).
    pub model: String,
    folder: TempDir,
}

impl FleetSetup {
    pub fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let model = write_tiny_model(folder.path())?;

        Ok(Self { hub: StandInHub::start()?, model, folder })
    }

    /// Returns the folder of orders and notes.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the `command` of an engine that runs a script of `tests/scripts`. The arguments follow its port and its folder.
    pub fn stand_in(&self, script: &str, arguments: &[&str]) -> Result<Value> {
        let script = workspace_root().join("tests/scripts").join(script);

        // Without `-B`, the imports of a script would leave bytecode in the checkout.
        let mut command =
            vec![json!(python()?), json!("-B"), json!(script), json!("{port}"), json!(self.folder())];
        command.extend(arguments.iter().map(|argument| json!(argument)));

        Ok(Value::Array(command))
    }

    /// Gives the nodes these entries of `[[engines]]`.
    pub fn set_engines(&self, engines: &[Value]) -> Result<()> {
        self.set_engine_file(&toml::to_string(&json!({ "engines": engines }))?)
    }

    /// Gives the nodes an engine file with this text.
    pub fn set_engine_file(&self, text: &str) -> Result<()> {
        Ok(fs::write(self.folder().join(ENGINE_FILE), text)?)
    }

    /// Writes an order that the stand-ins find when they start.
    pub fn order(&self, name: &str, content: &str) -> Result<()> {
        Ok(fs::write(self.folder().join(name), content)?)
    }

    /// Starts the cluster with these further options of `helixflow up`, and waits until it is ready.
    pub fn start(self, options: &[&str]) -> Result<Fleet> {
        self.start_with_variables(options, &[])
    }

    /// Starts the cluster as [`Self::start`] does, with further environment variables.
    pub fn start_with_variables(self, options: &[&str], variables: &[(&str, &str)]) -> Result<Fleet> {
        let engine_file = self.folder().join(ENGINE_FILE).display().to_string();
        let options = [options, &["--model", &self.model, "--engine", &engine_file]].concat();

        // The nodes must neither call the real hub nor find the token of the person who runs the test.
        let hub_home = self.folder().join("hf").display().to_string();
        let hub_variables = [("HF_ENDPOINT", self.hub.endpoint.as_str()), ("HF_HOME", hub_home.as_str())];
        let variables = [&hub_variables, variables].concat();

        let cluster = TestCluster::start_in(new_data_dir()?, &options, &variables)?;
        Ok(Fleet { cluster, hub: self.hub, model: self.model, folder: self.folder })
    }
}

/// A running cluster with stand-in engines.
pub struct Fleet {
    /// The cluster is the first field, so that it ends before its folder is removed.
    pub cluster: TestCluster,
    pub hub: StandInHub,
    /// The path of the model that the cluster has served from its start.
    pub model: String,
    folder: TempDir,
}

impl Fleet {
    /// Returns the folder of orders and notes.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Writes an order for the stand-ins, and returns its path. A stand-in removes the file of a fault once it has had that fault.
    pub fn order(&self, name: &str, content: &str) -> Result<PathBuf> {
        let file = self.folder().join(name);
        fs::write(&file, content)?;
        Ok(file)
    }

    /// Returns the notes whose names begin with a prefix, each as the rest of its name.
    pub fn notes(&self, prefix: &str) -> Vec<String> {
        let files = fs::read_dir(self.folder()).into_iter().flatten().flatten();
        files.filter_map(|file| Some(file.file_name().to_str()?.strip_prefix(prefix)?.to_owned())).collect()
    }

    pub fn count_notes(&self, prefix: &str) -> usize {
        self.notes(prefix).len()
    }

    /// Reads a note that is in JSON, such as `last-request` or `last-chat`.
    pub fn read_note(&self, name: &str) -> Result<Value> {
        let bytes = fs::read(self.folder().join(name)).with_context(|| format!("reading the note {name}"))?;
        Ok(serde_json::from_slice(&bytes)?)
    }

    /// Runs `helixflow apply --wait` with these deployments and further flags. A refusal is not an error: check the output.
    pub fn apply(&self, deployments: &Value, flags: &[&str]) -> Result<Output> {
        let arguments = [&["apply", "-f", "-", "--wait"], flags].concat();
        let file = json!({ "deployments": deployments });

        self.cluster.run_with_input(&arguments, &file.to_string())
    }

    /// Returns the address of the first coordinator's HTTP API.
    pub fn api(&self) -> Result<String> {
        self.api_of(1)
    }

    pub fn api_of(&self, coordinator: u64) -> Result<String> {
        let process = self.cluster.process(&format!("coordinator-{coordinator}"))?;
        process.api.context("the coordinator has no HTTP API")
    }

    /// Posts a request that should be answered at once. Returns the HTTP status and the answer.
    pub fn post(&self, path: &str, request: &Value) -> Result<(u16, Value)> {
        self.post_within(http::TIMEOUT, path, request)
    }

    /// Posts a request for a completion, which may have to wait for an engine to start. Returns the HTTP status and the answer.
    pub fn complete(&self, request: &Value) -> Result<(u16, Value)> {
        self.post_within(TIMEOUT, "/v1/completions", request)
    }

    fn post_within(&self, limit: Duration, path: &str, request: &Value) -> Result<(u16, Value)> {
        let (status, body) = http::post_json_within(limit, &self.api()?, path, &request.to_string())?;
        let answer = serde_json::from_str(&body).with_context(|| format!("{status} {body}"))?;

        Ok((status, answer))
    }
}
