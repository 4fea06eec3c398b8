//! Divides the download of a model among the nodes of a region, so that each file enters the region once.
//!
//! In each round, a node publishes the state of its files, then reads that of its peers, then calls [`SharedDownload::step`]. It claims
//! a file in one round, and downloads it in a later one in which no peer claims it. Of two claims, the one with the higher ticket is
//! withdrawn. This needs no coordinator, and the claims of a node end when it stops answering.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Limit of concurrent downloads, and of concurrent copies. Each file is hashed on a thread of its own.
const MAX_TRANSFERS: usize = 4;
/// Of files above this size, a node that shares the work downloads one at a time, so that its death costs the region one file.
const LARGE_BYTES: u64 = 8 << 20;
/// Nodes that start together have all published their files after this time.
const GATHER_TIME: Duration = Duration::from_secs(2);
/// The shortest wait for a peer that downloads a file, or that is too busy to send it.
const MIN_PATIENCE: Duration = Duration::from_secs(30);
/// A peer may take this many times as long for a file as this node would.
const PATIENCE_FACTOR: u64 = 3;
/// A copy that has run this long has not been refused.
const REFUSAL_TIME: Duration = Duration::from_secs(1);
/// Download rate in bytes per second until one is measured.
const ASSUMED_RATE: u64 = 16 << 20;

/// The state of a file on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileState {
    /// The node neither has nor needs it.
    Absent,
    /// The node needs it.
    Wanted,
    /// The node will download it, unless a peer does.
    Claimed,
    /// The node gets it from outside the region.
    Downloading,
    /// The node has verified it.
    Stored,
}

/// The answer of a peer in the same region.
#[derive(Clone, Debug)]
pub struct PeerFiles {
    /// The peer's number, which is the same in each round.
    pub peer: usize,
    /// Its random tie-breaker.
    pub ticket: u64,
    /// The state of each file.
    pub files: Vec<FileState>,
}

/// The origin of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The peer with this number.
    Peer(usize),
    /// Another region, or the model's sources.
    Outside,
}

/// The reason why a peer did not deliver a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyFailure {
    /// It sends too many files already.
    Busy,
    /// It does not have the file.
    Missing,
    /// It was slow, broke off or sent wrong bytes.
    Faulty,
}

#[derive(Clone, Debug)]
struct SharedFile {
    size: u64,
    state: FileState,
    /// The running transfer, and its start.
    transfer: Option<(Origin, Duration)>,
    /// The waiting time at which each peer first had the file in each state.
    seen: BTreeMap<(usize, FileState), Duration>,
    /// The waiting time at the first refusal by each busy peer.
    refused: BTreeMap<usize, Duration>,
    /// The peers that are no longer asked for it.
    skipped: BTreeSet<usize>,
}

/// One node's part in the download of some files. Times count from its start.
#[derive(Clone, Debug)]
pub struct SharedDownload {
    files: Vec<SharedFile>,
    ticket: u64,
    rate: u64,
    /// The peers that have delivered a large file. Others get one request at a time.
    proven: BTreeSet<usize>,
    faulty: BTreeSet<usize>,
    /// The time without a running copy. Only this tries its patience, since copies slow down the disks of all nodes.
    waited: Duration,
    last_step: Duration,
}

impl SharedDownload {
    /// Starts with files of these sizes.
    pub fn new(sizes: impl Iterator<Item = u64>, ticket: u64) -> Self {
        let file = |size| SharedFile {
            size,
            state: FileState::Wanted,
            transfer: None,
            seen: BTreeMap::new(),
            refused: BTreeMap::new(),
            skipped: BTreeSet::new(),
        };

        Self {
            files: sizes.map(file).collect(),
            ticket,
            rate: ASSUMED_RATE,
            proven: BTreeSet::new(),
            faulty: BTreeSet::new(),
            waited: Duration::ZERO,
            last_step: Duration::ZERO,
        }
    }

    /// Returns the states to publish.
    pub fn states(&self) -> impl Iterator<Item = FileState> {
        self.files.iter().map(|file| file.state)
    }

