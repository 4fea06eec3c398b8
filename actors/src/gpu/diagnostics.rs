//! An admin's access to the GPUs' actors: their recordings, and requests to judge a GPU afresh.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{GpuRecording, RecordedStep, RecordingHeader};
use helixflow_model::{GpuId, GpuInfo, GpuReport};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The time limit for the reading of a recheck. An idle GPU is read every second.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The steps of one page of a recording, which is about a quarter of a megabyte.
const PAGE_STEPS: usize = 250;

/// The diagnostics of all GPUs of a node.
#[derive(Clone)]
pub struct GpuDiagnostics(Arc<BTreeMap<GpuId, Arc<GpuDesk>>>);

impl GpuDiagnostics {
    pub(crate) fn new<'a>(gpus: impl Iterator<Item = &'a GpuInfo>) -> Self {
        let desks = gpus.map(|info| (info.gpu.clone(), Arc::new(GpuDesk::new(info.clone()))));
        Self(Arc::new(desks.collect()))
    }

    /// Returns the GPU with this id, or all of them for an empty id.
    pub fn select(&self, id: &str) -> Vec<Arc<GpuDesk>> {
        let desks = self.0.iter().filter(|(gpu, _)| id.is_empty() || gpu.as_str() == id);
        desks.map(|(_, desk)| Arc::clone(desk)).collect()
    }

    pub(crate) fn desk(&self, gpu: &GpuId) -> Option<Arc<GpuDesk>> {
        self.0.get(gpu).cloned()
    }
}

/// The state that one GPU's actor shares with admins. They never wait for the actor's mailbox, which a hung driver may block.
pub struct GpuDesk {
    info: GpuInfo,
    recording: Mutex<GpuRecording>,
    rechecks: Mutex<Vec<oneshot::Sender<GpuReport>>>,
}

impl GpuDesk {
    pub(super) fn new(info: GpuInfo) -> Self {
        Self { info, recording: Mutex::default(), rechecks: Mutex::default() }
    }

    /// Returns the GPU's id.
    pub const fn id(&self) -> &GpuId {
        &self.info.gpu
    }

    /// Has the GPU judged by its next reading alone. Returns its state after that; `None` if it cannot be read, which changes nothing.
    pub async fn recheck(&self) -> Option<GpuReport> {
        let (sender, report) = oneshot::channel();
        self.rechecks.lock().push(sender);

        timeout(RECHECK_TIMEOUT, report).await.ok()?.ok()
    }

    /// Returns one page of the recording as JSON lines, and the start of the next page. The page that starts at 0 has the header.
    pub fn recording_page(&self, start: u64) -> (String, Option<u64>) {
        let (steps, next) = self.recording.lock().page(start, PAGE_STEPS);

        let header = (start == 0).then(|| serde_json::to_string(&RecordingHeader::new(self.info.clone())));
        let lines = header.into_iter().chain(steps.iter().map(serde_json::to_string));
        (lines.flatten().map(|line| line + "\n").collect(), next)
    }

    pub(super) fn record(&self, step: RecordedStep) {
        self.recording.lock().push(step);
    }

    /// Begins a new recording, for an actor whose time begins at zero again.
    pub(super) fn clear_recording(&self) {
        *self.recording.lock() = GpuRecording::default();
    }

    /// Returns whether an admin still waits for a recheck.
    pub(super) fn awaits_recheck(&self) -> bool {
        let mut rechecks = self.rechecks.lock();
        rechecks.retain(|sender| !sender.is_closed());
        !rechecks.is_empty()
    }

    pub(super) fn answer_rechecks(&self, report: &GpuReport) {
        for sender in self.rechecks.lock().drain(..) {
            // An admin who has left needs no answer.
            let _ = sender.send(report.clone());
        }
    }
}
