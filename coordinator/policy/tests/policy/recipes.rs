//! Recipes in the state, and the engine check over several nodes.

use helixflow_model::{Bytes, Recipe, RecipeChat, RecipeSettings, Tuning, VersionRecipe};
use helixflow_policy::engine_check::{EngineAdvice, common_tuning};
use helixflow_policy::model_setup::{EngineOffer, ModelChoices, set_up};
use helixflow_policy::state::{Command, CommandOutcome};

use crate::model_setup::model;
use crate::support::{cluster, round_trip};

pub(crate) fn recipe(model_type: &str) -> Recipe {
    let section = RecipeSettings { tool_call_parser: "own".to_owned(), ..Default::default() };
    let tuning = [("FP8".to_owned(), "--kv-cache-dtype=fp8".to_owned())].into();
    let tuned = RecipeSettings { gpus: vec!["hopper".to_owned()], tuning, ..Default::default() };
    Recipe {
        engine: "vllm".to_owned(),
        model_types: vec![model_type.to_owned()],
        settings: vec![section, tuned],
        chat: Vec::new(),
    }
}

/// Returns a recipe with a chat section.
pub(crate) fn recipe_with_efforts(model_type: &str, efforts: &[&str]) -> Recipe {
    let reasoning_efforts = efforts.iter().map(|word| (*word).to_owned()).collect();
    let chat = vec![RecipeChat { reasoning_efforts, ..Default::default() }];

    Recipe { chat, ..recipe(model_type) }
}

fn offer(host: &str, objection: Option<&str>) -> EngineOffer {
    let objection = objection.map(str::to_owned);
    let notes = vec![format!("note of {host}")];
    EngineOffer {
        name: "vllm".to_owned(),
        recipe: Some(VersionRecipe::new(host, &recipe("m"), Bytes(0))),
        advice: EngineAdvice { host: host.to_owned(), objection, notes, ..Default::default() },
        ..Default::default()
    }
}

#[test]
fn a_model_type_has_one_recipe_and_invalid_ones_are_refused() {
    let mut state = cluster(&[]);
    let mut set = |name: &str, recipe| {
        let command = Command::SetRecipe { name: name.to_owned(), recipe };
        match state.apply(state.epoch().0 + 1, command) {
            CommandOutcome::Refused { reason } => reason.to_string(),
            outcome => format!("{outcome:?}"),
        }
    };

    assert_eq!([set("a", Some(recipe("one"))), set("a", Some(recipe("one")))], ["Applied", "Unchanged"]);
    assert!(set("b", Some(recipe("one"))).contains("the recipe a is for one already"));
    assert_eq!(
        [set("a", Some(recipe("two"))), set("b", Some(recipe("one"))), set("a", None)],
        ["Applied"; 3]
    );

    let long = RecipeSettings { arguments: vec!["--x".to_owned(); 2000], ..Default::default() };
    for (name, recipe) in [("../c", recipe("c")), ("c", Recipe { settings: vec![long], ..recipe("c") })] {
        assert!(set(name, Some(recipe)).contains("recipe"), "{name}");
    }

    assert_eq!(round_trip(&state).recipes(), [("b".to_owned(), recipe("one"))].into());
}

#[test]
fn a_chat_section_is_stored_with_its_recipe_but_not_with_a_version() {
    let with_chat = recipe_with_efforts("one", &["low", "max"]);
    let mut state = cluster(&[]);
    state.apply(
        state.epoch().0 + 1,
        Command::SetRecipe { name: "a".to_owned(), recipe: Some(with_chat.clone()) },
    );

    assert_eq!(round_trip(&state).recipes()["a"], with_chat);
    assert_eq!(
        VersionRecipe::new("a", &with_chat, Bytes(0)),
        VersionRecipe::new("a", &recipe("one"), Bytes(0))
    );
}

#[test]
fn a_chat_section_names_only_known_levels_and_types() {
    for efforts in [["low", "huge"], ["low", "low"]] {
        let problem = recipe_with_efforts("one", &efforts).check("a").unwrap_err();
        assert!(problem.contains("minimal, low, medium"), "{problem}");
    }

    let mut for_another_type = recipe_with_efforts("one", &["low"]);
    for_another_type.chat[0].model_types = vec!["two".to_owned()];
    assert!(for_another_type.check("a").unwrap_err().contains("model types of the recipe"));
}

#[test]
fn a_model_is_refused_only_if_every_engine_objects_and_the_check_is_not_skipped() {
    let add = |offers: &[EngineOffer], skips_engine_check| {
        let choices = ModelChoices { replicas: 1, skips_engine_check, ..Default::default() };
        set_up(&cluster(&[("a", 1_000_000)]), &model(Err("unknown")), &choices, offers)
    };
    let old = offer("old", Some("too old"));
    let new = offer("new", None);
    let refusal = add(std::slice::from_ref(&old), false).unwrap_err().problem;
    assert!(refusal.starts_with("too old") && refusal.ends_with("--skip-engine-check"), "{refusal}");

    let warning = "warning: it will probably not work on old: too old";
    assert_eq!(add(std::slice::from_ref(&old), true).unwrap().notes[..2], ["note of old", warning]);
    let mixed = add(&[old, new], false).unwrap();
    assert_eq!(mixed.notes[..2], ["note of new", warning]);
    let stored = mixed.spec.recipe.as_ref().unwrap();
    assert_eq!((stored.name.as_str(), stored.settings.len()), ("new", 1), "tuning is not stored");
}

#[test]
fn only_the_tuning_that_suits_all_nodes_is_offered() {
    let tuned = |purposes: &[&str], variant: &str| {
        let mut offer = offer("a", None);
        let arguments =
            purposes.iter().map(|purpose| ((*purpose).to_owned(), format!("--{purpose}"))).collect();
        offer.advice.tuning = Tuning { arguments, variant: variant.to_owned() };
        offer
    };
    let common = common_tuning(&[tuned(&["fp8", "mtp"], "owner/nvfp4"), tuned(&["mtp"], "")]);
    assert_eq!(common, tuned(&["mtp"], "").advice.tuning);
}