    /// Returns the transfers to start, each with the index of its file.
    pub fn step(&mut self, peers: &[PeerFiles], now: Duration) -> Vec<(usize, Origin)> {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.last_step, now));
        let is_copy =
            |(origin, start): (Origin, Duration)| origin != Origin::Outside && now >= start + REFUSAL_TIME;
        if !self.files.iter().filter_map(|file| file.transfer).any(is_copy) {
            self.waited += elapsed;
        }

        let peers: Vec<&PeerFiles> = peers.iter().filter(|peer| !self.faulty.contains(&peer.peer)).collect();
        let is_active = |state: &FileState| !matches!(state, FileState::Absent | FileState::Stored);
        let is_shared = peers.iter().any(|peer| now < GATHER_TIME || peer.files.iter().any(is_active));

        // Peers begin at different files, so that few claims collide.
        let count = self.files.len();
        let first = if peers.is_empty() { 0 } else { self.ticket as usize % count.max(1) };
        let order = (first..count).chain(0..first);
        order.filter_map(|index| Some((index, self.step_file(index, &peers, is_shared, now)?))).collect()
    }

    fn step_file(
        &mut self,
        index: usize,
        peers: &[&PeerFiles],
        is_shared: bool,
        now: Duration,
    ) -> Option<Origin> {
        let patience = self.patience(index);
        let file = &mut self.files[index];
        if file.transfer.is_some() || file.state == FileState::Stored {
            return None;
        }

        let was_claimed = std::mem::replace(&mut file.state, FileState::Wanted) == FileState::Claimed;
        let mut holders = Vec::new();
        let mut is_taken = false;
        let mut is_contested = false;
        for PeerFiles { peer, ticket, files } in
            peers.iter().filter(|peer| !file.skipped.contains(&peer.peer))
        {
            match files.get(index).copied().unwrap_or(FileState::Absent) {
                FileState::Absent | FileState::Wanted => file.seen.retain(|(other, _), _| other != peer),
                FileState::Stored => holders.push(*peer),
                state
                    if self
                        .waited
                        .saturating_sub(*file.seen.entry((*peer, state)).or_insert(self.waited))
                        > patience => {}
                FileState::Claimed if was_claimed && *ticket > self.ticket => is_contested = true,
                FileState::Claimed | FileState::Downloading => is_taken = true,
            }
        }

        let origin = if !holders.is_empty() {
            Origin::Peer(self.free_holder(index, holders)?)
        } else if is_taken || !(was_claimed || self.may_download(index, is_shared)) {
            return None;
        } else if is_contested || !(was_claimed || peers.is_empty()) {
            self.files[index].state = FileState::Claimed;
            return None;
        } else {
            self.files[index].state = FileState::Downloading;
            Origin::Outside
        };
        self.files[index].transfer = Some((origin, now));
        Some(origin)
    }

    fn patience(&self, index: usize) -> Duration {
        MIN_PATIENCE
            .max(Duration::from_secs((self.files[index].size / self.rate).saturating_mul(PATIENCE_FACTOR)))
    }

    fn may_download(&self, index: usize, is_shared: bool) -> bool {
        let own = || {
            self.files.iter().filter(|file| matches!(file.state, FileState::Claimed | FileState::Downloading))
        };
        let is_large = |file: &SharedFile| file.size > LARGE_BYTES;
        own().count() < MAX_TRANSFERS && !(is_shared && is_large(&self.files[index]) && own().any(is_large))
    }

    fn free_holder(&self, index: usize, mut holders: Vec<usize>) -> Option<usize> {
        let copies: Vec<Origin> = self
            .files
            .iter()
            .filter_map(|file| Some(file.transfer?.0))
            .filter(|from| *from != Origin::Outside)
            .collect();

        let load = |peer: &usize| copies.iter().filter(|from| **from == Origin::Peer(*peer)).count();
        let turn = index % holders.len();
        holders.rotate_left(turn);
        holders
            .retain(|peer| copies.len() < MAX_TRANSFERS && (load(peer) == 0 || self.proven.contains(peer)));
        holders.into_iter().min_by_key(|peer| (self.files[index].refused.contains_key(peer), load(peer)))
    }

    /// Records the end of a transfer. One from outside cannot fail without ending the whole download.
    pub fn finish(&mut self, index: usize, outcome: Result<(), CopyFailure>, now: Duration) {
        let patience = self.patience(index);
        let file = &mut self.files[index];
        let Some((origin, start)) = file.transfer.take() else { return };
        file.state = if outcome.is_ok() { FileState::Stored } else { FileState::Wanted };
        match (origin, outcome) {
            (_, Ok(())) if file.size <= LARGE_BYTES => {}
            (Origin::Outside, _) => {
                self.rate = (file.size / now.saturating_sub(start).as_secs().max(1)).max(1);
            }
            (Origin::Peer(peer), Ok(())) => self.proven.extend([peer]),
            (Origin::Peer(peer), Err(CopyFailure::Busy))
                if self.waited.saturating_sub(*file.refused.entry(peer).or_insert(self.waited))
                    <= patience => {}
            (Origin::Peer(peer), Err(CopyFailure::Busy | CopyFailure::Missing)) => {
                file.skipped.extend([peer]);
            }
            (Origin::Peer(peer), Err(CopyFailure::Faulty)) => self.faulty.extend([peer]),
        }
    }
}

#[cfg(test)]
mod tests;
