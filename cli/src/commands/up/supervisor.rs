//! Supervises all children of `up` and keeps their process ids in `cluster.json`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use helixflow_env::cluster_file::{ClusterFile, ProcessRecord, ProcessRole};
use helixflow_env::injection::FAULT_FILE;
use helixflow_env::{Env, disk};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::layout::Layout;
use super::process::{ProcessEvent, ProcessSpec, supervise};
use super::progress::{StartProgress, Status};
use crate::context::data_dir::DataDir;
use crate::output::terminal::message;

/// Capacity of the event channel: a few events per process.
const EVENT_BACKLOG: usize = 256;
/// Number of crashes of one process after which the start of the cluster fails.
const MAX_START_CRASHES: u32 = 3;
/// The message about a coordinator that was removed, or whose cluster was restored or recovered without it.
const REMOVED: &str = "is no longer a member of the cluster and is not restarted";
/// Pause before `cluster.json` is written again after a failure.
const RECORD_PAUSE: Duration = Duration::from_secs(5);
/// Number of log lines in an error.
const LOG_LINES: usize = 8;

/// The children of `up`, in the order of the layout.
pub(crate) struct Supervisor {
    env: Env,
    dir: DataDir,
    layout: Layout,
    children: Vec<Child>,
    sender: mpsc::Sender<ProcessEvent>,
    events: mpsc::Receiver<ProcessEvent>,
    /// Indexes of the coordinators that the cluster has removed.
    removed: watch::Sender<BTreeSet<usize>>,
    /// Whether the last write of `cluster.json` failed.
    is_record_stale: bool,
}

/// One process.
struct Child {
    /// Its record, with the process id of the last start.
    process: ProcessRecord,
    spec: ProcessSpec,
    crashes: u32,
    task: Option<SupervisorTask>,
}

/// The task that keeps a process running.
struct SupervisorTask {
    stop: watch::Sender<bool>,
    handle: JoinHandle<()>,
}

impl Supervisor {
    /// Prepares all processes without starting them.
    pub(crate) fn new(env: &Env, dir: &DataDir, layout: &Layout, allow_faults: bool) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("finding the path of this program")?;
        let logs = dir.logs();
        env.disk.create_dir_all(&logs).with_context(|| format!("creating {}", logs.display()))?;

        let child = |process: ProcessRecord| {
            let mut spec = spec(&program, dir, &process);
            spec.arguments.extend(allow_faults.then(|| "--allow-faults".into()));
            // There is none, unless the cluster has ended during an experiment.
            let _ = env.disk.remove_file(&dir.process_dir(&process.id).join(FAULT_FILE));
            Child { process, spec, crashes: 0, task: None }
        };

