//! A GPU's fault is named by every command, outlasts a restart of its node, and ends with a recheck.
//!
//! The GPUs come from the NVML stub library; the processes and their files are real.
#![expect(clippy::disallowed_methods, reason = "a test of real processes writes real files")]

use std::fs;

use anyhow::Result;
use helixflow_model::SchedulingState;
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::gpu_recording::Recording;
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::{check_refusal, run_with};
use serde_json::{Value, json};

const SCRIPT: &str = "nvml.json";

/// One node with one GPU, which the only replica uses.
struct Machine {
    fleet: Fleet,
    library: String,
    script: String,
}

impl Machine {
    fn start() -> Result<Self> {
        let setup = FleetSetup::new()?;
        let command = setup.stand_in("stand_in_engine.py", &["2", "vllm"])?;
        setup.set_engines(&[json!({ "name": "stand-in", "dialect": "completions", "command": command, "models": [TINY_MODEL] })])?;
        setup.order(SCRIPT, &script(json!({})))?;

        let library = nvml_stub()?.display().to_string();
        let script = setup.folder().join(SCRIPT).display().to_string();
        let fleet =
            setup.start_with_variables(&["--coordinators=1", "--nodes=1"], &variables(&library, &script))?;

        Ok(Self { fleet, library, script })
    }

    fn set_gpu(&self, values: Value) -> Result<()> {
        // By rename, since the driver process may read the script at any moment.
        Ok(fs::rename(self.fleet.order("next-script", &script(values))?, &self.script)?)
    }

    fn text(&self, arguments: &[&str]) -> String {
        let output = self.fleet.cluster.run(arguments);
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    }

    fn wait_for_text(&self, command: &str, text: &str) -> Result<()> {
        self.fleet.cluster.wait_for(text, |_| self.text(&[command]).contains(text))
    }

    fn answers(&self) -> bool {
        let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 1 });
        self.fleet.complete(&request).is_ok_and(|(status, _)| status == 200)
    }

    fn check(&self) -> Result<String> {
        let config = self.fleet.cluster.data_dir().join("node-1/config.toml").display().to_string();
        let output = run_with(&["check", &config], "", &variables(&self.library, &self.script))?;
        Ok(String::from_utf8(output.stdout)?)
    }
}

pub(crate) fn script(mut gpu: Value) -> String {
    gpu["uuid"] = json!("GPU-0");
    gpu["used"] = json!(0);
    json!({ "gpus": [gpu] }).to_string()
}

pub(crate) fn variables<'a>(library: &'a str, script: &'a str) -> [(&'a str, &'a str); 3] {
    [("HELIXFLOW_NVML_LIBRARY", library), ("HELIXFLOW_NVML_STUB", script), ("HELIXFLOW_SYSFS", "/nowhere")]
}

fn gpu(cluster: &TestCluster) -> Value {
    cluster.status().map(|status| status["nodes"][0]["boards"][0].clone()).unwrap_or_default()
}

#[test]
fn a_fault_is_named_everywhere_and_lasts_until_a_recheck() -> Result<()> {
    let machine = Machine::start()?;
    let cluster = &machine.fleet.cluster;

    machine.set_gpu(json!({ "xids": [94] }))?;
    machine.wait_for_text("status", "is in service: it has had a contained memory error (Xid 94)")?;
    assert!(machine.answers(), "a contained error has cost the only replica");

    machine.set_gpu(json!({ "xids": [94, 119] }))?;
    machine.wait_for_text("status", "is out of service: the driver has reported Xid 119")?;
    machine.wait_for_text("events", "Xid 119")?;
    assert!(machine.text(&["status"]).contains(" 0/1 "), "{}", machine.text(&["status"]));
    assert!(machine.check()?.contains("GPU-0 is out of service: the driver has reported Xid 119"));

    let finding = gpu(cluster)["finding"].clone();
    cluster.restart("node-1")?;

    let recording = cluster.wait_for_some("a recording", |cluster| {
        Recording::of_first_node(cluster, "GPU-0").ok().filter(|recording| recording.steps.len() > 1)
    })?;
    let decisions = recording.decisions();
    assert!(
        decisions.iter().all(|decision| decision.scheduling == SchedulingState::Quarantined),
        "{decisions:?}"
    );
    assert_eq!(recording.replay(), decisions);
    assert_eq!(gpu(cluster)["finding"], finding);

    check_refusal(&cluster.run(&["node", "recheck", "node-1", "--gpu", "7"])?, 1, &["node-1 has no GPU 7"])?;
    let rechecked = cluster.json(&["node", "recheck", "node-1", "--gpu", "0", "--json"])?;
    assert_eq!(rechecked[0]["duty"], "full");
    cluster.wait_for("an answer", |_| machine.answers())?;

    machine.set_gpu(json!({ "xids": [94, 119], "recovery_action": 1 }))?;
    let refused = cluster.run(&["node", "recheck", "node-1"])?;
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8(refused.stdout)?.contains("the driver demands a reset"));
    assert!(machine.text(&["audit"]).contains("RecheckGpus"));
    Ok(())
}
