//! The recipes that admins have added. The shipped ones are in the binary of each node.

use std::collections::BTreeMap;

use helixflow_model::{ModelSpec, Recipe, RecipeChat};

use super::members::check_limit;
use super::outcome::{Field, Resource};
use super::{ClusterState, CommandOutcome, CommandRefusal};

const MAX_RECIPES: usize = 64;

impl ClusterState {
    /// The recipes, by their names. No two are for the same engine and model type.
    pub fn recipes(&self) -> BTreeMap<String, Recipe> {
        self.recipes.iter().map(|(name, recipe)| (name.clone(), recipe.clone())).collect()
    }

    /// The chat sections of the recipes for a model. A later one replaces the values of an earlier one.
    pub fn chat_settings<'a>(&'a self, spec: &'a ModelSpec) -> impl Iterator<Item = &'a RecipeChat> {
        self.recipes.values().flat_map(|recipe| recipe.chat_for(spec.architecture.as_str()))
    }

    pub(super) fn set_recipe(
        &mut self,
        name: String,
        recipe: Option<Recipe>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if self.recipes.get(&name) == recipe.as_ref() {
            return Ok(CommandOutcome::Unchanged);
        }
        let Some(recipe) = recipe else {
            self.recipes.remove_mut(&name);
            return Ok(CommandOutcome::Applied);
        };

        recipe.check(&name).map_err(|_| CommandRefusal::InvalidField { field: Field::Recipe })?;
        let others = || self.recipes.iter().filter(|(other, _)| **other != name);
        check_limit(others().count(), MAX_RECIPES, Resource::Recipes)?;
        for model_type in &recipe.model_types {
            if let Some((other, _)) = others().find(|(_, other)| other.covers(&recipe.engine, model_type)) {
                return Err(CommandRefusal::RecipeOverlaps {
                    recipe: other.clone(),
                    model_type: model_type.clone(),
                });
            }
        }

        self.recipes.insert_mut(name, recipe);
        Ok(CommandOutcome::Applied)
    }
}
