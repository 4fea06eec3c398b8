//! Reads the recording of a GPU from an archive, such as a support bundle, so that a test can replay it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_control::{RecordedStep, RecordingHeader};
use helixflow_model::GpuAssessment;

use crate::cluster::TestCluster;
use crate::program::stdout_of;
use crate::python;

const UNPACK: &str =
    "import sys, zipfile; sys.stdout.buffer.write(zipfile.ZipFile(sys.argv[1]).read(sys.argv[2]))";

/// The readings of one GPU, with its node's decisions.
#[derive(Debug)]
pub struct Recording {
    /// The GPU.
    pub header: RecordingHeader,
    /// The attempts to read it, oldest first.
    pub steps: Vec<RecordedStep>,
}

impl Recording {
    /// Reads the file with this name in a ZIP archive.
    pub fn read(archive: &Path, name: &str) -> Result<Self> {
        let text = stdout_of(Command::new(python()?).args(["-c", UNPACK]).arg(archive).arg(name).output()?)?;

        let mut lines = text.lines();
        let header = serde_json::from_str(lines.next().context("the recording is empty")?)?;
        let steps = lines.map(serde_json::from_str).collect::<Result<_, _>>()?;

        Ok(Self { header, steps })
    }

    /// Reads the recording of a GPU of node-1 from a new support bundle.
    pub fn of_first_node(cluster: &TestCluster, gpu: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let archive = folder.path().join("bundle.zip");
        stdout_of(cluster.run(&["support-bundle", "--output", &archive.display().to_string()])?)?;

        Self::read(&archive, &format!("helixflow-support/readings/node-1/{gpu}.jsonl"))
    }

    /// Returns the recorded decisions.
    pub fn decisions(&self) -> Vec<GpuAssessment> {
        self.steps.iter().map(|step| step.assessment).collect()
    }

    /// Returns the decisions of today's code for the recorded readings.
    pub fn replay(&self) -> Vec<GpuAssessment> {
        self.header.replay(&self.steps)
    }
}
