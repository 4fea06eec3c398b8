//! Applies the commands that add, scale and remove models.

use std::{collections::BTreeSet, sync::Arc};

use helixflow_model::{FolderFile, ModelId, ModelSource, ModelSpec, ReplicaShape};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, MAX_FEATURES, MAX_LAYERS, MAX_MODEL_FILES, MAX_MODELS,
    MAX_NODES, MAX_SOURCE_BYTES, MAX_SOURCES, MAX_VERSION_BYTES, ModelKey, VersionSettings,
    members::check_limit,
    outcome::{Field, Resource},
};

impl ClusterState {
    /// The model that has this id or alias. No name belongs to two models.
    pub fn resolve_model(&self, name: &str) -> Option<&ModelId> {
        let is_named = |spec: &&ModelSpec| spec.id.as_str() == name || spec.aliases.contains(name);
        let by_deployment = || {
            self.deployments
                .iter()
                .find(|(_, deployment)| deployment.spec.aliases.contains(name))
                .map(|(id, _)| id)
        };
        let by_adapter = || {
            self.adapters
                .values()
                .find(|adapter| adapter.name.as_str() == name || adapter.aliases.contains(name))
                .map(|adapter| &adapter.name)
        };

        self.pools()
            .map(|pool| pool.spec)
            .find(is_named)
            .map(|spec| &spec.id)
            .or_else(by_deployment)
            .or_else(by_adapter)
    }

