//! Engine selection: decides which of a node's engines runs a model. Pure.

use helixflow_model::{
    Capabilities, EngineGpus, EngineProfile, GpuScaling, InvalidSetting, ModelSpec, ReplicaShape,
    WeightFormat,
};

use crate::attached::config::EngineConfig;
use crate::attached::config::allowed_arguments::{self, ArgumentRefusal};
use crate::attached::config::allowed_images::ImageRefusal;
use crate::weights::weight_format;

/// The variables by which a configuration pins an engine to devices.
const DEVICE_VARIABLES: [&str; 3] = ["CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"];

/// The engine with which a node would run a model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EngineChoice {
    /// `None` for the built-in engine.
    pub(crate) name: Option<String>,
    /// Why the engine cannot run the model, with the next step.
    pub(crate) refusal: Option<String>,
    /// Whether the refusal concerns an engine argument.
    pub(crate) refuses_arguments: bool,
    /// The GPUs of one replica, if the node starts the engine itself.
    pub(crate) gpus: Option<usize>,
}

/// Why the engine that a model requires cannot run it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EngineRefusal {
    #[error("this node has no engine {0}: add it to [[engines]] in its configuration")]
    Unknown(String),
    #[error("the engine {0} cannot read safetensors: add the model's GGUF file, or choose another engine")]
    Safetensors(String),
    #[error(
        "only the built-in engine quantizes while it loads: add the model without --quantize to run it on {0}"
    )]
    Quantization(String),
    #[error("the engine {0} {1}")]
    Argument(String, ArgumentRefusal),
    #[error("the engine {0} has no `{1}`: add them to its configuration, or leave that size at 1")]
    LacksArguments(String, &'static str),
    #[error("on the engine {0}, {1}")]
    Feature(String, String),
    #[error(
        "the engine {0} may not run the code of a repository: set `allow_remote_code = true` for it in the nodes' configuration"
    )]
    RemoteCode(String),
    #[error(
        "its code is trusted at {trusted}, but the model is at {actual}: read the changes and trust that revision, or name the trusted one \
         after `@`"
    )]
    OtherRevision { trusted: String, actual: String },
    #[error(transparent)]
    Image(#[from] ImageRefusal),
}

/// Returns the engine that a model requires, or else the first that serves it; `None` for the built-in one.
pub(crate) fn select<'a>(
    engines: &'a [EngineConfig],
    spec: &ModelSpec,
) -> Result<Option<&'a EngineConfig>, EngineRefusal> {
    let Some(name) = spec.requires.engine() else {
        let engine = engines.iter().find(|engine| engine.serves(spec));
        return engine.map(|engine| check(engine, spec).map(|()| engine)).transpose();
    };

    let engine = engines.iter().find(|engine| engine.name == name);
    let engine = engine.ok_or_else(|| EngineRefusal::Unknown(name.to_owned()))?;
    check(engine, spec).map(|()| Some(engine))
}

impl EngineConfig {
    /// Returns whether this engine runs a model that requires none.
    pub fn serves(&self, spec: &ModelSpec) -> bool {
        self.profile().serves(spec, weight_format(spec))
    }

    /// Returns what placement needs to know about the engine.
    pub(crate) fn profile(&self) -> EngineProfile {
        let format = self.kind().format;
        let is_elastic = self.kind().reserve.is_none();
        let scaling = match (is_elastic, self.has_placeholder("{gpus}") || self.has_placeholder("{boards}")) {
            (true, _) => GpuScaling::Any,
            (false, true) => GpuScaling::PowerOfTwo,
            (false, false) => GpuScaling::Fixed,
        };

        let can_share =
            is_elastic || !self.share_arguments.is_empty() || self.has_placeholder("{memory_fraction}");
        let is_pinned = DEVICE_VARIABLES.iter().any(|name| self.environment.contains_key(*name));
        EngineProfile {
            name: self.name.clone(),
            models: self.models.clone(),
            format,
            // An engine that gets no files has weights of its own, whose format does not matter.
            accepts_safetensors: format == WeightFormat::Safetensors || !self.has_placeholder("{model}"),
            gpus: (self.address.is_none() && !is_pinned).then_some(EngineGpus {
                count: self.gpus as u32,
                scaling,
                can_share,
                runs_ranks: scaling == GpuScaling::PowerOfTwo && !self.group_arguments.is_empty(),
            }),
        }
    }
}

