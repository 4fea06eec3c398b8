//! The GPUs of a node: real ones, or simulated ones on a machine without any.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_actors::Board;
use helixflow_model::Bytes;
use tokio::time::timeout;

use super::allocation::DeviceAllocator;
use super::gpus::Gpus;
use super::simulated::{self, SimulatedBoard, SimulatedConfig};
use super::traits::traits;

/// Time limit for the first reading of a board.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The boards of a node, all of one kind.
pub(crate) struct NodeBoards {
    pub(crate) all: Vec<Arc<dyn Board>>,
    /// The same boards if they are simulated: their work is done on the CPU, and they can be controlled over HTTP.
    pub(crate) simulated: Vec<Arc<SimulatedBoard>>,
}

impl NodeBoards {
    /// Returns the GPUs if there are any, else the simulated boards of the configuration.
    pub(crate) fn detect(gpus: Option<&Gpus>, config: &SimulatedConfig) -> Self {
        let all = gpus.map(Gpus::boards).unwrap_or_default();
        if !all.is_empty() {
            return Self { all, simulated: Vec::new() };
        }
        tracing::info!(simulated = ?config, "no GPU available; using simulated boards");
        let simulated = simulated::boards(config).unwrap_or_default();
        let all = simulated.iter().map(|board| Arc::clone(board) as Arc<dyn Board>).collect();
        Self { all, simulated }
    }

    /// Returns the memory of all boards that answer; `None` if none does. Simulated ones share the machine's.
    pub(crate) async fn memory(&self) -> Option<Bytes> {
        let readings = join_all(self.all.iter().map(|board| timeout(READ_TIMEOUT, board.read()))).await;
        let devices = readings.into_iter().flatten().flatten().flat_map(|reading| reading.devices);
        Some(Bytes(devices.map(|device| device.memory_total.0).sum())).filter(|memory| memory.0 > 0)
    }

    /// Returns an allocator that assigns replicas to the boards.
    pub(crate) fn allocator(&self) -> DeviceAllocator {
        let simulated = self.simulated.iter().cloned().map(Some).chain(std::iter::repeat(None));
        let boards = self.all.iter().map(|board| board.info());
        DeviceAllocator::new(
            boards.zip(simulated).map(|(info, simulated)| (info.board.clone(), traits(info), simulated)),
        )
    }
}
