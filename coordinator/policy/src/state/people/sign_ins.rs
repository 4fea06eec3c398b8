//! The links and the sign-ins of the console.

use helixflow_model::{Identity, TenantId, UnixMillis};

use super::{ConsoleRole, Inviter, Person, SignIn, check_text, refusal};
use crate::state::{
    ClusterState, CommandOutcome, CommandRefusal, Consumer, KeyDigest, NOBODY, SharedMap, retain,
};

/// Maximum number of sign-ins of all people.
const MAX_SIGN_INS: usize = 16_384;
/// The places among those that members cannot take, so that an admin can always sign in.
const SIGN_INS_FOR_ADMINS: usize = 1024;
/// Maximum number of sign-ins of one person. A further one ends the one that would expire first.
const MAX_SIGN_INS_OF_PERSON: usize = 16;

impl ClusterState {
    /// All sign-ins and links by the hashes of their secrets, including some that have expired.
    pub fn sign_ins(&self) -> &SharedMap<KeyDigest, SignIn> {
        &self.sign_ins
    }

    /// Returns the sign-in whose secret has this hash, if it is valid now.
    pub fn valid_sign_in(&self, digest: KeyDigest, now: UnixMillis) -> Option<&SignIn> {
        self.sign_ins.get(&digest).filter(|sign_in| !sign_in.is_link && now < sign_in.expires)
    }

    pub(super) fn check_sign_in_reserve(&self, sign_in: &SignIn) -> Result<(), CommandRefusal> {
        match sign_in.person.role {
            ConsoleRole::Member => self.check_room_for_sign_in(MAX_SIGN_INS - SIGN_INS_FOR_ADMINS),
            ConsoleRole::Admin => Ok(()),
        }
    }

    fn check_room_for_sign_in(&self, limit: usize) -> Result<(), CommandRefusal> {
        if self.sign_ins.values().filter(|sign_in| self.clock < sign_in.expires).count() >= limit {
            return Err(refusal(format!("{limit} sign-ins are the limit: lower console.sign_in_hours")));
        }

        Ok(())
    }

    pub(super) fn add_sign_in(
        &mut self,
        digest: KeyDigest,
        sign_in: SignIn,
    ) -> Result<CommandOutcome, CommandRefusal> {
        self.check_new_sign_in(&sign_in)?;

        let tenant = &sign_in.person.tenant;
        if !self.tenants.contains_key(tenant) {
            self.put_tenant(tenant.clone(), tenant.to_string(), None)?;
        }

        let now = self.clock;
        retain(&mut self.sign_ins, |other| now < other.expires);

        let sign_in = SignIn { person: self.recognize(sign_in.person), ..sign_in };
        if !sign_in.is_link {
            self.follow_provider(&sign_in);
        }

        self.make_room_for(&sign_in.person);
        self.sign_ins.insert_mut(digest, sign_in);
        Ok(CommandOutcome::Applied)
    }

    fn check_new_sign_in(&self, sign_in: &SignIn) -> Result<(), CommandRefusal> {
        let Person { name, tenant, .. } = &sign_in.person;
        check_text("a person's name", name, Consumer::MAX_USER_BYTES)?;

        if *tenant == TenantId::default() || tenant.as_str() == NOBODY {
            return Err(refusal("that tenant's name is reserved: choose another one"));
        }

        // The connections of a revoked certificate last for some more seconds.
        if sign_in.inviter.as_ref().is_some_and(|inviter| self.is_revoked(inviter)) {
            return Err(refusal("your certificate is revoked: ask another admin for a join token"));
        }

        self.check_room_for_sign_in(MAX_SIGN_INS)
    }

    fn is_revoked(&self, inviter: &Inviter) -> bool {
        let Ok(identity) = Identity::operator(&inviter.name) else { return false };
        self.trust.revoked().get(&identity).is_some_and(|last| inviter.certificate <= *last)
    }

    /// Brings a person's earlier sign-ins and keys into line with what the provider says now.
    fn follow_provider(&mut self, sign_in: &SignIn) {
        let person = &sign_in.person;

        if let Some(account) = person.account {
            self.bind_account(account, person, sign_in.groups.first());
        } else {
            // Go by the name, which is all that the logs of 0.1.5 have.
            self.keys.remove_if(|key| {
                key.tenant != person.tenant
                    && key.owner.as_ref().is_some_and(|owner| owner.name == person.name)
            });
        }

        retain(&mut self.sign_ins, |other| other.person.name != person.name || other.person == *person);
    }

    /// Ends the sign-in that would expire first, if a person has as many as they may.
    fn make_room_for(&mut self, person: &Person) {
        let own: Vec<(&KeyDigest, &SignIn)> =
            self.sign_ins.iter().filter(|(_, sign_in)| sign_in.person.name == person.name).collect();
        if own.len() < MAX_SIGN_INS_OF_PERSON {
            return;
        }

        let first = own.into_iter().min_by_key(|(_, sign_in)| sign_in.expires).map(|(digest, _)| *digest);
        if let Some(first) = first {
            self.sign_ins.remove_mut(&first);
        }
    }

    pub(super) fn use_link(
        &mut self,
        link: KeyDigest,
        sign_in_digest: KeyDigest,
        expires: UnixMillis,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let known = self.sign_ins.get(&link).filter(|known| known.is_link && self.clock < known.expires);
        let Some(known) = known.cloned() else {
            return Err(refusal("this link is used or has expired: `helixflow console` prints a new one"));
        };

        self.sign_ins.remove_mut(&link);
        self.sign_ins.insert_mut(sign_in_digest, SignIn { expires, is_link: false, ..known });
        Ok(CommandOutcome::Applied)
    }
}
