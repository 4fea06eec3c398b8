//! mTLS trust state: the CAs, the revoked certificates, and the join tokens of machines and admins.
//!
//! A new CA starts issuing only after one certificate lifetime. By then every holder has renewed its certificate and
//! trusts the new CA.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use helixflow_model::{CoordinatorId, Epoch, Identity, Region, Role, UnixMillis};
use serde::{Deserialize, Serialize};

use super::members::{check_limit, next_number};
use super::outcome::{Field, Resource};
use super::{ClusterState, CommandOutcome, CommandRefusal, KeyDigest, MAX_COORDINATORS, NodeHealth};

/// Maximum number of certificate authorities: the one that issues, a newer one, and two that certificates may still need.
const MAX_AUTHORITIES: usize = 4;
/// Maximum number of join tokens that have not expired.
const MAX_JOIN_TOKENS: usize = 1024;
/// Maximum number of holders whose certificates are revoked.
const MAX_REVOKED: usize = 16_384;
/// Maximum length of a certificate or a private key in PEM, in bytes: several times what the built-in CA makes.
const MAX_PEM_BYTES: usize = 8192;

/// Who may connect. Empty in a cluster without mTLS, and in one with an external CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTrust {
    /// The certificate authorities, the newest first.
    pub(super) authorities: Vec<Authority>,
    /// The holders whose certificates are refused, up to this number.
    pub(super) revoked: BTreeMap<Identity, u64>,
    pub(super) tokens: BTreeMap<KeyDigest, JoinToken>,
    /// The ids of coordinators that have joined and are no members yet.
    pub(super) joining: BTreeSet<CoordinatorId>,
    pub(super) closed: bool,
}

/// A certificate authority with its private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// Its certificate, in PEM.
    pub certificate: String,
    /// Its private key, in PEM.
    pub key: PrivateKey,
    /// How long the certificates that it issues are valid, in milliseconds.
    pub certificate_life_ms: u64,
    /// The number of the certificates that were issued when it was added.
    pub(super) added: u64,
    /// When, by the clock of the state.
    pub since: UnixMillis,
}

/// A private key in PEM, which no message shows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrivateKey(pub String);

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(…)")
    }
}

/// What a join token permits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// What joins with it.
    pub role: Role,
    /// The only region in which it may join; any by default.
    pub region: Option<Region>,
    /// The name of the admin who joins with it; by default the admin chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// How often it can still be used.
    pub uses: u32,
    /// When it ends.
    pub expires: UnixMillis,
    /// The admin who has created it: the name in their certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
}

impl ClusterTrust {
    /// The certificate authorities, the newest first.
    pub fn authorities(&self) -> &[Authority] {
        &self.authorities
    }

    /// The holders whose certificates are refused, up to this [number](ClusterState::certificate_number).
    pub fn revoked(&self) -> &BTreeMap<Identity, u64> {
        &self.revoked
    }

    /// The join tokens, by the hash of their secret.
    pub fn tokens(&self) -> &BTreeMap<KeyDigest, JoinToken> {
        &self.tokens
    }

    /// Whether a cluster that was open refuses everybody without a certificate now.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// The CA that issues certificates now: the newest one that every holder of a certificate knows.
    pub fn issuer(&self, now: UnixMillis) -> Option<&Authority> {
        self.authorities.iter().find(|authority| self.lives(authority, now) >= 1).or(self.authorities.last())
    }

    fn obsolete_authority(&self, now: UnixMillis) -> Option<u64> {
        let (oldest, newer) = self.authorities.split_last()?;
        newer.last().filter(|next| self.lives(next, now) > 2).map(|_| oldest.added)
    }

    /// The number of the newest CA, or 0: what [`Command::AddAuthority`](super::Command::AddAuthority) compares.
    pub fn newest_authority(&self) -> u64 {
        self.authorities.first().map_or(0, |newest| newest.added)
    }

    /// How many lives of a certificate, the longest that any CA gives, have passed since this one was added.
    fn lives(&self, authority: &Authority, now: UnixMillis) -> u64 {
        let longest =
            self.authorities.iter().map(|authority| authority.certificate_life_ms).max().unwrap_or(0);
        now.0.saturating_sub(authority.since.0) / longest.max(1)
    }

    /// Whether this id was given to a coordinator that is no member yet.
    pub(super) fn is_joining(&self, id: CoordinatorId) -> bool {
        self.joining.contains(&id)
    }

    pub(super) fn complete_joining(&mut self, id: CoordinatorId) {
        self.joining.remove(&id);
    }
}

impl ClusterState {
    /// Who may connect.
    pub fn trust(&self) -> &ClusterTrust {
        &self.trust
    }

    /// The number of a certificate that is issued at this log index. A revocation covers all that were issued before it, also those of an earlier
    /// incarnation after the backup that began this one: incarnations are numbered by the microsecond, and no log grows faster.
    pub fn certificate_number(&self, Epoch(index): Epoch) -> u64 {
        self.identity.as_ref().map_or(0, |identity| identity.incarnation.0).saturating_add(index)
    }

    /// The number of a certificate authority that no valid certificate needs any more, if the leader's clock agrees with that of the state.
    pub fn obsolete_authority(&self, now: UnixMillis) -> Option<u64> {
        self.trust.obsolete_authority(self.clock.min(now))
    }

    /// The time at which something ends that begins now and takes this long, for the clock of the state.
    pub fn time_after(&self, now: UnixMillis, millis: u64) -> UnixMillis {
        UnixMillis(self.clock.max(now).0.saturating_add(millis))
    }

