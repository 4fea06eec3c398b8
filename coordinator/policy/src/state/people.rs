//! The people who use the web console: their sign-ins, and the API keys that they own.
//!
//! A person has no record apart from those. As with keys, only the SHA-256 of a sign-in's secret is stored.

use helixflow_model::{KeyId, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandOutcome, CommandRefusal, Consumer, Key, KeyDigest, NOBODY, SharedMap};

/// Maximum number of sign-ins of all people.
const MAX_SIGN_INS: usize = 16_384;
/// Maximum number of sign-ins of one person. A further one ends the one that would expire first.
const MAX_SIGN_INS_OF_PERSON: usize = 16;
/// Maximum number of keys of one person, so that nobody uses up those of the cluster.
const MAX_KEYS_OF_PERSON: usize = 32;
/// Maximum length of a key's label in bytes.
const MAX_LABEL_BYTES: usize = 128;

/// The permissions of a person in the console.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConsoleRole {
    /// Manages their own keys, sees their own usage, and chats.
    #[default]
    Member,
    /// Also operates the cluster.
    Admin,
}

impl ConsoleRole {
    /// Returns its name in commands and configurations.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Admin => "admin",
        }
    }
}

/// A user of the console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    /// The name in records, and the user for per-user limits.
    pub name: String,
    /// The tenant of the person's requests and keys.
    pub tenant: TenantId,
    /// The person's role.
    pub role: ConsoleRole,
}

/// A signed-in browser, or a link with which one can sign in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignIn {
    /// The person who holds it.
    pub person: Person,
    /// The time from which it is refused.
    pub expires: UnixMillis,
    /// A link permits nothing but [`PeopleChange::UseLink`].
    pub is_link: bool,
}

/// The person who has created a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOwner {
    /// The person's name.
    pub name: String,
    /// The owner's name for the key.
    pub label: String,
}

/// A change of sign-ins or of owned keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeopleChange {
    /// Adds a link, or a sign-in that the identity provider vouches for. The provider's word also ends the person's sign-ins with another
    /// tenant or role, and their keys in other tenants. A missing tenant is created.
    Add(KeyDigest, SignIn),
    /// Exchanges a link for a sign-in.
    UseLink {
        /// The hash of the link's secret.
        link: KeyDigest,
        /// The hash of the sign-in's secret.
        #[serde(rename = "session")]
        sign_in_digest: KeyDigest,
        /// The end of the sign-in.
        expires: UnixMillis,
    },
    /// Ends a sign-in.
    SignOut(KeyDigest),
    /// Adds a key of a sign-in's person. A revocation that comes first leaves no such key behind.
    AddKey {
        /// The hash of the sign-in's secret.
        #[serde(rename = "session")]
        sign_in_digest: KeyDigest,
        /// The key's id.
        id: KeyId,
        /// The hash of the key's secret.
        digest: KeyDigest,
        /// The owner's name for the key.
        label: String,
        /// The end of the key.
        expires: UnixMillis,
    },
    /// Removes all sign-ins and keys of the person with this name.
    Revoke(String),
}

fn refusal(advice: impl Into<String>) -> CommandRefusal {
    CommandRefusal::Console { advice: advice.into() }
}

fn check_text(what: &str, text: &str, max_bytes: usize) -> Result<(), CommandRefusal> {
    let is_valid = !text.trim().is_empty() && text.len() <= max_bytes && !text.contains(char::is_control);
    is_valid
        .then_some(())
        .ok_or_else(|| refusal(format!("give {what} 1 to {max_bytes} bytes, without control characters")))
}

impl Key {
    /// Whether the person with this name has created it.
    pub fn is_owned_by(&self, name: &str) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.name == name)
    }
}

impl ClusterState {
    /// All sign-ins and links by the hashes of their secrets, including some that have expired.
    pub fn sign_ins(&self) -> &SharedMap<KeyDigest, SignIn> {
        &self.sign_ins
    }

    /// Returns the sign-in whose secret has this hash, if it is valid now.
    pub fn valid_sign_in(&self, digest: KeyDigest, now: UnixMillis) -> Option<&SignIn> {
        self.sign_ins.get(&digest).filter(|entry| !entry.is_link && now < entry.expires)
    }

