//! Applies the recipe of a version to one node's engine and GPUs, within what the node allows. Pure.

use std::collections::BTreeMap;

use helixflow_model::{EngineVersion, LaunchOptions, ModelSource, ModelSpec, RecipeSettings, is_gpu};

use crate::attached::config::allowed_arguments;
use crate::attached::config::{EngineConfig, RendererChoice};
use crate::attached::dialect::PARSER_FLAGS;
use crate::attached::dialect::flags::{EngineFlags, MAX_MODEL_LEN, TRUST_REMOTE_CODE, flag_of};
use crate::attached::probe::EngineFacts;

/// An engine on a node.
#[derive(Clone, Copy)]
pub(crate) struct EngineSite<'a> {
    pub(crate) config: &'a EngineConfig,
    /// `None` if the engine has not answered.
    pub(crate) facts: Option<&'a EngineFacts>,
    /// The product name of its GPUs.
    pub(crate) gpu: &'a str,
}

/// An engine and a model with the settings of the recipe, as if the node's configuration and the deployment had them.
pub(crate) struct Adapted {
    pub(crate) config: EngineConfig,
    pub(crate) spec: ModelSpec,
    /// The arguments and variables that the recipe has added.
    pub(crate) added: Vec<String>,
    /// The reason for each required setting that is left out.
    pub(crate) forbidden: Vec<String>,
    /// The recipe's parsers that the engine lacks. It starts without them.
    pub(crate) missing_parsers: Vec<String>,
}

