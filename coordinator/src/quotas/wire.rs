//! Protobuf conversion of the quota messages between coordinators.

use std::time::Duration;

use helixflow_model::{KeyId, TenantId};
use helixflow_policy::quotas::{Grant, QuotaReport};
use helixflow_policy::state::Consumer;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{ConsumerUsage, QuotaGrant};
use tonic::Status;

pub(super) fn usage_to_wire((consumer, usage): &(Consumer, QuotaReport)) -> ConsumerUsage {
    let (user, key) = match consumer {
        Consumer::Tenant(_) => (None, None),
        Consumer::User(_, user) => (Some(user.clone()), None),
        Consumer::Key(_, key) => (None, Some(key.to_string())),
    };

    ConsumerUsage {
        tenant: consumer.tenant().to_string(),
        user,
        key,
        requests: usage.requests,
        tokens: usage.tokens,
        spare_requests: usage.spare_requests,
        running: usage.running,
        places: usage.places,
        waiting: usage.waiting,
        known_requests: usage.known_requests,
        known_tokens: usage.known_tokens,
    }
}

pub(super) fn usage_from_wire(wire: ConsumerUsage) -> Result<(Consumer, QuotaReport), Status> {
    let tenant = TenantId::new(wire.tenant).map_err(|error| invalid_argument("tenant", error.to_string()))?;
    let consumer = match (wire.user, wire.key) {
        (Some(user), _) => Consumer::User(tenant, user),
        (None, Some(key)) => {
            let key = KeyId::new(key).map_err(|error| invalid_argument("key", error.to_string()))?;
            Consumer::Key(tenant, key)
        }
        (None, None) => Consumer::Tenant(tenant),
    };

    let usage = QuotaReport {
        requests: wire.requests,
        tokens: wire.tokens,
        spare_requests: wire.spare_requests,
        running: wire.running,
        places: wire.places,
        waiting: wire.waiting,
        known_requests: wire.known_requests,
        known_tokens: wire.known_tokens,
    };
    Ok((consumer, usage))
}

pub(super) fn grant_to_wire(grant: &Grant) -> QuotaGrant {
    let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    QuotaGrant {
        requests: grant.requests,
        places: grant.places,
        has_places: grant.has_places,
        requests_used: grant.requests_used,
        tokens_used: grant.tokens_used,
        requests_free_in_ms: ms(grant.requests_free_in),
        tokens_free_in_ms: ms(grant.tokens_free_in),
    }
}

pub(super) fn grant_from_wire(wire: &QuotaGrant) -> Grant {
    Grant {
        requests: wire.requests,
        places: wire.places,
        has_places: wire.has_places,
        requests_used: wire.requests_used,
        tokens_used: wire.tokens_used,
        requests_free_in: Duration::from_millis(wire.requests_free_in_ms.into()),
        tokens_free_in: Duration::from_millis(wire.tokens_free_in_ms.into()),
    }
}
