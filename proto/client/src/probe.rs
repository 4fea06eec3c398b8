//! The health check that precedes a write that must not be sent twice.
//!
//! A connection can look open although nobody will read from it: a coordinator that stops drops those that it has not begun to
//! serve, and an idle one outlasts its coordinator's machine. A write that is lost there has an unknown outcome. A probe that is lost
//! there costs nothing, and the write goes to another coordinator.

use helixflow_proto::context::{CallContext, attach};
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::transport::is_from_transport;

/// Checks that a server answers on this channel. Any answer will do, since a coordinator without a replica takes writes too, and a
/// proxy may not pass the health check on.
pub(crate) async fn probe(channel: Channel, context: &CallContext) -> Result<(), Status> {
    let mut request = Request::new(HealthCheckRequest::default());
    attach(context, request.metadata_mut());

    match HealthClient::new(channel).check(request).await {
        Err(status) if is_from_transport(&status) => Err(status),
        _ => Ok(()),
    }
}
