//! Injects and reverts faults in the real processes of a local cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::cluster_file::{ProcessRecord, ProcessRole};
use helixflow_env::injection::{FAULT_FILE, InjectedFaults};
use helixflow_model::Role;
use parking_lot::Mutex;
use rustix::process::Signal;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::flood::Flood;
use super::power_cut::set_power_cuts;
use super::pressure::{Pressure, available_mib};
use super::{LocalCluster, firewall, is_loopback};
use crate::ChaosError;
use crate::experiment::{
    self, ActiveFault, Experiment, FaultKind, FaultTarget, Member, RunResult, TENANT, Testbed, injected,
};

/// Time limit of a call that changes a fault.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the removal of the tenant: a killed coordinator returns and a leader is elected within it.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause between two attempts at it.
const CLEAN_UP_PAUSE: Duration = Duration::from_millis(200);

/// The lasting faults of one process.
#[derive(Clone, Debug, Default, PartialEq)]
struct ProcessFaults {
    injected: InjectedFaults,
    gpu: GpuFaults,
    is_paused: bool,
    lacks_files: bool,
    is_engine_wedged: bool,
}

/// As the HTTP port of a node takes them.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
struct GpuFaults {
    inlet_celsius: Option<f64>,
    locked_clock_mhz: Option<u32>,
    faults: Vec<&'static str>,
}

impl ProcessFaults {
    fn with(mut self, kind: FaultKind) -> Self {
        match kind {
            FaultKind::Pause {} => self.is_paused = true,
            FaultKind::NoFileDescriptors {} => self.lacks_files = true,
            FaultKind::WedgedEngine {} => self.is_engine_wedged = true,
            FaultKind::HotInlet { celsius } => self.gpu.inlet_celsius = Some(celsius),
            FaultKind::LockedClock { mhz } => self.gpu.locked_clock_mhz = Some(mhz),
            FaultKind::FailedFan {} => self.gpu.faults.push("fan"),
            FaultKind::StuckSensor {} => self.gpu.faults.push("stuck"),
            FaultKind::BlockedDriver {} => self.gpu.faults.push("blocked"),
            FaultKind::Xid79 {} => self.gpu.faults.push("bus"),
            FaultKind::EccStorm {} => self.gpu.faults.push("ecc"),
            _ => {}
        }

        self
    }
}

/// A local cluster during one run of an experiment.
#[derive(Debug)]
pub struct LocalTestbed {
    cluster: LocalCluster,
    members: Vec<Member>,
    is_encrypted: bool,
    uses_nftables: bool,
    applied: BTreeMap<String, ProcessFaults>,
    pressure: Vec<(FaultKind, Pressure)>,
    pressure_cpu: Arc<Mutex<Duration>>,
    floods: Vec<(FaultKind, Flood)>,
    flood_refusals: Arc<AtomicUsize>,
    /// The watts of each region that is cut.
    power_cuts: BTreeMap<String, u32>,
    /// Every process id that was seen.
    pids: BTreeSet<u32>,
}

impl LocalTestbed {
    /// Reads the addresses of the cluster's processes.
    ///
    /// # Errors
    /// When its record or a configuration cannot be read.
    pub fn new(cluster: LocalCluster) -> Result<Self, ChaosError> {
        let mut members = Vec::new();
        let mut pids = BTreeSet::new();
        let mut is_encrypted = true;
        for ProcessRecord { id, role, region, grpc, pid, .. } in cluster.processes()? {
            let mut raft = None;
            if role == ProcessRole::Coordinator {
                let path = cluster.data_dir().join(&id).join("config.toml");
                let config = CoordinatorConfig::load(cluster.env().disk.as_ref(), &path)?;
                raft = Some(config.raft.advertised(config.raft.listen));
                is_encrypted &= config.tls.is_some();
            }

            members.push(Member { id, region, grpc, raft });
            pids.insert(pid);
        }

        Ok(Self {
            cluster,
            members,
            is_encrypted,
            uses_nftables: false,
            applied: BTreeMap::new(),
            pressure: Vec::new(),
            pressure_cpu: Arc::default(),
            floods: Vec::new(),
            power_cuts: BTreeMap::new(),
            flood_refusals: Arc::default(),
            pids,
        })
    }

