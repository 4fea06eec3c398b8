//! `GET /v1/status`: the cluster as `helixflow status --json` prints it.

use axum::Json;
use axum::extract::{Request, State};
use helixflow_proto::shown::ShownStatus;
use helixflow_proto::v1::StatusRequest;

use super::error::ApiError;
use super::{HttpApi, context};
use crate::request::error::RequestError;

pub(super) async fn show(
    State(mut api): State<HttpApi>,
    request: Request,
) -> Result<Json<ShownStatus>, ApiError> {
    let mut call = tonic::Request::new(StatusRequest::default());
    call.extensions_mut().insert(context(&request)?);
    Ok(Json(api.cluster.status(call).await.map_err(RequestError::from)?.into_inner().into()))
}
