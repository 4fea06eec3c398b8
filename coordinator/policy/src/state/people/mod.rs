//! The people who use the web console: their sign-ins, and the API keys that they own.
//!
//! A person has no record apart from those. As with keys, only the SHA-256 of a sign-in's secret is stored.
//!
//! ```text
//! identity    which sign-ins and keys belong to one person, and the name under which they appear
//! sign_ins    links and sign-ins
//! own_keys    the keys that people create
//! revocation  what ends with a person, with an admin's certificate, or with the membership of a group
//! ```

mod identity;
mod own_keys;
mod revocation;
mod sign_ins;

use std::collections::BTreeSet;

use helixflow_model::{KeyId, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

pub use self::revocation::Revocation;
use super::{ClusterState, CommandOutcome, CommandRefusal, KeyDigest};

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
    /// Returns the role's name in commands and configurations.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Admin => "admin",
        }
    }
}

/// An account at an identity provider: the SHA-256 of its issuer and its subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccountId(pub KeyDigest);

/// A user of the console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    /// The name in records, and the user for per-user limits. For a person with an account, it is only a label.
    pub name: String,
    /// The tenant of the person's requests and keys.
    pub tenant: TenantId,
    /// The person's role.
    pub role: ConsoleRole,
    /// `None` for somebody who has only been invited, or has not signed in at the provider since 0.1.5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
}

/// A signed-in browser, or a link with which one can sign in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignIn {
    /// The person who holds it, with the tenant and the role at its beginning.
    pub person: Person,
    /// The time from which it is refused.
    pub expires: UnixMillis,
    /// A link permits nothing but [`PeopleChange::UseLink`].
    pub is_link: bool,
    /// The mapped groups of the person at the provider, the one that applied first. Empty for a sign-in from a link.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// The admin who has printed the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inviter: Option<Inviter>,
}

/// The certificate with which an admin has printed a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inviter {
    /// The name in the certificate.
    pub name: String,
    /// The certificate's [number](ClusterState::certificate_number).
    pub certificate: u64,
}

/// The person who has created a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOwner {
    /// The person's name.
    pub name: String,
    /// The owner's name for the key.
    pub label: String,
    /// The person's account, as in [`Person`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
    /// The group that entitles the person to the key's tenant. The key ends when they leave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// A change of sign-ins or of owned keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeopleChange {
    /// Adds a link, or a sign-in that the identity provider vouches for. The provider's word also ends the person's sign-ins with another
    /// tenant or role. A missing tenant is created.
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
    /// Removes all sign-ins and keys of the person with this name, and cancels their batches.
    Revoke(String),
    /// Revokes a person who has left all their groups at the provider.
    RevokeAccount(AccountId),
    /// Removes the sign-ins and keys that a person has through these groups, and cancels the batches of those keys.
    LeaveGroups(AccountId, BTreeSet<String>),
}

fn refusal(advice: impl Into<String>) -> CommandRefusal {
    CommandRefusal::Console { advice: advice.into() }
}

fn check_text(what: &str, text: &str, max_bytes: usize) -> Result<(), CommandRefusal> {
    if text.trim().is_empty() || text.len() > max_bytes || text.contains(char::is_control) {
        return Err(refusal(format!("give {what} 1 to {max_bytes} bytes, without control characters")));
    }

    Ok(())
}

impl ClusterState {
    /// Refuses a change before it is written, so that what people type enters no log unless it is valid.
    ///
    /// The reserves of the shared tables are checked only here. Simultaneous changes may take a few places of them, which does no harm.
    pub fn check_people_change(&self, change: &PeopleChange, now: UnixMillis) -> Result<(), CommandRefusal> {
        let mut draft = self.clone();
        draft.clock = self.clock.max(now);

        match change {
            PeopleChange::Add(_, sign_in) => draft.check_sign_in_reserve(sign_in)?,
            PeopleChange::AddKey { sign_in_digest, .. } => draft.check_key_reserves(*sign_in_digest)?,
            _ => {}
        }

        draft.change_people(change.clone()).map(drop)
    }

    pub(super) fn change_people(&mut self, change: PeopleChange) -> Result<CommandOutcome, CommandRefusal> {
        match change {
            PeopleChange::Add(digest, sign_in) => self.add_sign_in(digest, sign_in),
            PeopleChange::UseLink { link, sign_in_digest, expires } => {
                self.use_link(link, sign_in_digest, expires)
            }
            PeopleChange::SignOut(digest) => {
                let sign_ins = self.sign_ins.contains_key(&digest).then_some(digest).into_iter().collect();
                Ok(self.revoke(Revocation { sign_ins, ..Revocation::default() }))
            }
            PeopleChange::AddKey { sign_in_digest, id, digest, label, expires } => {
                self.add_own_key(sign_in_digest, id, digest, label, expires)
            }
            PeopleChange::Revoke(name) => Ok(self.revoke(self.revocation_of_person(&name))),
            PeopleChange::RevokeAccount(account) => Ok(self.revoke(self.revocation_of_account(account))),
            PeopleChange::LeaveGroups(account, groups) => {
                Ok(self.revoke(self.revocation_of_groups(account, &groups)))
            }
        }
    }
}
