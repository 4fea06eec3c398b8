//! Resolves the deployments of a request to model versions. Nodes are asked only about a deployment whose template has changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use helixflow_model::{
    AdapterWeights, DeploymentSpec, GpuRequest, InspectedModel, InvalidSetting, ModelId, ModelSpec,
    WeightChunk,
};
use helixflow_policy::deployment_setup::{
    change_to, check_kind, check_names, engine_check, name_version, version_of, version_with_files,
};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, DeploymentChange, MAX_MODELS, ModelKey,
    TargetVersion, replicas_after_change,
};
use helixflow_policy::validation::{self, Problem, problems};
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::{deployment_from_wire, deployment_to_wire};
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use helixflow_proto::v1::{AppliedDeployment, ApplyDeploymentsRequest, LocalModel};
use tonic::Status;

use super::estimates::add_estimates;
use super::setup::Findings;
use crate::cluster::refusal_status;
use crate::models;

/// The most deployments of one request: all models and all adapters that a cluster can have.
const MAX_DEPLOYMENTS: usize = 2 * MAX_MODELS;
/// The most alternatives of a local model.
const MAX_ALTERNATIVES: usize = 8;
/// The most models that are read from the hub at once: as many as a node inspects, so that none spends its time limit in a queue.
const MAX_INSPECTIONS: usize = 8;

/// A deployment of the request.
struct Wanted {
    name: ModelId,
    spec: DeploymentSpec,
    /// The caller's own inspection; empty for a model on the hub.
    local: Vec<InspectedModel>,
    chunks: Vec<WeightChunk>,
    /// The template's image with its digest.
    image: Option<String>,
}

/// Resolves one request.
#[derive(Clone, Copy)]
pub(super) struct Resolver<'a> {
    pub(super) models: &'a models::Service,
    pub(super) context: &'a CallContext,
    pub(super) update_revision: bool,
    pub(super) update_recipe: bool,
    /// Whether the registry is asked again for the tag of an image that is deployed.
    pub(super) update_image: bool,
    pub(super) proposes_caches: bool,
    pub(super) skips_engine_check: bool,
}

impl Wanted {
    /// Returns the version that was made from this template, unless the tag of its image has moved on.
    fn known_version<'a>(&self, state: &'a ClusterState) -> Option<&'a ModelSpec> {
        version_of(state, &self.name, &self.spec.template).filter(|known| known.launch.image == self.image)
    }

    /// Returns the chunks that the caller has found, or else those of the deployed version with the same file.
    fn chunks_of(&self, state: &ClusterState, spec: &ModelSpec) -> Vec<WeightChunk> {
        let known = version_with_files(state, &self.name, &self.spec.template);

        match known.filter(|known| self.chunks.is_empty() && known.sha256 == spec.sha256) {
            Some(known) => state
                .version_settings(&ModelKey { id: self.name.clone(), version: known.version.clone() })
                .chunks
                .clone(),
            None => self.chunks.clone(),
        }
    }
}

