//! Server metadata, model metadata and the repository index, from the routing table.

use helixflow_model::TenantId;
use helixflow_policy::routing::ServedVersion;
use helixflow_proto::error::Reason;
use helixflow_proto::inference::model_metadata_response::TensorMetadata;
use helixflow_proto::inference::repository_index_response::ModelIndex;
use helixflow_proto::inference::{
    ModelMetadataRequest, ModelMetadataResponse, ModelReadyRequest, ModelReadyResponse,
    RepositoryIndexResponse, ServerMetadataResponse,
};

use super::reply::{LOGPROBS_OUTPUT, TEXT_OUTPUT};
use crate::dispatch::model_name::ModelName;
use crate::nodes::snapshot::Snapshot;
use crate::request::error::RequestError;

/// Extensions of the protocol that are fully supported: request parameters. Of the model repository there is only the index.
const EXTENSIONS: [&str; 1] = ["parameters"];
/// The inputs of every language model: name and datatype.
const INPUTS: [(&str, &str); 7] = [
    ("text_input", "BYTES"),
    ("stream", "BOOL"),
    ("sampling_parameters", "BYTES"),
    ("exclude_input_in_output", "BOOL"),
    ("return_finish_reason", "BOOL"),
    ("return_num_input_tokens", "BOOL"),
    ("return_num_output_tokens", "BOOL"),
];
/// The outputs of every language model: name and datatype.
const OUTPUTS: [(&str, &str); 5] = [
    (TEXT_OUTPUT, "BYTES"),
    (LOGPROBS_OUTPUT, "BYTES"),
    ("finish_reason", "BYTES"),
    ("num_input_tokens", "UINT32"),
    ("num_output_tokens", "UINT32"),
];

pub(super) fn server() -> ServerMetadataResponse {
    ServerMetadataResponse {
        name: "helixflow".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        extensions: EXTENSIONS.map(str::to_owned).to_vec(),
    }
}

/// A model that is not served is not ready, which clients poll for while it is being added.
pub(super) fn ready(
    snapshot: &Snapshot,
    tenant: &TenantId,
    request: ModelReadyRequest,
) -> ModelReadyResponse {
    let served = find(snapshot, tenant, request.name, request.version).unwrap_or_default();
    ModelReadyResponse { ready: served.iter().any(|version| snapshot.accepts_requests(version)) }
}

pub(super) fn model(
    snapshot: &Snapshot,
    tenant: &TenantId,
    request: ModelMetadataRequest,
) -> Result<ModelMetadataResponse, RequestError> {
    let served = find(snapshot, tenant, request.name.clone(), request.version)?;
    let tensors =
        |list: &[(&str, &str)]| list.iter().map(|(name, datatype)| tensor(name, datatype)).collect();
    Ok(ModelMetadataResponse {
        name: request.name,
        versions: served.iter().map(|version| version.version.to_owned()).collect(),
        platform: "helixflow".to_owned(),
        inputs: tensors(&INPUTS),
        outputs: tensors(&OUTPUTS),
        ..Default::default()
    })
}

pub(super) fn index(snapshot: &Snapshot, tenant: &TenantId, only_ready: bool) -> RepositoryIndexResponse {
    let entry = |served: ServedVersion<'_>| ModelIndex {
        name: served.model.to_string(),
        version: served.version.to_owned(),
        state: if snapshot.accepts_requests(&served) { "READY" } else { "UNAVAILABLE" }.to_owned(),
        reason: match served.failure {
            _ if snapshot.accepts_requests(&served) => String::new(),
            failure => failure.unwrap_or("no replica is ready").to_owned(),
        },
    };

    let models = snapshot
        .served_to(tenant)
        .filter(|served| !only_ready || snapshot.accepts_requests(served))
        .map(entry)
        .collect();
    RepositoryIndexResponse { models }
}

/// Returns the named version of a model, or all versions.
fn find<'a>(
    snapshot: &'a Snapshot,
    tenant: &'a TenantId,
    name: String,
    version: String,
) -> Result<Vec<ServedVersion<'a>>, RequestError> {
    let in_name = |error: RequestError| RequestError {
        field: error.field.as_ref().map(|_| "name".to_owned()),
        ..error
    };
    let target = ModelName { name, version }.resolve(snapshot, tenant).map_err(in_name)?;
    let model = target.name().clone();
    let version = target.version;

    let matches = |served: &ServedVersion<'_>| {
        *served.model == model && version.as_ref().is_none_or(|version| served.version == version)
    };
    let found: Vec<_> = snapshot.served_to(tenant).filter(matches).collect();
    if found.is_empty() {
        let suffix = version.map(|version| format!(" at version {version}")).unwrap_or_default();
        let message = format!("model {model} is not served here{suffix}: RepositoryIndex lists the models");
        return Err(RequestError::new(Reason::UnknownModel, message));
    }

    Ok(found)
}

fn tensor(name: &str, datatype: &str) -> TensorMetadata {
    TensorMetadata { name: name.to_owned(), datatype: datatype.to_owned(), shape: vec![1] }
}
