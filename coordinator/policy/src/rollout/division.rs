//! Divides the size and the traffic of a deployment among its versions.

use std::collections::BTreeMap;

use super::Availability;
use super::availability::percent;
use super::health::VersionHealth;
use crate::state::{Deployment, RolloutPhase, Traffic};

/// A version with its present part.
pub(super) struct Version<'a> {
    pub(super) name: &'a str,
    /// Its desired replicas.
    pub(super) replicas: u32,
    pub(super) traffic: Traffic,
    pub(super) health: VersionHealth,
}

/// A rollout at one moment.
pub(super) struct Division<'a> {
    pub(super) deployment: &'a Deployment,
    pub(super) limits: Availability,
    pub(super) new: Version<'a>,
    /// The versions that are being replaced, the oldest first. There are several if a rollout has interrupted another.
    pub(super) others: Vec<Version<'a>>,
    /// Their sum.
    pub(super) old: VersionHealth,
    /// Whether the canary has yet to pass its checks.
    pub(super) awaits_checks: bool,
}

impl Division<'_> {
    /// Returns the replicas and the traffic of each version in a phase.
    pub(super) fn targets(&self, phase: RolloutPhase) -> BTreeMap<String, (u32, Traffic)> {
        let (replicas, kept) = self.sizes(phase);
        let is_stopping = phase == RolloutPhase::Finishing || self.deployment.spec.replicas == 0;
        let mut targets = BTreeMap::new();

        // A version gets its percentage of what the newer ones leave. `most` is the highest one among the older versions that serve.
        let mut older = 0;
        let mut most = 0;
        for (version, count) in self.others.iter().zip(self.allot(kept, phase)) {
            let serving = count.min(version.health.serving());
            let share = if older == 0 { 100 } else { percent(serving.into(), older.into()) };
            let share = self.bounded_share(version, share, most);
            let has_streams = version.health.open > 0 && version.replicas > 0 && !is_stopping;
            targets.insert(version.name.to_owned(), (count.max(has_streams.into()), traffic(share)));
            older += serving;
            most = if serving > 0 { most.max(share) } else { most };
        }

        let by_capacity = self.limits.percent_of_new(self.new.health.serving(), older);
        let share = match (phase, self.deployment.paused_at()) {
            _ if self.awaits_checks => 0,
            (_, Some(percent)) => percent,
            (RolloutPhase::Draining | RolloutPhase::Finishing, _) => 100,
            _ if self.deployment.is_unproven() => by_capacity,
            _ => self.bounded_share(&self.new, by_capacity, most),
        };
        targets.insert(self.new.name.to_owned(), (replicas, traffic(share)));
        targets
    }

    /// Returns the replicas of the new version, and those of the old ones together.
    fn sizes(&self, phase: RolloutPhase) -> (u32, u32) {
        let Self { deployment, limits, new: Version { health: new, .. }, old, .. } = self;
        let size = deployment.spec.replicas;

        // Replicas that the new version has displaced are not started again. Nor is one kept that this round's plan removes, or the plan
        // and this step would undo each other for ever.
        let wanted: u32 = self.others.iter().map(|other| other.replicas).sum();
        let remaining = old.placed.min(wanted).max(limits.protected(new.ready));
        let beside_canary = remaining.max(limits.needed(new.placed)).min(limits.needed(0));
        match phase {
            _ if size == 0 => (0, 0),
            RolloutPhase::Canary if deployment.paused_at().is_some() => {
                let percent = deployment.paused_at().unwrap_or_default();

                // A canary that started before the old version would get all requests.
                let cannot_start =
                    self.others.iter().any(|other| self.is_stable(other) && other.health.has_failed);
                let may_run =
                    old.serving() > 0 || cannot_start || (self.new.replicas > 0 && new.serving() > 0);
                let for_traffic = (limits.needed(0) * 100_u32.saturating_sub(percent) + 50) / 100;
                (if may_run { deployment.canary_replicas() } else { 0 }, beside_canary.max(for_traffic))
            }
            // Nothing serves, and starting the old version would take as long as starting the new one.
            RolloutPhase::Canary if old.serving() == 0 => (size, 0),
            RolloutPhase::Canary => (deployment.canary_replicas(), beside_canary),
            // A halted version keeps the replicas that it has, since an admin may resume its rollout.
            RolloutPhase::Replacing if deployment.halt_reason().is_some() && old.serving() > 0 => {
                (new.placed.max(1).min(size), beside_canary)
            }
            RolloutPhase::Replacing => (size, remaining.min(limits.needed(new.ready).max(1))),
            RolloutPhase::Draining => (size, old.placed),
            RolloutPhase::Finishing => (size, 0),
        }
    }

    /// Whether a version is the last one that a rollout has proven.
    fn is_stable(&self, version: &Version<'_>) -> bool {
        let previous = self.deployment.previous.as_ref().filter(|_| self.deployment.is_unproven());
        version.name == previous.map_or(&self.deployment.version, |previous| &previous.version)
    }

    /// Keeps an interrupted or rolled back canary from gaining traffic: its share only falls, and the stable version takes the rest.
    fn bounded_share(&self, version: &Version<'_>, share: u32, most_of_older: u32) -> u32 {
        match self.is_stable(version) {
            true if share == 0 => 0,
            true => share.max(100_u32.saturating_sub(most_of_older)),
            false if version.health.serving() == 0 => version.traffic.0.into(),
            // Its rollout was not paused, and had not given it a share yet.
            false if version.traffic == Traffic::NONE => share,
            false => share.min(version.traffic.0.into()),
        }
    }

    /// Divides the replicas that stay among the old versions, the stable one first: first the serving replicas, then the starting
    /// ones, whose GPUs another model would take, then the others. Beside a canary, the stable version also grows.
    fn allot(&self, kept: u32, phase: RolloutPhase) -> Vec<u32> {
        let mut counts = vec![0; self.others.len()];
        let mut left = kept;
        let mut order: Vec<(&Version<'_>, &mut u32)> = self.others.iter().zip(&mut counts).collect();
        order.sort_by_key(|(version, _)| !self.is_stable(version));

        let limits: [fn(&Version<'_>) -> u32; 3] = [
            |version| version.replicas.min(version.health.serving()),
            |version| version.replicas.min(version.health.placed),
            |version| version.replicas,
        ];

        for limit in limits {
            for (version, count) in &mut order {
                let more = limit(version).saturating_sub(**count).min(left);
                **count += more;
                left -= more;
            }
        }

        if let Some((_, count)) =
            order.first_mut().filter(|(version, _)| phase == RolloutPhase::Canary && self.is_stable(version))
        {
            // A pause may last for days, so the stable version replaces the interrupted ones meanwhile.
            **count = if self.deployment.paused_at().is_some() { kept } else { **count + left };
        }

        counts
    }
}

fn traffic(percent: u32) -> Traffic {
    Traffic(percent.min(100) as u8)
}
