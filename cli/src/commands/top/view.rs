//! Turns a status into sorted rows of regions, nodes, GPUs and replicas. Pure.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use helixflow_proto::shown::{ShownGpu, ShownNode, ShownReplica, ShownStatus};

use super::history::History;

/// Reports and readings arrive at least once a second. Older ones are marked as errors and excluded from sums.
pub(super) const STALE: Duration = Duration::from_secs(5);

/// The sort order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Sort {
    /// By thermal band, then least headroom, then highest temperature.
    #[default]
    Heat,
    /// By number of requests.
    Load,
    /// By node id, then GPU id.
    Name,
}

/// Requests and token rate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Load {
    pub(super) active: u32,
    pub(super) queued: u32,
    pub(super) tokens_per_second: f64,
}

impl Load {
    pub(super) fn of<'a>(replicas: impl IntoIterator<Item = &'a ShownReplica>) -> Self {
        replicas.into_iter().fold(Self::default(), |sum, replica| Self {
            active: sum.active.saturating_add(replica.active),
            queued: sum.queued.saturating_add(replica.queued),
            tokens_per_second: sum.tokens_per_second + replica.current_tokens_per_second(),
        })
    }

    /// The load of all live nodes with a recent report. The last load of other nodes may no longer be true.
    pub(super) fn of_nodes<'a>(nodes: impl IntoIterator<Item = &'a ShownNode>) -> Self {
        let has_recent_report = |node: &&ShownNode| {
            is_live(node) && age_now(node.data_age_ms, Duration::ZERO).is_some_and(|age| age <= STALE)
        };
        Self::of(nodes.into_iter().filter(has_recent_report).flat_map(|node| &node.replicas))
    }

    const fn requests(self) -> u32 {
        self.active.saturating_add(self.queued)
    }
}

/// One region.
pub(super) struct RegionRow<'a> {
    pub(super) name: &'a str,
    /// Its coordinators by role.
    pub(super) coordinators: String,
    pub(super) nodes: usize,
    pub(super) live: usize,
    pub(super) hottest: Option<&'a ShownGpu>,
    pub(super) load: Load,
}

/// One node.
pub(super) struct NodeRow<'a> {
    pub(super) node: &'a ShownNode,
    pub(super) load: Load,
    /// Age of its report.
    pub(super) age: Option<Duration>,
}

/// One GPU. A node without GPUs has one row, too.
pub(super) struct GpuRow<'a> {
    pub(super) node: &'a ShownNode,
    pub(super) gpu: Option<&'a ShownGpu>,
    /// The load of its replicas.
    pub(super) load: Load,
    /// Age of its reading.
    pub(super) age: Option<Duration>,
    pub(super) history: &'a History,
}

/// One replica on one node.
pub(super) struct ReplicaRow<'a> {
    pub(super) node: &'a ShownNode,
    pub(super) replica: &'a ShownReplica,
    /// Age of the node's report.
    pub(super) age: Option<Duration>,
}

/// All rows.
pub(super) struct View<'a> {
    pub(super) regions: Vec<RegionRow<'a>>,
    pub(super) nodes: Vec<NodeRow<'a>>,
    pub(super) gpus: Vec<GpuRow<'a>>,
    pub(super) replicas: Vec<ReplicaRow<'a>>,
}

impl<'a> View<'a> {
    /// Returns the rows of a status of this age.
    pub(super) fn of(
        status: &'a ShownStatus,
        history: &'a History,
        sort: Sort,
        status_age: Duration,
    ) -> Self {
        let mut gpus: Vec<_> = status.nodes.iter().flat_map(|node| gpus(node, history, status_age)).collect();
        let mut replicas: Vec<_> = status.nodes.iter().flat_map(|node| replicas(node, status_age)).collect();
        gpus.sort_by(|left, right| compare_gpus(left, right, sort));
        replicas.sort_by(|left, right| compare_replicas(left, right, sort));

        let row = |node: &'a ShownNode| NodeRow {
            node,
            load: Load::of_nodes([node]),
            age: age_now(node.data_age_ms, status_age),
        };

        // Nodes keep their places, so that the cells of a fleet do not jump around.
        Self { regions: regions(status), nodes: status.nodes.iter().map(row).collect(), gpus, replicas }
    }
}

/// Whether the cluster considers the node live.
pub(super) fn is_live(node: &ShownNode) -> bool {
    node.health == "live"
}

fn gpus<'a>(node: &'a ShownNode, history: &'a History, status_age: Duration) -> Vec<GpuRow<'a>> {
    if node.gpus.is_empty() {
        let age = age_now(node.data_age_ms, status_age);
        return vec![GpuRow { node, gpu: None, load: Load::of(&node.replicas), age, history }];
    }

    let row = |gpu: &'a ShownGpu| {
        let here = node.replicas.iter().filter(|replica| replica.gpus.contains(&gpu.id));
        let age = age_now(gpu.reading_age_ms, status_age);
        GpuRow { node, gpu: Some(gpu), load: Load::of(here), age, history }
    };
    node.gpus.iter().map(row).collect()
}

