//! A deployment: the desired state of one model name, which admins change. Model versions are immutable, and are derived from it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::launch_options::joined_flag;
use crate::{
    Capabilities, GpuRequest, ImageName, KvCacheOptions, LaunchOptions, LoraLimits, ModelId, ModelSpec,
    ModelTask, NodeLabels, ParallelismRequest, PrefillScaling, Quantization, Region, TenantId, check_labels,
};

const MAX_MODEL_BYTES: usize = 4096;
const MAX_ENGINE_ARGS: usize = 64;
const MAX_ENGINE_ARG_BYTES: usize = 1024;
const MAX_REGIONS: usize = 64;
const MAX_TENANTS: usize = 256;
const MAX_REPLICAS: u32 = 16_384;
const MAX_TARGET_MS: u32 = 3_600_000;
const MAX_SCALE_DOWN_DELAY_S: u32 = 7 * 86_400;

/// The settings of a deployment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentSpec {
    /// The settings whose change starts a rollout.
    pub template: ReplicaTemplate,
    /// The desired number of replicas. With autoscaling, the leader sets it.
    pub replicas: u32,
    /// Autoscaling of the replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
    /// Other names by which clients may request the model.
    pub aliases: BTreeSet<String>,
    /// The tenants that may use the model; all if empty.
    pub tenants: BTreeSet<TenantId>,
    /// When GPUs run out, a deployment displaces the replicas of those with a lower priority.
    pub priority: i32,
    /// For how many seconds a coordinator without a quorum serves the model; without limit by default.
    pub max_staleness_s: Option<u32>,
    /// Whether streams continue inexactly after a loss, unless their requests choose. By default, that depends on the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub any_numerics: Option<bool>,
    /// The model that answers while this one has no ready replica, or is overloaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<ModelId>,
    /// Makes it a LoRA adapter, which the replicas of this model serve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<ModelId>,
    /// The size of the prefill pool, if the template has one.
    #[serde(default, skip_serializing_if = "PrefillScaling::is_default")]
    pub prefill: PrefillScaling,
    /// How a new version replaces the current one.
    pub rollout: RolloutStrategy,
}

/// What each replica of a deployment runs, and where it may run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaTemplate {
    /// The weights as the admin named them: a repository, a path, a catalogue id or a store address.
    pub model: String,
    /// The name of an attached engine.
    pub engine: Option<String>,
    /// The GPUs of each replica.
    pub gpus: Option<GpuRequest>,
    /// The parallel sizes and the nodes of each replica, in place of `gpus`.
    #[serde(default, skip_serializing_if = "ParallelismRequest::is_empty")]
    pub parallelism: ParallelismRequest,
    /// The maximum context length.
    pub context: Option<u32>,
    /// The format of safetensors weights on the built-in engine.
    pub quantize: Option<Quantization>,
    /// The engine arguments and parser overrides.
    pub launch: LaunchOptions,
    /// The regions whose nodes may run it; all if empty.
    pub regions: BTreeSet<Region>,
    /// The labels that a node must have.
    pub node_selector: NodeLabels,
}

/// How a new version replaces the current one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutStrategy {
    /// The number of replicas that may be stopped before their replacements are ready, if no GPU is spare.
    pub max_unavailable: Option<u32>,
    /// Pauses a rollout while the new version gets this percentage of the requests.
    pub canary_percent: Option<u32>,
    /// The number of replicas of the canary.
    pub canary_replicas: Option<u32>,
    /// Whether a version that is worse for agents is rolled back. Otherwise that is a warning.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rollback_on_regression: bool,
    /// How much longer the canary's time per output token may be.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_slowdown_percent: Option<u32>,
}

/// The limits and targets of autoscaling.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autoscaling {
    /// The minimum number of replicas. With 0, an idle model stops, and the next request starts it.
    pub min: u32,
    /// The maximum number of replicas.
    pub max: u32,
    /// The target for the time that 99 % of the requests wait for a place in a batch, in milliseconds.
    pub queue_time_ms: Option<u32>,
    /// The target for the time per output token, in milliseconds. Without it, batches may be full.
    pub time_per_token_ms: Option<u32>,
    /// How long a replica stays after it was last needed, in seconds. By default this follows from the model's start time.
    pub scale_down_delay_s: Option<u32>,
}