/// Describes the result of [`select`].
pub(crate) fn choose(engines: &[EngineConfig], spec: &ModelSpec) -> EngineChoice {
    match select(engines, spec) {
        Ok(engine) => EngineChoice {
            name: engine.map(|engine| engine.name.clone()),
            refusal: None,
            refuses_arguments: false,
            gpus: engine.filter(|engine| engine.address.is_none()).map(|engine| engine.gpus),
        },
        Err(refusal) => EngineChoice {
            name: spec.requires.engine().map(str::to_owned),
            refusal: Some(refusal.to_string()),
            refuses_arguments: matches!(refusal, EngineRefusal::Argument(..)),
            gpus: None,
        },
    }
}

/// Checks that an engine can run a model.
fn check(engine: &EngineConfig, spec: &ModelSpec) -> Result<(), EngineRefusal> {
    if spec.quantization.is_some() {
        Err(EngineRefusal::Quantization(engine.name.clone()))
    } else if weight_format(spec) == WeightFormat::Safetensors && !engine.profile().accepts_safetensors {
        Err(EngineRefusal::Safetensors(engine.name.clone()))
    } else {
        let refusal = |InvalidSetting { problem, .. }| EngineRefusal::Feature(engine.name.clone(), problem);

        // Each capability needs arguments, which an engine that runs already has not got.
        let capabilities =
            engine.address.as_ref().map_or(engine.kind().capabilities, |_| Capabilities::default());
        capabilities.check(spec).map_err(refusal)?;
        check_sizes(engine, spec.shape())?;
        check_arguments(engine, spec)
    }
}

fn check_sizes(engine: &EngineConfig, sizes: ReplicaShape) -> Result<(), EngineRefusal> {
    let needed = [
        (sizes.nodes, "group_arguments", &engine.group_arguments),
        (sizes.pipeline, "pipeline_arguments", &engine.pipeline_arguments),
        (sizes.data, "data_parallel_arguments", &engine.data_parallel_arguments),
    ];
    match needed.into_iter().find(|(size, _, arguments)| *size > 1 && arguments.is_empty()) {
        Some((_, key, _)) => Err(EngineRefusal::LacksArguments(engine.name.clone(), key)),
        None => Ok(()),
    }
}

fn check_arguments(engine: &EngineConfig, spec: &ModelSpec) -> Result<(), EngineRefusal> {
    match spec.launch.trust_remote_code.as_deref() {
        Some(_) if !engine.allow_remote_code => return Err(EngineRefusal::RemoteCode(engine.name.clone())),
        Some(trusted) if trusted != spec.code_revision() => {
            return Err(EngineRefusal::OtherRevision {
                trusted: trusted.to_owned(),
                actual: spec.code_revision().to_owned(),
            });
        }
        _ => {}
    }

    allowed_arguments::check(engine, &spec.launch, spec.gpus)
        .map_err(|refusal| EngineRefusal::Argument(engine.name.clone(), refusal))
}

#[cfg(test)]
mod tests {

    use helixflow_model::{
        Bytes, FolderFile, ModelProfile, ModelSource, ModelTask, Quantization, engine_feature,
    };

    use super::*;

    fn engine(name: &str, dialect: &str, rest: &str) -> EngineConfig {
        toml::from_str(&format!("name = {name:?}\ndialect = {dialect:?}\n{rest}")).expect("an engine")
    }

    fn both(rest: &str) -> [EngineConfig; 2] {
        let rest = format!("command = [\"serve\", \"{{model}}\", \"{{port}}\"]\ngpus = 2\n{rest}");
        [engine("llama", "llama-server", &rest), engine("vllm", "completions", &rest)]
    }

    fn spec(architecture: &str, format: WeightFormat) -> ModelSpec {
        let (file, paths): (&str, &[&str]) = match format {
            WeightFormat::Gguf => ("model.gguf", &[]),
            WeightFormat::Safetensors => ("", &["config.json", "model.safetensors"]),
        };

        let listed =
            |path: &&str| FolderFile { path: (*path).to_owned(), size: Bytes(1), sha256: String::new() };
        ModelSpec {
            architecture: architecture.parse().expect("a name"),
            layers: 1,
            context: 64,
            sha256: String::new(),
            sources: vec![ModelSource::Hf {
                repo: "owner/name".to_owned(),
                revision: "0".repeat(40),
                file: file.to_owned(),
            }],
            files: paths.iter().map(listed).collect(),
            ..ModelSpec::fixture("owner/name:Q4_K_M".parse().expect("an id"), Bytes(2))
        }
    }

