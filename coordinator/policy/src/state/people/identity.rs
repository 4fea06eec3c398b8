//! Decides which sign-ins and keys belong to one person, and under which name that person appears.
//!
//! For example, an admin invites `Ann@example.com`, who creates a key. She is known only by that name, whatever its capitals. Then she
//! signs in at the provider as `ann@example.com`, and her key is bound to her account. When her address changes, the key gets the new
//! name. If a second account signs in with her address, it appears as `ann@example.com (3fa9c1)`, since limits and usage go by the name.

use std::collections::BTreeSet;

use helixflow_model::TenantId;

use super::{AccountId, Person, SignIn};
use crate::state::{ClusterState, Consumer, Key};

/// The hexadecimal digits of an account that tell two people with one address apart.
const SUFFIX_DIGITS: usize = 6;

/// The holder of one sign-in or key.
#[derive(Clone, Copy)]
pub(super) struct Holder<'a> {
    pub(super) name: &'a str,
    pub(super) tenant: &'a TenantId,
    pub(super) account: Option<AccountId>,
}

impl<'a> Holder<'a> {
    pub(super) fn of_sign_in(sign_in: &'a SignIn) -> Self {
        let Person { name, tenant, account, .. } = &sign_in.person;
        Self { name, tenant, account: *account }
    }

    /// `None` for a key of the whole tenant.
    pub(super) fn of_key(key: &'a Key) -> Option<Self> {
        let owner = key.owner.as_ref()?;
        Some(Self { name: &owner.name, tenant: &key.tenant, account: owner.account })
    }

    /// Only ASCII letters are folded: the tables of Unicode change with the compiler, and all coordinators must agree.
    pub(super) const fn is_called(self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name)
    }

    /// Whether a sign-in of this account under this name takes over what the holder has.
    fn belongs_to(self, account: AccountId, name: &str) -> bool {
        self.account.map_or_else(|| self.is_called(name), |own| own == account)
    }
}

impl Person {
    /// Whether this person has created a key. Without an account, a name is unique only within its tenant.
    pub fn owns(&self, key: &Key) -> bool {
        let Some(holder) = Holder::of_key(key) else { return false };

        match self.account {
            Some(account) => holder.account == Some(account),
            None => holder.account.is_none() && holder.is_called(&self.name) && key.tenant == self.tenant,
        }
    }
}

impl ClusterState {
    /// Returns the tenants in which the person with this name has a valid sign-in or key.
    pub fn tenants_of_person(&self, name: &str) -> BTreeSet<&TenantId> {
        self.holders().filter(|holder| holder.is_called(name)).map(|holder| holder.tenant).collect()
    }

    /// Returns the name and a tenant of an account that has a valid sign-in or key. No other person has that name.
    pub fn holder_of_account(&self, account: AccountId) -> Option<(String, TenantId)> {
        let holder = self.holders().find(|holder| holder.account == Some(account))?;
        Some((holder.name.to_owned(), holder.tenant.clone()))
    }

    /// Returns the holders of the sign-ins and keys that have not expired.
    pub(super) fn holders(&self) -> impl Iterator<Item = Holder<'_>> {
        let now = self.clock;
        let sign_ins = self.sign_ins.values().filter(move |sign_in| now < sign_in.expires);
        let keys = self.keys().values().filter(move |key| key.expires.is_none_or(|end| now < end));

        sign_ins.map(Holder::of_sign_in).chain(keys.filter_map(Holder::of_key))
    }

    /// Returns a person under the name and with the account that the cluster knows them by.
    pub fn recognize(&self, person: Person) -> Person {
        if !self.knows_accounts() {
            return person;
        }

        if let Some(account) = person.account {
            return Person { name: self.name_of_account(account, person.name), ..person };
        }

        // An invitation is for whoever has that name.
        let namesakes = self.holders().filter(|holder| holder.is_called(&person.name));
        match namesakes.max_by_key(|holder| holder.account) {
            Some(holder) => Person { name: holder.name.to_owned(), account: holder.account, ..person },
            None => person,
        }
    }

    /// Returns the address of an account, with a suffix if another account has had it first.
    fn name_of_account(&self, account: AccountId, address: String) -> String {
        let digits = format!("{:?}", account.0);
        let suffix = format!(" ({})", digits.get(..SUFFIX_DIGITS).unwrap_or_default());
        let length = address.floor_char_boundary(Consumer::MAX_USER_BYTES - suffix.len());
        let suffixed = format!("{}{suffix}", address.get(..length).unwrap_or_default());

        // The suffix stays after the other account has gone, or this one would inherit its usage.
        let needs_suffix = self.holders().any(|holder| match holder.account {
            Some(other) if other != account => holder.is_called(&address),
            Some(_) => holder.is_called(&suffixed),
            None => false,
        });

        if needs_suffix { suffixed } else { address }
    }

    /// Binds the sign-ins and keys of a person to their account, and gives those their present name. The keys in the person's tenant
    /// depend on `group` from now on.
    pub(super) fn bind_account(&mut self, account: AccountId, person: &Person, group: Option<&String>) {
        let name = &person.name;
        let own = self.holders().filter(|holder| holder.belongs_to(account, name));
        let earlier_users: BTreeSet<(TenantId, String)> =
            own.map(|holder| (holder.tenant.clone(), holder.name.to_owned())).collect();

        for (digest, sign_in) in &self.sign_ins.clone() {
            if Holder::of_sign_in(sign_in).belongs_to(account, name) {
                let person = Person { name: name.clone(), account: Some(account), ..sign_in.person.clone() };
                self.sign_ins.insert_mut(*digest, SignIn { person, ..sign_in.clone() });
            }
        }

        for (id, key) in &self.keys().clone() {
            if !Holder::of_key(key).is_some_and(|holder| holder.belongs_to(account, name)) {
                continue;
            }

            let mut key = key.clone();
            if let Some(owner) = &mut key.owner {
                owner.name.clone_from(name);
                owner.account = Some(account);
                if key.tenant == person.tenant {
                    owner.group = group.cloned();
                }
            }
            self.keys.insert(id.clone(), key);
        }

        // A new address must neither reset the month's quota, nor hide a batch from a revocation.
        for (tenant, earlier) in earlier_users.iter().filter(|(_, earlier)| earlier != name) {
            self.quotas.rename_user(tenant, earlier, name);
            self.batches.rename_user(tenant, earlier, name);
        }
    }
}
