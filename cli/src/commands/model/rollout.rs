//! `helixflow model rollout` and `rollback`: blue-green and canary deployments. The new version is loaded next to the
//! current one and receives requests once it is ready; then the old version stops.
//!
//! Each step is one write, and the model stays available after each step. So an interrupted command only has to be repeated.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use helixflow_proto::v1::{
    AddModelRequest, ModelSpec, ModelStatus, ReplicaPhase, ReplicaReport, StatusResponse,
};
use tokio::time::{Instant, sleep};

use super::source::DescribedModel;
use crate::context::endpoint::ClusterConnection;
use crate::context::interrupt::Interrupt;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;

/// How often the status is polled.
const POLL: Duration = Duration::from_millis(200);
/// How long a new version must lack replicas before the command gives up: the leader needs a moment to plan.
const GIVE_UP: Duration = Duration::from_secs(5);
/// The line of a version that is loading or ending.
const PROGRESS: &str = "{prefix} {msg:24} [{bar:30}] {pos}/{len}";

/// A version that is to answer.
pub(super) struct Rollout {
    pub(super) model: DescribedModel,
    /// The number of replicas; that of the present version if absent.
    pub(super) replicas: Option<u32>,
    /// The percentage of the requests that it gets.
    pub(super) traffic: u32,
}

/// Switches to the version before the newest one.
pub(super) fn roll_back(session: &ClusterConnection, id: &str) -> anyhow::Result<ExitCode> {
    let versions = versions(&session.wait(session.client.confirmed_status())?, id);
    let previous = versions.len().checked_sub(2).and_then(|index| versions.get(index)).cloned();
    let Some(model) = previous else {
        bail!("{id} has no earlier version: `helixflow model rollout` adds versions");
    };
    run(session, &Rollout { model, replicas: None, traffic: 100 })
}

/// Runs a rollout until its version answers, or until it is interrupted.
pub(super) fn run(session: &ClusterConnection, rollout: &Rollout) -> anyhow::Result<ExitCode> {
    session.wait(async {
        let mut interrupt = Interrupt::listen()?;
        tokio::select! {
            result = rollout.run(session) => result.map(|()| ExitCode::SUCCESS),
            () = interrupt.requested() => {
                eprintln!("interrupted; run the command again to complete it");
                Ok(ExitCode::from(INTERRUPTED))
            }
        }
    })
}

impl Rollout {
    async fn run(&self, session: &ClusterConnection) -> anyhow::Result<()> {
        let Self { model, traffic, .. } = self;
        let (id, version) = (&model.spec.id, &model.spec.version);
        let status = session.client.confirmed_status().await?;
        let known = versions(&status, id);
        let Some(present) = known.iter().map(|other| &other.spec).rfind(|other| other.version != *version)
        else {
            bail!("{id} has no other version to replace: `helixflow model add` serves a model");
        };
        self.load(session, &status, present).await?;
        session.client.set_traffic(id, version, *traffic).await?;
        // A known version may be older than the present one.
        session.client.add_version(model.addition()).await?;
        if *traffic < 100 {
            return terminal::line(format_args!(
                "{id} version {version} gets {traffic} % of the requests: run the command again without --traffic to \
                 complete the rollout, or `helixflow model rollback {id}`"
            ));
        }
        end_others(session, id, version, &present.version).await?;
        terminal::line(format_args!(
            "{id} version {version} is serving; `helixflow model rollback {id}` returns to version {}",
            present.version
        ))
    }

    /// Loads the version beside the present one. It gets no requests yet, unless it did before.
    async fn load(
        &self,
        session: &ClusterConnection,
        status: &StatusResponse,
        present: &ModelSpec,
    ) -> anyhow::Result<()> {
        let (id, version) = (&self.model.spec.id, &self.model.spec.version);
        let replicas = self.replicas.unwrap_or(present.replicas).max(1);
        let is = |other: &&ModelStatus, version: &str| {
            other.model.as_ref().is_some_and(|spec| spec.id == *id && spec.version == version)
        };
        let find = |version| status.models.iter().find(|other| is(other, version));
        match find(version).and_then(|known| known.model.as_ref()) {
            Some(known) => {
                if known.replicas == 0 {
                    session.client.set_traffic(id, version, 0).await?;
                }
                session.client.scale_model(id, version, replicas.max(known.replicas)).await?;
            }
            None => {
                let model = ModelSpec { replicas, ..self.model.spec.clone() };
                let before = find(&present.version).cloned().unwrap_or_default();
                let addition = AddModelRequest {
                    model: Some(model),
                    regions: before.regions,
                    max_staleness_s: before.max_staleness_s,
                    traffic_percent: Some(0),
                    ..self.model.addition()
                };
                session.client.add_version(addition).await?;
            }
        }
        wait_until_ready(session, id, version, replicas).await
    }
}

