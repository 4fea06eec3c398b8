//! Finds the slips that leave a part of a recipe without effect, such as `gpus = ["hoper"]`.
//!
//! Earlier releases stored such recipes, and those keep working. [`Recipe::check`] therefore accepts them, and only new input is refused.

use crate::gpu_names::{generations, is_gpu, is_known_gpu};
use crate::launch_options::joined_flag;
use crate::{Recipe, RecipeSettings};

/// The endings of the class names under `architectures`, which people mistake for the `model_type`.
const CLASS_ENDINGS: [&str; 3] = ["ForCausalLM", "ForConditionalGeneration", "LMHeadModel"];

impl Recipe {
    /// Returns the values that can never work, each with the next step.
    pub fn mistakes(&self) -> Vec<String> {
        let mut mistakes = Vec::new();

        for model_type in &self.model_types {
            if CLASS_ENDINGS.iter().any(|ending| model_type.ends_with(ending)) {
                mistakes.push(format!(
                    "model_types: {model_type:?} is a class from `architectures`: use the `model_type` of config.json"
                ));
            }
        }

        mistakes.extend(self.settings.iter().flat_map(RecipeSettings::mistakes));
        mistakes
    }

    /// Returns the conditions that probably match nothing. `products` are the names of the cluster's GPUs.
    pub fn doubts(&self, products: &[&str]) -> Vec<String> {
        let mut doubts = Vec::new();

        for model_type in &self.model_types {
            if model_type.contains(char::is_uppercase) {
                doubts.push(format!(
                    "model_types: {model_type:?} has capitals, which hardly any `model_type` has: compare it with config.json"
                ));
            }
        }

        for wanted in self.settings.iter().flat_map(|section| &section.gpus) {
            if !is_known_gpu(wanted) && !products.iter().any(|product| is_gpu(product, wanted)) {
                doubts.push(format!(
                    "gpus: {wanted:?} matches no known GPU, and none of this cluster: use a word of a product name, such as H200, or one of {}",
                    generations().join(", ")
                ));
            }
        }

        doubts
    }

    /// Returns the required settings of another recipe that no section of this one has, as a recipe file writes them.
    pub fn lacks_from(&self, other: &Self) -> Vec<String> {
        let own: Vec<RequiredSetting> = self.settings.iter().flat_map(RecipeSettings::required).collect();
        let mut lacking = Vec::new();

        for setting in other.settings.iter().flat_map(RecipeSettings::required) {
            let is_kept = own.iter().any(|kept| kept.key == setting.key);
            if !is_kept && !lacking.contains(&setting.text) {
                lacking.push(setting.text);
            }
        }

        lacking
    }
}

/// A setting that a family needs.
struct RequiredSetting {
    /// The flag, the variable or the key. A recipe that gives it another value has not dropped it.
    key: String,
    text: String,
}

impl RecipeSettings {
    fn mistakes(&self) -> Vec<String> {
        let mut mistakes = Vec::new();

        for wanted in self.gpus.iter().filter(|wanted| wanted.contains('-')) {
            mistakes.push(format!(
                "gpus: {wanted:?} is several words, and matches no GPU: name one word, such as H100"
            ));
        }

        for repository in self.repositories.iter().chain(self.variants.keys()) {
            if !is_repository(repository) {
                mistakes
                    .push(format!("settings: {repository:?} matches no repository: write it as OWNER/NAME"));
            }
        }

        for argument in self.arguments.iter().chain(self.tuning.values()) {
            if let Some(flag) = joined_flag(argument) {
                mistakes.push(format!(
                    "settings: {argument:?} is several arguments: make {flag} an item of its own"
                ));
            }
        }

        mistakes
    }

    fn required(&self) -> Vec<RequiredSetting> {
        let mut required = Vec::new();
        let mut push = |key: &str, text: String| required.push(RequiredSetting { key: key.to_owned(), text });

        for argument in &self.arguments {
            push(argument.split('=').next().unwrap_or_default(), argument.clone());
        }
        for (name, value) in &self.environment {
            push(name, format!("{name}={value}"));
        }

        for (key, parser) in
            [("tool_call_parser", &self.tool_call_parser), ("reasoning_parser", &self.reasoning_parser)]
        {
            if !parser.is_empty() {
                push(key, format!("{key} = {parser:?}"));
            }
        }

        if self.engine_renders {
            push("engine_renders", "engine_renders = true".to_owned());
        }
        if !self.host_tensors.is_empty() {
            push("host_tensors", format!("host_tensors = {:?}", self.host_tensors));
        }

        required
    }
}

fn is_repository(text: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };

    text.split_once('/').is_some_and(|(owner, name)| is_name(owner) && is_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recipe(model_type: &str, section: RecipeSettings) -> Recipe {
        Recipe { model_types: vec![model_type.to_owned()], settings: vec![section], ..Recipe::default() }
    }

    fn for_gpu(wanted: &str) -> Recipe {
        recipe("llama", RecipeSettings { gpus: vec![wanted.to_owned()], ..RecipeSettings::default() })
    }

    fn with_arguments(arguments: &[&str]) -> Recipe {
        let arguments = arguments.iter().map(ToString::to_string).collect();
        recipe("llama", RecipeSettings { arguments, ..RecipeSettings::default() })
    }

    #[test]
    fn a_value_that_can_never_work_is_a_mistake() {
        let address = vec!["https://huggingface.co/o/n".to_owned()];

        for (recipe, advice) in [
            (for_gpu("H100-80GB"), "name one word"),
            (recipe("LlamaForCausalLM", RecipeSettings::default()), "is a class"),
            (
                recipe("llama", RecipeSettings { repositories: address, ..RecipeSettings::default() }),
                "OWNER/NAME",
            ),
            (with_arguments(&["--block-size=128 --enforce-eager"]), "make --enforce-eager an item"),
        ] {
            let mistakes = recipe.mistakes();
            assert!(mistakes.len() == 1 && mistakes[0].contains(advice), "{mistakes:?}");
        }
    }

    #[test]
    fn a_gpu_is_doubted_unless_it_is_known_or_in_the_cluster() {
        let is_doubted = |wanted| !for_gpu(wanted).doubts(&["NVIDIA R100 PCIe"]).is_empty();

        assert_eq!(["hoper", "sm90"].map(is_doubted), [true; 2]);
        assert_eq!(["Hopper", "b200", "R100"].map(is_doubted), [false; 3]);
    }

    #[test]
    fn a_setting_with_another_value_is_not_dropped() {
        let shipped = with_arguments(&["--block-size=128", "--enable-expert-parallel"]);

        assert_eq!(with_arguments(&["--block-size=64"]).lacks_from(&shipped), ["--enable-expert-parallel"]);
    }
}
