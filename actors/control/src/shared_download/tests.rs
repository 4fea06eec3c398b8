//! Tests of shared downloads, in any interleaving of the nodes' reads, decisions and transfers.

use proptest::prelude::*;

use super::*;

const FILES: usize = 8;
const NODES: usize = 5;

fn download(ticket: u64) -> SharedDownload {
    SharedDownload::new([100 << 20; FILES].into_iter(), ticket)
}

/// Returns the downloads from outside. In each turn, a node finishes a transfer or reads one peer. Node 0 dies at a turn.
fn run(turns: Vec<(usize, bool)>, death: usize) -> (usize, usize) {
    // These tickets all begin at the same file.
    let mut nodes: Vec<_> =
        (0..NODES).map(|node| (download((node * FILES) as u64), Vec::new(), Vec::new())).collect();
    let mut downloads = 0;
    let mut lost = 0;
    for (turn, (node, finishes)) in
        turns.into_iter().chain((0..4000).map(|turn| (turn % NODES, turn % 2 == 0))).enumerate()
    {
        if turn == death {
            let states: Vec<Vec<_>> =
                nodes.iter().map(|(download, ..)| download.states().collect()).collect();
            lost = 1
                + (0..FILES)
                    .filter(|file| {
                        states[0][*file] == FileState::Stored
                            && states[1..].iter().all(|other| other[*file] != FileState::Stored)
                    })
                    .count();
        }

        let peer = nodes[node].1.len();
        let is_dead = |node| node == 0 && turn >= death;
        let answer = PeerFiles {
            peer,
            ticket: nodes[peer].0.ticket,
            files: nodes[peer].0.states().filter(|_| !is_dead(peer) && peer != node).collect(),
        };

        let (own, answers, running) = &mut nodes[node];
        if is_dead(node) {
            continue;
        }
        if let Some((file, _)) = running.pop_if(|_| finishes) {
            own.finish(file, Ok(()), Duration::ZERO);
            continue;
        }

        answers.push(answer);
        if answers.len() == NODES {
            let started = own.step(&std::mem::take(answers), Duration::ZERO);
            downloads += started.iter().filter(|(_, origin)| *origin == Origin::Outside).count();
            running.extend(started);
        }
    }

    assert!(
        nodes[1..].iter().all(|(download, ..)| download.states().all(|state| state == FileState::Stored))
    );

    (downloads, lost)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_file_is_downloaded_once_unless_it_dies_with_its_node(turns in prop::collection::vec((0..NODES, any::<bool>()), 0..600), death in 0..300_usize) {
        prop_assert_eq!(run(turns.clone(), usize::MAX).0, FILES);
        let (downloads, lost) = run(turns, death);
        prop_assert!(downloads <= FILES + lost);
    }
}

#[test]
fn a_lying_peer_is_asked_for_one_file() {
    let mut own = download(0);
    let peers = [PeerFiles { peer: 7, ticket: 1, files: vec![FileState::Stored; FILES] }];
    assert_eq!(own.step(&peers, Duration::ZERO), [(0, Origin::Peer(7))]);
    own.finish(0, Err(CopyFailure::Faulty), Duration::ZERO);
    assert_eq!(own.step(&peers, Duration::ZERO), [0, 1, 2, 3].map(|file| (file, Origin::Outside)));
}

#[test]
fn the_files_of_a_peer_that_never_finishes_are_taken_over() {
    for state in [FileState::Claimed, FileState::Downloading] {
        let mut own = download(8);
        let peers = [PeerFiles { peer: 0, ticket: 1, files: vec![state; FILES] }];
        let started = [0, 29, 30, 31, 31].map(|second| own.step(&peers, Duration::from_secs(second)).len());
        assert_eq!(started, [0, 0, 0, 0, 1]);
    }
}

#[test]
fn a_node_that_still_copies_takes_over_nothing() {
    let mut files = vec![FileState::Downloading; FILES];
    files[0] = FileState::Stored;
    let mut own = download(0);
    let peers = [PeerFiles { peer: 0, ticket: 1, files }];
    assert_eq!([0, 90, 90].map(|second| own.step(&peers, Duration::from_secs(second)).len()), [1, 0, 0]);

    own.finish(0, Ok(()), Duration::from_secs(90));
    assert_eq!(
        [110, 110, 121, 121].map(|second| own.step(&peers, Duration::from_secs(second)).len()),
        [0, 0, 0, 1]
    );
}
