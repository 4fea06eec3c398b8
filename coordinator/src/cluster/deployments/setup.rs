//! Sets up a new version of a deployment with the answers of the nodes.

use helixflow_model::{
    Capabilities, DeploymentSpec, GpuRequest, InspectedModel, InvalidSetting, ModelId, ModelSpec, Tuning,
};
use helixflow_policy::deployment_setup::choices;
use helixflow_policy::engine_check::{common_tuning, refusal_warnings, weigh};
use helixflow_policy::model_setup::{
    EngineOffer, ModelChoices, ModelSetup, check_pool, check_pool_shape, set_up,
};
use helixflow_policy::placement::memory_estimates;
use helixflow_policy::state::ClusterState;
use helixflow_proto::v1::CacheProposal;
use tonic::Status;

use super::resolve::{Resolver, in_model, invalid};

/// The findings on a deployment, for the user.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) notes: Vec<String>,
    /// The attached engine that the version requires, or empty.
    pub(super) engine: String,
    pub(super) tuning: Option<Tuning>,
    pub(super) command: Vec<String>,
    pub(super) cache_proposals: Vec<CacheProposal>,
}

impl Resolver<'_> {
    pub(super) async fn set_up(
        &self,
        state: &ClusterState,
        name: &ModelId,
        DeploymentSpec { template, replicas, .. }: &DeploymentSpec,
        mut model: InspectedModel,
    ) -> Result<(ModelSpec, Findings), Status> {
        let refuse = |error: InvalidSetting| invalid(name.as_str(), &error);
        model.spec.launch = template.launch.clone();

        let choices = ModelChoices {
            skips_engine_check: self.skips_engine_check,
            ..choices(name, &model.spec.id, template, *replicas)
        };
        let offers = self.offers(state, name, &model, &choices).await?;
        let ModelSetup { spec, mut notes } = set_up(state, &model, &choices, &offers).map_err(refuse)?;
        Capabilities::ALL.check(&spec).map_err(refuse)?;

        let Some(engine) = spec.requires.engine().map(str::to_owned) else {
            return Ok((spec, Findings { notes, ..Findings::default() }));
        };

        check_pool_shape(state, &spec, &choices).map_err(refuse)?;
        if let Some(pool) = spec.prefill_pool() {
            let is_plain = pool.shape().is_plain();
            let choices = ModelChoices { gpus: pool.gpus, ..choices.clone() };
            let offers =
                self.offers(state, name, &InspectedModel { spec: pool, ..model.clone() }, &choices).await?;
            check_pool(&ModelChoices { gpus: choices.gpus.filter(|_| is_plain), ..choices }, &offers)
                .map_err(refuse)?;
            weigh(&offers, self.skips_engine_check, &mut notes).map_err(refuse)?;
        }

        // Only the nodes know which combinations their engine has, and the sizes are complete only now.
        let derived = || {
            let estimate = memory_estimates(state, &spec, &choices.placement()).into_iter().next()?;
            GpuRequest::from_thousandths(estimate.gpus.saturating_mul(1000)).ok()
        };

        let choices = ModelChoices { gpus: spec.gpus.or_else(derived), ..choices.clone() };
        let offers =
            self.offers(state, name, &InspectedModel { spec: spec.clone(), ..model }, &choices).await?;
        let refusals = offers.iter().map(|offer| offer.refusal.clone()).collect::<Option<Vec<_>>>();
        if let Some(refusal) = refusals.and_then(|mut all| all.pop()) {
            return Err(refuse(InvalidSetting::new(
                template.parallelism.first_key().unwrap_or("engine"),
                // The notes say why a replica has several nodes.
                [vec![refusal], notes].concat().join("\n"),
            )));
        }

        let offers = weigh(&offers, self.skips_engine_check, &mut notes).map_err(refuse)?;
        notes.extend(refusal_warnings(&offers));

        let first = offers.iter().find(|offer| offer.refusal.is_none());
        let command = first.map(|offer| offer.advice.command.clone()).unwrap_or_default();
        Ok((
            spec,
            Findings {
                notes,
                engine,
                tuning: Some(common_tuning(&offers)),
                command,
                cache_proposals: Vec::new(),
            },
        ))
    }

    async fn offers(
        &self,
        state: &ClusterState,
        name: &ModelId,
        model: &InspectedModel,
        choices: &ModelChoices,
    ) -> Result<Vec<EngineOffer>, Status> {
        self.models.offers(state, model, choices, self.context).await.map_err(|error| in_model(name, &error))
    }
}
