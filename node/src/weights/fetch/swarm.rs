//! Carries out a [`SharedDownload`]: polls the other nodes, and runs each transfer on a thread of its own.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use helixflow_control::{CopyFailure, FileState, Origin, PeerFiles, SharedDownload};
use helixflow_proto::v1::WeightFileState;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::fetcher::Fetcher;
use crate::peers::PeerNetwork;
use crate::weights::error::FetchError;
use crate::weights::progress::FetchStage;
use crate::weights::transfer::holders::{Holder, LocateReply};
use crate::weights::transfer::partial_file::FetchJob;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval while a claim is undecided.
const CLAIM_INTERVAL: Duration = Duration::from_millis(10);

type Published = Mutex<BTreeMap<String, FileState>>;

/// The states of the files that this node fetches, for its peers.
#[derive(Default)]
pub(crate) struct DownloadBoard {
    pub(crate) ticket: u64,
    downloads: Mutex<Vec<Weak<Published>>>,
}

impl DownloadBoard {
    pub(crate) fn new(ticket: u64) -> Self {
        Self { ticket, ..Self::default() }
    }

    pub(crate) fn state(&self, sha256: &str) -> WeightFileState {
        match self
            .downloads
            .lock()
            .iter()
            .filter_map(|download| download.upgrade()?.lock().get(sha256).copied())
            .max()
        {
            None | Some(FileState::Absent) => WeightFileState::Absent,
            Some(FileState::Wanted) => WeightFileState::Wanted,
            Some(FileState::Claimed) => WeightFileState::Claimed,
            Some(FileState::Downloading) => WeightFileState::Downloading,
            Some(FileState::Stored) => WeightFileState::Stored,
        }
    }

    /// Adds a download until the result is dropped.
    fn add(&self) -> Arc<Published> {
        let published = Arc::default();
        let mut downloads = self.downloads.lock();
        downloads.retain(|download| download.strong_count() > 0);
        downloads.push(Arc::downgrade(&published));
        published
    }
}

/// The nodes that may have or want the files of a shard.
#[derive(Default)]
pub(super) struct Swarm {
    board: Arc<DownloadBoard>,
    holders: Vec<Arc<Holder>>,
}

impl Swarm {
    pub(super) fn new(board: Arc<DownloadBoard>, peers: &PeerNetwork, addresses: &[String]) -> Self {
        Self {
            board,
            holders: addresses
                .iter()
                .filter_map(|address| Holder::new(peers, address))
                .map(Arc::new)
                .collect(),
        }
    }

    /// Fetches files that this machine lacks.
    pub(super) async fn fetch(&self, jobs: &[(Fetcher, FetchJob)]) -> Result<(), FetchError> {
        let hashes: Vec<String> = jobs.iter().map(|(_, job)| job.sha256.clone()).collect();
        let mut download = SharedDownload::new(jobs.iter().map(|(_, job)| job.size), self.board.ticket);
        let published = self.board.add();
        let mut transfers = FuturesUnordered::new();
        let start = Instant::now();
        let publish = |download: &SharedDownload| {
            *published.lock() = hashes.iter().cloned().zip(download.states()).collect();
        };

        let mut near = Vec::new();
        while download.states().any(|state| state != FileState::Stored) {
            publish(&download);
            let answers = join_all(self.holders.iter().map(|holder| holder.locate(&hashes))).await;
            near = near_peers(&answers, &near);
            for (index, origin) in download.step(&near, start.elapsed()) {
                let (fetcher, job) = jobs[index].clone();
                transfers.push(
                    self.transfer(fetcher, job, index, origin, &answers).map(move |outcome| (index, outcome)),
                );
            }

            publish(&download);
            let has_claim = download.states().any(|state| state == FileState::Claimed);
            if transfers.is_empty() && !has_claim {
                jobs[0].1.reporter.part().report(FetchStage::AwaitingPeers, 0);
            }

            tokio::select! {
                Some((index, outcome)) = transfers.next() => download.finish(index, outcome?, start.elapsed()),
                () = sleep(if has_claim { CLAIM_INTERVAL } else { POLL_INTERVAL }) => {}
            }
        }

        Ok(())
    }

    fn transfer(
        &self,
        fetcher: Fetcher,
        job: FetchJob,
        index: usize,
        origin: Origin,
        answers: &[LocateReply],
    ) -> impl Future<Output = Result<Result<(), CopyFailure>, FetchError>> + use<> {
        let mut distant = Vec::new();
        let mut last_resort = Vec::new();
        for (holder, answer) in self.holders.iter().zip(answers).filter(|(_, answer)| answer.may_have(index))
        {
            distant.extend(
                (!matches!(answer, LocateReply::Near { .. }) && !holder.has_failed())
                    .then(|| Arc::clone(holder)),
            );
            last_resort.push(Arc::clone(holder));
        }

        let peer = if let Origin::Peer(peer) = origin { self.holders.get(peer).cloned() } else { None };
        job.reporter.clone().on_thread(async move |reporter| {
            let job = FetchJob { reporter, ..job };
            let Some(peer) = peer else {
                return fetcher.with_lock(&job, fetcher.download(&job, &distant, &last_resort)).await.map(Ok);
            };

            match fetcher.with_lock(&job, peer.copy(&job, &fetcher.settings.limits, true)).await {
                Err(error) if !error.is_fatal() => Ok(Err(error.copy_failure())),
                outcome => outcome.map(Ok),
            }
        })
    }
}

/// Returns the peers of this region. A late one keeps its claims of the previous round, and is waited for like a slow one.
fn near_peers(answers: &[LocateReply], previous: &[PeerFiles]) -> Vec<PeerFiles> {
    let peers = answers.iter().enumerate().filter_map(|(peer, answer)| match answer {
        LocateReply::Near { ticket, files } => {
            Some(PeerFiles { peer, ticket: *ticket, files: files.clone() })
        }
        LocateReply::Late => previous.iter().find(|earlier| earlier.peer == peer).map(|earlier| PeerFiles {
            files: earlier.files.iter().map(|state| FileState::Downloading.min(*state)).collect(),
            ..*earlier
        }),
        _ => None,
    });
    peers.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_peer_keeps_its_claims_and_a_dead_one_does_not() {
        let known = near_peers(
            &[LocateReply::Near { ticket: 1, files: vec![FileState::Stored, FileState::Wanted] }],
            &[],
        );

        assert_eq!(
            near_peers(&[LocateReply::Late], &known)[0].files,
            [FileState::Downloading, FileState::Wanted]
        );
        assert!(near_peers(&[LocateReply::Silent], &known).is_empty());
    }
}
