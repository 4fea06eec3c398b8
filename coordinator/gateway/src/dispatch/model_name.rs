//! Model names: resolves the id or alias in a request to a model's id. Quotas, metrics and records see only the id.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{ModelId, ModelSpec, TenantId};
use helixflow_policy::routing::{NoReplica, ServedVersion};
use helixflow_policy::state::ModelKey;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use tokio::time::timeout;

use super::Dispatch;
use crate::nodes::snapshot::Snapshot;
use crate::request::error::RequestError;
use crate::request::limits::check_length;
use crate::request::target::Target;

const MAX_VERSION_BYTES: usize = 256;
/// Time limit for learning whether an unknown model is new. It outlasts an election.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// A model as a request names it.
#[derive(Clone, Debug)]
pub(crate) struct ModelName {
    /// An id or an alias.
    pub(crate) name: String,
    /// Any version if empty.
    pub(crate) version: String,
}

impl ModelName {
    pub(crate) const fn any_version(name: String) -> Self {
        Self { name, version: String::new() }
    }

    /// Returns the name as an id, if it has the form of one.
    pub(crate) fn id(&self) -> Option<ModelId> {
        ModelId::new(self.name.as_str()).ok()
    }

    /// Returns the model with this id, or else the one with this alias.
    /// A model that the tenant may not use is refused as if it did not exist.
    pub(crate) fn resolve(&self, snapshot: &Snapshot, tenant: &TenantId) -> Result<Target, RequestError> {
        check_length("model", self.name.len(), ModelSpec::MAX_ALIAS_BYTES)?;
        check_length("version", self.version.len(), MAX_VERSION_BYTES)?;

        let is_visible = |model: &ModelId| {
            snapshot.table.contains(snapshot.state.base_of(model)) && snapshot.state.may_use(tenant, model)
        };
        let (model, aliased_version) = match ModelId::new(self.name.as_str()) {
            Ok(id) if is_visible(&id) => (id, None),
            id => match (find_alias(snapshot, &self.name).filter(|(model, _)| is_visible(model)), id) {
                (Some(found), _) => found,
                (None, Ok(model)) => {
                    return Err(snapshot.no_replica_error(&NoReplica::UnknownModel { model }));
                }
                (None, Err(_)) if self.has_revision() => return Err(not_served(snapshot, &self.name)),
                (None, Err(error)) => return Err(RequestError::invalid("model", error.to_string())),
            },
        };

        let version = if self.version.is_empty() { aliased_version } else { Some(self.version.clone()) };
        let adapter = snapshot.state.adapters().get(&model).cloned().map(Arc::new);
        let model = adapter.as_ref().map_or(model, |adapter| adapter.base.clone());
        Ok(Target { model, adapter, version, numerics_class: String::new() })
    }

    /// Whether it has the form `OWNER/NAME@REVISION`, which no id can have.
    fn has_revision(&self) -> bool {
        self.name.contains('@')
    }
}

impl Dispatch {
    /// Resolves a name. A coordinator that has just started, or that lags a write, waits for the state before it refuses one.
    pub(crate) async fn find_model(
        &self,
        name: &ModelName,
        context: &CallContext,
    ) -> Result<Target, RequestError> {
        while self.current.load().incarnation() == 0 {
            let replaced = self.current.replaced();
            if self.current.load().incarnation() > 0 || !self.wait_for_reports(replaced, context).await {
                break;
            }
        }

        let resolve = || {
            let snapshot = self.current.load();
            let target = name.resolve(&snapshot, &context.tenant);
            let is_unknown = match &target {
                Ok(Target { adapter: Some(adapter), .. }) if self.catch_up.is_outdated(adapter) => true,
                Ok(Target { version: None, .. }) => false,
                Ok(Target { model, version: Some(version), .. }) => {
                    !snapshot.table.served().any(|served| (served.model, served.version) == (model, version))
                }
                Err(error) => error.reason == Reason::UnknownModel || error.field.as_deref() == Some("model"),
            };
            (target, is_unknown)
        };

        if let (target, false) = resolve() {
            return target;
        }

        let limit = context.remaining().map_or(CATCH_UP_TIMEOUT, |left| (left / 2).min(CATCH_UP_TIMEOUT));
        // Boxed, because the future of every request would have room for it.
        let is_current = Box::pin(timeout(limit, self.catch_up.wait(&self.current))).await == Ok(true);
        match resolve() {
            (Err(error), _) if error.reason != Reason::UnknownModel => Err(error),
            (_, true) if !is_current => Err(unconfirmed(name)),
            (target, _) => target,
        }
    }
}

fn unconfirmed(ModelName { name, .. }: &ModelName) -> RequestError {
    let text = format!(
        "this coordinator does not know model {name:?}, and cannot ask the others whether it is new: check the name, and retry or call \
         another coordinator"
    );
    RequestError::new(Reason::NoReplica, text)
}

/// Returns the model with this alias. If only some of its versions have the alias, also the newest of those, a ready one if possible: during
/// a rollout, a request for one revision must not be answered by another.
fn find_alias(snapshot: &Snapshot, alias: &str) -> Option<(ModelId, Option<String>)> {
    let id = snapshot.state.resolve_model(alias)?;
    let has_alias = |served: &ServedVersion<'_>| {
        let key = ModelKey { id: id.clone(), version: served.version.to_owned() };
        snapshot.state.models().get(&key).is_some_and(|spec| spec.aliases.contains(alias))
    };
    let (named, others): (Vec<_>, Vec<_>) =
        snapshot.table.served().filter(|served| served.model == id).partition(has_alias);
    let newest = named.iter().find(|served| served.ready > 0).or(named.first());
    let version = newest.filter(|_| !others.is_empty()).map(|served| served.version.to_owned());
    Some((id.clone(), version))
}

fn not_served(snapshot: &Snapshot, alias: &str) -> RequestError {
    let text = format!(
        "model {alias:?} is not served here: `GET /v1/models` and gRPC's `ListModels` list the models and their aliases"
    );
    snapshot.without_cluster_error().unwrap_or_else(|| RequestError::new(Reason::UnknownModel, text))
}
