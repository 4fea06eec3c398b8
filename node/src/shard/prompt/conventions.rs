//! Combines what a model's template and its recipes say about its chats. Pure.

use helixflow_model::RecipeChat;
use helixflow_text::{ChatConventions, EFFORTS};

use crate::attached::shipped_recipes;

/// Returns the chat sections of the shipped recipes for a `model_type`.
pub(crate) fn shipped_settings(model_type: &str) -> impl Iterator<Item = &RecipeChat> {
    shipped_recipes().values().flat_map(move |recipe| recipe.chat_for(model_type))
}

/// Returns the conventions of a template with the values that these sections set. A later section wins.
pub(crate) fn with_settings<'a>(
    of_template: &ChatConventions,
    sections: impl IntoIterator<Item = &'a RecipeChat>,
) -> ChatConventions {
    let mut conventions = of_template.clone();

    for section in sections {
        if !section.reasoning_efforts.is_empty() {
            let is_listed = |level: &&str| section.reasoning_efforts.iter().any(|word| word == level);
            conventions.efforts.levels = Some(EFFORTS.into_iter().filter(is_listed).collect());
        }
        if !section.reasoning_off.is_empty() {
            conventions.efforts.off = Some(section.reasoning_off.clone());
        }

        conventions.named_call_ids = section.named_call_ids.unwrap_or(conventions.named_call_ids);
        conventions.later_system_messages =
            section.later_system_messages.unwrap_or(conventions.later_system_messages);
    }

    conventions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_family(model_type: &str) -> ChatConventions {
        with_settings(&ChatConventions::default(), shipped_settings(model_type))
    }

    #[test]
    fn a_recipe_can_name_exactly_the_levels_that_exist() {
        assert_eq!(RecipeChat::EFFORTS, EFFORTS);
    }

    #[test]
    fn the_shipped_recipes_have_the_levels_that_vllm_accepts() {
        for (model_type, levels) in [
            ("deepseek_v4", "low high max"),
            ("deepseek_v41", "low high xhigh max"),
            ("kimi_k3", "low high max"),
            ("kimi_k31", "low medium high max"),
            ("qwen4_moe", "low high xhigh"),
        ] {
            assert_eq!(of_family(model_type).efforts.levels.unwrap().join(" "), levels, "{model_type}");
        }
    }

    #[test]
    fn the_shipped_recipes_have_the_other_conventions_of_their_families() {
        assert_eq!(of_family("hy_v4").efforts.off.as_deref(), Some("no_think"));
        assert!(of_family("kimi_k25").named_call_ids);
        assert!(!of_family("kimi_k3").named_call_ids);
        assert!(of_family("deepseek_v4").later_system_messages);
        assert!(!of_family("deepseek_v32").later_system_messages);
    }
}
