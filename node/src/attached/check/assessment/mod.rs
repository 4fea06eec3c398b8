//! The engine check: predicts how an engine would fare with a model, before anything is downloaded. Pure.

mod command_line;
mod loading;
mod parsing;
mod pooling;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use helixflow_model::{
    Bytes, GpuSizing, ModelLayout, ModelSpec, ModelTraits, Recipe, RecipeSettings, Tuning, VersionRecipe,
};

use crate::attached::config::EngineConfig;
use crate::attached::dialect::flags::{TRUST_REMOTE_CODE, flag_of};
use crate::attached::plan::sizing::{Corrections, sizing};
use crate::attached::probe::{Answer, EngineFacts, UNKNOWN_PYTHON};
use crate::attached::recipes::{self, Adapted, EngineSite};

/// A model that is about to be added.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) spec: &'a ModelSpec,
    pub(crate) layout: Option<&'a ModelLayout>,
    pub(crate) traits: Option<&'a ModelTraits>,
    /// The recipes that admins have added.
    pub(crate) recipes: &'a BTreeMap<String, Recipe>,
}

/// The machine on which it would run.
#[derive(Clone, Copy)]
pub(crate) struct Machine<'a> {
    /// The product name of its GPUs.
    pub(crate) gpu: &'a str,
    pub(crate) memory: Bytes,
}

/// The prediction for one engine.
#[derive(Debug, Default)]
pub(crate) struct Assessment {
    /// The reason why the node will not run the model.
    pub(crate) refusal: Option<String>,
    /// The reasons why the engine is expected to fail at its start or to compute wrong results, each with the next step.
    pub(crate) objections: Vec<String>,
    pub(crate) notes: Vec<String>,
    pub(crate) recipe: Option<VersionRecipe>,
    pub(crate) tuning: Tuning,
    pub(crate) command: Vec<String>,
    pub(crate) sizing: Option<GpuSizing>,
    /// Whether the prediction rests on the answer of the model's own image.
    pub(crate) has_image: bool,
}

/// Judges a model on an engine. `answer` is `None` for a kind of engine that cannot be asked.
pub(crate) fn assess(
    config: &EngineConfig,
    answer: Option<&Answer>,
    machine: Machine<'_>,
    model: Candidate<'_>,
) -> Assessment {
    let site = EngineSite { config, facts: answer.and_then(|answer| answer.as_ref().ok()), gpu: machine.gpu };
    let recipe = recipes::find(model.recipes, config, model.spec);
    let sections = site.sections(recipe.map_or(&[], |(_, recipe)| &recipe.settings), model.spec);
    let recipe =
        recipe.map(|(name, recipe)| VersionRecipe::new(name, recipe, host_memory(&sections, model.traits)));
    let adapted = site.adapt(&ModelSpec { recipe: recipe.clone().map(Box::new), ..model.spec.clone() });
    let input = parsing::input(&adapted, model.traits);
    let command = command_line::example(&adapted, &input);

    let mut found = Assessment { tuning: tuning(site, &sections, &adapted.spec), ..Assessment::default() };
    found.notes.extend(
        answer
            .and_then(|answer| answer_warning(config, answer))
            .map(|text| format!("warning: the engine {} {text}", config.name)),
    );

    if let Some(traits) = model.traits.filter(|_| config.package().is_some()) {
        loading::check(site, &adapted.spec, traits, &mut found);
    }

    found.objections.extend(model.traits.and_then(|traits| pooling::objection(site, &adapted.spec, traits)));
    found.objections.extend(argument_objection(site, &command));

    if let Some(recipe) = &recipe {
        check_recipe(recipe, &adapted, machine.memory, &mut found);
    }

    if model.traits.is_some() && config.address.is_none() {
        found.notes.extend(parsing::notes(site, &adapted, &input, &command));
    }

    let corrections = Corrections::new(model.traits, &sections);
    let sizing = model.layout.and_then(|layout| sizing(&adapted.config, &adapted.spec, layout, corrections));

    Assessment { recipe, sizing, command: command_line::without_secrets(command), ..found }
}