    /// Lets the replicas run in groups on this engine, if the experiment asks for that. Only for a cluster that was started for it.
    ///
    /// # Errors
    /// When the cluster refuses that.
    pub async fn form_groups(&self, experiment: &Experiment, engine: Option<&str>) -> Result<(), ChaosError> {
        crate::experiment::form_groups(self, &experiment.cluster, engine).await
    }

    /// Lets nftables cut links and lose packets, in a namespace that [`firewall::prepare_namespace`] has made ready.
    #[must_use]
    pub fn with_nftables(self, uses_nftables: bool) -> Self {
        Self { uses_nftables, ..self }
    }

    /// Returns the experiment with the processes that its targets mean now. It changes nothing.
    ///
    /// # Errors
    /// When the cluster is not steady, or the experiment does not fit it.
    pub async fn plan(&self, experiment: &Experiment, seed: u64) -> Result<Experiment, ChaosError> {
        let pinned = experiment::pin_targets(self, experiment, seed).await?;
        for fault in &pinned.faults {
            if let Some(unmet_requirement) = self.unmet_requirement(fault.kind, &fault.target) {
                return Err(ChaosError::Experiment(format!("{} {unmet_requirement}", fault.kind)));
            }
        }

        Ok(pinned)
    }

    /// Runs the experiment once.
    ///
    /// # Errors
    /// As [`Self::plan`], and when a fault cannot be injected.
    pub async fn run(mut self, experiment: &Experiment, seed: u64) -> Result<RunResult, ChaosError> {
        self.plan(experiment, seed).await?;
        Box::pin(experiment::run(&mut self, experiment, seed)).await
    }

    fn unmet_requirement(&self, kind: FaultKind, target: &FaultTarget) -> Option<&'static str> {
        let disk = self.env().disk.as_ref();
        let allows_faults = |pid: &u32| {
            let line = disk.read(Path::new(&format!("/proc/{pid}/cmdline"))).unwrap_or_default();
            line.split(|byte| *byte == 0).any(|argument| argument == b"--allow-faults")
        };

        let own = ProcessFaults::default().with(kind);
        let needs_node = own.is_engine_wedged || own.gpu != GpuFaults::default();
        let hits_coordinator =
            matches!(target, FaultTarget::Processes(ids) if ids.iter().any(|id| !id.starts_with("node")));
        match kind {
            _ if kind.is_injected() && !self.pids.iter().all(allows_faults) => {
                Some("must be allowed: start the cluster again with `helixflow up --allow-faults`")
            }
            _ if needs_node && hits_coordinator => {
                Some("applies only to nodes: name only nodes as its target")
            }
            FaultKind::Corrupt { .. } if !self.is_encrypted => {
                Some("could damage the data of a cluster without TLS: use one with certificates")
            }
            FaultKind::MemoryPressure { mib } if available_mib() < Some(mib.into()) => {
                Some("is more than this machine has available: give less")
            }
            _ => None,
        }
    }

    async fn cut_power(&mut self, active: &[ActiveFault]) -> Result<(), ChaosError> {
        let mut cuts = BTreeMap::new();
        for ActiveFault { kind, targets } in active {
            let FaultKind::PowerCut { watts } = *kind else { continue };
            cuts.extend(
                self.members
                    .iter()
                    .filter(|member| targets.contains(&member.id))
                    .map(|member| (member.region.clone(), watts)),
            );
        }

        if cuts != self.power_cuts {
            set_power_cuts(&self.cluster, &cuts).await?;
            self.power_cuts = cuts;
        }

        Ok(())
    }

    async fn revoke(&self, process: &ProcessRecord) -> Result<(), ChaosError> {
        let options = ClientOptions { timeout: Some(CALL_TIMEOUT) };
        let client = Client::new(self.env(), &self.cluster.endpoints()?, options)?;
        let role = if process.role == ProcessRole::Node { Role::Node } else { Role::Coordinator };
        Ok(client.revoke_certificates(role, process.id.rsplit('-').next().unwrap_or_default()).await?)
    }
}

