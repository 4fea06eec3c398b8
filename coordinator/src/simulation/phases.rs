//! The phases of a run: random faults and then none, or the loss of one leader and then no more faults.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::faults::Fault;
use super::host::{Process, name, timings};
use super::world::{Scenario, World};

/// How long random faults go on.
pub(super) const SAFETY_MS: u64 = 8_000;
/// How long every coordinator may take to serve again once all faults have ended.
const LIVENESS_MS: u64 = 6_000;
/// When the leader is lost.
const LOSS_MS: u64 = 2_000;
/// The limit for writes to succeed again after the leader's process was killed, in longest election timeouts,
const KILLED_LEADER_ELECTIONS: u32 = 1;
/// and after the leader was cut off or lost its power.
const SILENT_LEADER_ELECTIONS: u32 = 8;

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Faults come and go.
    Safety,
    /// There was no fault yet.
    BeforeLoss,
    /// The leader is cut off or stopped.
    Lost { leader: u64, since_ms: u64 },
    /// Every fault has ended.
    Liveness { since_ms: u64 },
    /// Every coordinator has served again.
    Done,
}

impl World<'_> {
    /// Starts the next phase when this one is complete; fails if it takes too long.
    pub(super) fn advance_phase(&mut self, now: u64) -> Result<(), String> {
        match self.phase {
            Phase::Safety if now >= SAFETY_MS && self.active_faults.is_empty() => self.end_all(now),
            Phase::BeforeLoss if now >= LOSS_MS => self.lose_leader(now),
            Phase::Lost { leader, since_ms } => self.check_failover(leader, since_ms, now)?,
            Phase::Liveness { since_ms } => self.check_liveness(since_ms, now)?,
            Phase::Safety | Phase::BeforeLoss | Phase::Done => {}
        }
        Ok(())
    }

    fn end_all(&mut self, now: u64) {
        self.heal();
        self.phase = Phase::Liveness { since_ms: now };
        self.log("every fault has ended");
    }

    fn lose_leader(&mut self, now: u64) {
        let Some((_, leader)) = self.checker.last_leader() else { return };
        let connected = leader % self.run.coordinators + 1;
        match self.run.scenario {
            Scenario::LeaderOutboundCut => self.begin(&Fault::OutboundCut(leader)),
            Scenario::LeaderInboundCut => self.begin(&Fault::InboundCut(leader)),
            Scenario::LeaderKilled => self.begin(&Fault::Kill(leader)),
            Scenario::LeaderPowerLoss => self.begin(&Fault::PowerCut(leader)),
            Scenario::LeaderPartlyConnected | Scenario::Faults => {
                let others: Vec<u64> =
                    self.hosts.keys().copied().filter(|id| ![leader, connected].contains(id)).collect();
                others.iter().for_each(|other| self.begin(&Fault::Cut(leader, *other)));
            }
        }

        self.log(&format!("{:?}: {} is lost", self.run.scenario, name(leader)));
        self.phase = Phase::Lost { leader, since_ms: now };
    }

    /// Requires that another coordinator leads and that a write succeeds without the lost leader.
    fn check_failover(&mut self, leader: u64, since_ms: u64, now: u64) -> Result<(), String> {
        let replaced = self.checker.last_leader_since().filter(|(id, _)| *id != leader).map(|(_, at)| at);
        let resumed = replaced.is_some_and(|at| {
            let served = self.shared.served_ms.lock();
            served.iter().any(|(coordinator, served)| *coordinator != leader && *served > at)
        });

        if resumed {
            self.recovered = Duration::from_millis(now - since_ms);
            if self.is_stopped(leader) {
                self.restarts.insert(leader, now);
            }
            self.end_all(now);
            return Ok(());
        }

        let elections = match self.run.scenario {
            Scenario::LeaderKilled => KILLED_LEADER_ELECTIONS,
            _ => SILENT_LEADER_ELECTIONS,
        };
        let limit = timings().election_max * elections;
        if Duration::from_millis(now - since_ms) <= limit {
            return Ok(());
        }

        Err(format!("no write succeeded within {limit:?} of the loss of {}", name(leader)))
    }

    /// Requires that every coordinator that is not lost for good acknowledges a write.
    fn check_liveness(&mut self, since_ms: u64, now: u64) -> Result<(), String> {
        let served = self.shared.served_ms.lock().clone();
        let missing: BTreeSet<u64> = self
            .hosts
            .keys()
            .copied()
            .filter(|id| served.get(id).is_none_or(|at| *at <= since_ms) && !self.is_lost(*id))
            .collect();

        if missing.is_empty() {
            if self.run.scenario == Scenario::Faults {
                self.recovered = Duration::from_millis(now - since_ms);
            }

            self.log("every coordinator serves");
            self.shared.stop.store(true, Ordering::Relaxed);
            self.phase = Phase::Done;
            return Ok(());
        }

        if now <= since_ms + LIVENESS_MS {
            return Ok(());
        }

        Err(format!("{missing:?} do not serve {LIVENESS_MS} ms after every fault has ended"))
    }

    /// Returns whether its disk is corrupted and it does not run.
    fn is_lost(&self, id: u64) -> bool {
        self.corrupted.contains(&id) && !matches!(&*self.hosts[&id].process.lock(), Process::Running(_))
    }

    fn is_stopped(&self, id: u64) -> bool {
        matches!(&*self.hosts[&id].process.lock(), Process::Stopped)
    }
}