impl EngineSite<'_> {
    /// Returns the sections whose conditions hold.
    pub(crate) fn sections<'a>(
        &self,
        all: &'a [RecipeSettings],
        spec: &ModelSpec,
    ) -> Vec<&'a RecipeSettings> {
        let version = self.facts.and_then(EngineFacts::release);
        let applies = |section: &&RecipeSettings| {
            let RecipeSettings { gpus, repositories, since, before, .. } = section;
            (gpus.is_empty() || gpus.iter().any(|wanted| is_gpu(self.gpu, wanted)))
                && (repositories.is_empty() || repositories.iter().any(|repo| is_from(spec, repo)))
                && EngineVersion::is_within(version, since, before)
        };
        all.iter().filter(applies).collect()
    }

    /// Returns the smaller variant that these sections name for a model.
    pub(crate) fn variant(sections: &[&RecipeSettings], spec: &ModelSpec) -> Option<String> {
        let variants = sections.iter().flat_map(|section| &section.variants);
        variants.filter(|(repo, _)| is_from(spec, repo)).map(|(_, variant)| variant.clone()).next_back()
    }

    /// Checks an argument of a recipe as if the deployment had it.
    pub(crate) fn check_argument(&self, spec: &ModelSpec, argument: &str) -> Result<(), String> {
        let launch = LaunchOptions { engine_args: vec![argument.to_owned()], ..LaunchOptions::default() };
        allowed_arguments::check(self.config, &launch, spec.gpus).map_err(|refusal| refusal.to_string())
    }

    pub(crate) fn adapt(&self, spec: &ModelSpec) -> Adapted {
        let config =
            EngineConfig { version: self.facts.and_then(EngineFacts::release), ..self.config.clone() };
        let mut adapted = Adapted {
            config,
            spec: spec.clone(),
            added: Default::default(),
            forbidden: Default::default(),
            missing_parsers: Default::default(),
        };

        let none = BTreeMap::new();
        let shipped = super::find(&none, self.config, spec).map_or(&[][..], |(_, recipe)| &recipe.settings);
        let shipped = self.sections(shipped, spec);
        match spec.recipe.as_ref().filter(|_| self.config.package().is_some()) {
            Some(recipe) => {
                let sections = self.sections(&recipe.settings, spec);
                self.add_parsers(&mut adapted, &sections, &shipped);
                self.add_arguments(&mut adapted, &sections);
                self.add_variables(&mut adapted, &sections);

                if sections.iter().any(|section| section.engine_renders)
                    && spec.launch.tool_call_parser.is_none()
                {
                    adapted.config.chat_renderer = RendererChoice::Engine;
                }
            }
            // Versions of earlier releases have no recipe, and got these parsers from the shipped configuration.
            None => self.add_parsers(&mut adapted, &shipped, &shipped),
        }

        if spec.launch.trust_remote_code.is_some() {
            adapted.spec.launch.engine_args.push(TRUST_REMOTE_CODE.to_owned());
        }

        if spec.sizing.as_ref().is_some_and(|sizing| sizing.fits_context) {
            let mut length =
                adapted.config.command.iter_mut().skip_while(|word| *word != MAX_MODEL_LEN).skip(1);
            length
                .next()
                .into_iter()
                .filter(|value| *value == "{context}")
                .for_each(|value| "auto".clone_into(value));
        }

        adapted
    }

    /// The node's own tables win. A parser of a shipped recipe is always allowed, since no admin has chosen it.
    fn add_parsers(&self, adapted: &mut Adapted, sections: &[&RecipeSettings], shipped: &[&RecipeSettings]) {
        let parsers = |sections: &[&RecipeSettings]| {
            let last = |read: fn(&RecipeSettings) -> &String| {
                sections.iter().map(|section| read(section)).rfind(|name| !name.is_empty()).cloned()
            };
            [last(|section| &section.tool_call_parser), last(|section| &section.reasoning_parser)]
        };

        let tables = [&mut adapted.config.tool_call_parsers, &mut adapted.config.reasoning_parsers];
        let names = parsers(sections).into_iter().zip(parsers(shipped));
        for ((flag, table), (name, shipped)) in PARSER_FLAGS.into_iter().zip(tables).zip(names) {
            let Some(name) = name else { continue };
            let argument = format!("{flag}={name}");
            let forbidden = self
                .check_argument(&adapted.spec, &argument)
                .err()
                .filter(|_| shipped.as_ref() != Some(&name));

            let unknown = || self.facts?.unknown_argument(self.config, std::slice::from_ref(&argument));
            match forbidden.or_else(unknown) {
                Some(problem) => adapted.missing_parsers.push(problem),
                None => drop(table.entry(adapted.spec.architecture.to_string()).or_insert(name)),
            }
        }
    }

    /// The deployment's own value of a flag wins, and so does the node's where recipes may not set the flag.
    fn add_arguments(&self, adapted: &mut Adapted, sections: &[&RecipeSettings]) {
        let own = EngineFlags::new(&adapted.spec.launch.engine_args);
        let command = EngineFlags::new(&self.config.command);
        let mut accepted: Vec<String> = Vec::new();
        for argument in sections
            .iter()
            .flat_map(|section| &section.arguments)
            .filter(|argument| !own.has(flag_of(argument)))
        {
            match self.check_argument(&adapted.spec, argument) {
                Ok(()) => {
                    accepted.retain(|earlier| flag_of(earlier) != flag_of(argument));
                    accepted.push(argument.clone());
                }
                Err(_) if command.has(flag_of(argument)) => {}
                Err(problem) => adapted.forbidden.push(problem),
            }
        }

        adapted.added.extend_from_slice(&accepted);
        adapted.spec.launch.engine_args.splice(..0, accepted);
    }

    /// The node's own value of a variable wins.
    fn add_variables(&self, adapted: &mut Adapted, sections: &[&RecipeSettings]) {
        let variables: BTreeMap<_, _> = sections.iter().flat_map(|section| &section.environment).collect();
        for (name, value) in
            variables.into_iter().filter(|(name, _)| !self.config.environment.contains_key(*name))
        {
            match allowed_arguments::check_variable(self.config, name, value) {
                Ok(()) => {
                    adapted.config.environment.insert(name.clone(), value.clone());
                    adapted.added.push(format!("{name}={value}"));
                }
                Err(refusal) => adapted.forbidden.push(refusal.to_string()),
            }
        }
    }
}

fn is_from(spec: &ModelSpec, wanted: &str) -> bool {
    spec.sources
        .iter()
        .any(|source| matches!(source, ModelSource::Hf { repo, .. } if repo.eq_ignore_ascii_case(wanted)))
}
