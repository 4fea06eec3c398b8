//! The rules for editing a model, which `model add`, `model rollout`, `model scale` and the console share.
//!
//! An edit names some settings. Each other setting has an owner, and stays as long as that does:
//!
//! | owner | settings |
//! |---|---|
//! | the repository | the trust in its code |
//! | the model's family | the parsers, the context, and the [`FAMILY_FLAGS`] among the engine arguments |
//! | the engine's kind, such as vLLM | the engine arguments, or the quantization of the built-in engine |
//! | the engine's entry on the nodes | the image |
//! | the deployment | all others, such as replicas, GPUs, tiers and tenants |
//!
//! For example, `coder` runs GLM with `--kv-cache-dtype=fp8`, a `--speculative-config` and the parser `glm`. An edit to another image keeps
//! all three. An edit to a Qwen model keeps the FP8 cache, and says that it drops the other two.

use std::collections::BTreeSet;

use helixflow_model::{
    Autoscaling, Bytes, DeploymentSpec, GpuRequest, InvalidSetting, LaunchOptions, LoraLimits, ModelId,
    ParallelismRequest, Quantization, Region, ReplicaTemplate,
};

/// The flags of vLLM and SGLang whose values suit only one family of models. Each entry also stands for the flags that begin with it.
pub const FAMILY_FLAGS: [&str; 20] = [
    "--attention-backend",
    "--attention-config",
    "--block-size",
    "--chat-template",
    "--context-length",
    "--enable-auto-tool-choice",
    "--enable-eplb",
    "--enable-expert-parallel",
    "--ep-size",
    "--hf-overrides",
    "--json-model-override-args",
    "--mamba-",
    "--max-model-len",
    "--moe-",
    "--page-size",
    "--quantization",
    "--reasoning-parser",
    "--speculative-",
    "--tokenizer-mode",
    "--tool-call-parser",
];

/// The settings that an admin names. An absent or empty one changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeploymentEdit {
    /// The weights.
    pub model: Option<String>,
    /// The name of an attached engine.
    pub engine: Option<String>,
    /// The engine's image.
    pub image: Option<ImageChoice>,
    /// The GPUs of each replica, in place of any parallel sizes.
    pub gpus: Option<GpuRequest>,
    /// The maximum context length.
    pub context: Option<u32>,
    /// The format of the weights, which also chooses the built-in engine.
    pub quantize: Option<Quantization>,
    /// The engine arguments, in place of the present ones.
    pub engine_args: Vec<String>,
    /// The host tier.
    pub host_tier: Option<HostTierChoice>,
    /// The commit whose code the engine may run.
    pub trust_remote_code: Option<String>,
    /// A fixed number of replicas; with a [`Self::traffic`] below 100, that of the canary.
    pub replicas: Option<u32>,
    /// The minimum of autoscaling.
    pub min_replicas: Option<u32>,
    /// The maximum of autoscaling.
    pub max_replicas: Option<u32>,
    /// The base of an adapter.
    pub base: Option<ModelId>,
    /// The highest rank of the adapters that replicas load.
    pub max_lora_rank: Option<u32>,
    /// The regions whose nodes may run the model.
    pub regions: BTreeSet<Region>,
    /// The staleness limit.
    pub max_staleness_s: Option<u32>,
    /// The percentage of the requests at which rollouts pause; 100 for no pause.
    pub traffic: Option<u32>,
    /// The replicas that may stop before their replacements are ready.
    pub max_unavailable: Option<u32>,
    /// Whether a regression rolls a version back from now on.
    pub rollback_on_regression: bool,
}

/// The image that an edit chooses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageChoice {
    /// The one in each node's configuration.
    OfNodes,
    /// An image by its name.
    Named(String),
}

/// The host tier that an edit chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostTierChoice {
    /// No tier. Blocks reach the disk tier through the host tier, so that goes too.
    Off,
    /// A tier of this size, or of the automatic one.
    On(Option<Bytes>),
}

