//! An engine as a rank of a group: tells the group about its process, and on the head ends the requests that a lost rank would leave hanging.

use std::sync::{Arc, Weak};
use std::time::Duration;

use helixflow_actors::{EngineActivity, GroupLink};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::config::EngineConfig;
use super::process::EngineProcess;
use super::process_table::{is_stopped, tree};
use super::traffic::Traffic;
use crate::background;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest interval between two scans of all processes of the machine.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// A rank whose engine has been started. Dropping it ends the engine and the group.
pub(crate) struct EngineRank {
    pub(crate) link: Arc<GroupLink>,
    _process: Arc<EngineProcess>,
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl EngineRank {
    pub(super) fn new(config: &EngineConfig, link: Arc<GroupLink>, process: Arc<EngineProcess>) -> Self {
        let scan_interval = SCAN_INTERVAL.min(config.start_stall_limit() / 10);
        let watch =
            watch_process(config.name.clone(), Arc::clone(&link), Arc::downgrade(&process), scan_interval);
        Self { link, _process: process, tasks: vec![AbortOnDropHandle::new(tokio::spawn(watch))] }
    }

    /// Begins to serve as the head, with the requests of each data-parallel rank.
    pub(super) fn serve(&mut self, traffic: Vec<Arc<Traffic>>) {
        let link = Arc::clone(&self.link);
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