        let (sender, events) = mpsc::channel(EVENT_BACKLOG);
        Ok(Self {
            env: env.clone(),
            dir: dir.clone(),
            layout: layout.clone(),
            children: layout.processes().into_iter().map(child).collect(),
            sender,
            events,
            removed: watch::Sender::default(),
            is_record_stale: false,
        })
    }

    /// The data directory of the cluster.
    pub(crate) fn dir(&self) -> &DataDir {
        &self.dir
    }

    /// The layout of the cluster.
    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The layout without removed coordinators.
    pub(crate) fn current_layout(&self) -> Layout {
        let mut layout = self.layout.clone();
        let removed = self.removed.borrow();
        let mut index = 0..;
        layout.coordinators.retain(|_| index.next().is_some_and(|index| !removed.contains(&index)));
        layout
    }

    /// Watches the indexes of removed coordinators.
    pub(crate) fn removed(&self) -> watch::Receiver<BTreeSet<usize>> {
        self.removed.subscribe()
    }

    /// Starts a process and keeps it running.
    pub(crate) fn start(&mut self, index: usize) {
        let (stop, stop_signal) = watch::channel(false);
        let child = &mut self.children[index];
        let handle = tokio::spawn(supervise(index, child.spec.clone(), self.sender.clone(), stop_signal));
        child.task = Some(SupervisorTask { stop, handle });
    }

    /// Handles events while the cluster starts. Returns an error once a process keeps crashing.
    pub(crate) async fn wait_for_start_failure(&mut self, progress: &StartProgress) -> anyhow::Error {
        loop {
            match self.next_event().await {
                ProcessEvent::Failed { index, reason, .. } => {
                    if self.children[index].crashes >= MAX_START_CRASHES {
                        let problem = format!("failed {MAX_START_CRASHES} times; the last time it {reason}");
                        return self.process_error(index, &problem);
                    }
                    progress.update(index, Status { phase: "restarting".to_owned(), detail: reason });
                }
                ProcessEvent::Removed { index } => {
                    progress.update(index, Status::new(REMOVED));
                    if self.current_layout().coordinators.is_empty() {
                        let problem =
                            "was the last coordinator here, and is no longer a member of its cluster";
                        return self.process_error(index, problem);
                    }
                }
                ProcessEvent::Started { .. } => {}
            }
        }
    }

    /// An error about one process, with the end of its log.
    pub(crate) fn process_error(&self, index: usize, problem: &str) -> anyhow::Error {
        let ProcessSpec { name, log, .. } = &self.children[index].spec;
        anyhow!("{name} {problem}; the end of {}:\n{}", log.display(), last_lines(log))
    }

    /// Reports failures and updates `cluster.json` while the cluster runs. Neither a process that cannot be restarted nor a
    /// full disk ends it.
    pub(crate) async fn watch<T>(&mut self) -> T {
        loop {
            let event = tokio::select! {
                event = self.next_event() => event,
                () = sleep(RECORD_PAUSE), if self.is_record_stale => {
                    self.update_record();
                    continue;
                }
            };

            match event {
                ProcessEvent::Failed { index, reason, restart_in } => {
                    let name = &self.children[index].spec.name;
                    message(format_args!("{name} {reason}; restarting it in {} ms", restart_in.as_millis()));
                }
                ProcessEvent::Removed { index } => {
                    message(format_args!("{} {REMOVED}", self.children[index].spec.name));
                    self.update_record();
                }
                ProcessEvent::Started { .. } => self.update_record(),
            }
        }
    }

    /// Writes `cluster.json`. After a failure, [`Supervisor::watch`] tries again.
    pub(crate) fn update_record(&mut self) {
        let removed = self.removed.borrow().clone();
        let members = self.children.iter().enumerate().filter(|(index, _)| !removed.contains(index));
        let processes = members.map(|(_, child)| child.process.clone()).collect();
        let file = ClusterFile { cluster: self.layout.cluster.to_string(), processes };
        let written = file.write(self.env.disk.as_ref(), self.dir.path()).map_err(anyhow::Error::from);

        if let Err(error) = &written
            && !self.is_record_stale
        {
            message(format_args!(
                "helixflow: {error:#}; until then, commands may call processes that have ended"
            ));
        }

        self.is_record_stale = written.is_err();
    }

    /// Stops the nodes, then the coordinators, so that the nodes can still sign off.
    pub(crate) async fn stop(&mut self) {
        for role in [ProcessRole::Node, ProcessRole::Coordinator] {
            let of_role = self.children.iter_mut().filter(|child| child.process.role == role);
            let tasks: Vec<SupervisorTask> = of_role.filter_map(|child| child.task.take()).collect();
            for task in &tasks {
                task.stop.send_replace(true);
            }

            for task in tasks {
                // A task that panicked has dropped its process, which kills it.
                let _ = task.handle.await;
            }
        }
    }

    async fn next_event(&mut self) -> ProcessEvent {
        let Some(event) = self.events.recv().await else {
            // Unreachable: this struct holds a sender.
            return std::future::pending().await;
        };

        match &event {
            ProcessEvent::Started { index, pid } => self.children[*index].process.pid = *pid,
            ProcessEvent::Failed { index, .. } => self.children[*index].crashes += 1,
            ProcessEvent::Removed { index } => self.removed.send_modify(|removed| {
                removed.insert(*index);
            }),
        }

        event
    }
}

fn spec(program: &Path, dir: &DataDir, process: &ProcessRecord) -> ProcessSpec {
    let config = dir.config(&process.id);
    let arguments = vec![
        process.role.subcommand().into(),
        "run".into(),
        "--config".into(),
        config.into_os_string(),
        "--parent".into(),
        std::process::id().to_string().into(),
    ];

    ProcessSpec {
        name: process.id.clone(),
        program: program.to_owned(),
        arguments,
        log: dir.log(&process.id),
    }
}

fn last_lines(log: &Path) -> String {
    let Ok(bytes) = disk::read_tail(log) else { return "  (there is no log)".to_owned() };
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<String> = text.lines().map(|line| format!("  {line}")).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}
