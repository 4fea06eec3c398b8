//! Server reflection, v1 and v1alpha: lists the services for clients, nodes and operators, not the internal ones.

use tonic::service::Routes;
use tonic_reflection::server::{Builder, Error};

/// The services that reflection lists.
pub(crate) const SERVED: [&str; 11] = [
    "helixflow.v1.InferenceService",
    "helixflow.v1.ClusterService",
    "helixflow.v1.ModelService",
    "helixflow.v1.BatchService",
    "helixflow.v1.DeploymentService",
    "helixflow.v1.OperationsService",
    "helixflow.v1.TelemetryService",
    "inference.GRPCInferenceService",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// Adds both versions of the service.
pub(crate) fn add_to(routes: Routes) -> Result<Routes, Error> {
    Ok(routes.add_service(builder().build_v1()?).add_service(builder().build_v1alpha()?))
}

fn builder() -> Builder<'static> {
    let files = [
        helixflow_proto::DESCRIPTORS,
        // Without the types of error details, a tool such as grpcurl shows the reason of an error as base64.
        tonic_types::pb::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];

    let builder = Builder::configure().include_reflection_service(false);
    let builder = SERVED.iter().fold(builder, |builder, name| builder.with_service_name(*name));
    files.iter().fold(builder, |builder, file| builder.register_encoded_file_descriptor_set(file))
}