/// Returns why an engine is expected to fail on a version that the cluster has already. `classes` are the model's `architectures`.
pub(crate) fn objections_to_version(
    config: &EngineConfig,
    facts: Option<&EngineFacts>,
    machine: Machine<'_>,
    spec: &ModelSpec,
    classes: &[String],
) -> Vec<String> {
    let site = EngineSite { config, facts, gpu: machine.gpu };
    let adapted = site.adapt(spec);
    let mut found = Assessment::default();

    // A version does not say what its repository's code defines.
    if !classes.is_empty() && !config.flags(&adapted.spec).has(TRUST_REMOTE_CODE) {
        let traits = ModelTraits { classes: classes.to_vec(), ..ModelTraits::default() };
        loading::check(site, &adapted.spec, &traits, &mut found);
    }

    let command = command_line::example(&adapted, &parsing::input(&adapted, None));
    found.objections.extend(argument_objection(site, &command));

    if let Some(recipe) = &spec.recipe {
        check_recipe(recipe, &adapted, machine.memory, &mut found);
    }

    found.objections
}

fn argument_objection(site: EngineSite<'_>, command: &[String]) -> Option<String> {
    let problem = site.facts?.unknown_argument(site.config, command)?;
    let next = "correct the deployment, the recipe or the nodes' configuration, or use another version of the engine";

    Some(format!("{} {problem}: {next}", title(site)))
}

/// Returns the objection to a deployment's image whose engine has not answered. The image may well be another program.
pub(crate) fn image_objection(config: &EngineConfig, answer: Option<&Answer>) -> Option<String> {
    let problem = answer?.as_ref().err().filter(|problem| *problem != UNKNOWN_PYTHON)?;
    Some(format!("the engine {} does not answer in this image: {problem}", config.name))
}

/// Warns of an engine that has not answered, or whose version is not supported.
pub(crate) fn answer_warning(config: &EngineConfig, answer: &Answer) -> Option<String> {
    match answer {
        Ok(facts) => facts.version_warning(config),
        Err(problem) => Some(format!(
            "has not reported its version and flags, so it may fail after a download: {problem}"
        )),
    }
}

/// Names an engine with its version.
fn title(site: EngineSite<'_>) -> String {
    let version = site.facts.map(|facts| format!(" {}", facts.version)).unwrap_or_default();
    format!("the engine {}{version}", site.config.name)
}

fn host_memory(sections: &[&RecipeSettings], traits: Option<&ModelTraits>) -> Bytes {
    let is_on_host = |name: &str| {
        sections.iter().flat_map(|section| &section.host_tensors).any(|part| name.contains(part))
    };
    let tensors = traits.into_iter().flat_map(|traits| &traits.tensor_bytes);
    Bytes(tensors.filter(|(name, _)| is_on_host(name)).map(|(_, bytes)| *bytes).fold(0, u64::saturating_add))
}

fn check_recipe(recipe: &VersionRecipe, adapted: &Adapted, memory: Bytes, found: &mut Assessment) {
    let VersionRecipe { name, host_memory, .. } = recipe;
    let engine = &adapted.config.name;
    if !adapted.added.is_empty() {
        found.notes.push(format!("the recipe {name} adds {}", adapted.added.join(" ")));
    }

    let forbidden =
        |problem| format!("the recipe {name} cannot be applied, since the engine {engine} {problem}");
    found.objections.extend(adapted.forbidden.iter().map(forbidden));

    if *host_memory > memory {
        found.objections.push(format!(
            "it keeps {host_memory} of tables in host memory, and the machine has {memory}: use a machine with more memory"
        ));
    } else if host_memory.0 > 0 {
        found.notes.push(format!("each replica keeps {host_memory} of tables in host memory"));
    }
}

/// Returns the tuning that the node allows, that the engine knows, and whose flags have no value yet.
fn tuning(site: EngineSite<'_>, sections: &[&RecipeSettings], spec: &ModelSpec) -> Tuning {
    let flags = site.config.flags(spec);
    let mut arguments: BTreeMap<_, _> = sections.iter().flat_map(|section| section.tuning.clone()).collect();
    arguments.retain(|_, argument| {
        let is_known = site.facts.is_none_or(|facts| {
            facts.unknown_argument(site.config, std::slice::from_ref(argument)).is_none()
        });
        is_known && !flags.has(flag_of(argument)) && site.check_argument(spec, argument).is_ok()
    });

    Tuning { arguments, variant: EngineSite::variant(sections, spec).unwrap_or_default() }
}