impl Autoscaling {
    /// Returns the nearest number of replicas within the limits.
    pub fn clamp(&self, replicas: u32) -> u32 {
        replicas.min(self.max).max(self.min)
    }

    fn check_limits(&self) -> Result<(), InvalidSetting> {
        let Self { min, max, queue_time_ms, time_per_token_ms, scale_down_delay_s } = *self;
        let problem = format!("set the most replicas that the model may get, from 1 to {MAX_REPLICAS}");
        require(is_within(Some(max), MAX_REPLICAS), "autoscaling.max", problem)?;
        require(min <= max, "autoscaling.min", format!("use at most the maximum, {max}"))?;

        let optional = [
            ("autoscaling.queue_time_ms", queue_time_ms, MAX_TARGET_MS),
            ("autoscaling.time_per_token_ms", time_per_token_ms, MAX_TARGET_MS),
            ("autoscaling.scale_down_delay_s", scale_down_delay_s, MAX_SCALE_DOWN_DELAY_S),
        ];
        optional
            .into_iter()
            .try_for_each(|(key, value, max)| require(is_within(value, max), key, format!("use 1 to {max}")))
    }
}

/// An invalid setting of a deployment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct InvalidSetting {
    /// The key in a deployment file.
    pub key: &'static str,
    /// What is wrong, and what to write instead.
    pub problem: String,
}

impl InvalidSetting {
    /// Creates the error for a key.
    pub fn new(key: &'static str, problem: impl Into<String>) -> Self {
        Self { key, problem: problem.into() }
    }
}

fn require(holds: bool, key: &'static str, problem: impl Into<String>) -> Result<(), InvalidSetting> {
    if holds { Ok(()) } else { Err(InvalidSetting::new(key, problem)) }
}

fn is_within(value: Option<u32>, max: u32) -> bool {
    value.is_none_or(|value| (1..=max).contains(&value))
}

fn is_text(text: &str, max_bytes: usize) -> bool {
    (1..=max_bytes).contains(&text.len()) && !text.contains(char::is_control)
}

impl DeploymentSpec {
    /// Checks every setting that can be checked without a cluster.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        self.check_limits()?;
        self.check_adapters()?;

        let ReplicaTemplate { engine, quantize, launch, gpus, parallelism, .. } = &self.template;
        let problem = "omit the engine: the built-in engine runs every model that no node's engine claims, and each one that is quantized";
        require(engine.as_deref() != Some("built-in"), "engine", problem)?;
        let problem = "only the built-in engine quantizes while it loads: remove either this key or `engine`";
        require(engine.is_none() || quantize.is_none(), "quantize", problem)?;

        let problem = "the arguments are for an attached engine: name it in `engine`";
        require(engine.is_some() || launch.engine_args.is_empty(), "engine_args", problem)?;
        let problem = "the image is for an attached engine: name it in `engine`";
        require(engine.is_some() || launch.image.is_none(), "image", problem)?;

        if let Some(key) = parallelism.first_key() {
            let problem =
                format!("the parallel sizes decide it beside `{key}`: write tensor_parallel_size instead");
            require(gpus.is_none(), "gpus", problem)?;
            require(engine.is_some(), key, "the size is for vLLM or SGLang: name the engine in `engine`")?;
        }

        let capabilities = if engine.is_some() { Capabilities::ALL } else { Capabilities::default() };
        capabilities.check_features(launch, parallelism.smallest(), ModelTask::Generate)?;
        check_engine_args("engine_args", &launch.engine_args)?;
        launch.check_cache_flags()?;
        launch
            .prefill
            .iter()
            .try_for_each(|own| check_engine_args("prefill.engine_args", &own.engine_args))?;

        check_parser(
            "tool_call_parser",
            launch.tool_call_parser.as_deref(),
            &LaunchOptions::TOOL_CALL_PARSERS,
        )?;