    /// Returns the state without any secret that a stolen copy contains: the CAs, the join tokens, and the keys that sign access
    /// tokens and resume tags. A cluster with a built-in CA gets this one instead.
    ///
    /// It is not a command, because whoever has the old CA's key could pass for a member during any change of a running cluster.
    #[must_use]
    pub fn replace_secrets(mut self, certificate: String, key: PrivateKey) -> Self {
        self.access_tokens.keys.clear();
        self.stream_keys.clear();
        self.sign_ins = super::SharedMap::default();

        let Some(newest) = self.trust.authorities.first() else { return self };
        let certificate_life_ms = newest.certificate_life_ms;
        let added = self.certificate_number(self.epoch);
        let authority = Authority { certificate, key, certificate_life_ms, added, since: self.clock };
        self.trust = ClusterTrust {
            authorities: vec![authority],
            closed: self.trust.closed,
            ..ClusterTrust::default()
        };

        // No node can connect any more, and only a lost node may join again under its uuid.
        for node in self.nodes.values_mut().filter(|node| node.health == NodeHealth::Live) {
            node.health = NodeHealth::Lost;
            node.health_since = self.epoch;
        }

        self
    }

    pub(super) fn add_authority(
        &mut self,
        certificate: String,
        key: PrivateKey,
        certificate_life_ms: u64,
        after: u64,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let known = &self.trust.authorities;
        if self.trust.newest_authority() != after
            || known.iter().any(|authority| authority.certificate == certificate)
        {
            return Ok(CommandOutcome::Unchanged);
        }
        if certificate.len() > MAX_PEM_BYTES || key.0.len() > MAX_PEM_BYTES || certificate_life_ms == 0 {
            return Err(CommandRefusal::InvalidField { field: Field::Authority });
        }

        check_limit(known.len(), MAX_AUTHORITIES, Resource::Authorities)?;
        let added = self.certificate_number(self.epoch);
        let authority = Authority { certificate, key, certificate_life_ms, added, since: self.clock };
        self.trust.authorities.insert(0, authority);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn remove_authority(&mut self, added: u64) -> CommandOutcome {
        let known = self.trust.authorities.len();

        // The last one stays: without it nobody could connect.
        if known > 1 {
            self.trust.authorities.retain(|authority| authority.added != added);
            // The certificates that these concern came from CAs that nobody trusts any more.
            let oldest = self.trust.authorities.last().map_or(0, |authority| authority.added);
            self.trust.revoked.retain(|_, last| *last >= oldest);
        }

        if self.trust.authorities.len() < known { CommandOutcome::Applied } else { CommandOutcome::Unchanged }
    }

    /// Requires mTLS in a cluster that has a CA.
    pub(super) fn close_cluster(&mut self) -> Result<CommandOutcome, CommandRefusal> {
        if self.trust.authorities.is_empty() {
            return Err(CommandRefusal::NoAuthority);
        }
        let was_open = !std::mem::replace(&mut self.trust.closed, true);
        Ok(if was_open { CommandOutcome::Applied } else { CommandOutcome::Unchanged })
    }

    pub(super) fn revoke_certificates(
        &mut self,
        identity: &Identity,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if self.trust.authorities.is_empty() {
            return Err(CommandRefusal::NoAuthority);
        }

        let identity = identity.anywhere();
        if !self.trust.revoked.contains_key(&identity) {
            check_limit(self.trust.revoked.len(), MAX_REVOKED, Resource::RevokedCertificates)?;
        }

        if identity.role == Role::Operator {
            self.revoke(self.revocation_of_admin(&identity.name));
        }

        self.trust.revoked.insert(identity, self.certificate_number(self.epoch));
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn add_join_token(
        &mut self,
        digest: KeyDigest,
        token: JoinToken,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let now = self.clock;
        self.trust.tokens.retain(|_, token| token.expires > now);
        if token.uses == 0 || token.expires <= now {
            return Err(CommandRefusal::InvalidField { field: Field::JoinToken });
        }

        check_limit(self.trust.tokens.len(), MAX_JOIN_TOKENS, Resource::JoinTokens)?;
        self.trust.tokens.insert(digest, token);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn remove_join_token(&mut self, digest: KeyDigest) -> CommandOutcome {
        match self.trust.tokens.remove(&digest) {
            Some(_) => CommandOutcome::Applied,
            None => CommandOutcome::Unchanged,
        }
    }

    /// Uses a token once. A coordinator gets its id.
    pub(super) fn use_join_token(
        &mut self,
        digest: KeyDigest,
        region: Option<&Region>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let now = self.clock;
        let token = self.trust.tokens.get_mut(&digest).filter(|token| token.expires > now);
        let token = token.ok_or(CommandRefusal::InvalidJoinToken)?;
        if let Some(only) = token.region.as_ref().filter(|only| Some(*only) != region) {
            return Err(CommandRefusal::JoinTokenOfRegion { region: only.clone() });
        }

        let role = token.role;
        token.uses = token.uses.saturating_sub(1);
        if token.uses == 0 {
            self.trust.tokens.remove(&digest);
        }

        let mut coordinator = CoordinatorId(0);
        if role == Role::Coordinator {
            coordinator = CoordinatorId(next_number(self.last_coordinator, Resource::Coordinators)?);
            self.last_coordinator = coordinator.0;
            self.trust.joining.insert(coordinator);
            if self.trust.joining.len() > MAX_COORDINATORS {
                self.trust.joining.pop_first();
            }
        }

        Ok(CommandOutcome::Admitted { role, coordinator })
    }
}
