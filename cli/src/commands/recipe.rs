//! `helixflow recipe`: the settings that a family of models needs on an engine.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::{self, expand_path};
use helixflow_model::Recipe;
use helixflow_node::{SHIPPED_RECIPES, shipped_recipes};
use serde_json::json;

use crate::context::endpoint::Target;
use crate::output::terminal;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the recipes that were added, and those that this binary ships
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Print a recipe as a file that `recipe add` reads
    Show {
        /// Name of the recipe
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Add or replace a recipe; models that are deployed keep theirs until `helixflow model rollout`
    Add {
        /// Recipe file in TOML; docs/serve/recipes.md lists the keys
        #[arg(value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        file: PathBuf,
        /// Name of the recipe; that of a shipped one replaces it [default: the name of the file]
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a recipe that was added; a shipped one with its name applies again
    Remove {
        /// Name of the recipe
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List { json, target } => list(*json, target),
        Command::Show { name, target } => show(name, target),
        Command::Add { file, name, target } => add(file, name.as_deref(), target),
        Command::Remove { name, target } => remove(name, target),
    }
}

fn list(as_json: bool, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let listed = connection.wait(connection.client.recipes_with_warnings())?;
    print_warnings(&listed.warnings);

    let added = listed.recipes;
    let shipped = shipped_recipes().iter().filter(|(name, _)| !added.contains_key(*name));
    let own = added.iter().map(|(name, recipe)| (name, "added", Recipe::from(recipe.clone())));
    let all = own.chain(shipped.map(|(name, recipe)| (name, "shipped", recipe.clone())));
    if as_json {
        let entry = |(name, source, recipe)| json!({ "name": name, "source": source, "recipe": recipe });
        return terminal::line(serde_json::to_string_pretty(
            &json!({ "recipes": all.map(entry).collect::<Vec<_>>() }),
        )?);
    }

    let mut table = terminal::table(&["recipe", "source", "engine", "model types"]);
    for (name, source, recipe) in all {
        table.add_row([name, source, &recipe.engine, &recipe.model_types.join(", ")]);
    }

    terminal::line(table)
}

fn show(name: &str, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let added = connection.wait(connection.client.recipes())?.remove(name);
    match added {
        Some(recipe) => terminal::write(toml::to_string(&Recipe::from(recipe))?),
        None => terminal::write(
            SHIPPED_RECIPES
                .iter()
                .find(|(shipped_name, _)| *shipped_name == name)
                .ok_or_else(|| unknown(name))?
                .1,
        ),
    }
}

fn add(file: &Path, name: Option<&str>, target: &Target) -> anyhow::Result<()> {
    let recipe: Recipe = config::read(Env::real().disk.as_ref(), file)?;
    let name = name
        .or_else(|| file.file_stem()?.to_str())
        .context("the file has no usable name: give one with --name")?;
    recipe.check(name).map_err(|problem| anyhow!("{}: {problem}", file.display()))?;

    let chat_note = if recipe.chat.is_empty() { "" } else { "; its [[chat]] settings hold at once" };
    let dropped = dropped_settings(name, &recipe);

    let connection = target.open()?;
    let answer = connection.wait(connection.client.set_recipe_with_warnings(name, Some(recipe.into())));
    let answer = answer?;

    print_warnings(&[answer.warnings, dropped].concat());
    if !answer.has_changed {
        return terminal::line(format_args!("recipe {name} is unchanged"));
    }

    terminal::line(format_args!(
        "recipe {name} is set: new models get it, and `helixflow model rollout MODEL` gives it to a deployed one{chat_note}"
    ))
}

/// Describes the required settings of the shipped recipes that an added one puts out of use, since a model gets only one recipe.
fn dropped_settings(name: &str, recipe: &Recipe) -> Vec<String> {
    let mut warnings = Vec::new();

    for (shipped_name, shipped) in shipped_recipes() {
        let model_types = shipped.model_types.iter().map(String::as_str);
        let (covered, others): (Vec<&str>, Vec<&str>) =
            model_types.partition(|model_type| recipe.covers(&shipped.engine, model_type));

        let lacking = recipe.lacks_from(shipped);
        if !covered.is_empty() && !lacking.is_empty() {
            warnings.push(format!(
                "it replaces the shipped recipe {shipped_name} for {}, and drops its required {}: start from `helixflow recipe show {shipped_name}` to keep them",
                covered.join(", "),
                lacking.join(", ")
            ));
        }

        if shipped_name == name && !others.is_empty() {
            warnings.push(format!(
                "it has the name of a shipped recipe, which {} no longer gets: use another name",
                others.join(", ")
            ));
        }
    }

    warnings
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        terminal::message(format_args!("warning: {}", terminal::escape(warning)));
    }
}

fn remove(name: &str, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    if connection.wait(connection.client.set_recipe(name, None))? {
        return terminal::line(format_args!(
            "recipe {name} is removed; models that are deployed keep it until their next rollout"
        ));
    }

    if shipped_recipes().contains_key(name) {
        bail!("recipe {name} is shipped, and cannot be removed: replace it with `helixflow recipe add`");
    }

    Err(unknown(name))
}

fn unknown(name: &str) -> anyhow::Error {
    anyhow!("there is no recipe {name:?}: `helixflow recipe list` shows them")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recipe_names_the_required_settings_of_the_shipped_one_that_it_drops() {
        let shipped = &shipped_recipes()["minimax-m3"];
        assert_eq!(dropped_settings("ours", shipped), [""; 0]);

        let warnings = dropped_settings("ours", &Recipe { settings: Vec::new(), ..shipped.clone() });
        assert!(
            warnings[0].contains("minimax-m3") && warnings[0].contains("--block-size=128"),
            "{warnings:?}"
        );
    }

    #[test]
    fn no_shipped_recipe_has_a_slip() {
        for (name, recipe) in shipped_recipes() {
            assert_eq!([recipe.mistakes(), recipe.doubts(&[])].concat(), [""; 0], "{name}");
        }
    }
}
