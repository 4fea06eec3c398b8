//! Checks that an engine pools an embedding model as the model asks. Another pooling gives wrong embeddings without any error. Pure.

use helixflow_model::{ModelSpec, ModelTask, ModelTraits};

use super::title;
use crate::attached::dialect::kind::Pooler;
use crate::attached::recipes::EngineSite;

pub(super) fn objection(site: EngineSite<'_>, spec: &ModelSpec, traits: &ModelTraits) -> Option<String> {
    let pooler = (site.config.kind().pooler)(traits, &site.config.flags(spec));
    let Pooler { modes, modules } = pooler.filter(|_| spec.task() == ModelTask::Embed)?;
    let asked = match traits.pooling.as_slice() {
        // The default of sentence-transformers and of the built-in engine.
        [] if spec.architecture.as_str() == "bert" => "mean".to_owned(),
        [] => return None,
        asked => asked.join(" and "),
    };

    let difference = if modes.contains(&asked.as_str()) {
        let missing = traits.embedding_modules.iter().find(|module| !modules.contains(&module.as_str()))?;
        format!("leave out the model's {missing} module")
    } else {
        format!("use {} pooling where the model needs {asked} pooling", modes.join(" or "))
    };
    Some(format!("{} would {difference}, and return wrong embeddings: use another engine", title(site)))
}