impl Resolver<'_> {
    /// Returns the command, and what it changes.
    pub(super) async fn resolve(
        &self,
        state: &ClusterState,
        request: ApplyDeploymentsRequest,
    ) -> Result<(Command, Vec<AppliedDeployment>), Status> {
        let prune = request.prune;
        let dry_run = request.dry_run;
        let known = problems(state);
        let mut wanted = read(state, &known, request)?;
        let remove = if prune { unwanted(state, &wanted) } else { BTreeSet::new() };
        let mut applied: Vec<_> = remove.iter().map(|name| before(state, name)).collect();
        sort_as_placed(&mut wanted);

        let mut draft = state.clone();
        let mut changes = BTreeMap::new();

        // Adapters leave the draft, so that one can move away from a base that is pruned.
        let adapters = wanted
            .iter()
            .filter(|entry| entry.spec.base.is_some() && state.adapters().contains_key(&entry.name));
        preview(
            &mut draft,
            BTreeMap::new(),
            adapters.map(|entry| &entry.name).chain(&remove).cloned().collect(),
        );

        for entry in &mut wanted {
            entry.image = self.pin_image(state, &entry.name, &entry.spec.template).await?;
        }

        let inspections: Vec<_> = wanted.iter().map(|entry| self.alternatives(state, entry)).collect();
        let inspected: Vec<_> = stream::iter(inspections).buffered(MAX_INSPECTIONS).try_collect().await?;
        for (entry, models) in wanted.into_iter().zip(inspected) {
            let classes =
                models.first().and_then(|model| model.traits.as_ref()).map(|traits| traits.classes.clone());
            let (version, Findings { notes, engine, tuning, command, cache_proposals }) =
                match &entry.spec.base {
                    Some(_) => adapter_version(state, &entry.name, models)?,
                    None => self.version(&draft, &entry, models).await?,
                };
            let name = entry.name.clone();
            let mut change = change_to(state, &entry.name, entry.spec, version);
            change.options.engine_check = engine_check(
                state,
                &name,
                &change.version,
                classes.unwrap_or_default(),
                self.skips_engine_check,
            );

            let after = Some(deployment_to_wire(&name, change.spec.clone()));

            let version_after = change.version.name().to_owned();
            let tuning = tuning.map(Into::into);
            applied.push(AppliedDeployment {
                after,
                version_after,
                notes,
                engine,
                tuning,
                command,
                cache_proposals,
                ..before(state, &name)
            });

            preview(&mut draft, [(name.clone(), change.clone())].into(), BTreeSet::new());
            changes.insert(name, change);
        }

        for Problem { name, setting, .. } in problems(&draft) {
            let own = applied.iter_mut().filter(|change| change.name == name.as_str());
            own.for_each(|change| change.notes.push(format!("warning: {setting}")));
        }

        for change in applied.iter_mut().filter(|_| dry_run) {
            add_estimates(&draft, change);
        }

        applied.sort_by(|left, right| left.name.cmp(&right.name));
        Ok((Command::ApplyDeployments { changes, remove }, applied))
    }

    /// Returns the models that a template may stand for; none if its known version stays.
    async fn alternatives(
        &self,
        state: &ClusterState,
        wanted: &Wanted,
    ) -> Result<Vec<InspectedModel>, Status> {
        let Wanted { name, spec: DeploymentSpec { template, .. }, local, .. } = wanted;
        let is_same_adapter = wanted.spec.base.is_some()
            && state.adapters().get(name).is_some_and(|adapter| adapter.model == template.model);
        let keeps_files = local.is_empty() && !self.update_revision;

        match wanted.known_version(state) {
            _ if is_same_adapter && keeps_files => return Ok(Vec::new()),
            Some(known) if keeps_files && !(self.update_recipe && known.requires.engine().is_some()) => {
                return Ok(Vec::new());
            }
            Some(_) => {}
            None => check_names(state, template).map_err(|error| invalid(name.as_str(), &error))?,
        }

        Ok(if local.is_empty() {
            vec![self.inspect(state, name, &wanted.spec).await?]
        } else {
            local.clone()
        })
    }

    async fn version(
        &self,
        state: &ClusterState,
        wanted: &Wanted,
        models: Vec<InspectedModel>,
    ) -> Result<(TargetVersion, Findings), Status> {
        let Wanted { name, spec: DeploymentSpec { template, .. }, .. } = wanted;
        let described = |spec: &ModelSpec| TargetVersion::Described {
            spec: Box::new(name_version(state, spec, template)),
            chunks: wanted.chunks_of(state, spec),
        };

        let mut pinned = wanted.spec.clone();
        pinned.template.launch.image.clone_from(&wanted.image);
        let deployment = &pinned;

        if let Some(known) = wanted.known_version(state) {
            let mut acceptable = models.iter().take(if self.update_revision { 1 } else { MAX_ALTERNATIVES });
            let kept = TargetVersion::Known(known.version.clone());
            match acceptable.find(|model| self.has_weights_of(known, &model.spec)) {
                Some(model) if self.update_recipe && known.requires.engine().is_some() => {
                    let mut model = model.clone();

                    // A later commit with the same files keeps the trust in the earlier one.
                    model.spec.sources.clone_from(&known.sources);
                    return Ok(match self.set_up(state, name, deployment, model).await {
                        Ok((spec, findings)) if has_new_recipe(known, &spec, &findings) => {
                            (described(&spec), findings)
                        }
                        Ok((_, findings)) => (kept, Findings { notes: Vec::new(), ..findings }),
                        Err(refusal) => {
                            let notes = vec![format!(
                                "warning: it keeps its version, since a new one would be refused: {}",
                                refusal.message()
                            )];
                            (kept, Findings { notes, ..Findings::default() })
                        }
                    });
                }
                None if !models.is_empty() => {}
                _ => return Ok((kept, Findings::default())),
            }
        }

        let mut first_refusal = None;
        for model in models {
            match self.set_up(state, name, deployment, model.clone()).await {
                Ok((spec, mut findings)) => {
                    if self.proposes_caches {
                        findings.cache_proposals =
                            Box::pin(self.propose_caches(state, deployment, &model, &spec, &findings)).await;
                    }
                    return Ok((described(&spec), findings));
                }
                Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
            }
        }

        Err(first_refusal
            .unwrap_or_else(|| invalid(name.as_str(), &InvalidSetting::new("model", "it has no version"))))
    }

    /// Earlier releases hashed a folder differently and did not list its files. Such a version stays until an update is requested.
    fn has_weights_of(&self, known: &ModelSpec, model: &ModelSpec) -> bool {
        known.sha256 == model.sha256
            || (known.files.is_empty() && !model.files.is_empty() && !self.update_revision)
    }
}