impl Testbed for LocalTestbed {
    fn env(&self) -> &Env {
        self.cluster.env()
    }

    fn members(&self) -> &[Member] {
        &self.members
    }

    async fn trigger(&mut self, fault: &ActiveFault) -> Result<(), ChaosError> {
        if fault.kind.is_pressure() {
            let failed = |source| ChaosError::Fault { id: "the machine".to_owned(), source };
            self.pressure
                .push((fault.kind, Pressure::start(fault.kind, &self.pressure_cpu).map_err(failed)?));
        }

        if let FaultKind::Flood { clients } = fault.kind {
            let mut called = self.cluster.processes()?;
            called.retain(|process| {
                process.role == ProcessRole::Coordinator && fault.targets.contains(&process.id)
            });
            if called.is_empty() {
                return Err(ChaosError::Experiment("a flood needs coordinators as its target".to_owned()));
            }

            let flood = Box::pin(Flood::start(self.env(), &called, clients, &self.flood_refusals)).await?;
            self.floods.push((fault.kind, flood));
        }

        for process in self.cluster.processes()?.iter().filter(|process| fault.targets.contains(&process.id))
        {
            unless_ended(match fault.kind {
                FaultKind::Kill {} | FaultKind::CrashLoop { .. } => {
                    self.cluster.signal(process, Signal::KILL)
                }
                FaultKind::Terminate {} => self.cluster.signal(process, Signal::TERM),
                FaultKind::RevokeCertificate {} => self.revoke(process).await,
                _ => Ok(()),
            })?;
        }

        Ok(())
    }

    async fn apply(&mut self, active: &[ActiveFault]) -> Result<(), ChaosError> {
        self.pressure.retain(|(kind, _)| active.iter().any(|fault| fault.kind == *kind));
        self.floods.retain(|(kind, _)| active.iter().any(|fault| fault.kind == *kind));

        let mut outcome = Ok(());
        let mut rules = String::new();
        for process in self.cluster.processes()? {
            let Some(member) = self.members.iter().find(|member| member.id == process.id) else { continue };
            let own =
                active.iter().filter(|fault| fault.targets.contains(&member.id)).map(|fault| fault.kind);
            let wanted =
                ProcessFaults { injected: injected(member, &self.members, active), ..Default::default() };
            let mut wanted = own.fold(wanted, ProcessFaults::with);

            if self.uses_nftables {
                rules += &firewall::take_rules(member, &mut wanted.injected);
            }

            let before = self.applied.insert(member.id.clone(), wanted.clone()).unwrap_or_default();
            // The faults of the others must end, whatever happens to this one.
            outcome = outcome.and(unless_ended(change(&self.cluster, &process, &before, &wanted).await));
        }

        if self.uses_nftables {
            firewall::set_rules(&self.members, &rules).await?;
        }

        outcome.and(Box::pin(self.cut_power(active)).await)
    }

    fn restarts(&mut self) -> usize {
        self.pids.extend(self.cluster.processes().iter().flatten().map(|process| process.pid));
        self.pids.len() - self.members.len()
    }

    fn flood_refusals(&self) -> usize {
        self.flood_refusals.load(Relaxed)
    }

    fn pressure_cpu(&self) -> Duration {
        *self.pressure_cpu.lock()
    }
}

/// A process that waits for its restart needs no signal.
fn unless_ended(outcome: Result<(), ChaosError>) -> Result<(), ChaosError> {
    if matches!(outcome, Err(ChaosError::WrongProcess { .. })) { Ok(()) } else { outcome }
}

async fn change(
    cluster: &LocalCluster,
    process: &ProcessRecord,
    before: &ProcessFaults,
    wanted: &ProcessFaults,
) -> Result<(), ChaosError> {
    let signal = |is_stopped| if is_stopped { Signal::STOP } else { Signal::CONT };
    if before.injected != wanted.injected {
        write_faults(cluster, process, &wanted.injected)?;
    }

    if before.is_paused != wanted.is_paused {
        cluster.signal(process, signal(wanted.is_paused))?;
    }
    if before.lacks_files != wanted.lacks_files {
        cluster.exhaust_files(process, wanted.lacks_files)?;
    }

    if before.is_engine_wedged != wanted.is_engine_wedged {
        let engines = cluster.signal_engines(process, signal(wanted.is_engine_wedged))?;
        if engines == 0 && wanted.is_engine_wedged {
            return Err(ChaosError::Experiment(format!(
                "{} has no attached engine: start it with --engine",
                process.id
            )));
        }
    }

    if before.gpu != wanted.gpu {
        let answer = timeout(CALL_TIMEOUT, set_gpu(cluster.env(), process, &wanted.gpu)).await;
        answer.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            ChaosError::Experiment(format!(
                "{} must run and have a simulated GPU for this fault: {error}",
                process.id
            ))
        })?;
    }

    Ok(())
}

