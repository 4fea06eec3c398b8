//! Checks that an engine can load a model's architecture, and whether that needs the code in its repository. Pure.

use helixflow_model::{ModelSource, ModelSpec, ModelTraits};

use super::{Assessment, title};
use crate::attached::dialect::flags::TRUST_REMOTE_CODE;
use crate::attached::probe::Implementation;
use crate::attached::recipes::EngineSite;

/// Flags by which a node's command makes the engine read another architecture than that of the files.
const OVERRIDES: [&str; 2] = ["--hf-overrides", "--json-model-override-args"];

pub(super) fn check(site: EngineSite<'_>, spec: &ModelSpec, traits: &ModelTraits, found: &mut Assessment) {
    let flags = site.config.flags(spec);
    let model_type = spec.architecture.as_str();
    let facts = site.facts.filter(|_| !OVERRIDES.iter().any(|flag| flags.has(flag)));
    let implementation = facts.map(|facts| facts.implementation(model_type, traits));

    let engine = title(site);
    let class = traits.classes.first().map_or(model_type, String::as_str);
    match implementation {
        Some(Implementation::Missing) => found.objections.push(format!(
            "{engine} cannot load the architecture {class}, not even through its Transformers backend: upgrade the engine"
        )),
        Some(Implementation::Transformers | Implementation::Remote) => found.notes.push(format!(
            "warning: {engine} does not implement {class}, and will try its Transformers backend, which suits only some models"
        )),
        Some(Implementation::Own) | None => {}
    }

    // Such a class is fetched from the latest commit of the other repository.
    let foreign = traits.auto_map.values().find(|class| class.contains("--"));
    if let Some(class) = foreign.filter(|_| spec.launch.trust_remote_code.is_some()) {
        found.refusal = Some(format!(
            "it takes {class} from another repository, so its code cannot be trusted at one commit: use a copy that has all its code"
        ));
    }

    let is_remote = |key| traits.auto_map.contains_key(key);
    let parts = [
        ("architecture", implementation == Some(Implementation::Remote)),
        (
            "configuration",
            is_remote("AutoConfig") && facts.is_none_or(|facts| !facts.config_types.contains(model_type)),
        ),
        ("tokenizer", is_remote("AutoTokenizer") && !traits.has_tokenizer_file),
    ];

    let Some((part, _)) =
        parts.into_iter().find(|(_, needs_code)| *needs_code && !flags.has(TRUST_REMOTE_CODE))
    else {
        return;
    };

    let next = trust_advice(site, spec);
    match facts {
        Some(_) => {
            found.objections.push(format!("its {part} needs the Python code in its repository: {next}"));
        }
        None => found
            .notes
            .push(format!("warning: its {part} may need the Python code in its repository: {next}")),
    }
}

fn trust_advice(site: EngineSite<'_>, spec: &ModelSpec) -> String {
    let place = match spec.sources.first() {
        Some(ModelSource::Hf { repo, revision, .. }) => {
            format!(" at https://huggingface.co/{repo}/tree/{revision}")
        }
        _ => String::new(),
    };

    let permit = if site.config.allow_remote_code {
        String::new()
    } else {
        format!(
            " set `allow_remote_code = true` for the engine {} in the nodes' configuration,",
            site.config.name
        )
    };

    let revision = spec.code_revision();
    format!(
        "read that code{place},{permit} and add the model with --trust-remote-code {revision}, or that key in its deployment"
    )
}
