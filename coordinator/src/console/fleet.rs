//! An admin's views of the cluster, its batches, tenants and people, and the actions on those.

use axum::Json;
use axum::response::IntoResponse;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::shown::ShownStatus;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::console_service_client::ConsoleServiceClient;
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::{
    BatchRequest, Duty, ListBatchesRequest, ListEventsRequest, ListTenantsRequest, Quota,
    RevokePersonRequest, SetQuotasRequest, SetSchedulingRequest, StatusRequest, TenantSummary,
};
use serde::Deserialize;
use serde_json::json;
use tonic::Status;

use super::routes::{Answer, Call, answer};

/// The newest events and batches that a view shows.
const MAX_ROWS: usize = 300;

pub(super) async fn show_status(call: Call) -> Answer {
    let request = call.request(StatusRequest::default());
    let shown: ShownStatus =
        ClusterServiceClient::new(call.services).status(request).await?.into_inner().into();
    Ok(Json(shown).into_response())
}

pub(super) async fn history(call: Call) -> Answer {
    let console = &call.visit.console;
    let mut history = console.usage.last_hour().await;
    history["samples"] = json!(console.history.samples());
    history["now_unix_ms"] = json!(console.now());
    answer(history)
}

pub(super) async fn events(call: Call) -> Answer {
    let request = call.request(ListEventsRequest::default());
    let events = OperationsServiceClient::new(call.services).list_events(request).await?.into_inner().events;
    answer(json!({ "events": events.into_iter().rev().take(MAX_ROWS).collect::<Vec<_>>() }))
}

pub(super) async fn drain(call: Call) -> Answer {
    set_duty(call, Duty::Drain).await
}

pub(super) async fn uncordon(call: Call) -> Answer {
    set_duty(call, Duty::Full).await
}

async fn set_duty(call: Call, duty: Duty) -> Answer {
    #[derive(Deserialize)]
    struct Numbered {
        node: u64,
    }

    let Numbered { node } = call.visit.parameters()?;
    let request = call.request(SetSchedulingRequest { node, duty: duty.into(), write: None, force: false });
    ClusterServiceClient::new(call.services).set_scheduling(request).await?;
    answer(json!({}))
}

pub(super) async fn batches(call: Call) -> Answer {
    let request = call.request(ListBatchesRequest {});
    let mut batches =
        OperationsServiceClient::new(call.services).list_all_batches(request).await?.into_inner().batches;

    // Those that can be cancelled must not fall off the end.
    batches.sort_by_key(|batch| batch.has_ended);
    batches.truncate(MAX_ROWS);
    answer(json!({ "batches": batches }))
}

pub(super) async fn cancel_batch(call: Call) -> Answer {
    #[derive(Deserialize)]
    struct Named {
        id: String,
    }

    let Named { id } = call.visit.parameters()?;
    let request = call.request(BatchRequest { id });
    OperationsServiceClient::new(call.services).cancel_any_batch(request).await?;
    answer(json!({}))
}

async fn list_tenants(call: &Call) -> Result<Vec<TenantSummary>, Status> {
    let request = call.request(ListTenantsRequest {});
    Ok(ClusterServiceClient::new(call.services.clone()).list_tenants(request).await?.into_inner().tenants)
}

pub(super) async fn tenants(call: Call) -> Answer {
    answer(json!({ "tenants": list_tenants(&call).await? }))
}

/// Replaces one of a tenant's three quotas.
pub(super) async fn set_quota(call: Call) -> Answer {
    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    enum Holder {
        Tenant,
        EachUser,
        EachKey,
    }

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Limits {
        tenant: String,
        holder: Holder,
        requests_per_minute: Option<u32>,
        tokens_per_minute: Option<u64>,
        concurrent_requests: Option<u32>,
        tokens_per_month: Option<u64>,
    }

    let Limits {
        tenant,
        holder,
        requests_per_minute,
        tokens_per_minute,
        concurrent_requests,
        tokens_per_month,
    } = call.visit.parameters()?;

    let known = list_tenants(&call).await?.into_iter().find(|listed| listed.tenant == tenant);
    let known = known
        .ok_or_else(|| status(Reason::Refused, "this tenant does not exist any more: reload the page"))?;
    let mut quotas = known.quotas.unwrap_or_default();
    *match holder {
        Holder::Tenant => &mut quotas.tenant,
        Holder::EachUser => &mut quotas.each_user,
        Holder::EachKey => &mut quotas.each_key,
    } = Some(Quota { requests_per_minute, tokens_per_minute, concurrent_requests, tokens_per_month });

    let request = call.request(SetQuotasRequest { tenant, quotas: Some(quotas) });
    ClusterServiceClient::new(call.services).set_quotas(request).await?;
    answer(json!({}))
}

pub(super) async fn people(call: Call) -> Answer {
    let console = &call.visit.console;
    let mut usage = console.usage.sums(call.visit.parameters()?, None).await;
    usage["people"] = json!(console.people(&call.state));
    answer(usage)
}

pub(super) async fn revoke_person(call: Call) -> Answer {
    #[derive(Deserialize)]
    struct Named {
        name: String,
    }

    let Named { name } = call.visit.parameters()?;
    let request = call.request(RevokePersonRequest { name });
    let report = ConsoleServiceClient::new(call.services).revoke_person(request).await?.into_inner().report;

    answer(json!({ "has_certificate": report.is_some_and(|report| report.has_certificate) }))
}
