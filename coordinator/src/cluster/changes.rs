//! Converts an admin's request to the commands that change models and nodes, for a write or for a dry run.

use std::collections::BTreeSet;

use helixflow_model::{ModelId, NodeId, Region, RegionStatus, SchedulingState};
use helixflow_policy::state::{Command, Traffic, VersionSettings};
use helixflow_proto::convert::model_from_wire;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{
    AddModelRequest, PlannedChange, RemoveModelRequest, ScaleModelRequest, SetRegionStatusRequest,
    SetSchedulingRequest, SetTrafficRequest,
};
use tonic::Status;

/// Returns the command that adds a version of a model.
pub(super) fn add_model(request: AddModelRequest) -> Result<Command, Status> {
    let AddModelRequest { model, details, regions, traffic_percent, chunks, max_staleness_s, .. } = request;
    let spec = model_from_wire(model, details)?;
    let regions: Result<BTreeSet<Region>, _> = regions.into_iter().map(Region::new).collect();
    let regions = regions.map_err(|error| invalid_argument("regions", error.to_string()))?;

    let traffic = traffic_percent.map(traffic).unwrap_or_default();
    let chunks = chunks.iter().map(TryFrom::try_from).collect::<Result<_, _>>()?;
    Ok(Command::AddVersion {
        spec,
        settings: Some(
            VersionSettings { regions, traffic, chunks, max_staleness_s, ..Default::default() }.into(),
        ),
    })
}

/// Returns the command that changes a model's number of replicas.
pub(super) fn scale_model(request: ScaleModelRequest) -> Result<Command, Status> {
    let ScaleModelRequest { model, version, replicas, .. } = request;
    Ok(Command::ScaleModel { model: model_id(&model)?, version, replicas })
}

/// Returns the command that removes a version of a model.
pub(super) fn remove_model(request: RemoveModelRequest) -> Result<Command, Status> {
    let RemoveModelRequest { model, version, .. } = request;
    Ok(Command::RemoveModel { model: model_id(&model)?, version })
}

/// Returns the command that changes the requests that a version gets.
pub(super) fn set_traffic(request: SetTrafficRequest) -> Result<Command, Status> {
    let SetTrafficRequest { model, version, percent, .. } = request;
    Ok(Command::SetTraffic { model: model_id(&model)?, version, traffic: traffic(percent) })
}

/// Returns the command that sets the status of a region as an operator.
pub(super) fn set_region_status(request: SetRegionStatusRequest) -> Result<Command, Status> {
    let status = request.status().try_into()?;
    if matches!(status, RegionStatus::Suspect | RegionStatus::Returning) {
        return Err(invalid_argument(
            "status",
            "status: only the leader sets this status; give healthy, evacuating or failed",
        ));
    }

    let region =
        Region::new(request.region).map_err(|error| invalid_argument("region", error.to_string()))?;
    Ok(Command::SetRegionStatus { region, status, expected: None })
}

/// Returns the command that cordons or drains a node, or ends that.
pub(super) fn set_scheduling(request: SetSchedulingRequest) -> Result<Command, Status> {
    let node = NodeId(request.node);
    let scheduling = request.duty().try_into()?;
    match (request.force, scheduling) {
        (false, _) => Ok(Command::SetScheduling { node, scheduling }),
        (true, SchedulingState::Draining) => Ok(Command::ForceDrain { node }),
        (true, _) => Err(invalid_argument("force", "force: only a drain can be forced")),
    }
}

/// Returns the command of a change that is only planned.
pub(super) fn planned(PlannedChange { change }: PlannedChange) -> Result<Command, Status> {
    match change.ok_or_else(|| invalid_argument("changes", "changes: one of them is empty"))? {
        Change::AddModel(request) => add_model(request),
        Change::ScaleModel(request) => scale_model(request),
        Change::RemoveModel(request) => remove_model(request),
        Change::SetScheduling(request) => set_scheduling(request),
        Change::SetRegionStatus(request) => set_region_status(request),
    }
}

fn model_id(name: &str) -> Result<ModelId, Status> {
    ModelId::new(name).map_err(|error| invalid_argument("model", error.to_string()))
}

/// The state machine refuses a percentage above 100.
fn traffic(percent: u32) -> Traffic {
    Traffic(u8::try_from(percent).unwrap_or(u8::MAX))
}
