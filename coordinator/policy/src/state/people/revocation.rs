//! Selects the sign-ins, keys and batches that end with a person, with an admin's certificate, or with the membership of a group.

use std::collections::BTreeSet;

use helixflow_model::KeyId;

use super::identity::Holder;
use super::{AccountId, PeopleChange, SignIn};
use crate::state::{BatchChange, BatchRecord, BatchStep, ClusterState, CommandOutcome, Key, KeyDigest};

/// The sign-ins, keys and batches that a revocation ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revocation {
    /// The sign-ins and links.
    pub sign_ins: BTreeSet<KeyDigest>,
    /// The person's own keys.
    pub keys: BTreeSet<KeyId>,
    /// The batches to cancel.
    pub batches: BTreeSet<String>,
}

impl ClusterState {
    /// Returns the sign-ins, keys and batches of the person with this name.
    pub fn revocation_of_person(&self, name: &str) -> Revocation {
        // Replay the logs of 0.1.5 as it did: compare the capitals too, and cancel no batches.
        if !self.knows_accounts() {
            return Revocation { batches: BTreeSet::new(), ..self.all_held_by(|holder| holder.name == name) };
        }

        let mut revocation = self.all_held_by(|holder| holder.is_called(name));
        let tenants = self.tenants_of_person(name);

        // A batch outlasts its key and its sign-in. One without a key may also come from an access token, whose issuer has other users.
        revocation.batches.extend(self.running_batches(|batch| {
            let is_of_person = batch.key.is_some() || tenants.contains(&batch.tenant);
            is_of_person && batch.user.as_ref().is_some_and(|user| user.eq_ignore_ascii_case(name))
        }));

        revocation
    }

    /// Returns the revocation that goes with an admin's certificates: the person of that name, and the sign-ins from all links that the admin has
    /// printed, since the admin may have opened any of them.
    pub fn revocation_of_admin(&self, name: &str) -> Revocation {
        if !self.knows_accounts() {
            return Revocation::default();
        }

        let mut revocation = self.revocation_of_person(name);
        revocation.sign_ins.extend(
            self.select_sign_ins(|sign_in| {
                sign_in.inviter.as_ref().is_some_and(|inviter| inviter.name == name)
            }),
        );

        revocation
    }

    pub(super) fn revocation_of_account(&self, account: AccountId) -> Revocation {
        self.holder_of_account(account).map(|(name, _)| self.revocation_of_person(&name)).unwrap_or_default()
    }

    pub(super) fn revocation_of_groups(&self, account: AccountId, groups: &BTreeSet<String>) -> Revocation {
        let sign_ins = self.select_sign_ins(|sign_in| {
            sign_in.person.account == Some(account)
                && sign_in.groups.iter().any(|group| groups.contains(group))
        });

        self.with_keys(sign_ins, |key| group_of(key, account).is_some_and(|group| groups.contains(group)))
    }

    /// Returns the change that follows when the provider says that a person is not in these mapped groups, if they hold anything through one.
    ///
    /// Only a group that is still mapped can be left, so no change of the configuration deletes a key.
    pub fn departure(&self, account: AccountId, not_member_of: &BTreeSet<&str>) -> Option<PeopleChange> {
        let own_sign_ins = self.sign_ins.values().filter(|sign_in| sign_in.person.account == Some(account));
        let of_keys = self.keys().values().filter_map(|key| group_of(key, account));
        let held: BTreeSet<&String> =
            own_sign_ins.flat_map(|sign_in| &sign_in.groups).chain(of_keys).collect();

        let left: BTreeSet<String> = held
            .iter()
            .filter(|group| not_member_of.contains(group.as_str()))
            .map(|group| (*group).clone())
            .collect();

        if left.is_empty() {
            None
        } else if left.len() == held.len() {
            Some(PeopleChange::RevokeAccount(account))
        } else {
            Some(PeopleChange::LeaveGroups(account, left))
        }
    }

    fn all_held_by(&self, is_revoked: impl Fn(Holder<'_>) -> bool) -> Revocation {
        let sign_ins = self.select_sign_ins(|sign_in| is_revoked(Holder::of_sign_in(sign_in)));
        self.with_keys(sign_ins, |key| Holder::of_key(key).is_some_and(&is_revoked))
    }

    /// Returns the revocation of some sign-ins, and of some keys with their batches.
    fn with_keys(&self, sign_ins: BTreeSet<KeyDigest>, is_revoked: impl Fn(&Key) -> bool) -> Revocation {
        let keys: BTreeSet<KeyId> =
            self.keys().iter().filter(|(_, key)| is_revoked(key)).map(|(id, _)| id.clone()).collect();
        let batches = self.running_batches(|batch| batch.key.as_ref().is_some_and(|key| keys.contains(key)));

        Revocation { sign_ins, keys, batches }
    }

    fn select_sign_ins(&self, is_selected: impl Fn(&SignIn) -> bool) -> BTreeSet<KeyDigest> {
        self.sign_ins.iter().filter(|(_, sign_in)| is_selected(sign_in)).map(|(digest, _)| *digest).collect()
    }

    fn running_batches(&self, is_selected: impl Fn(&BatchRecord) -> bool) -> BTreeSet<String> {
        let running = self.batches.open().filter(|batch| batch.cancelling.is_none());
        running.filter(|batch| is_selected(batch)).map(|batch| batch.id.clone()).collect()
    }

    pub(in crate::state) fn revoke(&mut self, revocation: Revocation) -> CommandOutcome {
        if revocation == Revocation::default() {
            return CommandOutcome::Unchanged;
        }

        for digest in &revocation.sign_ins {
            self.sign_ins.remove_mut(digest);
        }
        for id in &revocation.keys {
            self.keys.remove(id);
        }
        for id in revocation.batches {
            // A step is never refused.
            let _ = self.change_batches(BatchChange::Step(id, BatchStep::CancelAsAdmin), self.clock);
        }

        CommandOutcome::Applied
    }
}

/// Returns the group on which a key of this account depends.
fn group_of(key: &Key, account: AccountId) -> Option<&String> {
    key.owner.as_ref().filter(|owner| owner.account == Some(account))?.group.as_ref()
}
