//! Injects and ends faults, stops processes and starts them again.

use std::path::PathBuf;
use std::time::Duration;

use helixflow_env::disk::DiskFaults;
use helixflow_env::{Disk, Randomness};

use super::faults::{Fault, PlannedFault};
use super::host::{Process, name};
use super::network::LATENCY_MS;
use super::world::World;

/// The delay before a process that ended by itself is started again.
const RESTART_MS: u64 = 300;

impl World<'_> {
    pub(super) fn begin_faults(&mut self, now: u64) {
        while let Some(next) = self.planned_faults.pop_if(|next| next.from_ms <= now) {
            self.log(&format!("{:?} until {}", next.fault, next.until_ms));
            self.begin(&next.fault);
            self.active_faults.push(next);
        }
    }

    pub(super) fn end_faults(&mut self, now: u64) {
        let ended: Vec<PlannedFault> =
            self.active_faults.extract_if(.., |fault| fault.until_ms <= now).collect();
        if ended.is_empty() {
            return;
        }

        self.heal();
        for PlannedFault { fault, .. } in &ended {
            if let Some(id) = fault.stopped_host() {
                self.restarts.insert(id, now);
            }
        }

        // Faults overlap: everything was repaired, so those that still last are injected again.
        for PlannedFault { fault, .. } in self.active_faults.clone() {
            if fault.stopped_host().is_none() {
                self.begin(&fault);
            }
        }
    }

    /// Repairs every disk and every link.
    pub(super) fn heal(&mut self) {
        self.shared.machines.clear_cuts();
        for (a, host) in &self.hosts {
            host.disk.set_faults(DiskFaults::default());
            for b in self.hosts.keys().filter(|host| *host != a) {
                self.sim.repair_oneway(name(*a), name(*b));
                let latency = Duration::from_millis(LATENCY_MS);
                self.sim.set_link_max_message_latency(name(*a), name(*b), latency);
            }
        }
    }

    pub(super) fn begin(&mut self, fault: &Fault) {
        let others: Vec<u64> = self.hosts.keys().copied().filter(|id| !fault.isolates(*id)).collect();
        match fault {
            Fault::Kill(id) => self.stop_process(*id),
            Fault::PowerCut(id) => self.cut_power(*id),
            Fault::BitRot(id) => self.corrupt(*id),
            Fault::Isolate(id) => {
                others.iter().for_each(|other| self.cut(*id, *other));
                others.iter().for_each(|other| self.cut(*other, *id));
            }
            Fault::Cut(a, b) => {
                self.cut(*a, *b);
                self.cut(*b, *a);
            }
            Fault::OneWayCut(a, b) => self.cut(*a, *b),
            Fault::OutboundCut(id) => others.iter().for_each(|other| self.cut(*id, *other)),
            Fault::InboundCut(id) => others.iter().for_each(|other| self.cut(*other, *id)),
            Fault::Delay(a, b, delay) => {
                self.sim.set_link_max_message_latency(name(*a), name(*b), *delay);
            }
            Fault::SlowDisk(id, sync_delay) => {
                self.set_disk(*id, DiskFaults { sync_delay: *sync_delay, ..DiskFaults::default() });
            }
            Fault::FullDisk(id) => self.set_disk(*id, DiskFaults { full: true, ..DiskFaults::default() }),
            Fault::FailingDisk(id) => {
                self.set_disk(*id, DiskFaults { failing: true, ..DiskFaults::default() });
            }
        }
    }

    fn set_disk(&self, id: u64, faults: DiskFaults) {
        self.hosts[&id].disk.set_faults(faults);
    }

    fn cut(&self, from: u64, to: u64) {
        self.sim.partition_oneway(name(from), name(to));
        self.shared.machines.cut(name(from), name(to));
    }

    fn stop_process(&mut self, id: u64) {
        if self.sim.is_host_running(name(id)) {
            self.sim.crash(name(id));
        }
        self.shared.machines.process_ended(name(id));
        *self.hosts[&id].process.lock() = Process::Stopped;
        self.restarts.remove(&id);
    }

    fn cut_power(&mut self, id: u64) {
        self.stop_process(id);
        self.hosts[&id].disk.crash(&self.random);
        self.shared.machines.forget(&name(id));
    }

    /// Flips a bit of durable data before the last batch: damage in the last batch looks like a torn end.
    fn corrupt(&mut self, id: u64) {
        self.cut_power(id);
        let disk = self.hosts[&id].disk.clone();
        let files = disk.list("/data/log".as_ref()).unwrap_or_default();
        let segments: Vec<&PathBuf> = files.iter().filter(|path| path.extension().is_some()).collect();
        let Some((last, closed)) = segments.split_last() else { return };

        let draw = |bound: u64| self.random.next_u64() % bound.max(1);
        let (path, offset) = match closed.first() {
            Some(closed) => (*closed, draw(6_000)),
            // In its header.
            None => (*last, draw(60)),
        };

        let mask = 1 << draw(8);
        self.log(&format!("a bit of {} flips at {offset}", path.display()));
        if disk.flip_bits(path, offset, mask).is_ok() {
            self.corrupted.insert(id);
        }
    }

    /// Starts processes whose time has come, and stops those that ended by themselves.
    pub(super) fn restart(&mut self, now: u64) -> Result<(), String> {
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        for id in ids {
            let process = self.hosts[&id].process.lock().clone();
            if let Process::Ended(reason) = process
                && self.sim.is_host_running(name(id))
            {
                self.check_exit(id, &reason)?;
                self.sim.crash(name(id));
                self.shared.machines.process_ended(name(id));
                *self.hosts[&id].process.lock() = Process::Stopped;
                self.restarts.entry(id).or_insert(now + RESTART_MS);
            }
        }

        let is_held =
            |id: u64| self.active_faults.iter().any(|planned| planned.fault.stopped_host() == Some(id));
        let due: Vec<u64> = self
            .restarts
            .iter()
            .filter(|(id, at)| **at <= now && !is_held(**id))
            .map(|(id, _)| *id)
            .collect();

        for id in due {
            self.restarts.remove(&id);
            self.shared.machines.forget(&name(id));
            if !self.sim.is_host_running(name(id)) {
                self.sim.bounce(name(id));
            }
        }

        Ok(())
    }

    /// A process may end by itself only if its disk refused an operation or is corrupted.
    fn check_exit(&self, id: u64, reason: &str) -> Result<(), String> {
        if self.corrupted.contains(&id) || self.hosts[&id].had_disk_refusal() {
            Ok(())
        } else {
            Err(format!("{} ended without a reason: {reason}", name(id)))
        }
    }
}