/// The owners that an edit replaces, as far as only the model's files and the nodes can tell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplacedOwners {
    /// Whether the edit names other files than those of the deployment's repository or path.
    pub repository: bool,
    /// The `model_type` before the edit, if the new model has another one.
    pub family: Option<String>,
    /// Whether the edit names an engine that is another program.
    pub engine_kind: bool,
    /// Whether the new model is a GGUF file, which has its own quantization.
    pub is_gguf: bool,
}

/// A deployment after an edit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EditedDeployment {
    /// The settings after the edit.
    pub spec: DeploymentSpec,
    /// The settings that went with their owners, each with the reason.
    pub dropped: Vec<String>,
}

impl DeploymentEdit {
    /// Applies the edit to a deployment's settings.
    pub fn apply(
        &self,
        before: &DeploymentSpec,
        replaced: &ReplacedOwners,
    ) -> Result<EditedDeployment, InvalidSetting> {
        let mut spec = before.clone();

        let dropped = self.drop_orphans(&mut spec.template, replaced);
        self.set_template(&mut spec.template);
        self.set_size(&mut spec)?;

        spec.base = self.base.clone().or(spec.base);
        spec.max_staleness_s = self.max_staleness_s.or(spec.max_staleness_s);

        spec.rollout.max_unavailable = self.max_unavailable.or(spec.rollout.max_unavailable);
        spec.rollout.rollback_on_regression |= self.rollback_on_regression;
        if let Some(percent) = self.traffic {
            spec.rollout.canary_percent = Some(percent).filter(|percent| *percent != 100);
        }

        Ok(EditedDeployment { spec, dropped })
    }

    /// Removes the settings whose owners the edit replaces. Returns those that the edit does not name anew.
    fn drop_orphans(&self, template: &mut ReplicaTemplate, replaced: &ReplacedOwners) -> Vec<String> {
        let mut dropped = Vec::new();
        let mut note = |key: &str, value: Option<String>, is_named: bool, owner: &str| {
            if let Some(value) = value.filter(|value| !value.is_empty() && !is_named) {
                dropped.push(format!("{key}: {value}, which belongs to {owner}"));
            }
        };

        let launch = &mut template.launch;
        let has_new_arguments = !self.engine_args.is_empty();

        if replaced.repository {
            let is_named = self.trust_remote_code.is_some();
            note("trust_remote_code", launch.trust_remote_code.take(), is_named, "the earlier repository");
        }

        let is_new_engine =
            self.quantize.is_some() || (self.engine.is_some() && self.engine != template.engine);
        if let Some(engine) = template.engine.as_ref().filter(|_| is_new_engine) {
            let owner = format!("the engine {engine}");
            note("image", launch.image.take(), self.image.is_some(), &owner);

            if replaced.engine_kind || self.quantize.is_some() {
                let arguments = take_arguments(launch, |_| true);
                note("engine_args", Some(arguments.own), has_new_arguments, &owner);
                note("prefill.engine_args", Some(arguments.of_prefill), false, &owner);
            }
        }

        if let Some(family) = &replaced.family {
            let owner = format!("the family {family}");
            note("tool_call_parser", launch.tool_call_parser.take(), false, &owner);
            note("reasoning_parser", launch.reasoning_parser.take(), false, &owner);
            note(
                "context",
                template.context.take().map(|context| context.to_string()),
                self.context.is_some(),
                &owner,
            );

            let arguments = take_arguments(launch, is_family_flag);
            note("engine_args", Some(arguments.own), has_new_arguments, &owner);
            note("prefill.engine_args", Some(arguments.of_prefill), false, &owner);
        }

        if self.engine.is_some() || replaced.is_gguf {
            let format = template.quantize.take().map(|format| format.as_str().to_owned());
            note("quantize", format, self.quantize.is_some(), "safetensors on the built-in engine");
        }

        dropped
    }