    pub(super) fn change_people(&mut self, change: PeopleChange) -> Result<CommandOutcome, CommandRefusal> {
        let now = self.clock;
        let is_changed = match change {
            PeopleChange::Add(digest, sign_in) => self.add_sign_in(digest, sign_in).map(|()| true)?,
            PeopleChange::UseLink { link, sign_in_digest, expires } => {
                let known = self.sign_ins.get(&link).filter(|entry| entry.is_link && now < entry.expires);
                let used =
                    || refusal("this link is used or has expired: `helixflow console` prints a new one");
                let person = known.ok_or_else(used)?.person.clone();
                self.sign_ins.remove_mut(&link);
                self.sign_ins.insert_mut(sign_in_digest, SignIn { person, expires, is_link: false });
                true
            }
            PeopleChange::SignOut(digest) => self.sign_ins.remove_mut(&digest),
            PeopleChange::AddKey { sign_in_digest, id, digest, label, expires } => {
                return self.add_own_key(sign_in_digest, id, digest, label, expires);
            }
            PeopleChange::Revoke(name) => {
                let before = (self.sign_ins.size(), self.keys().size());
                super::retain(&mut self.sign_ins, |entry| entry.person.name != name);
                self.keys.remove_if(|key| key.is_owned_by(&name));
                before != (self.sign_ins.size(), self.keys().size())
            }
        };
        Ok(if is_changed { CommandOutcome::Applied } else { CommandOutcome::Unchanged })
    }

    fn add_sign_in(&mut self, digest: KeyDigest, sign_in: SignIn) -> Result<(), CommandRefusal> {
        let person @ Person { name, tenant, .. } = &sign_in.person;
        let now = self.clock;
        check_text("a person's name", name, Consumer::MAX_USER_BYTES)?;
        if *tenant == TenantId::default() || tenant.as_str() == NOBODY {
            return Err(refusal("that tenant's name is reserved: choose another one"));
        }

        if self.sign_ins.values().filter(|entry| now < entry.expires).count() >= MAX_SIGN_INS {
            return Err(refusal(format!(
                "{MAX_SIGN_INS} sign-ins are the limit: lower console.sign_in_hours"
            )));
        }

        if !self.tenants.contains_key(tenant) {
            self.put_tenant(tenant.clone(), tenant.to_string(), None)?;
        }

        super::retain(&mut self.sign_ins, |entry| now < entry.expires);
        if !sign_in.is_link {
            super::retain(&mut self.sign_ins, |entry| entry.person.name != *name || entry.person == *person);
            self.keys.remove_if(|key| key.is_owned_by(name) && key.tenant != *tenant);
        }

        let own = || self.sign_ins.iter().filter(|(_, entry)| entry.person.name == *name);
        let first = own().min_by_key(|(_, entry)| entry.expires).map(|(digest, _)| *digest);
        if let Some(first) = first.filter(|_| own().count() >= MAX_SIGN_INS_OF_PERSON) {
            self.sign_ins.remove_mut(&first);
        }

        self.sign_ins.insert_mut(digest, sign_in);
        Ok(())
    }

    fn add_own_key(
        &mut self,
        sign_in_digest: KeyDigest,
        id: KeyId,
        digest: KeyDigest,
        label: String,
        expires: UnixMillis,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let now = self.clock;
        let known = self
            .valid_sign_in(sign_in_digest, now)
            .ok_or_else(|| refusal("the sign-in has ended: sign in again"))?;
        let Person { name, tenant, .. } = known.person.clone();
        check_text("the key a name of", &label, MAX_LABEL_BYTES)?;

        let has_ended = |key: &Key| key.owner.is_some() && key.expires.is_some_and(|end| end <= now);
        if self.keys().values().filter(|key| key.is_owned_by(&name) && !has_ended(key)).count()
            >= MAX_KEYS_OF_PERSON
        {
            return Err(refusal(format!("a person has at most {MAX_KEYS_OF_PERSON} keys: revoke one first")));
        }

        if self.keys().contains_key(&id) {
            return Err(refusal("another key has this id: try again"));
        }

        // A refused command must change nothing.
        let mut next = self.clone();
        next.keys.remove_if(has_ended);

        let owner = Some(KeyOwner { name, label });
        let outcome =
            next.put_key(id, Key { tenant, digest, expires: Some(expires), read_only: false, owner })?;
        self.keys = next.keys;
        Ok(outcome)
    }
}
