//! Turns an edit into a command. [`helixflow_policy::deployment_edit`] has the rules, and this module asks the nodes for the facts.
//!
//! For example, an admin runs `model rollout Qwen/Qwen4 --name coder --tune` while `coder` runs GLM. A node reads the new model, whose family
//! is another one, so the edit drops GLM's parsers. A dry run then finds the recommended arguments. The result is resolved like a
//! deployment file with one entry.

use helixflow_model::{DeploymentSpec, InspectedModel, InvalidSetting, ModelSpec, Quantization};
use helixflow_policy::deployment_edit::{DeploymentEdit, EditedDeployment, ImageChoice, ReplacedOwners};
use helixflow_policy::state::{ClusterState, Command, Deployment, ModelKey};
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::{deployment_from_wire, deployment_to_wire};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hub_name::HubName;
use helixflow_proto::v1::{self, AppliedDeployment, ApplyDeploymentsRequest, EditKind, LocalModel, Tuning};
use tonic::Status;

use super::edit_request::EditRequest;
use super::resolve::{Resolver, invalid};
use crate::models;

/// Applies one edit to one state of the cluster.
pub(super) struct Editor<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) models: &'a models::Service,
    pub(super) context: &'a CallContext,
    pub(super) request: &'a EditRequest,
}

/// The deployment that an edit leads to.
#[derive(Clone)]
struct Draft {
    spec: DeploymentSpec,
    /// The inspection of its model; `None` if the deployment keeps its files.
    model: Option<LocalModel>,
    /// Whether the model moves on to the commit that its revision stands for now.
    update_revision: bool,
    dropped: Vec<String>,
    notes: Vec<String>,
}

