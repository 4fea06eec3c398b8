//! Recipes, and the traits of a model by which a node judges it.

use helixflow_model::{Bytes, ModelTraits, Recipe, RecipeChat, RecipeSettings, Tuning, VersionRecipe};

use crate::v1;

convert_structs! {
    RecipeSettings {
        gpus, repositories, since, before, tool_call_parser, reasoning_parser, engine_renders, arguments, host_tensors, environment, tuning, variants,
        reserve_gib,
    }
    RecipeChat { model_types, reasoning_efforts, reasoning_off, named_call_ids, later_system_messages }
    ModelTraits {
        classes, auto_map, has_tokenizer_file, node_renders, node_parses_reasoning, node_parses_calls, takes_images,
        has_response_template, tensor_bytes, pooling, embedding_modules,
    }
    Tuning { arguments, variant }
}

impl From<Recipe> for v1::Recipe {
    fn from(Recipe { engine, model_types, settings, chat }: Recipe) -> Self {
        Self {
            engine,
            model_types,
            settings: settings.into_iter().map(Into::into).collect(),
            chat: chat.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::Recipe> for Recipe {
    fn from(v1::Recipe { engine, model_types, settings, chat }: v1::Recipe) -> Self {
        Self {
            engine,
            model_types,
            settings: settings.into_iter().map(Into::into).collect(),
            chat: chat.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<VersionRecipe> for v1::VersionRecipe {
    fn from(VersionRecipe { name, settings, host_memory }: VersionRecipe) -> Self {
        Self { name, settings: settings.into_iter().map(Into::into).collect(), host_bytes: host_memory.0 }
    }
}

impl From<v1::VersionRecipe> for VersionRecipe {
    fn from(v1::VersionRecipe { name, settings, host_bytes }: v1::VersionRecipe) -> Self {
        Self {
            name,
            settings: settings.into_iter().map(Into::into).collect(),
            host_memory: Bytes(host_bytes),
        }
    }
}