/// Each model's context is fitted beside the earlier ones, in the order in which placement serves them.
fn sort_as_placed(wanted: &mut [Wanted]) {
    wanted.sort_by_key(|Wanted { spec, .. }| {
        Reverse((
            spec.base.is_none(),
            spec.priority,
            spec.template.parallelism.nodes,
            spec.template.gpus.map(GpuRequest::count),
        ))
    });
}

/// Without a command, no node has answered, and the recipe is unknown.
fn has_new_recipe(known: &ModelSpec, spec: &ModelSpec, findings: &Findings) -> bool {
    spec.recipe != known.recipe && !findings.command.is_empty()
}

fn unwanted(state: &ClusterState, wanted: &[Wanted]) -> BTreeSet<ModelId> {
    let models = state.models().keys().map(|key| &key.id);
    models
        .chain(state.adapters().keys())
        .filter(|id| wanted.iter().all(|entry| entry.name != **id))
        .cloned()
        .collect()
}

/// Returns the weights of an adapter: those that were inspected, or else its known ones.
fn adapter_version(
    state: &ClusterState,
    name: &ModelId,
    models: Vec<InspectedModel>,
) -> Result<(TargetVersion, Findings), Status> {
    let known = state.adapters().get(name).map(|adapter| &adapter.weights);
    let (notes, weights) = match models.into_iter().next() {
        Some(model) if known.is_some_and(|weights| weights.sha256 == model.spec.sha256) => {
            (Vec::new(), AdapterWeights::of(model))
        }
        Some(model) => (model.notes.clone(), AdapterWeights::of(model)),
        None => (Vec::new(), known.cloned()),
    };

    let Some(weights) = weights else {
        let whole =
            InvalidSetting::new("model", "it is a whole model, and no LoRA adapter: add it without a base");
        return Err(invalid(name.as_str(), &check_kind(state, name, false).err().unwrap_or(whole)));
    };

    Ok((TargetVersion::Adapter(Box::new(weights)), Findings { notes, ..Findings::default() }))
}

/// Reads the deployments, and checks their own settings. `known` are the problems that the cluster has already.
fn read(
    state: &ClusterState,
    known: &[Problem],
    request: ApplyDeploymentsRequest,
) -> Result<Vec<Wanted>, Status> {
    let ApplyDeploymentsRequest { deployments, local_models, .. } = request;
    if deployments.len() > MAX_DEPLOYMENTS {
        return Err(invalid_argument(
            "deployments",
            format!("deployments: apply at most {MAX_DEPLOYMENTS} at a time"),
        ));
    }

    let mut local: BTreeMap<String, LocalModel> =
        local_models.into_iter().map(|model| (model.name.clone(), model)).collect();
    let mut all: Vec<Wanted> = Vec::new();
    for deployment in deployments {
        let given = deployment.name.clone();
        let (name, mut spec) = deployment_from_wire(deployment).map_err(|error| invalid(&given, &error))?;
        if all.iter().any(|other| other.name == name) {
            return Err(invalid(&given, &InvalidSetting::new("name", "two deployments have it: rename one")));
        }

        let LocalModel { versions, chunks, .. } = local.remove(&given).unwrap_or_default();

        // The query of a URL may contain a token.
        if let Some(query) = spec.template.model.find('?').filter(|_| !spec.template.model.starts_with('/')) {
            spec.template.model.truncate(query);
        }

        let is_new = |error: &InvalidSetting| {
            known.iter().all(|invalid| (&invalid.name, &invalid.setting) != (&name, error))
        };
        if let Some(error) =
            spec.check().err().filter(is_new).or(check_kind(state, &name, spec.base.is_some()).err())
        {
            return Err(invalid(&given, &error));
        }

        // The context is fitted for the replicas that the model always has.
        spec.replicas = replicas_after_change(None, &spec, "");

        let local =
            versions.into_iter().take(MAX_ALTERNATIVES).map(TryInto::try_into).collect::<Result<_, _>>()?;
        all.push(Wanted {
            name,
            spec,
            local,
            image: None,
            chunks: chunks.iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        });
    }

    Ok(all)
}

