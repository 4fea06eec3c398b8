//! Recipes: the settings that a family of models needs on an engine, by the engine's version and the GPU.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ArchitectureName, Bytes, EngineVersion, RecipeChat};

/// The most bytes of all texts in a recipe. Every version of a model stores its own copy.
const MAX_TEXT_BYTES: usize = 4096;
const MAX_SECTIONS: usize = 32;
const MAX_NAME_BYTES: usize = 64;
/// More than half of any GPU. A larger number is a size in another unit.
const MAX_RESERVE_GIB: u32 = 256;

/// The content of a recipe file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recipe {
    /// One of [`Self::ENGINES`].
    pub engine: String,
    /// The values of `model_type` in the configurations of the family.
    pub model_types: Vec<String>,
    /// The sections. All whose conditions hold apply, in this order.
    #[serde(default)]
    pub settings: Vec<RecipeSettings>,
    /// How the family reads a chat. A later section replaces the values of an earlier one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chat: Vec<RecipeChat>,
}

/// One section of a recipe: its conditions, and the settings for them. An empty value is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecipeSettings {
    /// GPU generations such as `hopper`, or words of product names such as `H200`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<String>,
    /// Repositories on Hugging Face, for settings that depend on the checkpoint.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repositories: Vec<String>,
    /// The first version of the engine.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub since: String,
    /// The first version of the engine to which the section no longer applies.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub before: String,
    /// The engine's parser of tool calls.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tool_call_parser: String,
    /// The engine's parser of reasoning.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reasoning_parser: String,
    /// Whether the engine renders and parses all chats, even if the node could.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub engine_renders: bool,
    /// The required arguments, each as `--flag` or `--flag=value`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub arguments: Vec<String>,
    /// Parts of the names of the tensors that the engine keeps in host memory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub host_tensors: Vec<String>,
    /// The memory on each GPU that the engine has been measured to take beyond the weights, in place of the estimate's allowance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserve_gib: Option<u32>,
    /// The required environment variables.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// The recommended arguments, by their purpose.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tuning: BTreeMap<String, String>,
    /// A smaller published variant for each of these repositories.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variants: BTreeMap<String, String>,
}

/// The part of a recipe that a model version stores. It keeps the conditions, since a replica may start on other GPUs or a newer engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRecipe {
    /// The recipe's name.
    pub name: String,
    /// The sections that change how an engine starts.
    pub settings: Vec<RecipeSettings>,
    /// The size of the tensors that each replica keeps in host memory.
    pub host_memory: Bytes,
}

/// The tuning that is recommended for a model, and not yet in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    /// The engine arguments, by their purpose.
    pub arguments: BTreeMap<String, String>,
    /// The repository of a smaller variant, or empty.
    pub variant: String,
}

fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

pub(crate) fn check_name(key: &str, text: &str) -> Result<(), String> {
    is_name(text).then_some(()).ok_or_else(|| {
        format!("{key}: {text:?} is not a name: use 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' and '.'")
    })
}

impl Recipe {
    /// The engines for which there can be recipes.
    pub const ENGINES: [&str; 2] = ["vllm", "sglang"];

    /// Checks a recipe and its name. The state machine calls this, so every release must give the same result.
    pub fn check(&self, name: &str) -> Result<(), String> {
        check_name("name", name)?;
        if !Self::ENGINES.contains(&self.engine.as_str()) {
            return Err(format!("engine: {:?} is unknown: use {}", self.engine, Self::ENGINES.join(" or ")));
        }

        let is_type = |text: &String| ArchitectureName::new(text.as_str()).is_ok();
        if !(1..=MAX_SECTIONS).contains(&self.model_types.len()) || !self.model_types.iter().all(is_type) {
            return Err(format!(
                "model_types: list 1 to {MAX_SECTIONS} values of `model_type`, as config.json has them"
            ));
        }

        if self.chat.len() > MAX_SECTIONS {
            return Err(format!("chat: use at most {MAX_SECTIONS} sections"));
        }
        for section in &self.chat {
            section.check(&self.model_types)?;
        }

        check_sections(&self.settings)
    }