fn replicas(node: &ShownNode, status_age: Duration) -> impl Iterator<Item = ReplicaRow<'_>> {
    let age = age_now(node.data_age_ms, status_age);
    node.replicas.iter().map(move |replica| ReplicaRow { node, replica, age })
}

/// A reported age plus the time since.
fn age_now(age_ms: Option<u64>, status_age: Duration) -> Option<Duration> {
    age_ms.map(|age| Duration::from_millis(age).saturating_add(status_age))
}

fn compare_gpus(one: &GpuRow<'_>, other: &GpuRow<'_>, sort: Sort) -> Ordering {
    let name = |row: &GpuRow<'_>| (row.node.id, row.gpu.map(|gpu| gpu.id.clone()));
    let by_name = || name(one).cmp(&name(other));
    match sort {
        Sort::Name => by_name(),
        Sort::Load => other.load.requests().cmp(&one.load.requests()).then_with(by_name),
        Sort::Heat => hotter_first(one.gpu, other.gpu).then_with(by_name),
    }
}

fn compare_replicas(one: &ReplicaRow<'_>, other: &ReplicaRow<'_>, sort: Sort) -> Ordering {
    let name = |row: &ReplicaRow<'_>| (row.replica.id, row.replica.rank, row.node.id);
    let by_name = || name(one).cmp(&name(other));
    let load = |row: &ReplicaRow<'_>| Load::of([row.replica]).requests();
    match sort {
        Sort::Name => by_name(),
        Sort::Load => load(other).cmp(&load(one)).then_with(by_name),
        Sort::Heat => hotter_first(hottest_of(one), hottest_of(other)).then_with(by_name),
    }
}

/// The hottest GPU of a replica.
fn hottest_of<'a>(row: &ReplicaRow<'a>) -> Option<&'a ShownGpu> {
    let here = row.node.gpus.iter().filter(|gpu| row.replica.gpus.contains(&gpu.id));
    here.min_by(|left, right| hotter_first(Some(left), Some(right)))
}

/// Orders the hotter GPU first, and a missing one last.
fn hotter_first(one: Option<&ShownGpu>, other: Option<&ShownGpu>) -> Ordering {
    let Some((one, other)) = one.zip(other) else { return other.is_some().cmp(&one.is_some()) };

    let headroom = |gpu: &ShownGpu| gpu.headroom_celsius.unwrap_or(f64::INFINITY);
    let celsius = |gpu: &ShownGpu| gpu.temperature_celsius.unwrap_or(f64::NEG_INFINITY);
    severity(other.band)
        .cmp(&severity(one.band))
        .then_with(|| headroom(one).total_cmp(&headroom(other)))
        .then_with(|| celsius(other).total_cmp(&celsius(one)))
}

/// The rank of a thermal band. An unknown one counts as hot, like a GPU whose sensors have failed.
fn severity(band: &str) -> u8 {
    match band {
        "cool" => 0,
        "warm" => 1,
        "critical" => 3,
        _ => 2,
    }
}

fn regions(status: &ShownStatus) -> Vec<RegionRow<'_>> {
    let coordinators = status.coordinators.iter().map(|coordinator| coordinator.region.as_str());
    let names: BTreeSet<&str> =
        coordinators.chain(status.nodes.iter().map(|node| node.region.as_str())).collect();
    names.into_iter().map(|name| region(status, name)).collect()
}

fn region<'a>(status: &'a ShownStatus, name: &'a str) -> RegionRow<'a> {
    let nodes = || status.nodes.iter().filter(move |node| node.region == name);
    RegionRow {
        name,
        coordinators: roles(status, name),
        nodes: nodes().count(),
        live: nodes().filter(|node| is_live(node)).count(),
        hottest: nodes()
            .flat_map(|node| &node.gpus)
            .min_by(|left, right| hotter_first(Some(left), Some(right))),
        load: Load::of_nodes(nodes()),
    }
}

