//! The recipes that this binary ships, and the choice of a recipe for a model. Pure.

mod adapt;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use helixflow_model::{ModelSpec, Recipe};

pub(crate) use self::adapt::{Adapted, EngineSite};
use crate::attached::config::EngineConfig;

macro_rules! shipped {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../../cluster-configs/recipes/", $name, ".toml")))),*]
    };
}

/// The name and the file of each recipe that this binary ships.
pub const SHIPPED_RECIPES: &[(&str, &str)] = shipped![
    "beam",
    "deepseek-v32",
    "deepseek-v4",
    "deepseek-v41",
    "ergo",
    "flint",
    "glm-5",
    "glm-5-flash",
    "granite-4",
    "hy-4",
    "inkling",
    "kimi-k2",
    "kimi-k25",
    "kimi-k3",
    "lfm-2",
    "ling-3",
    "llama-4",
    "mimo-v2",
    "minicpm-5",
    "minimax-m2",
    "minimax-m3",
    "mistral",
    "muse-spark",
    "olmo-3",
    "qwen-3.5",
    "qwen-4",
    "step-5",
    "zaya",
];

/// Returns the shipped recipes by their names.
pub fn shipped_recipes() -> &'static BTreeMap<String, Recipe> {
    static PARSED: LazyLock<BTreeMap<String, Recipe>> = LazyLock::new(|| {
        let parse = |(name, text): &(&str, &str)| Some(((*name).to_owned(), toml::from_str(text).ok()?));
        SHIPPED_RECIPES.iter().filter_map(parse).collect()
    });
    &PARSED
}

/// Returns the recipe for a model on an engine. An added one replaces the shipped one with its name, and wins over any other.
pub(crate) fn find<'a>(
    added: &'a BTreeMap<String, Recipe>,
    config: &EngineConfig,
    spec: &ModelSpec,
) -> Option<(&'a String, &'a Recipe)> {
    let engine = config.package()?;
    let shipped = shipped_recipes().iter().filter(|(name, _)| !added.contains_key(*name));
    added.iter().chain(shipped).find(|(_, recipe)| recipe.covers(engine, spec.architecture.as_str()))
}
