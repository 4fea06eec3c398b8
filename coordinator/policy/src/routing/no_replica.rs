//! The reasons why no replica can be picked. The gateway maps each one to a gRPC status and an error reason.

use helixflow_model::{ModelId, TenantId};

/// Why no replica can answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoReplica {
    /// The cluster does not serve the model (`NOT_FOUND`).
    #[error(
        "model {model} is not served here: `helixflow status`, `GET /v1/models` and gRPC's `ListModels` list the models"
    )]
    UnknownModel {
        /// The requested model.
        model: ModelId,
    },
    /// The cluster serves only other versions of the model (`NOT_FOUND`).
    #[error("model {model} is not served at version {version}: leave the version out for the newest")]
    UnknownVersion {
        /// The requested model.
        model: ModelId,
        /// The requested version.
        version: String,
    },
    /// The replicas are still loading (`UNAVAILABLE`, `MODEL_LOADING`).
    #[error("model {model} is still loading: retry in a moment")]
    Loading {
        /// The requested model.
        model: ModelId,
    },
    /// The replicas are draining (`UNAVAILABLE`, `DRAINING`).
    #[error("model {model} is draining: retry later")]
    Draining {
        /// The requested model.
        model: ModelId,
    },
    /// Every replica has a quarantined GPU (`UNAVAILABLE`, `NO_REPLICA`).
    #[error("every replica of model {model} is on a quarantined GPU: `helixflow status` shows the GPUs")]
    Quarantined {
        /// The requested model.
        model: ModelId,
    },
    /// The replicas have failed (`UNAVAILABLE`, `NO_REPLICA`).
    #[error("model {model} has failed: {why}")]
    Failed {
        /// The requested model.
        model: ModelId,
        /// The error of one of them, with what to do next.
        why: String,
    },
    /// There is no replica, or its node is lost (`UNAVAILABLE`, `NO_REPLICA`).
    #[error("model {model} has no ready replica: `helixflow status` shows why")]
    NoneReady {
        /// The requested model.
        model: ModelId,
    },
    /// The tenant's requests may not leave regions without a replica (`UNAVAILABLE`, `NO_REPLICA`).
    #[error(
        "model {model} has no ready replica in the regions that serve your tenant: retry later, or ask an admin"
    )]
    OtherRegions {
        /// The requested model.
        model: ModelId,
    },
    /// This gateway may not serve the tenant's requests (`UNAVAILABLE`, `WRONG_COORDINATOR`).
    #[error("requests of tenant {tenant} are served only in {regions}: call a coordinator there")]
    OtherGateway {
        /// The tenant.
        tenant: TenantId,
        /// Where they are served.
        regions: String,
    },
    /// This gateway is cut off from the other coordinators (`UNAVAILABLE`, `WRONG_COORDINATOR`).
    #[error(
        "this coordinator has had no contact with the others for more than the {limit_s} s that model {model} or your tenant permits: call another one"
    )]
    Stale {
        /// The requested model.
        model: ModelId,
        /// The limit in seconds.
        limit_s: u32,
    },
    /// The ready replicas have a version that cannot serve the adapter (`UNAVAILABLE`, `NO_REPLICA`).
    #[error(
        "no ready replica of model {model} can serve the adapter: retry after its rollout, which `helixflow model list` shows"
    )]
    NoAdapter {
        /// The adapter's base.
        model: ModelId,
    },
    /// Every ready replica was tried already (`UNAVAILABLE`, `NO_REPLICA`).
    #[error("every ready replica of model {model} was tried: retry in a moment")]
    AllTried {
        /// The requested model.
        model: ModelId,
    },
}
