//! Tenants and API keys: the records, and the commands that put and remove them.
//!
//! Only the SHA-256 of a key's secret is stored: it recognises the secret and does not reveal it. Expiry is checked
//! by the coordinator that authenticates a request, with its own clock.

use std::collections::BTreeSet;
use std::fmt;

use helixflow_model::{Epoch, KeyId, ModelId, TenantId, UnixMillis};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, MAX_DISPLAY_NAME_BYTES, MAX_KEYS, MAX_TENANTS, SharedMap,
    members::check_limit,
    outcome::{Field, Resource},
};

/// The reserved name in a deployment's `tenants` that matches no tenant. An empty list allows all of them.
///
/// It is a name rather than a flag because clients of earlier releases would drop a new field when they change a deployment, and
/// would open the model that way.
pub const NOBODY: &str = "_nobody";

/// A tenant: the owner of requests, quotas and API keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// The display name.
    pub display_name: String,
    /// The log index of the last put: it rises with each put, even after a removal.
    pub revision: Epoch,
}

/// An API key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// The owner.
    pub tenant: TenantId,
    /// The hash of its secret.
    pub digest: KeyDigest,
    /// The time from which it is refused; `None` for never.
    pub expires: Option<UnixMillis>,
    /// Whether it permits reading the state of the cluster instead of inference.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The person who has created it in the console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<super::KeyOwner>,
    /// The admin who has created it, or has invited its owner: the name in their certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
}

/// The SHA-256 of a key's secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyDigest(pub [u8; 32]);

impl fmt::Debug for KeyDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The API keys, to be found by their ids and by the hashes of their secrets. Stored as a map by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyTable {
    by_id: SharedMap<KeyId, Key>,
    by_digest: SharedMap<KeyDigest, KeyId>,
}

impl KeyTable {
    pub(crate) const fn by_id(&self) -> &SharedMap<KeyId, Key> {
        &self.by_id
    }

    pub(crate) fn insert(&mut self, id: KeyId, key: Key) {
        self.remove(&id);
        self.by_digest.insert_mut(key.digest, id.clone());
        self.by_id.insert_mut(id, key);
    }

    pub(super) fn remove(&mut self, id: &KeyId) -> bool {
        let Some(key) = self.by_id.get(id) else { return false };
        self.by_digest.remove_mut(&key.digest);
        self.by_id.remove_mut(id)
    }

    pub(super) fn remove_if(&mut self, is_removed: impl Fn(&Key) -> bool) {
        let owned = self.by_id.iter().filter(|(_, key)| is_removed(key)).map(|(id, _)| id.clone());
        for id in owned.collect::<Vec<_>>() {
            self.remove(&id);
        }
    }
}

impl Serialize for KeyTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for KeyTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SharedMap::deserialize(deserializer).map(Self::from)
    }
}

impl From<SharedMap<KeyId, Key>> for KeyTable {
    fn from(by_id: SharedMap<KeyId, Key>) -> Self {
        let by_digest = by_id.iter().map(|(id, key)| (key.digest, id.clone())).collect();
        Self { by_id, by_digest }
    }
}

impl ClusterState {
    /// The API key whose secret has this hash.
    pub fn key_by_digest(&self, digest: KeyDigest) -> Option<(&KeyId, &Key)> {
        let id = self.keys.by_digest.get(&digest)?;
        Some((id, self.keys.by_id.get(id)?))
    }

    /// Returns a copy in which nothing names a tenant, for a backup. Raft must never apply this: it also drops sessions.
    pub fn without_tenant(&self, id: &TenantId) -> Self {
        let mut state = self.clone();
        state.remove_from_deployments(id);
        state.remove_records_of(id);

        let names_it = |outcome: &CommandOutcome| {
            use CommandRefusal::{RevisionDiffers, UnknownTenant};
            matches!(outcome, CommandOutcome::Refused { reason: RevisionDiffers { tenant, .. } | UnknownTenant { tenant } } if tenant == id)
        };
        super::retain(&mut state.sessions, |session| {
            !session.last_write.iter().any(|write| names_it(&write.outcome))
        });

        state
    }