fn write_faults(
    cluster: &LocalCluster,
    process: &ProcessRecord,
    faults: &InjectedFaults,
) -> Result<(), ChaosError> {
    let disk = &cluster.env().disk;
    let path = cluster.data_dir().join(&process.id).join(FAULT_FILE);
    let outcome = if *faults != InjectedFaults::default() {
        serde_json::to_vec(faults).map_err(io::Error::from).and_then(|text| disk.write_durably(&path, &text))
    } else if disk.exists(&path) {
        disk.remove_file(&path)
    } else {
        Ok(())
    };
    outcome.map_err(|source| ChaosError::Fault { id: process.id.clone(), source })
}

async fn set_gpu(env: &Env, node: &ProcessRecord, faults: &GpuFaults) -> io::Result<()> {
    let address =
        node.http.clone().filter(|address| is_loopback(address)).ok_or(io::ErrorKind::AddrNotAvailable)?;
    let mut connection = env.network.connect(address).await?;
    let body = serde_json::to_string(faults)?;
    let request =
        format!("PUT /simulated/simulated-0 HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    connection.write_all(request.as_bytes()).await?;

    let mut answer = String::new();
    connection.read_to_string(&mut answer).await?;
    match answer.split(' ').nth(1) {
        Some("200") => Ok(()),
        _ => Err(io::Error::other(answer.lines().last().unwrap_or_default())),
    }
}

/// Ends every fault that an experiment may have left in the cluster in this directory, and removes its tenant.
///
/// # Errors
/// The first fault that could not be ended; the others are ended all the same.
pub async fn heal(env: &Env, data_dir: &Path) -> Result<(), ChaosError> {
    // Some of its processes may be waiting for their restart.
    let cluster = LocalCluster { env: env.clone(), data_dir: data_dir.to_owned() };
    let all =
        ProcessFaults { is_paused: true, lacks_files: true, is_engine_wedged: true, ..Default::default() };

    let none = ProcessFaults::default();
    let mut outcome = Ok(());
    for process in cluster.processes()? {
        outcome = outcome.and(write_faults(&cluster, &process, &none.injected));
        outcome = outcome.and(unless_ended(change(&cluster, &process, &all, &none).await));

        // Only a running node with simulated GPUs can have faults of them, so a refusal is fine.
        let reset = timeout(CALL_TIMEOUT, set_gpu(env, &process, &none.gpu));
        if process.role == ProcessRole::Node && reset.await.is_err() {
            let text = format!("{} has not answered the reset of its GPU: start it again", process.id);
            outcome = outcome.and(Err(ChaosError::Experiment(text)));
        }
    }

    outcome.and(clean_up(&cluster).await).and(Box::pin(set_power_cuts(&cluster, &BTreeMap::new())).await)
}

async fn clean_up(cluster: &LocalCluster) -> Result<(), ChaosError> {
    let options = ClientOptions { timeout: Some(CALL_TIMEOUT) };
    let operator = Client::new(cluster.env(), &cluster.endpoints()?, options)?;
    let removed = async {
        while let Err(error) = experiment::remove_tenant(&operator).await {
            tracing::info!(%error, "the experiment's tenant is not removed yet");
            sleep(CLEAN_UP_PAUSE).await;
        }
    };

    timeout(CLEAN_UP_TIMEOUT, Box::pin(removed)).await.map_err(|_| {
        ChaosError::Experiment(format!(
            "the tenant {TENANT} may be left with its key: remove it once the cluster answers"
        ))
    })
}