        check_parser(
            "reasoning_parser",
            launch.reasoning_parser.as_deref(),
            &LaunchOptions::REASONING_PARSERS,
        )
    }

    fn check_prefill_limits(&self) -> Result<(), InvalidSetting> {
        let launch = &self.template.launch;
        let PrefillScaling { replicas, autoscaling, .. } = self.prefill;
        require(!launch.is_prefill, "launch.is_prefill", "only coordinators set it: remove it")?;
        let Some(options) = &launch.prefill else {
            return require(self.prefill.is_default(), "prefill", "set `launch.prefill` too");
        };

        require(
            is_within(Some(replicas), MAX_REPLICAS),
            "prefill.replicas",
            format!("use 1 to {MAX_REPLICAS}"),
        )?;

        require(
            options.lease_s.is_none_or(|seconds| (12..=600).contains(&seconds)),
            "prefill.lease_s",
            "use 12 to 600",
        )?;

        options.check_sizes()?;
        check_argument_sizes("prefill.engine_args", &options.engine_args)?;
        let Some(limits) = autoscaling else { return Ok(()) };

        require(
            limits.min > 0,
            "prefill.autoscaling.min",
            "use at least 1: they stop with the last decode replica",
        )?;

        let problem = "prefill replicas generate no tokens: use queue_time_ms";
        require(limits.time_per_token_ms.is_none(), "prefill.autoscaling.time_per_token_ms", problem)?;
        limits.check_limits().map_err(|error| InvalidSetting::new("prefill", error.to_string()))
    }

    fn check_adapters(&self) -> Result<(), InvalidSetting> {
        let Self { base, aliases, tenants, template, .. } = self.clone();
        let own = ReplicaTemplate { model: template.model, ..ReplicaTemplate::default() };
        let is_plain = base.is_none()
            || *self == Self { base, aliases, tenants, template: own, replicas: 1, ..Self::default() };
        require(
            is_plain,
            "base",
            "an adapter runs on the replicas of its base: set only `model`, `aliases` and `tenants` beside it",
        )?;

        let Some(LoraLimits { max_rank, max_per_batch, max_loaded }) = template.launch.lora else {
            return Ok(());
        };

        require(
            LoraLimits::RANKS.contains(&max_rank),
            "lora.max_rank",
            format!("use one of {:?}", LoraLimits::RANKS),
        )?;

        require(
            is_within(Some(max_loaded), LoraLimits::MAX_LOADED),
            "lora.max_loaded",
            format!("use 1 to {}", LoraLimits::MAX_LOADED),
        )?;

        require(
            is_within(Some(max_per_batch), max_loaded),
            "lora.max_per_batch",
            format!("use 1 to max_loaded, which is {max_loaded}"),
        )
    }

    /// Checks the ranges and sizes. The state machine calls this, so every release must give the same result.
    pub fn check_limits(&self) -> Result<(), InvalidSetting> {
        let Self { template, replicas, aliases, tenants, rollout, .. } = self;
        let ReplicaTemplate { model, engine, context, launch, regions, node_selector, .. } = template;
        let problem = "name a model in one line, such as Qwen/Qwen3-8B";
        require(is_text(model, MAX_MODEL_BYTES), "model", problem)?;
        require(*replicas <= MAX_REPLICAS, "replicas", format!("use at most {MAX_REPLICAS}"))?;
        template.parallelism.check_limits()?;
        require(*context != Some(0), "context", "use at least 1")?;

        let names = [
            ("engine", engine),
            ("tool_call_parser", &launch.tool_call_parser),
            ("reasoning_parser", &launch.reasoning_parser),
        ];

        for (key, name) in names {
            require(name.as_ref().is_none_or(|name| is_text(name, 64)), key, "use a name of 1 to 64 bytes")?;
        }

        if let Some(Err(error)) = launch.image.as_deref().map(ImageName::parse) {
            return Err(InvalidSetting::new("image", error.to_string()));
        }

        check_argument_sizes("engine_args", &launch.engine_args)?;
        let is_revision = |text: &String| {
            matches!(text.len(), 40 | 64)
                && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };

        let problem = "name the whole commit whose code you trust: `helixflow model add --dry-run` shows it";
        require(launch.trust_remote_code.as_ref().is_none_or(is_revision), "trust_remote_code", problem)?;
        self.check_prefill_limits()?;
        launch.kv_cache.map_or(Ok(()), KvCacheOptions::check_limits)?;
        require(regions.len() <= MAX_REGIONS, "regions", format!("use at most {MAX_REGIONS}"))?;
        check_labels(node_selector).map_err(|problem| InvalidSetting::new("node_selector", problem))?;

        let count = ModelSpec::MAX_ALIASES;
        let bytes = ModelSpec::MAX_ALIAS_BYTES;
        let problem = format!("use at most {count} names, each one line of 1 to {bytes} bytes");
        require(
            aliases.len() <= count && aliases.iter().all(|alias| is_text(alias, bytes)),
            "aliases",
            problem,
        )?;

        require(tenants.len() <= MAX_TENANTS, "tenants", format!("use at most {MAX_TENANTS}"))?;
        self.autoscaling.as_ref().map_or(Ok(()), Autoscaling::check_limits)?;
        require(is_within(rollout.canary_percent, 99), "rollout.canary_percent", "use 1 to 99")?;
        require(
            is_within(rollout.max_slowdown_percent, 1000),
            "rollout.max_slowdown_percent",
            "use 1 to 1000",
        )?;

        let problem = format!("use 1 to {MAX_REPLICAS}");
        require(is_within(rollout.canary_replicas, MAX_REPLICAS), "rollout.canary_replicas", problem)
    }
}

