//! Reads the message of an edit.

use helixflow_model::{Bytes, InvalidSetting, ModelId, Region};
use helixflow_policy::deployment_edit::{DeploymentEdit, HostTierChoice, ImageChoice};
use helixflow_proto::convert::{parse_gpu_request, parse_quantization};
use helixflow_proto::error::invalid_argument;
use helixflow_proto::hub_name::HubName;
use helixflow_proto::v1::{EditDeploymentRequest, EditKind, HostTierEdit, LocalModel};
use tonic::Status;

use super::resolve::invalid;

/// An edit, and how it is to be made.
#[expect(clippy::struct_excessive_bools, reason = "each is an option of the commands")]
pub(super) struct EditRequest {
    pub(super) kind: EditKind,
    pub(super) name: ModelId,
    pub(super) edit: DeploymentEdit,
    /// The caller's inspections of the model, one for each quantization.
    pub(super) local_models: Vec<LocalModel>,
    pub(super) expected_version: Option<String>,
    pub(super) tunes: bool,
    pub(super) allows_downtime: bool,
    pub(super) skips_quick_checks: bool,
    pub(super) resumes: bool,
    pub(super) dry_run: bool,
    pub(super) skips_engine_check: bool,
    pub(super) proposes_caches: bool,
}

impl EditRequest {
    pub(super) fn read(wire: EditDeploymentRequest) -> Result<Self, Status> {
        let name = read_name(&wire)?;

        Ok(Self {
            kind: wire.kind(),
            edit: read_edit(&name, &wire)?,
            name,
            expected_version: given(&wire.expected_version),
            local_models: wire.local_models,
            tunes: wire.tune,
            allows_downtime: wire.allow_downtime,
            skips_quick_checks: wire.skip_quick_checks,
            resumes: wire.resume,
            dry_run: wire.dry_run,
            skips_engine_check: wire.skip_engine_check,
            proposes_caches: wire.propose_caches,
        })
    }
}

fn read_name(wire: &EditDeploymentRequest) -> Result<ModelId, Status> {
    if !wire.name.is_empty() {
        return ModelId::new(wire.name.as_str())
            .map_err(|error| invalid_argument("name", format!("name: {error}")));
    }

    let on_hub =
        HubName::parse(&wire.model).map_err(|error| invalid_argument("model", format!("model: {error}")))?;
    Ok(on_hub.id().clone())
}

fn read_edit(name: &ModelId, wire: &EditDeploymentRequest) -> Result<DeploymentEdit, Status> {
    let refuse = |key, problem: String| invalid(name.as_str(), &InvalidSetting::new(key, problem));

    // The query of a URL may contain a token.
    let is_path = wire.model.starts_with('/');
    let model = if is_path { &wire.model } else { wire.model.split('?').next().unwrap_or_default() };

    let image =
        wire.image.as_deref().map(|image| given(image).map_or(ImageChoice::OfNodes, ImageChoice::Named));
    let host_tier = wire.host_tier.map(|HostTierEdit { is_off, host_bytes }| {
        if is_off { HostTierChoice::Off } else { HostTierChoice::On(host_bytes.map(Bytes)) }
    });

    let base = given(&wire.base).map(ModelId::new).transpose();
    let regions: Result<_, _> = wire.regions.iter().map(Region::new).collect();

    Ok(DeploymentEdit {
        model: given(model),
        engine: given(&wire.engine),
        image,
        gpus: parse_gpu_request(wire.gpu_thousandths)?,
        context: wire.context,
        quantize: parse_quantization(&wire.quantization)?,
        engine_args: wire.engine_args.clone(),
        host_tier,
        trust_remote_code: given(&wire.trust_remote_code),
        replicas: wire.replicas,
        min_replicas: wire.min_replicas,
        max_replicas: wire.max_replicas,
        base: base.map_err(|error| refuse("base", error.to_string()))?,
        max_lora_rank: wire.max_lora_rank,
        regions: regions.map_err(|error| refuse("regions", error.to_string()))?,
        max_staleness_s: wire.max_staleness_s,
        traffic: wire.traffic,
        max_unavailable: wire.max_unavailable,
        rollback_on_regression: wire.rollback_on_regression,
    })
}

fn given(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}
