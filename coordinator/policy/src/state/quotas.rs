//! Rate limits and quotas of a tenant, each of its users and each of its keys, and their usage in the current month.
//!
//! What they use within a minute is not replicated: the leader keeps it in memory.

use helixflow_model::{KeyId, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::members::check_limit;
use super::outcome::{Field, Resource};
use super::{ClusterState, CommandOutcome, CommandRefusal, MAX_CONSUMERS, MAX_USAGES, SharedMap};

/// The users of each tenant whose monthly tokens are counted even when other tenants have filled the table. With the most tenants, the
/// table then has four times its limit.
const RESERVED_USERS: usize = 48;

/// The most that may be used; without end where it is `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Requests within any minute.
    pub requests_per_minute: Option<u32>,
    /// Tokens within any minute, those of prompts and of answers together.
    pub tokens_per_minute: Option<u64>,
    /// Requests that run at the same time.
    pub concurrent_requests: Option<u32>,
    /// Tokens in a calendar month (UTC).
    pub tokens_per_month: Option<u64>,
}

impl Quota {
    /// The part of one of several coordinators that cannot ask each other.
    #[must_use]
    pub fn part(&self, coordinators: u32) -> Self {
        let part = |limit: u32| limit.div_ceil(coordinators.max(1));
        Self {
            requests_per_minute: self.requests_per_minute.map(part),
            tokens_per_minute: self.tokens_per_minute.map(|limit| limit.div_ceil(coordinators.max(1).into())),
            concurrent_requests: self.concurrent_requests.map(part),
            ..*self
        }
    }
}

/// The quotas of one tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantQuotas {
    /// For all its requests together.
    pub tenant: Quota,
    /// For those of each user, whom an access token names.
    pub each_user: Quota,
    /// For those of each API key.
    pub each_key: Quota,
    /// The percentage at which cached prompt tokens count towards the token limits; 100 by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cached_token_percent: Option<u32>,
}

/// Who uses a quota. The order of the variants is part of the state's format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consumer {
    /// A tenant.
    Tenant(TenantId),
    /// A user of a tenant.
    User(TenantId, String),
    /// An API key of a tenant.
    Key(TenantId, KeyId),
}

impl Consumer {
    /// The tenant to which it belongs.
    pub const fn tenant(&self) -> &TenantId {
        match self {
            Self::Tenant(tenant) | Self::User(tenant, _) | Self::Key(tenant, _) => tenant,
        }
    }
}

impl std::fmt::Display for Consumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tenant(tenant) => write!(f, "tenant {tenant}"),
            Self::User(tenant, user) => write!(f, "user {user} of tenant {tenant}"),
            Self::Key(tenant, key) => write!(f, "key {key} of tenant {tenant}"),
        }
    }
}

/// A calendar month: the months since January 1970, in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Month(pub u32);

impl Month {
    /// The month of a time.
    pub const fn of(time: UnixMillis) -> Self {
        // Counted from a first of March, so that leap days come last. Four hundred years have as many days each time.
        let days = time.0 / (24 * 60 * 60 * 1000) + 719_468;
        let era = days / 146_097;
        let day = days % 146_097;
        let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
        let day_of_year = day - (365 * year + year / 4 - year / 100);
        let month_from_march = (5 * day_of_year + 2) / 153;
        let months = (era * 400 + year) * 12 + month_from_march + 2;
        Self((months - 1970 * 12) as u32)
    }
}

/// The quotas, and what was used of those that last a month.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Quotas {
    /// Tenants without any are absent.
    pub(crate) tenants: SharedMap<TenantId, TenantQuotas>,
    pub(super) month: Month,
    /// The tokens of the month.
    pub(super) used: SharedMap<Consumer, u64>,
}

impl Quotas {
    /// Moves what a person has used in this month to their new name.
    pub(super) fn rename_user(&mut self, tenant: &TenantId, earlier: &str, name: &str) {
        let earlier = Consumer::User(tenant.clone(), earlier.to_owned());
        let Some(tokens) = self.used.get(&earlier).copied() else { return };

        self.used.remove_mut(&earlier);
        self.add(Consumer::User(tenant.clone(), name.to_owned()), tokens);
    }

    fn add(&mut self, consumer: Consumer, tokens: u64) {
        let known = self.used.get(&consumer).copied().unwrap_or(0);
        self.used.insert_mut(consumer, known.saturating_add(tokens));
    }

    /// Whether the table takes a consumer. Beyond its limit, a tenant's new users are counted only within `reserved_users`.
    fn has_room_for(&self, consumer: &Consumer, reserved_users: usize) -> bool {
        let Consumer::User(tenant, _) = consumer else { return true };
        if self.used.size() < MAX_CONSUMERS || self.used.contains_key(consumer) {
            return true;
        }

        let from_first_user = self.used.range(Consumer::User(tenant.clone(), String::new())..);
        let users =
            from_first_user.take_while(|(other, _)| matches!(other, Consumer::User(of, _) if of == tenant));
        users.take(reserved_users).count() < reserved_users
    }
}

impl ClusterState {
    /// The quotas of tenants; those without any are absent.
    pub fn quotas(&self) -> &SharedMap<TenantId, TenantQuotas> {
        &self.quotas.tenants
    }

