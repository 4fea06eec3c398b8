//! Protobuf conversion of tenants and API keys: requests to commands, and records to responses.

use std::collections::BTreeSet;

use helixflow_model::{Epoch, KeyId, Priority, Region, TenantId, UnixMillis};
use helixflow_policy::state::NOBODY;
use helixflow_policy::state::{
    ClusterState, Command, Consumer, Key, KeyDigest, Month, Quota, Tenant, TenantQuotas, TenantSettings,
};
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{
    self, PutKeyRequest, PutTenantRequest, RestrictTenantRequest, SetQuotasRequest, TenantSummary,
};
use tonic::Status;

/// Reads the field `tenant`.
pub(super) fn tenant(name: String) -> Result<TenantId, Status> {
    TenantId::new(name).map_err(|error| invalid_argument("tenant", error.to_string()))
}

/// Reads the field `id` of a key.
pub(super) fn key(id: String) -> Result<KeyId, Status> {
    KeyId::new(id).map_err(|error| invalid_argument("id", error.to_string()))
}

pub(super) fn put_tenant(request: PutTenantRequest) -> Result<Command, Status> {
    let PutTenantRequest { tenant: name, display_name, expected_revision, .. } = request;
    if name == NOBODY {
        let text =
            format!("tenant: {NOBODY} is reserved for models that no tenant may use: choose another name");
        return Err(invalid_argument("tenant", text));
    }

    Ok(Command::PutTenant { tenant: tenant(name)?, display_name, expected: expected_revision.map(Epoch) })
}

pub(super) fn put_key(request: PutKeyRequest, creator: Option<String>) -> Result<Command, Status> {
    let PutKeyRequest { id, tenant: owner, sha256, expires_unix_ms, read_only, .. } = request;
    let digest: [u8; 32] = sha256.try_into().map_err(|bytes: Vec<u8>| {
        invalid_argument(
            "sha256",
            format!("sha256: {} bytes; give the 32 of the secret's SHA-256", bytes.len()),
        )
    })?;

    let expires = expires_unix_ms.map(UnixMillis);
    Ok(Command::PutKey {
        id: key(id)?,
        key: Key {
            tenant: tenant(owner)?,
            digest: KeyDigest(digest),
            expires,
            read_only,
            owner: None,
            creator,
        },
    })
}

pub(super) fn restrict(request: RestrictTenantRequest, state: &ClusterState) -> Result<Command, Status> {
    let RestrictTenantRequest { tenant: name, regions, max_staleness_s, max_priority } = request;
    let max_priority =
        if max_priority.is_empty() { Ok(Priority::default()) } else { max_priority.parse::<Priority>() };
    let max_priority =
        max_priority.map_err(|error| invalid_argument("max_priority", format!("max_priority: {error}")))?;
    let regions = regions.into_iter().map(Region::new).collect::<Result<BTreeSet<_>, _>>();
    let regions = regions.map_err(|error| invalid_argument("regions", error.to_string()))?;

    let known: BTreeSet<_> = state.coordinators().values().map(|coordinator| &coordinator.region).collect();
    if let Some(unknown) = regions.iter().find(|region| !known.contains(region)) {
        let known = known.into_iter().map(Region::as_str).collect::<Vec<_>>().join(", ");
        let problem = format!("regions: no coordinator is in {unknown}, only in {known}");
        return Err(invalid_argument("regions", problem));
    }

    Ok(Command::RestrictTenant {
        tenant: tenant(name)?,
        settings: TenantSettings { regions, max_staleness_s, max_priority },
    })
}

pub(super) fn set_quotas(request: SetQuotasRequest) -> Result<Command, Status> {
    let v1::TenantQuotas { tenant: whole, each_user, each_key, cached_token_percent } =
        request.quotas.unwrap_or_default();
    if cached_token_percent > Some(100) {
        return Err(invalid_argument("cached_token_percent", "cached_token_percent: use 0 to 100"));
    }

    let cached_token_percent = cached_token_percent.filter(|percent| *percent < 100);
    let [whole, each_user, each_key] = [whole, each_user, each_key].map(quota);
    let quotas = TenantQuotas { tenant: whole, each_user, each_key, cached_token_percent };
    Ok(Command::SetQuotas { tenant: tenant(request.tenant)?, quotas })
}

fn quota(wire: Option<v1::Quota>) -> Quota {
    let wire = wire.unwrap_or_default();
    Quota {
        requests_per_minute: wire.requests_per_minute,
        tokens_per_minute: wire.tokens_per_minute,
        concurrent_requests: wire.concurrent_requests,
        tokens_per_month: wire.tokens_per_month,
    }
}

fn quota_to_wire(quota: Quota) -> Option<v1::Quota> {
    let wire = v1::Quota {
        requests_per_minute: quota.requests_per_minute,
        tokens_per_minute: quota.tokens_per_minute,
        concurrent_requests: quota.concurrent_requests,
        tokens_per_month: quota.tokens_per_month,
    };
    (quota != Quota::default()).then_some(wire)
}

/// Returns every tenant with its regions, its quotas and what it has used in the month of this time.
pub(super) fn summaries(state: &ClusterState, now_unix_ms: i64) -> Vec<TenantSummary> {
    let month = Month::of(UnixMillis(u64::try_from(now_unix_ms).unwrap_or(0)));
    let summary = |(id, tenant): (&TenantId, &Tenant)| {
        let settings = state.tenant_settings().get(id).cloned().unwrap_or_default();
        TenantSummary {
            tenant: id.to_string(),
            display_name: tenant.display_name.clone(),
            regions: settings.regions.iter().map(ToString::to_string).collect(),
            max_staleness_s: settings.max_staleness_s,
            max_priority: <&str>::from(settings.max_priority).to_owned(),
            quotas: state.quotas().get(id).map(|quotas| v1::TenantQuotas {
                tenant: quota_to_wire(quotas.tenant),
                each_user: quota_to_wire(quotas.each_user),
                each_key: quota_to_wire(quotas.each_key),
                cached_token_percent: quotas.cached_token_percent,
            }),
            tokens_this_month: state.used_in(month, &Consumer::Tenant(id.clone())),
        }
    };
    state.tenants().iter().map(summary).collect()
}

pub(super) fn to_wire(tenant: &Tenant) -> v1::Tenant {
    v1::Tenant { display_name: tenant.display_name.clone(), revision: tenant.revision.0 }
}

pub(super) fn key_to_wire(id: &KeyId, key: &Key) -> v1::ApiKey {
    v1::ApiKey {
        id: id.to_string(),
        tenant: key.tenant.to_string(),
        expires_unix_ms: key.expires.map(|expires| expires.0),
        read_only: key.read_only,
    }
}