/// The coordinators of a region by role, the leader first: `leader 1, follower 2 3`.
fn roles(status: &ShownStatus, region: &str) -> String {
    let mut roles: BTreeMap<(bool, &str), String> = BTreeMap::new();
    for coordinator in status.coordinators.iter().filter(|coordinator| coordinator.region == region) {
        let role = coordinator.role.as_str();
        let ids = roles.entry((role != "leader", role)).or_default();
        // Writing to a String cannot fail.
        let _ = write!(ids, " {}", coordinator.id);
    }

    let roles: Vec<String> = roles.into_iter().map(|((_, role), ids)| format!("{role}{ids}")).collect();
    roles.join(", ")
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{NodeStatus, StatusResponse};

    use super::*;
    use crate::commands::status::samples;

    fn order(wire: StatusResponse, sort: Sort) -> Vec<(u64, Option<String>)> {
        let status = ShownStatus::from(wire);
        let history = History::default();
        let view = View::of(&status, &history, sort, Duration::ZERO);
        view.gpus.iter().map(|row| (row.node.id, row.gpu.map(|gpu| gpu.id.clone()))).collect()
    }

    fn nodes(wire: StatusResponse, sort: Sort) -> Vec<u64> {
        order(wire, sort).into_iter().map(|(node, _)| node).collect()
    }

    #[test]
    fn gpus_are_sorted_by_heat_load_or_name_and_a_node_without_any_has_a_row() {
        assert_eq!(nodes(samples::fleet(), Sort::Heat), [2, 1, 3]);
        assert_eq!(nodes(samples::fleet(), Sort::Name), [1, 2, 3]);
        let mut busy = samples::fleet();
        busy.nodes[0].replicas = vec![samples::replica(1, "simulated-0", 9, 9)];
        assert_eq!(nodes(busy, Sort::Load), [1, 2, 3]);
    }

    #[test]
    fn of_two_gpus_in_a_band_the_hotter_one_comes_first() {
        let gpus = |id, celsius| samples::node(id, "eu-1", vec![samples::cool_gpu("b", celsius)], vec![]);
        let nodes_of = vec![gpus(1, 40_000), gpus(2, 55_000), gpus(3, 48_000)];
        let wire = StatusResponse { nodes: nodes_of, ..samples::fleet() };
        assert_eq!(nodes(wire, Sort::Heat), [2, 3, 1]);
    }

    #[test]
    fn a_gpu_has_the_load_of_the_replicas_that_run_on_it() {
        let mut wire = samples::fleet();
        wire.nodes[1].boards.push(samples::cool_gpu("other", 40_000));
        let status = ShownStatus::from(wire);
        let history = History::default();
        let view = View::of(&status, &history, Sort::Name, Duration::ZERO);
        let loads: Vec<u32> = view.gpus.iter().map(|row| row.load.requests()).collect();
        assert_eq!(loads, [0, 5, 0, 0]);
    }

    #[test]
    fn ages_grow_while_no_status_arrives() {
        let status = ShownStatus::from(samples::fleet());
        let history = History::default();
        let view = View::of(&status, &history, Sort::Name, Duration::from_secs(4));
        assert_eq!(view.gpus[1].age, Some(Duration::from_millis(4000 + 250 + 120)));
        assert_eq!(view.replicas[1].age, Some(Duration::from_millis(4000 + 250)));
        assert_eq!(view.gpus[2].age, None, "a node that never reported");
    }

    #[test]
    fn the_age_of_a_report_includes_its_age_on_arrival() {
        let mut wire = samples::fleet();
        wire.nodes[1].report_own_age_ms = 3_000;
        let status = ShownStatus::from(wire);
        let history = History::default();
        let view = View::of(&status, &history, Sort::Name, Duration::ZERO);
        assert_eq!(view.gpus[1].age, Some(Duration::from_millis(250 + 3_000 + 120)));
        assert_eq!(view.replicas[1].age, Some(Duration::from_millis(250 + 3_000)));
    }

    #[test]
    fn a_region_has_its_coordinators_nodes_and_hottest_gpu() {
        let status = ShownStatus::from(samples::fleet());
        let history = History::default();
        let view = View::of(&status, &history, Sort::Heat, Duration::ZERO);
        let [eu, us] = &view.regions[..] else { panic!("two regions") };
        assert_eq!((eu.name, eu.coordinators.as_str()), ("eu-1", "leader 1, follower 2"));
        assert_eq!((eu.live, eu.nodes, us.live, us.nodes), (2, 2, 0, 1));
        assert_eq!(eu.hottest.map(|gpu| gpu.band), Some("hot"));
        assert_eq!((eu.load.active, eu.load.queued), (3, 2));
    }

    /// The sums of a region with a busy and an idle node, after a change to the busy one.
    fn sums(change: impl FnOnce(&mut NodeStatus)) -> (u32, u32, f64) {
        let mut wire = samples::fleet();
        change(&mut wire.nodes[1]);
        let status = ShownStatus::from(wire);
        let history = History::default();
        let Load { active, queued, tokens_per_second } =
            View::of(&status, &history, Sort::Heat, Duration::ZERO).regions[0].load;
        (active, queued, tokens_per_second)
    }

    #[test]
    fn sums_exclude_the_load_of_lost_silent_and_idle_nodes() {
        assert_eq!(sums(|_| {}), (3, 2, 41.5), "the idle node still reports its last token rate");
        assert_eq!(sums(|node| node.health = "lost".to_owned()), (0, 0, 0.0));
        assert_eq!(sums(|node| node.report_age_ms = Some(5_001)), (0, 0, 0.0));
        assert_eq!(sums(|node| node.report_own_age_ms = 5_001), (0, 0, 0.0), "old when it came");
        assert_eq!(sums(|node| node.report_age_ms = None), (0, 0, 0.0));
    }
}
