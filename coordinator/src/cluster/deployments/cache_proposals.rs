//! Finds the larger caches that a new version could have. Each is set up as if the admin had asked for it, so the nodes have accepted it.

use futures::future::join_all;
use helixflow_model::{DeploymentSpec, InspectedModel, KvCacheOptions, ModelSpec, ModelTask};
use helixflow_policy::capacity::{ReplicaRoom, fp8_argument};
use helixflow_policy::deployment_setup::choices;
use helixflow_policy::state::ClusterState;
use helixflow_proto::v1::CacheProposal;

use super::resolve::Resolver;
use super::setup::Findings;

/// The additions to a deployment that one proposal makes.
#[derive(Clone, Copy)]
struct Additions<'a> {
    host_tier: bool,
    fp8_argument: Option<&'a str>,
}

impl Resolver<'_> {
    /// Returns the proposals with which more conversations fit than with `spec`, which was set up from the deployment and the model.
    pub(super) async fn propose_caches(
        &self,
        state: &ClusterState,
        deployment: &DeploymentSpec,
        model: &InspectedModel,
        spec: &ModelSpec,
        findings: &Findings,
    ) -> Vec<CacheProposal> {
        let settings =
            choices(&spec.id, &model.spec.id, &deployment.template, deployment.replicas).placement();
        let room = |spec: &ModelSpec| ReplicaRoom::of(state, spec, &settings);

        let Some((tuning, before)) =
            findings.tuning.as_ref().zip(room(spec)).filter(|_| spec.task() == ModelTask::Generate)
        else {
            return Vec::new();
        };

        let propose = async |additions: Additions<'_>| {
            let changed = additions.apply_to(deployment, &findings.engine);
            let (spec, _) = self.set_up(state, &spec.id, &changed, model.clone()).await.ok()?;
            let after = room(&spec)?;

            Some(CacheProposal {
                host_tier_bytes: after.host_tier.filter(|_| additions.host_tier).map_or(0, |size| size.0),
                fp8_argument: additions.fp8_argument.unwrap_or_default().to_owned(),
                gpus: after.gpus,
                conversations: after.conversations,
                conversation_tokens: after.conversation_tokens,
                conversations_before: before.conversations,
            })
        };

        let fp8 = fp8_argument(spec, tuning);
        let mut proposals = Vec::new();
        for additions in Additions::possible(spec.launch.kv_cache.is_none(), fp8.as_deref()) {
            proposals.push(propose(additions));
        }

        // A proposal must add to what its parts give by themselves. A host tier that is smaller than the GPUs' cache does not.
        let proposals: Vec<CacheProposal> = join_all(proposals).await.into_iter().flatten().collect();
        let gains = |proposal: &&CacheProposal| {
            let has_both = proposal.host_tier_bytes > 0 && !proposal.fp8_argument.is_empty();
            let parts = proposals.iter().filter(|part| has_both && part != proposal);
            proposal.conversations > parts.map(|part| part.conversations).fold(before.conversations, u32::max)
        };
        proposals.iter().filter(gains).cloned().collect()
    }
}

impl<'a> Additions<'a> {
    fn possible(lacks_host_tier: bool, fp8_argument: Option<&'a str>) -> Vec<Self> {
        let mut possible = Vec::new();

        if fp8_argument.is_some() {
            possible.push(Self { host_tier: false, fp8_argument });
        }
        if lacks_host_tier {
            possible.push(Self { host_tier: true, fp8_argument: None });
        }
        if lacks_host_tier && fp8_argument.is_some() {
            possible.push(Self { host_tier: true, fp8_argument });
        }

        possible
    }

    fn apply_to(self, deployment: &DeploymentSpec, engine: &str) -> DeploymentSpec {
        let mut changed = deployment.clone();
        let template = &mut changed.template;

        template.engine = Some(engine.to_owned());
        template.launch.engine_args.extend(self.fp8_argument.map(str::to_owned));
        if self.host_tier {
            template.launch.kv_cache = Some(KvCacheOptions::default());
        }

        changed
    }
}
