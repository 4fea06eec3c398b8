//! This node's member of a replica's group, which usually has no other. It tells the group about its engine, and on the head ends the
//! requests that a lost member would leave hanging.

use std::sync::{Arc, Weak};
use std::time::Duration;

use helixflow_actors::{EngineActivity, GroupLink, ShardError};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::attached::config::EngineConfig;
use crate::attached::process::EngineProcess;
use crate::attached::process::table::{is_stopped, tree};
use crate::attached::traffic::Traffic;
use crate::background;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest interval between two scans of all processes of the machine.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// A member whose engine has been started. Dropping it ends the engine and the group.
pub(crate) struct Member {
    /// `None` in a group of one.
    pub(crate) link: Option<Arc<GroupLink>>,
    /// `None` for an engine that somebody else runs.
    pub(super) process: Option<Arc<EngineProcess>>,
    tasks: Vec<AbortOnDropHandle<()>>,
}

/// Runs a member's work until its group ends. If the work fails, that ends the group.
pub(crate) async fn in_group<T>(
    link: Option<&GroupLink>,
    work: impl Future<Output = Result<T, ShardError>>,
) -> Result<T, ShardError> {
    let Some(link) = link else { return work.await };
    tokio::select! {
        biased;
        error = link.failed() => Err(error),
        outcome = work => outcome.inspect_err(|error| link.fail(error.to_string())),
    }
}

impl Member {
    pub(super) fn new(
        config: &EngineConfig,
        link: Option<Arc<GroupLink>>,
        process: Option<Arc<EngineProcess>>,
    ) -> Self {
        let scan_interval = SCAN_INTERVAL.min(config.start_stall_limit() / 10);
        let watch = link.clone().zip(process.as_ref().map(Arc::downgrade));
        let watch = watch.map(|(link, process)| {
            tokio::spawn(watch_process(config.name.clone(), link, process, scan_interval))
        });
        Self { link, process, tasks: watch.map(AbortOnDropHandle::new).into_iter().collect() }
    }

    /// Begins to serve as the head, with the requests of each data-parallel rank.
    pub(super) fn serve(&mut self, traffic: Vec<Arc<Traffic>>) {
        let Some(link) = self.link.clone() else { return };
        self.tasks.push(AbortOnDropHandle::new(tokio::spawn(async move {
            while link.failure().is_none() {
                link.serve(
                    traffic.iter().any(|rank| rank.load().active > 0),
                    traffic.iter().map(|rank| rank.progress().steps).sum(),
                );
                if link.is_suspect() {
                    traffic.iter().for_each(|rank| rank.interrupt_if_silent());
                }
                sleep(SAMPLE_INTERVAL).await;
            }
            traffic.iter().for_each(|rank| rank.stop());
        })));
    }
}

async fn watch_process(
    name: String,
    link: Arc<GroupLink>,
    process: Weak<EngineProcess>,
    scan_interval: Duration,
) {
    let Some((guard, progress)) = process.upgrade().map(|process| (process.guard, process.start_progress()))
    else {
        return;
    };
    let (mut progress, mut processes, mut next_scan) = (Some(progress), Vec::new(), Instant::now());
    let mut was_serving = false;
    while let Some(ended) = process.upgrade().map(|process| process.ended()) {
        if let Some(how) = ended {
            return link.fail(format!("the engine {name} {how}"));
        }
        let (mut has_progress, is_serving) = (false, link.is_serving());
        // The engine has all its processes once it serves.
        if Instant::now() >= next_scan || std::mem::replace(&mut was_serving, is_serving) != is_serving {
            let mut sampled = progress.take().filter(|_| !is_serving);
            let scan = move || {
                (
                    sampled.as_mut().is_some_and(|one| one.sample()),
                    sampled,
                    guard.map(tree).unwrap_or_default(),
                )
            };
            (has_progress, progress, processes) = background::run(scan).await.unwrap_or_default();
            next_scan = Instant::now() + if is_serving { SCAN_INTERVAL } else { scan_interval };
        }
        link.record(EngineActivity { is_frozen: processes.iter().copied().any(is_stopped), has_progress });
        sleep(SAMPLE_INTERVAL).await;
    }
}
