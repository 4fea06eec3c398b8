//! The TOML file format of an experiment.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use helixflow_env::Disk;
use helixflow_env::config::{self, ConfigError};
use helixflow_model::Region;
use serde::{Deserialize, Serialize};

use super::fault::{MAX_SECONDS, within};
use super::{Fault, Measure};

/// An experiment.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Experiment {
    /// The name of its file.
    #[serde(skip)]
    pub name: String,
    /// What it is to show, in a sentence.
    pub hypothesis: String,
    /// The cluster that is started for it.
    #[serde(default)]
    pub cluster: ClusterDefinition,
    /// Its clients.
    #[serde(default)]
    pub load: LoadDefinition,
    /// What holds before the faults, and again after them.
    #[serde(default)]
    pub steady_state: SteadyState,
    /// Its faults.
    pub faults: Vec<Fault>,
    /// What they may hit.
    #[serde(default)]
    pub blast_radius: BlastRadius,
    /// What each run must keep.
    #[serde(default)]
    pub bounds: BTreeMap<Measure, Bound>,
    /// All faults end at once when a measure exceeds its value here.
    #[serde(default)]
    pub abort: BTreeMap<Measure, f64>,
}

/// The cluster that is started for an experiment.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterDefinition {
    /// The number of coordinators.
    pub coordinators: u16,
    /// The number of nodes.
    pub nodes: u16,
    /// The replicas of the model.
    pub replicas: u16,
    /// The nodes of each replica. With more than one, the replicas are groups, which need an attached engine.
    pub nodes_per_replica: u16,
    /// The simulated GPUs of each node; one by default.
    pub gpus: Option<u16>,
    /// The regions, which get coordinators and nodes in turn; one if empty.
    pub regions: Vec<Region>,
    /// The memory that each node offers; the machine's by default.
    pub memory_mib: Option<u32>,
    /// How long certificates are valid.
    pub certificate_life_s: Option<u32>,
}

impl Default for ClusterDefinition {
    fn default() -> Self {
        Self {
            coordinators: 3,
            nodes: 3,
            replicas: 2,
            nodes_per_replica: 1,
            gpus: None,
            regions: Vec::new(),
            memory_mib: None,
            certificate_life_s: None,
        }
    }
}

/// The clients of an experiment.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LoadDefinition {
    /// The number of clients, each with one request at a time.
    pub clients: u16,
    /// The tokens of an answer.
    pub tokens: u32,
    /// The pause between two calls of a client.
    pub pause_s: f64,
    /// The only regions in which their tenant may be served; all if empty.
    pub regions: Vec<Region>,
}

impl Default for LoadDefinition {
    fn default() -> Self {
        Self { clients: 3, tokens: 24, pause_s: 0.0, regions: Vec::new() }
    }
}

/// In the steady state every coordinator knows a leader and hears from the nodes, and all replicas are ready.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SteadyState {
    /// The nodes that may be lost in it.
    pub lost_nodes: usize,
    /// The time from the end of the faults until it holds again.
    pub within_s: f64,
}

impl Default for SteadyState {
    fn default() -> Self {
        Self { lost_nodes: 0, within_s: 30.0 }
    }
}

/// What the faults of an experiment may hit.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlastRadius {
    /// The most processes that have a fault at the same time.
    pub processes: usize,
}

impl Default for BlastRadius {
    fn default() -> Self {
        Self { processes: 1 }
    }
}

/// The limits of a measure. Some show that the service holds, others that the fault has had an effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "limits such as { max = 0 } or { min = 1, max = 5 }")]
pub struct Bound {
    /// The least value.
    pub min: Option<f64>,
    /// The greatest value.
    pub max: Option<f64>,
}

impl Bound {
    pub(super) fn holds(self, value: f64) -> bool {
        self.min.is_none_or(|min| value >= min) && self.max.is_none_or(|max| value <= max)
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.min, self.max) {
            (Some(min), Some(max)) => write!(f, "{min} to {max}"),
            (Some(min), None) => write!(f, "at least {min}"),
            (None, Some(max)) => write!(f, "at most {max}"),
            (None, None) => Ok(()),
        }
    }
}

impl Experiment {
    /// Reads and checks a file.
    ///
    /// # Errors
    /// When it cannot be read, or has an unknown key or an invalid value.
    pub fn read(disk: &dyn Disk, path: &Path) -> Result<Self, ConfigError> {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        // It becomes a part of file names and links.
        let name = name.replace(|letter: char| !letter.is_alphanumeric() && letter != '_', "-");
        Self { name, ..config::read(disk, path)? }.checked()
    }

    pub(super) fn checked(self) -> Result<Self, ConfigError> {
        let Self { cluster, load, faults, .. } = &self;
        within("cluster.coordinators", cluster.coordinators, 1..=9)?;
        within("cluster.nodes", cluster.nodes, 1..=64)?;

        let gpus = cluster.gpus.unwrap_or(1);
        within("cluster.gpus", gpus, 1..=16)?;
        within("cluster.nodes_per_replica", cluster.nodes_per_replica, 1..=cluster.nodes.min(16))?;
        within(
            "cluster.replicas",
            cluster.replicas,
            1..=(cluster.nodes * gpus / cluster.nodes_per_replica).min(64),
        )?;

        within("load.clients", load.clients, 1..=256)?;
        within("load.tokens", load.tokens, 2..=4096)?;
        within("load.pause_s", load.pause_s, 0.0..=60.0)?;
        within("steady_state.within_s", self.steady_state.within_s, 0.0..=MAX_SECONDS)?;
        within("the number of faults", faults.len(), 1..=10_000)?;
        faults.iter().try_for_each(Fault::check)?;

        let is_useless = |bound: &Bound| bound.min.or(bound.max).is_none_or(|limit| !bound.holds(limit));
        if let Some((measure, _)) = self.bounds.iter().find(|(_, bound)| is_useless(bound)) {
            let problem = format!("give {measure} a min, a max, or both in this order");
            return Err(ConfigError::Value { key: "bounds", problem });
        }

        Ok(self)
    }

    /// The time at which its last fault ends, in seconds.
    #[must_use]
    pub fn seconds(&self) -> f64 {
        self.faults.iter().map(|fault| fault.at_s + fault.for_s).fold(0.0, f64::max)
    }
}