impl Editor<'_> {
    /// Returns the command, and what it changes.
    pub(super) async fn resolve(&self) -> Result<(Command, Vec<AppliedDeployment>), Status> {
        let request = self.request;
        let before = self.settings_before()?;
        let mut draft = self.draft(&before).await?;

        if request.edit.needs_attached_engine() && draft.spec.template.engine.is_none() {
            draft.spec.template.engine = self.find_engine(&draft).await?;
        }
        if request.tunes {
            self.tune(&before, &mut draft).await?;
        }

        let resolver = self.resolver(draft.update_revision);
        let (mut command, mut applied) = Box::pin(resolver.resolve(self.state, self.to_file(&draft))).await?;

        if let Command::ApplyDeployments { changes, .. } = &mut command {
            for change in changes.values_mut() {
                change.options.allows_downtime = request.allows_downtime;
                change.options.skips_checks = request.skips_quick_checks;
                change.options.resumes = request.resumes;
            }
        }

        if let Some(own) = applied.first_mut() {
            own.notes.splice(..0, draft.notes);
            own.dropped = draft.dropped;
        }

        Ok((command, applied))
    }

    /// Returns the settings on which the edit builds, or refuses it if the deployment is not as its caller expects.
    fn settings_before(&self) -> Result<DeploymentSpec, Status> {
        let EditRequest { name, kind, edit, expected_version, resumes, .. } = self.request;
        let refuse = |problem: String| Err(status(Reason::Refused, problem));

        let deployment = self.state.deployment(name);
        if *resumes && deployment.as_ref().is_some_and(|deployment| deployment.halt_reason().is_none()) {
            return refuse(format!(
                "no rollout of {name} is halted: `helixflow model list` shows the rollouts"
            ));
        }

        let adapter = self
            .state
            .adapters()
            .get(name)
            .map(|adapter| (adapter.spec(), adapter.weights.version().to_owned()));
        let known = deployment.map(|Deployment { spec, version, .. }| (spec, version)).or(adapter);

        match (known, kind) {
            (Some(_), EditKind::Create) => {
                refuse(format!("{name} is served already: roll it out, or choose another name"))
            }
            (Some((_, version)), _)
                if expected_version.as_ref().is_some_and(|expected| *expected != version) =>
            {
                refuse(format!(
                    "{name} was changed to version {version} meanwhile: look at that change, and make yours again"
                ))
            }
            (Some((spec, _)), _) => Ok(spec),
            (None, EditKind::Rollout) => {
                let problem =
                    format!("{name} has no other version to replace: `helixflow model add` serves a model");
                Err(status(Reason::UnknownModel, problem))
            }
            (None, EditKind::Change) => Err(status(
                Reason::UnknownModel,
                format!("{name} is not served: `helixflow model list` shows the models"),
            )),
            (None, EditKind::Create | EditKind::Unspecified) => {
                let model = edit.model.clone().unwrap_or_else(|| name.to_string());
                let defaults = deployment_from_wire(v1::Deployment {
                    name: name.to_string(),
                    model,
                    ..Default::default()
                });
                defaults.map(|(_, spec)| spec).map_err(|error| self.invalid(&error))
            }
        }
    }

    /// Applies the edit, and inspects the model if it may have other files.
    async fn draft(&self, before: &DeploymentSpec) -> Result<Draft, Status> {
        let EditRequest { name, edit, local_models, .. } = self.request;
        let engine_kind = self.changes_engine_kind(before).await;

        let same_files = DeploymentEdit { model: None, ..edit.clone() };
        let same_files =
            self.apply(&same_files, before, &ReplacedOwners { engine_kind, ..Default::default() })?;
        let same_files = Draft::new(same_files, None);

        let named = edit.model.as_deref().unwrap_or(&before.template.model);
        let is_served = self.state.deployment(name).is_some() || self.state.adapters().contains_key(name);
        let is_repeated = is_served && repeats(named, &before.template.model);
        if is_repeated && local_models.is_empty() && !self.moves_revision_on() {
            return Ok(same_files);
        }

        let first_local = local_models.first().map(first_version).transpose()?.flatten();
        let is_gguf = first_local
            .map_or_else(|| named.to_lowercase().contains("gguf"), |model| !model.spec.has_safetensors());
        let mut replaced = ReplacedOwners { repository: !is_repeated, family: None, engine_kind, is_gguf };

        let model = match self.inspect(&self.apply(edit, before, &replaced)?.spec).await {
            Ok(model) => model,
            // The rest of the edit needs no hub.
            Err(error)
                if is_repeated && local_models.is_empty() && same_files.spec.template != before.template =>
            {
                let cause = error.message().split_once(": ").map_or(error.message(), |(_, cause)| cause);
                let notes = vec![format!(
                    "warning: it stays at its commit, since no later one can be looked up: {cause}"
                )];
                return Ok(Draft { notes, ..same_files });
            }
            Err(error) => return Err(error),
        };

        let new_family = first_version(&model)?.map(|model| model.spec.architecture);
        let old_family = self.deployed_version().map(|version| &version.architecture);
        replaced.family =
            old_family.filter(|old| new_family.is_some_and(|new| new != **old)).map(ToString::to_string);

        Ok(Draft::new(self.apply(edit, before, &replaced)?, Some(model)))
    }

    /// Returns whether the edit looks for a later commit of the model. A rollout of an image changes one thing, and so does not.
    fn moves_revision_on(&self) -> bool {
        let EditRequest { kind, edit, .. } = self.request;
        let is_on_hub = edit.model.as_deref().is_some_and(|model| HubName::parse(model).is_ok());

        *kind == EditKind::Rollout && is_on_hub && edit.image.is_none()
    }

    /// Returns the caller's inspection for a deployment's quantization, or else that of a node.
    async fn inspect(&self, spec: &DeploymentSpec) -> Result<LocalModel, Status> {
        let EditRequest { name, local_models, .. } = self.request;

        for local in local_models {
            if first_version(local)?.is_some_and(|model| model.spec.quantization == spec.template.quantize) {
                return Ok(LocalModel { name: name.to_string(), ..local.clone() });
            }
        }

        if !local_models.is_empty() {
            let format = spec.template.quantize.map_or("none", Quantization::as_str);
            let problem =
                format!("the model was not read for the quantization {format}: run the command again");
            return Err(self.invalid(&InvalidSetting::new("quantize", problem)));
        }

        let model = self.resolver(true).inspect(self.state, name, spec).await?;
        Ok(LocalModel { name: name.to_string(), versions: vec![model.into()], chunks: Vec::new() })
    }

    /// Returns whether the edit names an engine that is another program than the deployment's, or that no node knows to be the same.
    async fn changes_engine_kind(&self, before: &DeploymentSpec) -> bool {
        let engines = before.template.engine.as_ref().zip(self.request.edit.engine.as_ref());
        let Some(((old, new), version)) =
            engines.filter(|(old, new)| old != new).zip(self.deployed_version())
        else {
            return false;
        };

        let old_kind = self.models.engine_kind(self.state, old, version, self.context).await;
        let new_kind = self.models.engine_kind(self.state, new, version, self.context).await;
        old_kind.is_none() || old_kind != new_kind
    }

    /// Returns the attached engine that the nodes would choose, which the edit's settings then belong to.
    async fn find_engine(&self, draft: &Draft) -> Result<Option<String>, Status> {
        let mut plain = draft.clone();
        let launch = &mut plain.spec.template.launch;
        launch.engine_args.clear();
        launch.image = None;
        launch.kv_cache = None;

        let engine = self.dry_run(&plain).await?.engine;
        Ok(Some(engine).filter(|engine| !engine.is_empty()))
    }

    /// Takes the smaller variant and the arguments that the nodes recommend.
    async fn tune(&self, before: &DeploymentSpec, draft: &mut Draft) -> Result<(), Status> {
        let mut offer = self.dry_run(draft).await?;
        let variant = offer.tuning.clone().unwrap_or_default().variant;

        if !variant.is_empty() {
            // A variant that is deployed already keeps its commit.
            draft.update_revision = self.moves_revision_on() || before.template.model != variant;
            draft.model = None;
            draft.notes.push(format!("tuned with smaller variant: {variant}"));
            draft.spec.template.model.clone_from(&variant);
            offer = self.dry_run(draft).await?;
        }

        let Tuning { arguments, .. } = offer.tuning.unwrap_or_default();
        if arguments.is_empty() && variant.is_empty() {
            draft.notes.push("no further tuning is known for it on these GPUs".to_owned());
        }

        for (purpose, argument) in arguments {
            draft.notes.push(format!("tuned with {purpose}: {argument}"));
            draft.spec.template.engine = Some(offer.engine.clone());
            draft.spec.template.launch.engine_args.push(argument);
        }

        Ok(())
    }

    /// Returns the nodes' findings on a draft. The engine check waits for the final one, whose arguments may change its result.
    async fn dry_run(&self, draft: &Draft) -> Result<AppliedDeployment, Status> {
        let resolver = Resolver {
            skips_engine_check: true,
            update_recipe: true,
            proposes_caches: false,
            ..self.resolver(draft.update_revision)
        };

        let (_, mut applied) = Box::pin(resolver.resolve(self.state, self.to_file(draft))).await?;
        Ok(applied.pop().unwrap_or_default())
    }

    fn resolver(&self, update_revision: bool) -> Resolver<'_> {
        let request = self.request;
        let is_rollout = request.kind == EditKind::Rollout;

        Resolver {
            models: self.models,
            context: self.context,
            update_revision,
            update_recipe: is_rollout,
            update_image: is_rollout && matches!(request.edit.image, Some(ImageChoice::Named(_))),
            proposes_caches: request.proposes_caches,
            skips_engine_check: request.skips_engine_check,
        }
    }

    /// Returns a draft as a deployment file with one entry.
    fn to_file(&self, draft: &Draft) -> ApplyDeploymentsRequest {
        ApplyDeploymentsRequest {
            deployments: vec![deployment_to_wire(&self.request.name, draft.spec.clone())],
            local_models: draft.model.clone().into_iter().collect(),
            dry_run: self.request.dry_run,
            ..Default::default()
        }
    }

    fn deployed_version(&self) -> Option<&ModelSpec> {
        let id = self.request.name.clone();
        let version = self.state.deployment(&id)?.version;

        self.state.models().get(&ModelKey { id, version })
    }

    fn apply(
        &self,
        edit: &DeploymentEdit,
        before: &DeploymentSpec,
        replaced: &ReplacedOwners,
    ) -> Result<EditedDeployment, Status> {
        edit.apply(before, replaced).map_err(|error| self.invalid(&error))
    }

    fn invalid(&self, error: &InvalidSetting) -> Status {
        invalid(self.request.name.as_str(), error)
    }
}

impl Draft {
    fn new(EditedDeployment { spec, dropped }: EditedDeployment, model: Option<LocalModel>) -> Self {
        Self { spec, update_revision: model.is_some(), model, dropped, notes: Vec::new() }
    }
}

/// Returns whether a name stands for the repository or the path of a deployment, and asks for no other revision.
fn repeats(named: &str, deployed: &str) -> bool {
    let on_hub = HubName::parse(named).ok().zip(HubName::parse(deployed).ok());
    named == deployed || on_hub.is_some_and(|(named, deployed)| named.repeats(&deployed))
}

fn first_version(local: &LocalModel) -> Result<Option<InspectedModel>, Status> {
    Ok(local.versions.first().cloned().map(TryInto::try_into).transpose()?)
}