    pub(super) fn add_model(&mut self, mut spec: ModelSpec) -> Result<CommandOutcome, CommandRefusal> {
        check_spec(&spec)?;
        check_replicas(spec.replicas)?;
        self.check_names(&spec.id, &spec.aliases)?;

        let key = ModelKey::of(&spec);
        match self.models.get(&key) {
            Some(known) if !is_same_model(known, &spec) => {
                return Err(CommandRefusal::ModelDiffers { model: key });
            }
            Some(known) if spec.aliases.is_subset(&known.aliases) => return Ok(CommandOutcome::Unchanged),
            Some(known) => {
                spec = ModelSpec { aliases: &known.aliases | &spec.aliases, ..known.clone() };
                check_spec(&spec)?;
            }
            None => {
                let pool = self.new_pool(&spec)?;
                self.check_room_for(&spec, pool.as_ref().map(|pool| &pool.spec))?;
                Arc::make_mut(&mut self.pools).extend(pool.map(|pool| (ModelKey::of(&pool.spec), pool)));
            }
        }

        Arc::make_mut(&mut self.models).insert(key, spec);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn check_names(&self, id: &ModelId, aliases: &BTreeSet<String>) -> Result<(), CommandRefusal> {
        for name in aliases.iter().map(String::as_str).chain([id.as_str()]) {
            if let Some(model) =
                self.resolve_model(name).filter(|model| *model != id || self.adapters.contains_key(id))
            {
                return Err(CommandRefusal::NameTaken { name: name.to_owned(), model: model.clone() });
            }
        }
        Ok(())
    }

    fn check_room_for(&self, spec: &ModelSpec, pool: Option<&ModelSpec>) -> Result<(), CommandRefusal> {
        check_limit(self.pools().count() + usize::from(pool.is_some()), MAX_MODELS, Resource::Models)?;
        let files: usize =
            self.pools().map(|pool| pool.spec).chain([spec]).chain(pool).map(|spec| spec.files.len()).sum();
        if files > MAX_MODEL_FILES {
            return Err(CommandRefusal::TooMany {
                resource: Resource::ModelFiles,
                limit: MAX_MODEL_FILES as u64,
            });
        }

        Ok(())
    }

    /// Adds a version of a model, or makes a known one the newest again, which keeps its number of replicas and its settings.
    pub(super) fn add_version(
        &mut self,
        mut spec: ModelSpec,
        settings: VersionSettings,
    ) -> Result<CommandOutcome, CommandRefusal> {
        settings.check()?;
        let key = ModelKey::of(&spec);
        let known = self.models.get(&key);
        if let Some(known) = known {
            spec.replicas = known.replicas;
            let is_elsewhere = settings.regions != self.version_settings(&key).regions;
            if is_elsewhere && !settings.regions.is_empty() {
                return Err(CommandRefusal::ModelDiffers { model: key });
            }
        }

        let is_new = known.is_none();
        let outcome = self.add_model(spec)?;
        if is_new {
            self.put_version_settings(key.clone(), settings);
        }

        let versions = self.added.iter().filter(|(other, _)| other.id == key.id);
        let newest = versions.max_by_key(|(_, added)| **added).map(|(version, _)| version);
        if outcome == CommandOutcome::Unchanged && newest == Some(&key) {
            return Ok(outcome);
        }

        let added = self.mark_changed();
        self.added.insert(key.clone(), added);
        self.follow_versions(&key.id);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn scale_version(
        &mut self,
        key: ModelKey,
        replicas: u32,
    ) -> Result<CommandOutcome, CommandRefusal> {
        check_replicas(replicas)?;
        let Some(spec) = Arc::make_mut(&mut self.models).get_mut(&key) else {
            return Err(CommandRefusal::UnknownModel { model: key });
        };
        if spec.replicas == replicas {
            return Ok(CommandOutcome::Unchanged);
        }

        spec.replicas = replicas;
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn remove_version(&mut self, key: &ModelKey) -> CommandOutcome {
        if Arc::make_mut(&mut self.models).remove(key).is_none() {
            return CommandOutcome::Unchanged;
        }

        self.added.remove(key);
        self.settings.versions.remove_mut(key);
        Arc::make_mut(&mut self.pools).retain(|_, pool| pool.version != *key);
        self.replicas.retain(|_, replica| {
            self.models.contains_key(&replica.model) || self.pools.contains_key(&replica.model)
        });

        self.mark_changed();
        CommandOutcome::Applied
    }
}

/// Whether two specs describe the same version, apart from their aliases. Earlier releases recorded neither a profile nor files,
/// knew few architectures and estimated the memory differently, so these count only if both specs have them.
pub(crate) fn is_same_model(known: &ModelSpec, spec: &ModelSpec) -> bool {
    let mut spec = ModelSpec { aliases: known.aliases.clone(), ..spec.clone() };
    if known.profile.is_some() != spec.profile.is_some() {
        spec.architecture = known.architecture.clone();
        spec.memory = known.memory;
        spec.profile = known.profile;
    }

    if known.files.is_empty() || spec.files.is_empty() {
        spec.files.clone_from(&known.files);
    }

    *known == spec
}

fn check_replicas(replicas: u32) -> Result<(), CommandRefusal> {
    if replicas as usize <= MAX_NODES {
        Ok(())
    } else {
        Err(CommandRefusal::InvalidField { field: Field::ReplicaCount })
    }
}

fn check_spec(spec: &ModelSpec) -> Result<(), CommandRefusal> {
    let is_version_valid = (1..=MAX_VERSION_BYTES).contains(&spec.version.len());
    let are_sources_valid = spec.sources.len() <= MAX_SOURCES && spec.sources.iter().all(is_source_valid);
    for (is_valid, field) in [
        (is_version_valid, Field::Version),
        ((1..=MAX_LAYERS).contains(&spec.layers), Field::Layers),
        (spec.context > 0, Field::Context),
        (is_sha256(&spec.sha256), Field::Sha256),
        (are_sources_valid, Field::Sources),
        (spec.requires.features.len() <= MAX_FEATURES, Field::Requirements),
        (spec.parallelism.is_none_or(|sizes| has_gpus_of(spec, sizes)), Field::Gpus),
        (are_files_valid(&spec.files), Field::Files),
        (are_aliases_valid(&spec.aliases), Field::Aliases),
        (spec.recipe.as_ref().is_none_or(|recipe| recipe.is_valid()), Field::Recipe),
    ] {
        if !is_valid {
            return Err(CommandRefusal::InvalidField { field });
        }
    }

    Ok(())
}

fn has_gpus_of(spec: &ModelSpec, sizes: ReplicaShape) -> bool {
    sizes.is_valid() && spec.gpus.is_some_and(|gpus| gpus.thousandths() == sizes.gpus_per_node() * 1000)
}

/// Nodes create these files, so no path may leave the model's folder.
fn are_files_valid(files: &[FolderFile]) -> bool {
    let mut paths = BTreeSet::new();
    files.len() <= FolderFile::MAX_COUNT
        && files.iter().all(|FolderFile { path, sha256, .. }| {
            is_text(path, FolderFile::MAX_PATH_BYTES)
                && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
                && is_sha256(sha256)
                && paths.insert(path)
        })
}

fn are_aliases_valid(aliases: &BTreeSet<String>) -> bool {
    aliases.len() <= ModelSpec::MAX_ALIASES
        && aliases.iter().all(|alias| is_text(alias, ModelSpec::MAX_ALIAS_BYTES))
}

fn is_text(text: &str, max_bytes: usize) -> bool {
    (1..=max_bytes).contains(&text.len()) && !text.contains(char::is_control)
}

/// Whether a text is a SHA-256 in lower-case hexadecimal.
pub(super) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

pub(super) fn is_source_valid(source: &ModelSource) -> bool {
    let fits = |text: &String| text.len() <= MAX_SOURCE_BYTES;
    match source {
        ModelSource::Path(place) | ModelSource::Store(place) => fits(place),
        ModelSource::Pypi { package, version, member } => fits(package) && fits(version) && fits(member),
        ModelSource::Hf { repo, revision, file } => fits(repo) && fits(revision) && fits(file),
    }
}
