//! The API keys that people create for themselves.

use helixflow_model::{KeyId, UnixMillis};

use super::{KeyOwner, SignIn, check_text, refusal};
use crate::state::{ClusterState, CommandOutcome, CommandRefusal, Key, KeyDigest, MAX_KEYS};

/// Maximum number of keys of one person.
const MAX_KEYS_OF_PERSON: usize = 32;
/// The places in the table of keys that only `helixflow key create` can take.
const KEYS_FOR_ADMINS: usize = 2048;
/// The places before those, which are for people with fewer than [`FEW_KEYS`].
const KEYS_FOR_NEWCOMERS: usize = 4096;
/// Two keys let a person replace one without an interruption.
const FEW_KEYS: usize = 2;
/// Maximum length of a key's label in bytes.
const MAX_LABEL_BYTES: usize = 128;

/// Whether a key is a person's, and has expired. Nobody lists or removes such keys, so they go by themselves.
fn has_ended(key: &Key, now: UnixMillis) -> bool {
    key.owner.is_some() && key.expires.is_some_and(|end| end <= now)
}

impl ClusterState {
    fn signed_in(&self, digest: KeyDigest) -> Result<&SignIn, CommandRefusal> {
        self.valid_sign_in(digest, self.clock).ok_or_else(|| refusal("the sign-in has ended: sign in again"))
    }

    fn count_keys_of(&self, name: &str) -> usize {
        let valid = self.keys().values().filter(|key| !has_ended(key, self.clock));
        valid.filter(|key| key.owner.as_ref().is_some_and(|owner| owner.name == name)).count()
    }

    pub(super) fn check_key_reserves(&self, sign_in_digest: KeyDigest) -> Result<(), CommandRefusal> {
        let person = &self.signed_in(sign_in_digest)?.person;
        let taken = self.keys().values().filter(|key| !has_ended(key, self.clock)).count();
        let free = MAX_KEYS.saturating_sub(taken);

        if free <= KEYS_FOR_ADMINS {
            return Err(refusal("the cluster has no room for more keys: ask an admin to revoke unused ones"));
        }

        if free <= KEYS_FOR_ADMINS + KEYS_FOR_NEWCOMERS && self.count_keys_of(&person.name) >= FEW_KEYS {
            return Err(refusal(format!(
                "the cluster has so many keys that a person gets at most {FEW_KEYS}: revoke yours first"
            )));
        }

        Ok(())
    }

    pub(super) fn add_own_key(
        &mut self,
        sign_in_digest: KeyDigest,
        id: KeyId,
        digest: KeyDigest,
        label: String,
        expires: UnixMillis,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let SignIn { person, groups, inviter, .. } = self.signed_in(sign_in_digest)?.clone();
        check_text("the key a name of", &label, MAX_LABEL_BYTES)?;

        if self.count_keys_of(&person.name) >= MAX_KEYS_OF_PERSON {
            return Err(refusal(format!("a person has at most {MAX_KEYS_OF_PERSON} keys: revoke one first")));
        }
        if self.keys().contains_key(&id) {
            return Err(refusal("another key has this id: try again"));
        }

        let owner =
            KeyOwner { name: person.name, label, account: person.account, group: groups.into_iter().next() };
        let key = Key {
            tenant: person.tenant,
            digest,
            expires: Some(expires),
            read_only: false,
            owner: Some(owner),
            creator: inviter.map(|inviter| inviter.name),
        };

        // A refused command must change nothing.
        let mut next = self.clone();
        next.keys.remove_if(|key| has_ended(key, self.clock));
        let outcome = next.put_key(id, key)?;

        self.keys = next.keys;
        Ok(outcome)
    }
}
