//! The options of `model add` and `model rollout` for an attached engine: arguments, tuning, the host tier, trust and the engine check.

use helixflow_client::{Client, ClientError};
use helixflow_proto::v1::{AppliedDeployment, ApplyDeploymentsRequest, Deployment, Tuning};

use super::cache_options::HostTier;
use super::deploy::current;
use crate::commands::deployment::report::tuning_lines;
use crate::output::terminal;

#[derive(Debug, clap::Args)]
pub(super) struct EngineOptions {
    /// Take the recommended engine arguments and the smaller variant that `model add --dry-run` names
    #[arg(long, conflicts_with = "quantize")]
    tune: bool,
    /// Keep evicted conversations in host memory: auto, a size for each replica such as 400GB, or off, which also removes a disk tier
    #[arg(long, value_name = "SIZE", conflicts_with = "quantize", value_parser = HostTier::parse)]
    host_tier: Option<HostTier>,
    /// Let the engine run the code in the model's repository at this commit, on nodes with `allow_remote_code`
    #[arg(long, value_name = "COMMIT", conflicts_with = "quantize")]
    trust_remote_code: Option<String>,
    /// Accept the model even if the engines of all nodes are expected to fail on it
    #[arg(long)]
    skip_engine_check: bool,
    /// Arguments for the engine, after `--`; they replace those that the model has, and the nodes must allow their flags
    #[arg(last = true, value_name = "ENGINE_ARGS", conflicts_with = "quantize")]
    engine_args: Vec<String>,
}

impl EngineOptions {
    /// Adds the options to the one deployment of a request. Dry runs find the engine and the tuning.
    pub(super) async fn complete(
        &self,
        client: &Client,
        request: &mut ApplyDeploymentsRequest,
    ) -> Result<(), ClientError> {
        request.skip_engine_check = self.skip_engine_check;
        let Some(mut deployment) = request.deployments.pop() else { return Ok(()) };

        if let Some(commit) = &self.trust_remote_code {
            deployment.launch.get_or_insert_default().trust_remote_code.clone_from(commit);
        }

        let needs_engine =
            !self.engine_args.is_empty() || self.host_tier.is_some_and(|tier| tier != HostTier::Off);
        if needs_engine && deployment.engine.is_empty() {
            deployment.engine = dry_run(client, request, &deployment).await?.engine;
        }

        if let Some(tier) = self.host_tier {
            tier.apply_to(&mut deployment);
        }

        if !self.engine_args.is_empty() {
            deployment.launch.get_or_insert_default().engine_args.clone_from(&self.engine_args);
        }

        if self.tune {
            tune(client, request, &mut deployment).await?;
        }

        request.deployments.push(deployment);
        Ok(())
    }
}

async fn tune(
    client: &Client,
    request: &mut ApplyDeploymentsRequest,
    deployment: &mut Deployment,
) -> Result<(), ClientError> {
    let mut offer = dry_run(client, request, deployment).await?;
    let variant = offer.tuning.clone().unwrap_or_default().variant;
    if !variant.is_empty() {
        // A variant that is deployed already keeps its commit.
        let is_deployed =
            current(client, &deployment.name).await?.is_some_and(|deployed| deployed.model == variant);
        deployment.model = variant.clone();
        request.update_revision = request.update_recipe || !is_deployed;
        offer = dry_run(client, request, deployment).await?;
    }

    let tuning = Tuning { variant, ..offer.tuning.unwrap_or_default() };
    let name = &deployment.name;
    let lines = tuning_lines(&tuning);
    if lines.is_empty() {
        terminal::message(format_args!("{name}: no further tuning is known for it on these GPUs"));
    }

    lines.iter().for_each(|line| terminal::message(format_args!("{name}: tuned with {line}")));
    if !tuning.arguments.is_empty() {
        deployment.engine = offer.engine;
        deployment.launch.get_or_insert_default().engine_args.extend(tuning.arguments.into_values());
    }

    Ok(())
}

/// Returns the nodes' findings on a deployment. The engine check waits for the final request, whose arguments may change its result.
async fn dry_run(
    client: &Client,
    request: &ApplyDeploymentsRequest,
    deployment: &Deployment,
) -> Result<AppliedDeployment, ClientError> {
    let request = ApplyDeploymentsRequest {
        deployments: vec![deployment.clone()],
        dry_run: true,
        skip_engine_check: true,
        update_recipe: true,
        propose_caches: false,
        ..request.clone()
    };
    Ok(client.apply_deployments(request).await?.deployments.pop().unwrap_or_default())
}
