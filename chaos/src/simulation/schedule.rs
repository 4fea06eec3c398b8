//! Generates the fault schedule of a simulation: episodes of up to three overlapping faults, with recovery time between
//! them.

use helixflow_env::{Randomness, SeededRandom};
use helixflow_model::Region;

use crate::experiment::{
    BlastRadius, ClusterDefinition, Direction, Experiment, Fault, FaultKind, FaultTarget, LoadDefinition,
    SteadyState,
};

const REGIONS: [&str; 3] = ["a", "b", "c"];
const NODES: u16 = 6;
/// One of so many seeds has groups in place of replicas on one node.
const GROUPS_EVERY: u64 = 4;
/// The memory of a node, and of a shard.
pub(super) const MEMORY_MIB: u32 = 1024;
/// The limit for the recovery from an episode. A lost region takes replicas again half a minute after its return.
const RECOVERY_S: f64 = 90.0;
/// The faults of an episode begin within this time, and last up to the second.
const SPREAD_S: u64 = 20;
const LONGEST_S: u64 = 60;

/// A shorter simulation has the first faults of a longer one.
pub(super) fn draw(seed: u64, seconds: f64) -> Experiment {
    let random = SeededRandom::new(seed);
    let regions: Vec<Region> = REGIONS.into_iter().filter_map(|name| Region::new(name).ok()).collect();

    // The third region has room for two of the three replicas, so one is always in the others.
    let permitted = regions[..pick(&random, &[0, 2])].to_vec();
    let coordinators = pick(&random, &[3, 3, 3, 3, 3, 3, 3, 5]);

    // Each region then has room for one group and a spare node.
    let has_groups = seed % GROUPS_EVERY == GROUPS_EVERY - 1;
    let mut experiment = Experiment {
        cluster: ClusterDefinition {
            coordinators,
            nodes: if has_groups { NODES + 3 } else { NODES },
            replicas: if has_groups { 2 } else { 3 },
            nodes_per_replica: if has_groups { 2 } else { 1 },
            gpus: None,
            regions,
            memory_mib: Some(MEMORY_MIB),
            certificate_life_s: None,
        },
        load: LoadDefinition { clients: 3, tokens: 16, pause_s: 5.0, regions: permitted },
        steady_state: SteadyState { lost_nodes: 0, within_s: RECOVERY_S },
        blast_radius: BlastRadius { processes: usize::MAX },
        ..Experiment::default()
    };

    let mut begin = 10.0;
    while experiment.seconds() < seconds {
        experiment.faults.extend((0..pick(&random, &[1, 2, 3])).map(|_| fault(&random, begin)));
        begin = experiment.seconds() + RECOVERY_S + 10.0;
    }

    experiment
}

fn pick<T: Clone>(random: &SeededRandom, all: &[T]) -> T {
    all[random.next_u64() as usize % all.len()].clone()
}

fn fault(random: &SeededRandom, begin: f64) -> Fault {
    use FaultTarget::{Coordinators, Follower, Followers, Leader, Nodes};

    // No throttling: it depends on the length of messages, and so on the real date in the headers of HTTP.
    let kinds = [
        FaultKind::Kill {},
        FaultKind::Terminate {},
        FaultKind::CrashLoop { every_s: 3.0 },
        FaultKind::PowerLoss,
        FaultKind::PowerLoss,
        FaultKind::Replace,
        FaultKind::Partition { direction: Direction::Both },
        FaultKind::Partition { direction: pick(random, &[Direction::In, Direction::Out]) },
        FaultKind::Delay { ms: pick(random, &[20, 100, 400]), jitter_ms: 50 },
        FaultKind::Loss { percent: pick(random, &[5, 30]) },
        FaultKind::DiskFull {},
        FaultKind::ReadOnly {},
        FaultKind::SlowSync { ms: pick(random, &[50, 2000]) },
        FaultKind::ClockJump { seconds: pick(random, &[-3600, -30, 30, 3600]) },
    ];

    let region = FaultTarget::Region(pick(random, &REGIONS).to_owned());
    let node = FaultTarget::Processes([format!("node-{}", 1 + random.next_u64() % u64::from(NODES))].into());
    let targets = [
        Leader,
        Follower,
        Leader,
        Followers,
        Coordinators,
        Nodes,
        node.clone(),
        node,
        region.clone(),
        region,
    ];

    let kind = pick(random, &kinds);
    let target = pick(random, if kind == FaultKind::Replace { &targets[..2] } else { &targets });
    let seconds = |most: u64| (1 + random.next_u64() % (most * 1000)) as f64 / 1000.0;
    Fault { at_s: begin + seconds(SPREAD_S), for_s: seconds(LONGEST_S), target, kind }
}