/// Waits until a version has this number of ready replicas.
async fn wait_until_ready(
    session: &ClusterConnection,
    id: &str,
    version: &str,
    wanted: u32,
) -> anyhow::Result<()> {
    let mut progress = Progress::new(&format!("{id} version {version}"), PROGRESS);
    let mut blocked_since = None;
    loop {
        let status = session.client.status().await?;
        match readiness(&status, id, version, wanted) {
            Readiness::Ready => return Ok(()),
            Readiness::Loading { ready } => {
                blocked_since = None;
                progress.show("loading", ready.into(), wanted.into());
            }
            Readiness::Blocked(reason) => {
                if blocked_since.get_or_insert_with(Instant::now).elapsed() > GIVE_UP {
                    bail!(
                        "{reason}\nThe current version is still serving. A rollout needs spare GPUs and memory beside it: free some, roll out with fewer --replicas, \
                         or remove the new version with `helixflow model remove {id} --version {version}`"
                    );
                }
            }
        }
        sleep(POLL).await;
    }
}

/// Ends all other versions and waits until their last request is answered. The present one stays known, so that a rollback
/// finds it.
async fn end_others(
    session: &ClusterConnection,
    id: &str,
    version: &str,
    present: &str,
) -> anyhow::Result<()> {
    let status = session.client.confirmed_status().await?;
    for other in versions(&status, id).into_iter().map(|model| model.spec.version) {
        if other == present {
            session.client.scale_model(id, &other, 0).await?;
        } else if other != version {
            session.client.remove_model(id, &other).await?;
        }
    }
    let mut progress = Progress::new(&format!("{id} version {present}"), PROGRESS);
    let mut most = 0;
    loop {
        let status = session.client.status().await?;
        let others = reports(&status, id).filter(|report| report.version != version).count() as u64;
        if others == 0 {
            return Ok(());
        }
        most = most.max(others);
        progress.show("answering its last requests", most - others, most);
        sleep(POLL).await;
    }
}

/// The versions of a model that the cluster knows, the newest one last.
pub(super) fn versions(status: &StatusResponse, id: &str) -> Vec<DescribedModel> {
    status.models.iter().filter_map(DescribedModel::known).filter(|model| model.spec.id == id).collect()
}

/// The replicas of a model on the nodes that report.
fn reports<'a>(status: &'a StatusResponse, id: &'a str) -> impl Iterator<Item = &'a ReplicaReport> {
    let nodes = status.nodes.iter().filter(|node| !matches!(node.health.as_str(), "lost" | "silent"));
    nodes.flat_map(|node| &node.replicas).filter(move |report| report.model == id)
}

/// How far a version is.
#[derive(Debug, PartialEq, Eq)]
enum Readiness {
    Loading {
        ready: u32,
    },
    Ready,
    /// Some replicas failed or have no place, and no other one is loading.
    Blocked(String),
}

fn readiness(status: &StatusResponse, id: &str, version: &str, wanted: u32) -> Readiness {
    let reports: Vec<&ReplicaReport> =
        reports(status, id).filter(|report| report.version == version).collect();
    let count = |phase| reports.iter().filter(|report| report.phase() == phase).count();
    let (ready, failed) = (count(ReplicaPhase::Ready), count(ReplicaPhase::Failed));
    if ready >= wanted as usize {
        return Readiness::Ready;
    }
    let name = format!("{id} version {version} ");
    let shortfall = status.shortfalls.iter().find(|shortfall| shortfall.starts_with(&name));
    if ready + failed < reports.len() || (failed == 0 && shortfall.is_none()) {
        return Readiness::Loading { ready: ready as u32 };
    }
    let details: BTreeSet<&str> = reports.iter().map(|report| report.detail.as_str()).collect();
    let reasons = shortfall.map(String::as_str).into_iter().chain(details);
    Readiness::Blocked(reasons.filter(|reason| !reason.is_empty()).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::NodeStatus;

    use super::*;

    fn status(phases: &[(ReplicaPhase, &str)], shortfalls: &[&str]) -> StatusResponse {
        let report = |(phase, detail): &(ReplicaPhase, &str)| ReplicaReport {
            model: "m".to_owned(),
            version: "2".to_owned(),
            phase: (*phase).into(),
            detail: (*detail).to_owned(),
            ..Default::default()
        };
        let old = ReplicaReport { version: "1".to_owned(), ..report(&(ReplicaPhase::Ready, "")) };
        let replicas = phases.iter().map(report).chain([old]).collect();
        StatusResponse {
            nodes: vec![NodeStatus { replicas, ..Default::default() }],
            shortfalls: shortfalls.iter().map(|text| (*text).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_version_is_blocked_only_while_none_of_its_replicas_is_loading() {
        use ReplicaPhase::{Failed, Loading, Ready};
        let short = ["m version 2 lacks 1 of 2 replicas: memory"];
        let of = |phases: &[(ReplicaPhase, &str)], shortfalls: &[&str]| {
            readiness(&status(phases, shortfalls), "m", "2", 2)
        };
        assert_eq!(of(&[], &[]), Readiness::Loading { ready: 0 });
        assert_eq!(of(&[(Ready, ""), (Ready, "")], &[]), Readiness::Ready);
        assert_eq!(of(&[(Ready, ""), (Loading, "")], &short), Readiness::Loading { ready: 1 });
        assert_eq!(of(&[(Ready, "")], &short), Readiness::Blocked(short[0].to_owned()));
        assert_eq!(of(&[(Failed, "no file")], &[]), Readiness::Blocked("no file".to_owned()));
        assert_eq!(of(&[], &["m version 1 lacks 1 of 2 replicas"]), Readiness::Loading { ready: 0 });
    }
}