    /// Returns the chat sections for this `model_type`. They describe the model, so they hold on every engine.
    pub fn chat_for<'a>(&'a self, model_type: &'a str) -> impl Iterator<Item = &'a RecipeChat> {
        let names = move |types: &[String]| types.iter().any(|listed| listed == model_type);
        let applies = move |section: &&RecipeChat| {
            if section.model_types.is_empty() {
                names(&self.model_types)
            } else {
                names(&section.model_types)
            }
        };

        self.chat.iter().filter(applies)
    }

    /// Returns whether the recipe is for this engine and this `model_type`.
    pub fn covers(&self, engine: &str, model_type: &str) -> bool {
        self.engine == engine && self.model_types.iter().any(|own| own == model_type)
    }
}

impl VersionRecipe {
    /// Returns the stored form of a recipe. Tuning is left out, because a deployment that takes it has it in its own arguments.
    /// So is the reserve, which is a part of the version's sizing.
    pub fn new(name: &str, recipe: &Recipe, host_memory: Bytes) -> Self {
        let stored = recipe.settings.iter().cloned().filter_map(|all| {
            let section = RecipeSettings {
                host_tensors: Default::default(),
                reserve_gib: None,
                tuning: Default::default(),
                variants: Default::default(),
                ..all
            };

            (RecipeSettings {
                gpus: Default::default(),
                repositories: Default::default(),
                since: Default::default(),
                before: Default::default(),
                ..section.clone()
            } != RecipeSettings::default())
            .then_some(section)
        });
        Self { name: name.to_owned(), settings: stored.collect(), host_memory }
    }

    /// Returns whether the stored form is within the limits of a recipe.
    pub fn is_valid(&self) -> bool {
        is_name(&self.name) && check_sections(&self.settings).is_ok()
    }
}

fn check_sections(sections: &[RecipeSettings]) -> Result<(), String> {
    // The further byte bounds the number of empty texts.
    let bytes: usize = sections.iter().flat_map(RecipeSettings::texts).map(|text| text.len() + 1).sum();
    if sections.len() > MAX_SECTIONS || bytes > MAX_TEXT_BYTES {
        return Err(format!(
            "settings: use at most {MAX_SECTIONS} sections, with {MAX_TEXT_BYTES} bytes of values in all"
        ));
    }

    sections.iter().try_for_each(RecipeSettings::check)
}

impl RecipeSettings {
    fn texts(&self) -> impl Iterator<Item = &String> {
        let tables = [&self.environment, &self.tuning, &self.variants].into_iter().flatten();
        [&self.since, &self.before, &self.tool_call_parser, &self.reasoning_parser]
            .into_iter()
            .chain(
                [&self.gpus, &self.repositories, &self.arguments, &self.host_tensors].into_iter().flatten(),
            )
            .chain(tables.flat_map(|(key, value)| [key, value]))
    }

    fn check(&self) -> Result<(), String> {
        if let Some(text) = self.texts().find(|text| text.contains(char::is_control)) {
            return Err(format!("settings: {text:?} has a control character: write each value in one line"));
        }

        EngineVersion::check_range(&self.since, &self.before)
            .map_err(|problem| format!("settings: {problem}"))?;

        let parsers =
            [("tool_call_parser", &self.tool_call_parser), ("reasoning_parser", &self.reasoning_parser)];
        let names = parsers.into_iter().filter(|(_, name)| !name.is_empty());
        names
            .chain(self.gpus.iter().map(|name| ("gpus", name)))
            .chain(self.environment.keys().map(|name| ("environment", name)))
            .try_for_each(|(key, name)| check_name(key, name))?;

        if self.host_tensors.iter().chain(self.variants.values()).any(String::is_empty) {
            return Err("settings: a value in `host_tensors` or `variants` is empty: remove it".to_owned());
        }

        if let Some(reserve) = self.reserve_gib.filter(|reserve| *reserve > MAX_RESERVE_GIB) {
            return Err(format!("reserve_gib: {reserve} is too much: state the GiB on one GPU, such as 17"));
        }

        let is_whole = |text: &&String| {
            text.split('=').next().is_some_and(|flag| flag.starts_with("--") && !flag.contains(' '))
        };
        match self.arguments.iter().chain(self.tuning.values()).find(|argument| !is_whole(argument)) {
            Some(argument) => {
                Err(format!("settings: {argument:?} is not one argument: write it as --flag or --flag=value"))
            }
            None => Ok(()),
        }
    }
}
