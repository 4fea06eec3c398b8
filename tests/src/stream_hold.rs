//! Holds the streams of a test cluster in the middle of their answers until a fault has happened.
//!
//! A client that has read ten tokens cannot tell how many the node has sent, so a kill at that point may miss the stream. The nodes' side
//! is `node/src/shard/response/stream_hold.rs`.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes through real files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::cluster::TestCluster;

/// The environment variable that tells nodes the folder of holds.
pub(crate) const VARIABLE: &str = "HELIXFLOW_STREAM_HOLD";

/// Returns the folder of holds of the cluster in this data directory.
pub(crate) fn folder_in(data_dir: &Path) -> PathBuf {
    data_dir.join("stream-hold")
}

/// A hold on the streams that begin after it. Dropping it releases them.
#[derive(Debug)]
pub struct HeldStreams<'a> {
    cluster: &'a TestCluster,
    folder: PathBuf,
}

impl<'a> HeldStreams<'a> {
    /// Lets each new stream wait after this many chunks. A chunk has at least one token, but need not be an event of the HTTP API.
    ///
    /// # Errors
    /// When the cluster was started without `--allow-faults`, or has a hold already.
    pub fn after(cluster: &'a TestCluster, chunks: usize) -> Result<Self> {
        ensure!(
            cluster.allows_faults()?,
            "nodes hold no streams unless the cluster is started with --allow-faults"
        );

        Self::order(cluster, chunks)
    }

    /// Orders a hold as [`Self::after`] does, but also from a cluster that will ignore it.
    pub fn order(cluster: &'a TestCluster, chunks: usize) -> Result<Self> {
        let folder = folder_in(cluster.data_dir());
        fs::create_dir(&folder).context("beginning a hold")?;
        fs::write(folder.join("chunks"), chunks.to_string())?;

        Ok(Self { cluster, folder })
    }

    /// Returns the processes, such as `node-1`, that have begun a stream of this hold.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<String> {
        let markers = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let pids: BTreeSet<u32> =
            markers.filter_map(|marker| marker.path().file_stem()?.to_str()?.parse().ok()).collect();
        let processes = self.cluster.record().into_iter().flat_map(|record| record.processes);
        processes.filter(|process| pids.contains(&process.pid)).map(|process| process.id).collect()
    }

    /// Returns the node of a lone stream. A hedged request is on two nodes until one of them has answered.
    ///
    /// # Errors
    /// When no stream is held.
    pub fn node(&self) -> Result<String> {
        self.cluster.wait_for_some("one node with a held stream", |_| {
            let mut nodes = self.nodes();
            nodes.pop_first().filter(|_| nodes.is_empty())
        })
    }

    /// Kills the node of a lone stream, and ends the hold.
    ///
    /// # Errors
    /// When no stream is held.
    pub fn kill_node(&self) -> Result<()> {
        self.cluster.kill(&self.node()?)?;
        self.release();
        Ok(())
    }

    /// Returns the folder of a hold that outlasts this handle. Removing it ends the hold.
    #[must_use]
    pub fn keep(mut self) -> PathBuf {
        let folder = self.folder.clone();
        self.folder.set_extension("kept");
        folder
    }

    /// Lets the streams go on.
    pub fn release(&self) {
        // Unlike the removal of the files one by one, this cannot leave the marker of a stream that begins meanwhile.
        let released = self.folder.with_extension("released");
        let _ = fs::remove_dir_all(&released);
        let _ = fs::rename(&self.folder, released);
    }
}

impl Drop for HeldStreams<'_> {
    fn drop(&mut self) {
        self.release();
    }
}