    /// The deployments and adapters whose `tenants` name this one.
    pub fn deployments_allowing<'a>(&'a self, id: &'a TenantId) -> impl Iterator<Item = &'a ModelId> {
        let is_named = move |tenants: &BTreeSet<TenantId>| id.as_str() != NOBODY && tenants.contains(id);
        let adapters = self
            .adapters
            .values()
            .filter(move |adapter| is_named(&adapter.tenants))
            .map(|adapter| &adapter.name);
        self.deployments
            .iter()
            .filter(move |(_, deployment)| is_named(&deployment.spec.tenants))
            .map(|(name, _)| name)
            .chain(adapters)
    }

    /// The tenant of an external issuer has no records, but has a salt.
    pub(super) fn erase_tenant(&mut self, id: &TenantId) -> CommandOutcome {
        let changes =
            [self.remove_from_deployments(id), self.remove_records_of(id), self.retire_cache_salt(id)];
        if changes.contains(&true) { CommandOutcome::Applied } else { CommandOutcome::Unchanged }
    }

    /// Returns whether a deployment had named the tenant.
    fn remove_from_deployments(&mut self, id: &TenantId) -> bool {
        let names: Vec<ModelId> = self.deployments_allowing(id).cloned().collect();
        for name in &names {
            let model = self
                .deployments
                .get_mut(name)
                .map(|deployment| (&mut deployment.spec.tenants, &mut deployment.changed));
            let adapter =
                self.adapters.get_mut(name).map(|adapter| (&mut adapter.tenants, &mut adapter.changed));
            let Some((tenants, changed)) = model.or(adapter) else { continue };
            tenants.remove(id);
            if tenants.is_empty() {
                tenants.extend(TenantId::new(NOBODY));
            }

            // A change that was prepared before the erasure must not bring the name back.
            *changed = self.epoch;
        }

        !names.is_empty()
    }

    pub(super) fn put_tenant(
        &mut self,
        id: TenantId,
        display_name: String,
        expected: Option<Epoch>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if display_name.len() > MAX_DISPLAY_NAME_BYTES {
            return Err(CommandRefusal::InvalidField { field: Field::DisplayName });
        }

        let current = self.tenants.get(&id).map_or(Epoch(0), |tenant| tenant.revision);
        if let Some(expected) = expected.filter(|expected| *expected != current) {
            return Err(CommandRefusal::RevisionDiffers { tenant: id, expected, found: current });
        }

        if !self.tenants.contains_key(&id) {
            check_limit(self.tenants.size(), MAX_TENANTS, Resource::Tenants)?;
        }

        let revision = self.epoch;
        self.tenants.insert_mut(id, Tenant { display_name, revision });
        Ok(CommandOutcome::Put { revision })
    }

    pub(super) fn remove_tenant(&mut self, id: &TenantId) -> CommandOutcome {
        if !self.remove_records_of(id) {
            return CommandOutcome::Unchanged;
        }
        self.retire_cache_salt(id);
        CommandOutcome::Applied
    }

    /// Returns whether the tenant had any records.
    fn remove_records_of(&mut self, id: &TenantId) -> bool {
        let had_batches = self.batches.remove_tenant(id);
        let had_blocks = self.blocked_requests().any(|request| request.tenant == *id);
        super::retain(&mut self.blocked_requests, |request| request.tenant != *id);
        if !self.tenants.remove_mut(id) && !had_batches && !had_blocks {
            return false;
        }

        self.keys.remove_if(|key| key.tenant == *id);
        super::retain(&mut self.sign_ins, |sign_in| sign_in.person.tenant != *id);
        self.settings.tenants.remove_mut(id);
        self.remove_quotas(id);
        true
    }

    pub(super) fn put_key(&mut self, id: KeyId, key: Key) -> Result<CommandOutcome, CommandRefusal> {
        if !self.tenants.contains_key(&key.tenant) {
            return Err(CommandRefusal::UnknownTenant { tenant: key.tenant });
        }

        match self.keys.by_id.get(&id) {
            Some(known) if *known == key => return Ok(CommandOutcome::Unchanged),
            Some(_) => {}
            None => check_limit(self.keys.by_id.size(), MAX_KEYS, Resource::Keys)?,
        }

        if let Some(other) = self.keys.by_digest.get(&key.digest).filter(|other| **other != id) {
            return Err(CommandRefusal::DuplicateSecret { key: other.clone() });
        }

        self.keys.insert(id, key);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn remove_key(&mut self, id: &KeyId) -> Result<CommandOutcome, CommandRefusal> {
        Ok(if self.keys.remove(id) { CommandOutcome::Applied } else { CommandOutcome::Unchanged })
    }
}
