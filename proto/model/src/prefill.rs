//! Disaggregated prefill: replicas that compute prompts for the decode replicas of their version.
//!
//! They form a second pool of the version, which nodes and users know as `NAME:prefill`. Clients cannot call it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Autoscaling, GpuRequest, InvalidSetting, ModelId, ModelSpec, ParallelismRequest, ReplicaShape};

const POOL_SUFFIX: &str = ":prefill";

/// The settings of prefill replicas whose change starts a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefillOptions {
    /// The GPUs of each prefill replica, if they differ from those of a decode replica.
    pub gpus: Option<GpuRequest>,
    /// The parallel sizes and nodes of each prefill replica, in place of `gpus`.
    #[serde(default, skip_serializing_if = "ParallelismRequest::is_empty")]
    pub parallelism: ParallelismRequest,
    /// Arguments after those of the deployment.
    pub engine_args: Vec<String>,
    /// The seconds for which vLLM keeps a prompt's KV cache for the decode replica.
    pub lease_s: Option<u32>,
}

impl PrefillOptions {
    /// Returns the shape that the sizes stand for. The tensor-parallel size defaults to that of a decode replica, and the others to 1.
    pub fn shape(&self, decode: ReplicaShape) -> Option<ReplicaShape> {
        let sizes = self.parallelism;
        (!sizes.is_empty())
            .then(|| ReplicaShape { tensor: sizes.tensor.unwrap_or(decode.tensor), ..sizes.smallest() })
    }

    pub(crate) fn check_sizes(&self) -> Result<(), InvalidSetting> {
        if let Some(key) = self.parallelism.first_key()
            && let Some(_) = self.gpus
        {
            let problem =
                format!("the parallel sizes decide it beside `{key}`: write tensor_parallel_size instead");
            return Err(InvalidSetting::new("prefill.gpus", problem));
        }
        self.parallelism.check_limits().map_err(|error| InvalidSetting::new("prefill", error.to_string()))
    }

    /// Returns the lease.
    pub fn lease(&self) -> Duration {
        Duration::from_secs(self.lease_s.unwrap_or(60).into())
    }
}

/// The settings of prefill replicas that apply at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefillScaling {
    /// The number of replicas while the model runs. With autoscaling, the leader sets it.
    pub replicas: u32,
    /// Autoscaling of the prefill replicas.
    pub autoscaling: Option<Autoscaling>,
    /// The fewest uncached tokens of a prompt that goes to a prefill replica.
    pub min_tokens: Option<u32>,
}

impl Default for PrefillScaling {
    fn default() -> Self {
        Self { replicas: 1, autoscaling: None, min_tokens: None }
    }
}

impl PrefillScaling {
    /// Returns whether nothing is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the settings after a change. With autoscaling, the pool keeps its replicas.
    #[must_use]
    pub fn after(self, before: Option<Self>) -> Self {
        let kept = |limits: Autoscaling| limits.clamp(before.unwrap_or_default().replicas);
        Self { replicas: self.autoscaling.map_or(self.replicas, kept), ..self }
    }
}

/// The work of a pool's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolRole {
    /// The replicas answer requests. Every version has this pool.
    Main,
    /// The replicas compute prompts for the main pool.
    Prefill,
}

/// The role of a running replica whose deployment has prefill replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaRole {
    /// It computes prompts for others.
    Prefill,
    /// It generates, and can also compute a prompt itself, as vLLM can.
    Decode,
    /// It needs a prefill replica for every request, as SGLang does.
    DecodeOnly,
}

/// Returns the name of a model's prefill pool; `None` if that would be too long.
pub fn prefill_pool_id(model: &ModelId) -> Option<ModelId> {
    ModelId::new(format!("{model}{POOL_SUFFIX}")).ok()
}

/// Returns the model whose prefill pool would have this name.
pub fn decode_model_id(pool: &ModelId) -> Option<ModelId> {
    ModelId::new(pool.as_str().strip_suffix(POOL_SUFFIX)?).ok()
}

impl ModelSpec {
    /// Returns the spec with which nodes start the version's prefill replicas; `None` if it has none, or their sizes are invalid.
    pub fn prefill_pool(&self) -> Option<Self> {
        let options = self.launch.prefill.as_ref().filter(|_| !self.launch.is_prefill)?;
        let (gpus, parallelism) = match (options.shape(self.shape()), options.gpus) {
            (Some(shape), _) => {
                let gpus = GpuRequest::from_thousandths(shape.gpus_per_node().saturating_mul(1000)).ok();
                (Some(gpus.filter(|_| shape.is_valid())?), Some(shape).filter(|shape| !shape.is_plain()))
            }
            (None, Some(gpus)) => (Some(gpus), None),
            (None, None) => (self.gpus, self.parallelism),
        };

        let id = prefill_pool_id(&self.id)?;
        let mut pool = Self { id, gpus, parallelism, replicas: 0, aliases: [].into(), ..self.clone() };
        pool.launch.is_prefill = true;
        pool.launch.engine_args.extend_from_slice(&options.engine_args);
        Some(pool)
    }
}
