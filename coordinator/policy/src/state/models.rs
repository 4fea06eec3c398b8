//! Applies the commands that add, scale and remove models.

use helixflow_model::{ModelSource, ModelSpec, Requirements};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, MAX_FEATURES, MAX_LAYERS, MAX_MODELS, MAX_NODES,
    MAX_SOURCE_BYTES, MAX_SOURCES, MAX_VERSION_BYTES, ModelKey, VersionSettings,
    members::check_limit,
    outcome::{Field, Resource},
};

impl ClusterState {
    /// Adds a model without requirements. The command's bytes have none, so a coordinator that applies the command
    /// from memory must ignore them too.
    pub(super) fn add_unconstrained_model(
        &mut self,
        spec: ModelSpec,
    ) -> Result<CommandOutcome, CommandRefusal> {
        self.add_model(ModelSpec { requires: Requirements::default(), ..spec })
    }

    pub(super) fn add_model(&mut self, spec: ModelSpec) -> Result<CommandOutcome, CommandRefusal> {
        check_spec(&spec)?;
        check_replicas(spec.replicas)?;
        let key = ModelKey::of(&spec);
        match self.models.get(&key) {
            Some(known) if *known == spec => return Ok(CommandOutcome::Unchanged),
            Some(_) => return Err(CommandRefusal::ModelDiffers { model: key }),
            None => check_limit(self.models.len(), MAX_MODELS, Resource::Models)?,
        }
        self.models.insert(key, spec);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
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
        self.added.insert(key, added);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn scale_model(
        &mut self,
        key: ModelKey,
        replicas: u32,
    ) -> Result<CommandOutcome, CommandRefusal> {
        check_replicas(replicas)?;
        let Some(spec) = self.models.get_mut(&key) else {
            return Err(CommandRefusal::UnknownModel { model: key });
        };
        if spec.replicas == replicas {
            return Ok(CommandOutcome::Unchanged);
        }
        spec.replicas = replicas;
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn remove_model(&mut self, key: &ModelKey) -> Result<CommandOutcome, CommandRefusal> {
        if self.models.remove(key).is_none() {
            return Ok(CommandOutcome::Unchanged);
        }
        self.added.remove(key);
        self.settings.versions.remove_mut(key);
        self.replicas.retain(|_, replica| replica.model != *key);
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }
}

/// A node runs at most one replica of a model.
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
    ] {
        if !is_valid {
            return Err(CommandRefusal::InvalidField { field });
        }
    }
    Ok(())
}

/// Whether a text is a SHA-256 in lower-case hexadecimal.
pub(super) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_source_valid(source: &ModelSource) -> bool {
    let fits = |text: &String| text.len() <= MAX_SOURCE_BYTES;
    match source {
        ModelSource::Path(place) | ModelSource::Store(place) => fits(place),
        ModelSource::Pypi { package, version, member } => fits(package) && fits(version) && fits(member),
        ModelSource::Hf { repo, revision, file } => fits(repo) && fits(revision) && fits(file),
    }
}