    fn requiring(name: &str, mut spec: ModelSpec) -> ModelSpec {
        spec.requires.features.insert(engine_feature(name).expect("a name"));
        spec
    }

    fn quantized() -> ModelSpec {
        ModelSpec { quantization: Some(Quantization::Q4K), ..spec("llama", WeightFormat::Safetensors) }
    }

    fn reranker() -> ModelSpec {
        let profile = Some(ModelProfile { task: ModelTask::Rerank, ..ModelProfile::default() });
        ModelSpec { profile, ..spec("qwen3", WeightFormat::Safetensors) }
    }

    #[test]
    fn only_allowed_flags_and_their_values_reach_an_engine() {
        let engines = [engine("a", "completions", "allowed_flags = [\"--dtype\", \"--seed\"]")];
        let refused = |arguments: &[&str]| {
            let mut spec = requiring("a", spec("llama", WeightFormat::Gguf));
            spec.launch.engine_args = arguments.iter().map(ToString::to_string).collect();
            match select(&engines, &spec) {
                Err(EngineRefusal::Argument(_, ArgumentRefusal::Unlisted { argument, .. })) => Some(argument),
                other => other.map(|_| None).unwrap(),
            }
        };
        assert_eq!(refused(&["--dtype=half", "--seed", "-1"]), None);
        assert_eq!(refused(&["--seed", "1", "2", "4", "--dtype", "a=b"]), None);

        for (arguments, culprit) in [
            (&["--seed", "1", "--trust-remote-code"][..], "--trust-remote-code"),
            (&["--dtyp=half"], "--dtyp"),
            (&["--dtype", "--config=/file"], "--config"),
            (&["--seed", "--", "x"], "--"),
            (&["other/model", "--seed=1"], "other/model"),
            (&["--dtype=half", "other/model"], "other/model"),
            (&["--dtype", "half", "other/model"], "other/model"),
            (&["--seed=1", "2"], "2"),
            (&["--seed", "@/file"], "@/file"),
        ] {
            assert_eq!(refused(arguments).as_deref(), Some(culprit));
        }
    }

    #[test]
    fn an_engine_without_a_list_claims_any_architecture_in_its_format() {
        for (format, name) in [(WeightFormat::Gguf, "llama"), (WeightFormat::Safetensors, "vllm")] {
            let expected = EngineChoice { name: Some(name.to_owned()), gpus: Some(2), ..Default::default() };
            assert_eq!(choose(&both(""), &spec("published-today", format)), expected);
        }

        assert_eq!(choose(&both(""), &reranker()).name.as_deref(), Some("vllm"));

        for spec in [quantized(), spec("bert", WeightFormat::Gguf)] {
            assert_eq!(choose(&both(""), &spec), EngineChoice::default());
        }
    }

    #[test]
    fn a_listed_model_goes_only_to_an_engine_that_can_read_it() {
        let listed = "models = [\"owner/name:Q4_K_M\"]";
        let engines = both(listed);
        let safetensors = spec("llama", WeightFormat::Safetensors);
        assert_eq!(choose(&engines, &spec("bert", WeightFormat::Gguf)).name.as_deref(), Some("llama"));
        assert_eq!(choose(&engines, &safetensors).name.as_deref(), Some("vllm"));
        assert_eq!(choose(&engines[..1], &safetensors).name, None);

        let running = [engine("running", "llama-server", &format!("address = \"127.0.0.1:80\"\n{listed}"))];
        let expected = EngineChoice { name: Some("running".to_owned()), ..Default::default() };
        assert_eq!(choose(&running, &safetensors), expected);
    }

    #[test]
    fn a_required_engine_runs_the_model_or_says_why_not() {
        let bert = || spec("bert", WeightFormat::Safetensors);
        assert_eq!(choose(&both(""), &requiring("vllm", bert())).gpus, Some(2));

        for (name, spec, reason) in [
            ("sglang", bert(), "has no engine sglang"),
            ("llama", bert(), "cannot read safetensors"),
            ("vllm", quantized(), "without --quantize"),
        ] {
            let choice = choose(&both(""), &requiring(name, spec));
            assert_eq!(choice.name.as_deref(), Some(name));
            assert!(choice.refusal.as_ref().is_some_and(|refusal| refusal.contains(reason)), "{choice:?}");
        }
    }
}
