//! The nodes in `helixflow status`: a row for each, with a cell for each GPU, and notes on whatever is unusual.

use std::collections::BTreeMap;

use comfy_table::Table;
use helixflow_model::PrefetchPhase;
use helixflow_proto::shown::{RecordedHeat, ShownGpu, ShownNode, ShownStatus};

use crate::output::gpu_cell::{self, LEGEND};
use crate::output::terminal::{escape, table};

const HOST_WIDTH: usize = 18;
/// A node with more GPUs takes further lines.
const GPUS_PER_LINE: usize = 8;
/// Nodes report at least once a second.
const LATE_MS: u64 = 5000;

pub(super) fn nodes(status: &ShownStatus) -> Table {
    let mut table = table(&["node", "host", "region", "health", "GPUs (°C)"]);
    for node in &status.nodes {
        let line = |gpus: &[ShownGpu]| {
            gpus.iter().map(|gpu| gpu_cell::cell(node, gpu)).collect::<Vec<_>>().join(" ")
        };
        let cells: Vec<String> = node.gpus.chunks(GPUS_PER_LINE).map(line).collect();
        table.add_row([
            format!("node-{}", node.id),
            gpu_cell::host(node, HOST_WIDTH),
            node.zone.iter().fold(node.region.clone(), |region, zone| format!("{region}\n{zone}")),
            health(node),
            if cells.is_empty() { "  –".to_owned() } else { cells.join("\n") },
        ]);
    }

    table
}

/// The node's health, what an operator has set, and the state of its GPUs.
fn health(node: &ShownNode) -> String {
    let recorded = node.recorded_heat.as_ref().and_then(RecordedHeat::restriction);
    let notes = [node.set_by_operator(), recorded].into_iter().flatten();
    notes.fold(node.health.clone(), |text, note| format!("{text}\n{note}"))
}

/// The lines below the table: the fleet's GPUs by product, then what is unusual about each node.
pub(super) fn notes(status: &ShownStatus) -> Vec<String> {
    let gpus = || status.nodes.iter().flat_map(|node| node.gpus.iter().map(move |gpu| (node, gpu)));
    let mut products: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for (node, gpu) in gpus() {
        let (all, in_use) = products.entry(product(gpu)).or_default();
        *all += 1;
        *in_use += usize::from(gpu_cell::is_in_use(node, gpu));
    }

    let mut lines: Vec<String> =
        products.iter().map(|(name, (all, in_use))| format!("{all} × {name}, {in_use} in use")).collect();
    if let Some(last) = lines.last_mut() {
        *last = format!("{last}   ({LEGEND})");
    }

    let monitored = gpus().filter(|(_, gpu)| gpu.is_only_monitored()).count();
    if monitored > 0 {
        lines.push(format!("{monitored} only monitored: the node cannot limit the clock, but placement and routing consider the heat"));
    }

    lines.extend(status.nodes.iter().flat_map(node_notes));
    lines
}

fn node_notes(node: &ShownNode) -> impl Iterator<Item = String> {
    let report = match node.report_age_ms {
        None => Some(": no report yet".to_owned()),
        Some(age) => (age > LATE_MS).then(|| format!(": last report {}", super::table::ago(age))),
    };

    let is_unusual = |gpu: &ShownGpu| {
        let has_limit = gpu.target_clock_mhz.is_some() || gpu.withheld_clock_mhz.is_some();
        gpu_cell::needs_attention(gpu) || has_limit || gpu.is_clocked_by_others()
    };
    let gpus = node.gpus.iter().enumerate().filter(move |(_, gpu)| is_unusual(gpu));
    let gpus = gpus.map(|(index, gpu)| format!(" GPU {index}: {}", gpu_state(gpu)));
    let replicas = node.replicas.iter().filter(|replica| replica.phase != "ready");
    let replicas = replicas.map(|replica| format!(": {} {}", replica.title(), replica.progress()));

    let sleepers = node
        .sleepers
        .iter()
        .map(|sleeper| format!(": {} sleeps in {} of host memory", sleeper.model, sleeper.host_memory));

    let prefetches = node.prefetches.iter().filter(|prefetch| prefetch.phase != PrefetchPhase::Done);
    let prefetches =
        prefetches.map(|prefetch| format!(": prefetch of {}: {}", prefetch.model, escape(&prefetch.detail)));
    report
        .into_iter()
        .chain(gpus)
        .chain(replicas)
        .chain(sleepers)
        .chain(prefetches)
        .map(|note| format!("node-{}{note}", node.id))
}

/// The GPU's name, with its kind unless the name contains it.
fn product(gpu: &ShownGpu) -> String {
    let has_kind = gpu.name.to_lowercase().contains(gpu.kind);
    if has_kind { gpu.name.clone() } else { format!("{} ({})", gpu.name, gpu.kind) }
}

/// The temperature and the clock, with band, scheduling state and clock limit unless they are normal.
fn gpu_state(gpu: &ShownGpu) -> String {
    let celsius = gpu
        .temperature_celsius
        .map_or_else(|| "temperature unknown".to_owned(), |celsius| format!("{celsius:.1} °C"));

    let parts = [
        gpu.elevated_band().map(str::to_owned),
        gpu.scheduling_restriction().map(str::to_owned),
        gpu.occupation(),
        gpu.core_clock_mhz.map(|clock| format!("{clock} MHz")),
        gpu.target_clock_mhz.map(|clock| format!("limit {clock}")),
        gpu.withheld_clock_mhz.map(|clock| format!("would be limited to {clock}")),
        gpu.is_clocked_by_others().then(|| "set by another program".to_owned()),
    ];
    parts.into_iter().flatten().fold(celsius, |text, part| format!("{text}, {part}"))
}