/// Applies changes to a draft. A refusal is ignored, since a later change may free an alias; the whole command is checked at the end.
fn preview(
    draft: &mut ClusterState,
    changes: BTreeMap<ModelId, DeploymentChange>,
    remove: BTreeSet<ModelId>,
) {
    draft.apply(draft.epoch().0.saturating_add(1), Command::ApplyDeployments { changes, remove });
}

fn before(state: &ClusterState, name: &ModelId) -> AppliedDeployment {
    let adapter =
        state.adapters().get(name).map(|adapter| (adapter.spec(), adapter.weights.version().to_owned()));
    let known = state.deployment(name).map(|deployment| (deployment.spec, deployment.version)).or(adapter);
    let (before, version) = known.map(|(spec, version)| (deployment_to_wire(name, spec), version)).unzip();
    AppliedDeployment {
        name: name.to_string(),
        before,
        version_before: version.unwrap_or_default(),
        ..Default::default()
    }
}

pub(super) fn invalid(name: &str, InvalidSetting { key, problem }: &InvalidSetting) -> Status {
    let field = format!("deployments.{name}.{key}");
    invalid_argument(&field, format!("{field}: {problem}"))
}

/// Attributes the error of a node to the model of a deployment.
pub(super) fn in_model(name: &ModelId, error: &Status) -> Status {
    let reason = Reason::of(error).and_then(|reason| reason.parse().ok()).unwrap_or(Reason::Refused);
    let field = format!("deployments.{name}.model");
    invalid_argument_because(reason, &field, format!("{field}: {}", error.message()))
}

/// Validates the command of a request, and returns its outcome. An error names the setting of the request that is at fault.
pub(super) fn validate(state: &ClusterState, command: &Command) -> Result<CommandOutcome, Status> {
    let change = |name: &ModelId| match command {
        Command::ApplyDeployments { changes, .. } => changes.get(name),
        _ => None,
    };
    match validation::validate(&mut state.clone(), command.clone()) {
        Err(Problem { name, setting, .. }) if change(&name).is_some() => {
            Err(invalid(name.as_str(), &setting))
        }
        Err(problem) => Err(match problem.dependency.as_ref().filter(|other| change(other).is_some()) {
            Some(other) => invalid(other.as_str(), &InvalidSetting::new("model", problem.as_consequence())),
            None => status(Reason::Refused, problem.as_consequence()),
        }),
        Ok(CommandOutcome::Refused { reason }) => Err(refusal_of(command, &reason)),
        Ok(outcome) => Ok(outcome),
    }
}

fn refusal_of(command: &Command, reason: &CommandRefusal) -> Status {
    let Command::ApplyDeployments { changes, .. } = command else { return refusal_status(reason) };
    let (taken, model) = match reason {
        CommandRefusal::NameTaken { name, model } => (name, model),
        CommandRefusal::MissingBase { adapter, base } if changes.contains_key(adapter) => {
            let problem =
                format!("{base} is not served as a base model: deploy it, and use its name and not an alias");
            return invalid(adapter.as_str(), &InvalidSetting::new("base", problem));
        }
        _ => return refusal_status(reason),
    };

    let with_alias =
        changes.iter().find(|(name, change)| *name != model && change.spec.aliases.contains(taken));
    let problem =
        format!("{taken} is already a name of the model {model}: choose another, or remove it there");
    match with_alias {
        Some((name, _)) => invalid(name.as_str(), &InvalidSetting::new("aliases", problem)),
        None => invalid(taken, &InvalidSetting::new("name", problem)),
    }
}