    fn set_template(&self, template: &mut ReplicaTemplate) {
        if let Some(model) = &self.model {
            template.model.clone_from(model);
        }
        if !self.regions.is_empty() {
            template.regions.clone_from(&self.regions);
        }

        template.context = self.context.or(template.context);
        template.gpus = self.gpus.or(template.gpus);
        if self.gpus.is_some() || self.quantize.is_some() {
            template.parallelism = ParallelismRequest::default();
        }

        if self.engine.is_some() || self.quantize.is_some() {
            template.engine.clone_from(&self.engine);
        }
        template.quantize = self.quantize.or(template.quantize);

        self.set_launch(&mut template.launch);
    }

    fn set_launch(&self, launch: &mut LaunchOptions) {
        if !self.engine_args.is_empty() {
            launch.engine_args.clone_from(&self.engine_args);
        }
        if self.trust_remote_code.is_some() {
            launch.trust_remote_code.clone_from(&self.trust_remote_code);
        }

        match &self.image {
            Some(ImageChoice::Named(image)) => launch.image = Some(image.clone()),
            Some(ImageChoice::OfNodes) => launch.image = None,
            None => {}
        }

        match self.host_tier {
            Some(HostTierChoice::On(size)) => launch.kv_cache.get_or_insert_default().host = size,
            Some(HostTierChoice::Off) => launch.kv_cache = None,
            None => {}
        }

        if let Some(max_rank) = self.max_lora_rank {
            launch.lora.get_or_insert(LoraLimits::new(None, None, None)).max_rank = max_rank;
        }
    }

    fn set_size(&self, spec: &mut DeploymentSpec) -> Result<(), InvalidSetting> {
        match self.replicas {
            Some(replicas) if self.traffic.is_some_and(|percent| percent < 100) => {
                spec.rollout.canary_replicas = Some(replicas);
            }
            Some(replicas) => {
                spec.replicas = replicas;
                spec.autoscaling = None;
            }
            None => {}
        }

        if self.min_replicas.is_none() && self.max_replicas.is_none() {
            return Ok(());
        }

        let limits = spec.autoscaling.get_or_insert(Autoscaling { min: 1, ..Autoscaling::default() });
        limits.min = self.min_replicas.unwrap_or(limits.min);
        limits.max = self.max_replicas.unwrap_or(limits.max);

        let Autoscaling { min, max, .. } = *limits;
        if max == 0 {
            return Err(InvalidSetting::new(
                "autoscaling.max",
                "autoscaling needs a maximum: add --max-replicas",
            ));
        }
        if min > max {
            let problem = format!(
                "the minimum of {min} replicas exceeds the maximum of {max}: set --min-replicas and --max-replicas"
            );
            return Err(InvalidSetting::new("autoscaling.min", problem));
        }

        Ok(())
    }

    /// Returns whether the edit names a setting that only an attached engine has.
    pub fn needs_attached_engine(&self) -> bool {
        !self.engine_args.is_empty()
            || matches!(self.image, Some(ImageChoice::Named(_)))
            || matches!(self.host_tier, Some(HostTierChoice::On(_)))
    }
}

/// vLLM reads `_` in a flag as `-`.
fn is_family_flag(flag: &str) -> bool {
    let flag = flag.replace('_', "-");
    FAMILY_FLAGS.iter().any(|family_flag| flag.starts_with(family_flag))
}

/// Removed engine arguments, each list in one line.
struct TakenArguments {
    own: String,
    of_prefill: String,
}

fn take_arguments(launch: &mut LaunchOptions, is_taken: fn(&str) -> bool) -> TakenArguments {
    let of_prefill = launch.prefill.as_mut().map(|pool| take_flags(&mut pool.engine_args, is_taken));

    TakenArguments {
        own: take_flags(&mut launch.engine_args, is_taken),
        of_prefill: of_prefill.unwrap_or_default(),
    }
}

/// Removes some flags with their values, which may be items of their own.
fn take_flags(arguments: &mut Vec<String>, is_taken: fn(&str) -> bool) -> String {
    let mut takes_values = false;

    let taken = arguments.extract_if(.., |argument| {
        let is_flag = argument.starts_with('-') && argument.parse::<f64>().is_err();
        if is_flag {
            takes_values = is_taken(argument);
        }
        takes_values
    });

    taken.collect::<Vec<_>>().join(" ")
}
