//! The trial of an engine for `helixflow check`: starts it on a GPU as its user, and checks its configuration and a model against its answer.

use std::collections::BTreeMap;

use helixflow_env::Env;
use helixflow_model::{EngineVersion, GpuInfo, InspectedModel};

use super::assessment::{Assessment, Candidate, Machine, answer_warning, assess};
use crate::attached::config::EngineConfig;
use crate::attached::probe::{Answer, EngineFacts, Probe, UNKNOWN_PYTHON};
use crate::attached::process::container::ContainerRuntime;
use crate::device::machine_memory;
use crate::preflight::{EngineView, MachineReport};

/// The errors of a GPU that a replica is using, which say nothing about the installation.
const BUSY: [&str; 2] = ["out of memory", "busy or unavailable"];

/// Starts each engine that is installed. A model is a problem if no engine can load it.
pub(crate) async fn try_engines(
    engines: &[&EngineConfig],
    env: &Env,
    view: &EngineView<'_>,
    model: Option<&InspectedModel>,
    report: &mut MachineReport,
) {
    let mut objections = Vec::new();
    let mut has_engine = false;
    for engine in engines {
        let gpu = view.gpu.filter(|_| engine.needs_gpu());
        let answer = engine.ask(env, view, gpu).await;
        answer.iter().for_each(|answer| engine.report_answer(answer, gpu, report));

        let Some(model) = model.filter(|model| engine.serves(&model.spec)) else { continue };
        let spec = &model.spec;
        let recipes = BTreeMap::new();
        let candidate = Candidate {
            spec,
            layout: model.layout.as_ref(),
            traits: model.traits.as_ref(),
            recipes: &recipes,
        };

        let machine = Machine { gpu: view.gpu.map_or("", |gpu| &gpu.name), memory: machine_memory() };
        let Assessment { objections: own, notes, .. } = assess(engine, answer.as_ref(), machine, candidate);
        let named = |text: &str| format!("model {}: {text}", spec.id);
        has_engine |= own.is_empty();
        objections.extend(own.iter().map(|text| named(text)));

        for note in notes.iter().filter(|_| own.is_empty()) {
            match note.strip_prefix("warning: ") {
                Some(warning) => report.warnings.push(named(warning)),
                None => report.passed.push(named(note)),
            }
        }
    }

    if let Some(model) = model.filter(|_| !has_engine && objections.is_empty()) {
        objections
            .extend(model.for_built_in().err().map(|problem| format!("model {}: {problem}", model.spec.id)));
    }

    if has_engine { &mut report.warnings } else { &mut report.problems }.extend(objections);
}

impl EngineConfig {
    /// Returns `None` for a kind of engine that cannot be asked, and for an image that has not been pulled.
    async fn ask(&self, env: &Env, view: &EngineView<'_>, gpu: Option<&GpuInfo>) -> Option<Answer> {
        self.package()?;
        if let Some((runtime, image)) = ContainerRuntime::of(self).zip(self.image.as_ref()) {
            runtime.image_id(image)?;
        }

        let answer = async {
            let python = self.find_python(env.disk.as_ref(), view.path).ok_or(UNKNOWN_PYTHON)?;

            // The check changes nothing, so the engine's caches go into a folder that is removed.
            let folder =
                tempfile::tempdir().map_err(|error| format!("no temporary folder can be made: {error}"))?;
            let user = view.user.clone();
            let number = env.random.next_u64();
            Probe {
                config: self,
                python,
                path: view.path,
                user,
                data_dir: folder.path(),
                number,
                pulls: false,
                gpu,
            }
            .run()
            .await
        };
        Some(answer.await)
    }

    fn report_answer(&self, answer: &Answer, gpu: Option<&GpuInfo>, report: &mut MachineReport) {
        let named = |text: String| format!("engine {}: {text}", self.name);
        report.warnings.extend(answer_warning(self, answer).map(|text| named(format!("it {text}"))));
        let Ok(facts @ EngineFacts { version, gpu_error, .. }) = answer else { return };

        match gpu.map(|gpu| &gpu.name) {
            None => report.passed.push(named(format!("version {version}"))),
            Some(name) if gpu_error.is_empty() => report.passed.push(named(format!("version {version} computes on the {name}"))),
            Some(name) if BUSY.iter().any(|text| gpu_error.contains(text)) => {
                report.warnings.push(named(format!("version {version} was not tried on the {name}, which is in use: {gpu_error}")));
            }
            Some(name) => report.problems.push(named(format!(
                "version {version} cannot compute on the {name}: {gpu_error}; install the driver that this build needs, or another build"
            ))),
        }

        let by_version = self
            .version_arguments
            .iter()
            .filter(|ranged| EngineVersion::is_within(facts.release(), &ranged.since, &ranged.before));

        let always = [
            ("command", &self.command),
            ("generate_arguments", &self.generate_arguments),
            ("kv_events_arguments", &self.kv_events_arguments),
        ];

        let sometimes = [
            ("embedding_arguments", &self.embedding_arguments),
            ("rerank_arguments", &self.rerank_arguments),
            ("share_arguments", &self.share_arguments),
            ("sleep_arguments", &self.sleep_arguments),
            ("pipeline_arguments", &self.pipeline_arguments),
            ("data_parallel_arguments", &self.data_parallel_arguments),
            ("group_arguments", &self.group_arguments),
            ("follower_arguments", &self.follower_arguments),
        ];

        let unknown = |(key, arguments): (&str, &Vec<String>)| {
            let problem = facts.unknown_argument(self, arguments)?;
            Some(named(format!("version {version} {problem}: correct `{key}`, or use another version")))
        };
        let always =
            always.into_iter().chain(by_version.map(|ranged| ("version_arguments", &ranged.arguments)));
        report.problems.extend(always.filter_map(unknown));
        report.warnings.extend(sometimes.into_iter().filter_map(unknown));
    }
}