    /// The quotas that a request counts towards, given its tenant, its user and its API key.
    pub fn quotas_of(
        &self,
        tenant: &TenantId,
        user: Option<&str>,
        key: Option<&KeyId>,
    ) -> Vec<(Consumer, Quota)> {
        let Some(quotas) = self.quotas.tenants.get(tenant) else { return Vec::new() };
        let user = user.map(|user| (Consumer::User(tenant.clone(), user.to_owned()), quotas.each_user));
        let key = key.map(|key| (Consumer::Key(tenant.clone(), key.clone()), quotas.each_key));
        let all = [Some((Consumer::Tenant(tenant.clone()), quotas.tenant)), user, key];
        all.into_iter().flatten().filter(|(_, quota)| *quota != Quota::default()).collect()
    }

    /// Returns the tokens that a prompt counts for in a tenant's limits, given how many of them were cached.
    pub fn charged_prompt_tokens(&self, tenant: &TenantId, prompt: u32, cached: u32) -> u32 {
        let percent =
            self.quotas.tenants.get(tenant).and_then(|quotas| quotas.cached_token_percent).unwrap_or(100);
        prompt - (u64::from(cached.min(prompt)) * u64::from(100_u32.saturating_sub(percent)) / 100) as u32
    }

    /// The quota of a consumer.
    pub fn quota(&self, consumer: &Consumer) -> Quota {
        let quotas = self.quotas.tenants.get(consumer.tenant()).copied().unwrap_or_default();
        match consumer {
            Consumer::Tenant(_) => quotas.tenant,
            Consumer::User(..) => quotas.each_user,
            Consumer::Key(..) => quotas.each_key,
        }
    }

    /// The tokens that a consumer with a monthly quota has used in a month.
    pub fn used_in(&self, month: Month, consumer: &Consumer) -> u64 {
        if self.quotas.month != month {
            return 0;
        }
        self.quotas.used.get(consumer).copied().unwrap_or(0)
    }

    pub(super) fn set_quotas(
        &mut self,
        tenant: TenantId,
        quotas: TenantQuotas,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if !self.tenants.contains_key(&tenant) {
            return Err(CommandRefusal::UnknownTenant { tenant });
        }

        let known = &mut self.quotas.tenants;
        if known.get(&tenant).copied().unwrap_or_default() == quotas {
            return Ok(CommandOutcome::Unchanged);
        }

        if quotas == TenantQuotas::default() {
            known.remove_mut(&tenant);
        } else {
            known.insert_mut(tenant, quotas);
        }

        Ok(CommandOutcome::Applied)
    }

    /// Adds tokens to those of the month. A new month begins with none.
    pub(super) fn record_usage(
        &mut self,
        month: Month,
        tokens: Vec<(Consumer, u64)>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        check_limit(tokens.len().saturating_sub(1), MAX_USAGES, Resource::Usages)?;
        if tokens.iter().any(|(consumer, _)| consumer.has_too_long_a_name()) {
            return Err(CommandRefusal::InvalidField { field: Field::Usage });
        }

        // Also an earlier one: a clock that was ahead once must not count for long.
        if month != self.quotas.month {
            self.quotas.month = month;
            self.quotas.used = SharedMap::default();
        }

        let has_reserves = self.reserves_monthly_counts();
        if has_reserves && self.quotas.used.size() >= MAX_CONSUMERS {
            self.forget_counts_of_revoked_keys();
        }

        let reserved_users = if has_reserves { RESERVED_USERS } else { 0 };
        for (consumer, tokens) in tokens {
            // A removed tenant has no counts.
            if self.quotas.tenants.contains_key(consumer.tenant())
                && self.quotas.has_room_for(&consumer, reserved_users)
            {
                self.quotas.add(consumer, tokens);
            }
        }

        Ok(CommandOutcome::Applied)
    }

    /// Makes room in the monthly counts. People who take a new key for each job would otherwise fill them.
    fn forget_counts_of_revoked_keys(&mut self) {
        let is_revoked =
            |consumer: &&Consumer| matches!(consumer, Consumer::Key(_, id) if !self.keys().contains_key(id));
        let revoked: Vec<Consumer> = self.quotas.used.keys().filter(is_revoked).cloned().collect();

        for consumer in &revoked {
            self.quotas.used.remove_mut(consumer);
        }
    }

    pub(super) fn remove_quotas(&mut self, tenant: &TenantId) {
        let Quotas { tenants, used, .. } = &mut self.quotas;
        tenants.remove_mut(tenant);
        let gone: Vec<_> = used.keys().filter(|consumer| consumer.tenant() == tenant).cloned().collect();
        for consumer in &gone {
            used.remove_mut(consumer);
        }
    }
}

impl Consumer {
    /// The longest name of a user in bytes: issuers of access tokens choose it.
    pub const MAX_USER_BYTES: usize = 256;

    const fn has_too_long_a_name(&self) -> bool {
        matches!(self, Self::User(_, name) if name.len() > Self::MAX_USER_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_begins_on_its_first_day() {
        let day = |days: u64| Month::of(UnixMillis(days * 24 * 60 * 60 * 1000));

        // The first days of 1970, of March in the leap years 1972 and 2000, and of 2026, with the days before.
        for (days, month) in [(0, 0), (31, 1), (790, 26), (11_017, 362), (20_454, 672)] {
            assert_eq!(day(days), Month(month), "day {days}");
            if days > 0 {
                assert_eq!(day(days - 1), Month(month - 1), "day {}", days - 1);
            }
        }

        let last = UnixMillis(20_454 * 24 * 60 * 60 * 1000 - 1);
        assert_eq!(Month::of(last), Month(671));
    }
}