fn check_argument_sizes(key: &'static str, arguments: &[String]) -> Result<(), InvalidSetting> {
    let are_short = arguments.iter().all(|argument| is_text(argument, MAX_ENGINE_ARG_BYTES));
    let problem = format!(
        "use at most {MAX_ENGINE_ARGS} arguments, each one line of 1 to {MAX_ENGINE_ARG_BYTES} bytes"
    );
    require(are_short && arguments.len() <= MAX_ENGINE_ARGS, key, problem)
}

fn check_engine_args(key: &'static str, arguments: &[String]) -> Result<(), InvalidSetting> {
    let launch = LaunchOptions { engine_args: arguments.to_vec(), ..LaunchOptions::default() };
    let invalid = |problem: String| Err(InvalidSetting::new(key, problem));
    if let Some(joined) = launch.flags().find(|flag| flag.contains(' ')) {
        return invalid(format!(
            "{joined:?} is several arguments: write each as an item of the list, or as --flag=value"
        ));
    }

    for argument in arguments {
        if let Some(flag) = joined_flag(argument) {
            return invalid(format!("{argument:?} is several arguments: make {flag} an item of its own"));
        }
    }

    match launch.engine_args.first().filter(|first| !first.starts_with('-')) {
        Some(first) => invalid(format!("{first:?} is not a flag: begin with one, such as --{first}")),
        None => Ok(()),
    }
}

fn check_parser(key: &'static str, name: Option<&str>, known: &[&str]) -> Result<(), InvalidSetting> {
    match name.filter(|name| !known.contains(name)) {
        Some(name) => {
            Err(InvalidSetting::new(key, format!("unknown parser {name:?}: use one of {}", known.join(", "))))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_arguments(arguments: &[&str]) -> DeploymentSpec {
        let launch = LaunchOptions {
            engine_args: arguments.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };

        let template = ReplicaTemplate {
            model: "a/b".to_owned(),
            engine: Some("vllm".to_owned()),
            launch,
            ..Default::default()
        };
        DeploymentSpec { template, ..Default::default() }
    }

    #[test]
    fn flags_are_told_from_their_values() {
        let spec = with_arguments(&["--a=1 2", "--b", "-1", "-c", "text", "--", "-", "-0.5"]);
        assert_eq!(spec.check(), Ok(()));
        assert_eq!(spec.template.launch.flags().collect::<Vec<_>>(), ["--a", "--b", "-c", "--", "-"]);
    }

    #[test]
    fn two_flags_in_one_item_are_refused_unless_one_is_in_a_json_string() {
        for joined in ["--block-size=128 --enforce-eager", r#"--a={"b": 1} --enforce-eager"#] {
            let error = with_arguments(&[joined]).check().unwrap_err();
            assert!(error.problem.ends_with("make --enforce-eager an item of its own"), "{error}");
        }

        assert_eq!(with_arguments(&[r#"--a={"b": "say \" --c"}"#]).check(), Ok(()));
    }

    #[test]
    fn arguments_that_are_written_as_for_a_shell_or_without_dashes_are_refused() {
        for (argument, advice) in [("--dtype half", "--flag=value"), ("dtype", "--dtype"), ("", "1 to 1024")]
        {
            let error = with_arguments(&[argument]).check().unwrap_err();
            assert!(error.key == "engine_args" && error.problem.contains(advice), "{error}");
        }
    }
}
