//! Access tokens (JWT): this cluster's signing keys, and the revoked tokens.
//!
//! While a newer key is young, the one before signs, since every coordinator has that. Each stays until all tokens that it has signed have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Epoch, UnixMillis};
use serde::{Deserialize, Serialize};

use super::members::check_limit;
use super::outcome::{Field, Resource};
use super::{ClusterState, CommandOutcome, CommandRefusal, PrivateKey};

/// The longest life of an access token of this cluster. The next signing key is due after the same time.
pub const MAX_ACCESS_TOKEN_LIFE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The newest key, the one that signs, and the one before.
const MAX_SIGNING_KEYS: usize = 3;
/// Maximum number of revoked tokens that have not ended.
const MAX_REVOKED: usize = 16_384;
/// Maximum length of a token's id, in bytes: issuers choose it.
const MAX_ID_BYTES: usize = 256;
/// Maximum length of a signing key in PEM, in bytes.
const MAX_KEY_BYTES: usize = 8192;

/// The signing keys, and the revoked tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessTokens {
    /// The newest first. Empty until the first token is issued.
    pub(super) keys: Vec<SigningKey>,
    /// The ids of revoked tokens, with the time from which they are refused anyway.
    pub(super) revoked: BTreeMap<String, UnixMillis>,
}

/// A key that signs access tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey {
    /// The private key.
    pub key: PrivateKey,
    /// Its name in the tokens.
    pub added: Epoch,
    /// When it was added, by the clock of the state.
    pub since: UnixMillis,
}

impl AccessTokens {
    /// The keys whose tokens are valid, the newest first.
    pub fn keys(&self) -> &[SigningKey] {
        &self.keys
    }

    /// The key that signs new tokens.
    pub fn signer(&self) -> Option<&SigningKey> {
        self.keys.get(1).or(self.keys.first())
    }

    /// Whether the token with this id is revoked.
    pub fn is_revoked(&self, id: &str) -> bool {
        self.revoked.contains_key(id)
    }
}

impl ClusterState {
    /// The signing keys, and the revoked tokens.
    pub fn access_tokens(&self) -> &AccessTokens {
        &self.access_tokens
    }

    /// Returns what the next signing key replaces if one is due: the log index of the newest key. None is due before the first token is issued.
    pub fn due_signing_key(&self) -> Option<Epoch> {
        let newest = self.access_tokens.keys.first()?;
        let age = self.clock.0.saturating_sub(newest.since.0);
        (u128::from(age) >= MAX_ACCESS_TOKEN_LIFE.as_millis()).then_some(newest.added)
    }

    /// Adds a key unless somebody else was faster.
    pub(super) fn add_signing_key(
        &mut self,
        key: PrivateKey,
        after: Epoch,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let keys = &mut self.access_tokens.keys;
        if keys.first().map_or(Epoch(0), |newest| newest.added) != after {
            return Ok(CommandOutcome::Unchanged);
        }
        if key.0.len() > MAX_KEY_BYTES {
            return Err(CommandRefusal::InvalidField { field: Field::SigningKey });
        }

        keys.insert(0, SigningKey { key, added: self.epoch, since: self.clock });
        keys.truncate(MAX_SIGNING_KEYS);
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn revoke_access_token(
        &mut self,
        id: String,
        ends: UnixMillis,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if id.is_empty() || id.len() > MAX_ID_BYTES {
            return Err(CommandRefusal::InvalidField { field: Field::AccessToken });
        }

        let revoked = &mut self.access_tokens.revoked;
        let now = self.clock;
        revoked.retain(|_, ends| *ends > now);
        if revoked.contains_key(&id) || ends <= now {
            return Ok(CommandOutcome::Unchanged);
        }

        check_limit(revoked.len(), MAX_REVOKED, Resource::RevokedTokens)?;
        revoked.insert(id, ends);
        Ok(CommandOutcome::Applied)
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{ClusterId, Incarnation};

    use super::*;
    use crate::state::{Command, Proposal};

    fn bootstrapped() -> ClusterState {
        let mut state = ClusterState::default();
        let cluster = ClusterId::new("a").expect("a valid name");
        state.apply(1, Command::Bootstrap { cluster, incarnation: Incarnation(1) });
        state
    }

    fn apply(state: &mut ClusterState, at: Duration, command: Command) -> CommandOutcome {
        let stamp = UnixMillis(at.as_millis() as u64);
        state.apply(state.epoch().0 + 1, Proposal { stamp, write: None, command })
    }

    #[test]
    fn a_key_verifies_until_the_last_token_that_it_has_signed_ends() {
        let mut state = bootstrapped();
        assert_eq!(state.due_signing_key(), None, "none is needed before the first token");

        let add = |state: &mut ClusterState, days, name: &str| {
            let after = state.due_signing_key().unwrap_or(Epoch(0));
            let command = Command::AddSigningKey { key: PrivateKey(name.to_owned()), after };
            apply(state, MAX_ACCESS_TOKEN_LIFE * days, command)
        };

        let signer =
            |state: &ClusterState| state.access_tokens().signer().expect("a signing key").key.0.clone();
        assert_eq!(add(&mut state, 1, "a"), CommandOutcome::Applied);
        assert_eq!(signer(&state), "a");
        assert_eq!(add(&mut state, 1, "too early"), CommandOutcome::Unchanged);

        // The clock moves with any command.
        for (lives, name, signs) in [(2, "b", "a"), (3, "c", "b"), (4, "d", "c")] {
            apply(&mut state, MAX_ACCESS_TOKEN_LIFE * lives, Command::OpenSession);
            assert_eq!(add(&mut state, lives, name), CommandOutcome::Applied);
            assert_eq!(signer(&state), signs);
        }

        // `a` signed its last token two lives before.
        let known: Vec<&str> =
            state.access_tokens().keys().iter().map(|signing_key| signing_key.key.0.as_str()).collect();
        assert_eq!(known, ["d", "c", "b"]);
    }

    #[test]
    fn a_revoked_token_is_forgotten_once_it_has_ended() {
        let mut state = bootstrapped();
        let revoke =
            |id: &str, ends| Command::RevokeAccessToken { id: id.to_owned(), ends: UnixMillis(ends) };

        let seconds = Duration::from_secs;
        assert_eq!(apply(&mut state, seconds(1), revoke("a", 5000)), CommandOutcome::Applied);
        assert_eq!(apply(&mut state, seconds(1), revoke("a", 9000)), CommandOutcome::Unchanged);
        assert!(state.access_tokens().is_revoked("a") && !state.access_tokens().is_revoked("b"));
        assert_eq!(apply(&mut state, seconds(6), revoke("b", 9000)), CommandOutcome::Applied);
        assert!(!state.access_tokens().is_revoked("a") && state.access_tokens().is_revoked("b"));
        assert!(matches!(apply(&mut state, seconds(6), revoke("", 9000)), CommandOutcome::Refused { .. }));
    }
}
