//! A limit that tenants share, and that no tenant can exhaust for the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A tenant that holds less than this part of the limit may use the reserve.
const SMALL_DIVISOR: usize = 8;

/// Bounds a resource, such as requests or bytes. Any tenant may fill the limit, so a single tenant loses nothing. Beyond the limit,
/// half as much again is reserved for tenants that hold little. Clones share the resource.
#[derive(Debug)]
pub struct FairLimit<K>(Arc<Mutex<Usage<K>>>);

#[derive(Debug)]
struct Usage<K> {
    limit: usize,
    total: usize,
    by_tenant: BTreeMap<K, usize>,
}

/// A tenant's part of a [`FairLimit`], which it holds until this is dropped.
#[derive(Debug)]
pub struct FairPermit<K: Ord> {
    limit: FairLimit<K>,
    tenant: K,
    amount: usize,
}

impl<K> Clone for FairLimit<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K> FairLimit<K> {
    /// Creates an unused limit.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(Usage { limit, total: 0, by_tenant: BTreeMap::new() })))
    }

    fn usage(&self) -> MutexGuard<'_, Usage<K>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord + Clone> FairLimit<K> {
    /// Takes an amount for a tenant if there is room. An unused limit has room for any amount.
    pub fn try_acquire(&self, tenant: &K, amount: usize) -> Option<FairPermit<K>> {
        let mut permit = FairPermit { limit: self.clone(), tenant: tenant.clone(), amount: 0 };
        permit.try_grow(amount).then_some(permit)
    }
}

impl<K: Ord + Clone> FairPermit<K> {
    /// Takes a further amount; returns whether there was room.
    pub fn try_grow(&mut self, amount: usize) -> bool {
        if amount == 0 {
            return true;
        }

        let usage = &mut *self.limit.usage();
        let own = usage.by_tenant.get(&self.tenant).copied().unwrap_or(0);
        let reserve = if own < usage.limit.div_ceil(SMALL_DIVISOR) { usage.limit / 2 } else { 0 };
        if usage.total > 0 && usage.total.saturating_add(amount) > usage.limit.saturating_add(reserve) {
            return false;
        }

        usage.by_tenant.insert(self.tenant.clone(), own + amount);
        usage.total += amount;
        self.amount += amount;
        true
    }
}

impl<K: Ord> Drop for FairPermit<K> {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }

        let usage = &mut *self.limit.usage();
        usage.total -= self.amount;
        match usage.by_tenant.get_mut(&self.tenant) {
            Some(own) if *own > self.amount => *own -= self.amount,
            _ => drop(usage.by_tenant.remove(&self.tenant)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn one_tenant_fills_the_limit_and_never_keeps_another_out(limit in 16..200_usize, amounts in prop::collection::vec(1..=8_usize, 0..200)) {
            let shared = FairLimit::new(limit);
            let mut flood: Vec<_> = amounts.iter().filter_map(|amount| shared.try_acquire(&0, *amount)).collect();
            flood.extend(std::iter::from_fn(|| shared.try_acquire(&0, 1)));
            prop_assert_eq!(shared.usage().total, limit);

            let others: Vec<_> = (1..).map_while(|tenant| shared.try_acquire(&tenant, 1)).collect();
            prop_assert_eq!(others.len(), limit / 2);

            drop((flood, others));
            let usage = shared.usage();
            prop_assert!(usage.total == 0 && usage.by_tenant.is_empty());
        }
    }
}
