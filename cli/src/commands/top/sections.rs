//! The columns of regions, nodes, GPUs and replicas, and which of them are hidden on a narrow terminal.
//!
//! The GPUs' columns with priority 0 fill exactly 80 cells. Other facts are in the notes below each row.

use std::time::Duration;

use helixflow_proto::shown::{ShownGpu, ShownNode};
use ratatui::layout::HorizontalAlignment::{self as Alignment, Left, Right};
use ratatui::text::Span;

use super::columns::{Column, truncate};
use super::palette::{DIM, ERROR, HOT, PLAIN, WARM, of_band};
use super::view::{GpuRow, Load, NodeRow, RegionRow, ReplicaRow, STALE, is_live};
use crate::output::gpu_cell;

/// The content of an empty cell.
const EMPTY: &str = "–";

const fn column<R>(
    title: &'static str,
    min_width: u16,
    max_width: u16,
    priority: u8,
    alignment: Alignment,
    cell: fn(&R, usize) -> Span<'static>,
) -> Column<R> {
    Column { title, min_width, max_width, priority, alignment, cell }
}

/// The columns of regions.
pub(super) fn regions<'a>() -> [Column<RegionRow<'a>>; 7] {
    [
        column("REGION", 8, 20, 0, Left, |row, _| Span::raw(row.name.to_owned())),
        column("COORDINATORS", 24, 48, 0, Left, |row, _| coordinators(row)),
        column("LIVE", 5, 7, 0, Right, |row, _| live_nodes(row)),
        column("HOTTEST", 15, 18, 0, Left, |row, _| row.hottest.map_or_else(empty, hottest)),
        column("ACTIVE", 6, 6, 0, Right, |row, _| Span::raw(row.load.active.to_string())),
        column("QUEUED", 6, 6, 0, Right, |row, _| queued(row.load)),
        column("TOKENS/S", 8, 9, 0, Right, |row, _| tokens(row.load)),
    ]
}

/// The columns of nodes, which the cells of their GPUs follow.
pub(super) fn nodes<'a>() -> [Column<NodeRow<'a>>; 6] {
    [
        column("NODE", 8, 8, 0, Left, |row, _| node(row.node)),
        column("HOST", 12, 24, 0, Left, |row, width| Span::raw(gpu_cell::host(row.node, width))),
        column("REGION", 8, 14, 2, Left, |row, _| Span::raw(row.node.region.clone())),
        column("HEALTH", 8, 11, 0, Left, |row, _| health(row.node)),
        column("REQS", 5, 7, 0, Right, |row, _| requests(row.load)),
        column("AGE", 4, 4, 1, Right, |row, _| age(row.age)),
    ]
}

/// The cell of a GPU in its node's row.
pub(super) fn cell(node: &ShownNode, gpu: &ShownGpu) -> Span<'static> {
    let style = match (is_live(node), gpu.scheduling_restriction()) {
        (false, _) => DIM,
        (true, Some(_)) if matches!(gpu.band, "cool" | "warm") => ERROR,
        (true, _) => of_band(gpu.band),
    };
    Span::styled(format!(" {}", gpu_cell::cell(node, gpu)), style)
}

fn health(node: &ShownNode) -> Span<'static> {
    match (is_live(node), node.set_by_operator()) {
        (false, _) => Span::styled(node.health.clone(), ERROR),
        (true, Some(setting)) => Span::styled(setting, WARM),
        (true, None) => Span::raw("live"),
    }
}

/// The columns of GPUs.
pub(super) fn gpus<'a>() -> [Column<GpuRow<'a>>; 14] {
    [
        column("NODE", 7, 10, 0, Left, |row, _| node(row.node)),
        column("REGION", 8, 14, 5, Left, |row, _| Span::raw(row.node.region.clone())),
        column("GPU", 11, 26, 0, Left, |row, width| of_gpu(row, |gpu| name(gpu, width))),
        column("BAND", 8, 8, 0, Left, |row, _| band(row)),
        column("°C/MEM", 7, 7, 0, Right, |row, _| of_gpu(row, temperature)),
        column("TREND", 5, 20, 0, Left, trend),
        column("HDRM", 5, 5, 0, Right, |row, _| of_gpu(row, headroom)),
        column("MHZ/LIM", 9, 9, 0, Right, |row, _| of_gpu(row, clock)),
        column("CONTROL", 8, 8, 0, Left, |row, _| of_gpu(row, control)),
        column("W/LIMIT", 7, 7, 0, Right, |row, _| of_gpu(row, power)),
        column("SCHEDULING", 13, 13, 2, Left, |row, _| of_gpu(row, scheduling)),
        column("SPEED", 5, 5, 3, Right, |row, _| of_gpu(row, |gpu| share(Some(gpu.speed)))),
        column("REQS", 5, 5, 1, Right, |row, _| requests(row.load)),
        column("AGE", 4, 4, 0, Right, |row, _| age(row.age)),
    ]
}

/// The columns of replicas.
pub(super) fn replicas<'a>() -> [Column<ReplicaRow<'a>>; 11] {
    [
        column("REPLICA", 7, 9, 0, Left, |row, _| {
            Span::raw(format!("{} g{}", row.replica.id, row.replica.generation))
        }),
        column("MODEL", 22, 40, 0, Left, |row, _| {
            // The member comes first, since a long name is cut off.
            Span::raw(
                row.replica.rank.map(|index| format!("member {index} ")).unwrap_or_default()
                    + &row.replica.model,
            )
        }),
        column("PHASE", 8, 8, 0, Left, |row, _| phase(row)),
        column("NODE", 7, 10, 0, Left, |row, _| node(row.node)),
        column("GPUS", 11, 30, 2, Left, |row, _| Span::raw(row.replica.gpus.join(" "))),
        column("ACTIVE", 6, 6, 0, Right, |row, _| Span::raw(row.replica.active.to_string())),
        column("QUEUED", 6, 6, 0, Right, |row, _| queued(Load::of([row.replica]))),
        column("BUSY", 5, 5, 1, Right, |row, _| Span::raw(format!("{:.1}", row.replica.busy))),
        column("TOKENS/S", 8, 8, 0, Right, |row, _| tokens(Load::of([row.replica]))),
        column("KV", 4, 4, 0, Right, |row, _| pages_in_use(row)),
        column("AGE", 4, 4, 0, Right, |row, _| age(row.age)),
    ]
}

/// The notes below a GPU's row; empty if nothing is unusual.
pub(super) fn gpu_notes(row: &GpuRow<'_>) -> String {
    row.gpu.map_or_else(String::new, |gpu| gpu.notes().join(" · "))
}

/// A duration in at most four cells.
pub(super) fn short_duration(age: Duration) -> String {
    let seconds = age.as_secs();
    match seconds {
        0..10 => format!("{:.1}s", age.as_millis() as f64 / 1000.0),
        10..100 => format!("{seconds}s"),
        100..6_000 => format!("{}m", seconds / 60),
        6_000..360_000 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn empty() -> Span<'static> {
    Span::styled(EMPTY, DIM)
}

fn of_gpu(row: &GpuRow<'_>, cell: impl FnOnce(&ShownGpu) -> Span<'static>) -> Span<'static> {
    row.gpu.map_or_else(empty, cell)
}

fn node(node: &ShownNode) -> Span<'static> {
    let style = if is_live(node) { PLAIN } else { ERROR };
    Span::styled(format!("node-{}", node.id), style)
}

/// The GPU's name, or its id if the name is too long and the id fits.
fn name(gpu: &ShownGpu, width: usize) -> Span<'static> {
    let shorter = gpu.name.chars().count() > width && gpu.id.chars().count() <= width;
    Span::raw(if shorter { &gpu.id } else { &gpu.name }.clone())
}

/// The thermal band; for a lost node its health instead, because the band is unknown.
fn band(row: &GpuRow<'_>) -> Span<'static> {
    if is_live(row.node) {
        return of_gpu(row, |gpu| Span::styled(gpu.band, of_band(gpu.band)));
    }
    Span::styled(row.node.health.clone(), ERROR)
}

/// Temperatures of the GPU and its memory in whole degrees, with marks for failed and frozen sensors.
fn temperature(gpu: &ShownGpu) -> Span<'static> {
    let value = |celsius: Option<f64>, sensor: &str| match celsius {
        Some(_) if gpu.frozen.contains(&sensor) => "!".to_owned(),
        Some(celsius) => format!("{celsius:.0}"),
        None if gpu.missing.contains(&sensor) => "?".to_owned(),
        None => EMPTY.to_owned(),
    };
    let core = value(gpu.temperature_celsius, "core");
    Span::styled(format!("{core}/{}", value(gpu.memory_temperature_celsius, "memory")), of_band(gpu.band))
}

fn trend(row: &GpuRow<'_>, width: usize) -> Span<'static> {
    of_gpu(row, |gpu| {
        let sparkline = row.history.sparkline(row.node.id, &gpu.id, width);
        Span::styled(sparkline, of_band(gpu.band))
    })
}

fn headroom(gpu: &ShownGpu) -> Span<'static> {
    gpu.headroom_celsius.map_or_else(empty, |celsius| {
        let style = if celsius < 0.0 { HOT } else { PLAIN };
        Span::styled(format!("{celsius:.1}"), style)
    })
}

/// The clock, and its limit if there is one.
fn clock(gpu: &ShownGpu) -> Span<'static> {
    let Some(now) = gpu.core_clock_mhz else { return empty() };
    Span::raw(gpu.target_clock_mhz.map_or_else(|| now.to_string(), |limit| format!("{now}/{limit}")))
}

fn control(gpu: &ShownGpu) -> Span<'static> {
    let word = if gpu.is_only_monitored() { "monitor" } else { gpu.clock_control };
    Span::styled(word, if gpu.is_clocked_by_others() { WARM } else { PLAIN })
}

fn power(gpu: &ShownGpu) -> Span<'static> {
    let Some(watts) = gpu.power_watts else { return empty() };
    let limit = gpu.power_limit_watts.map_or_else(String::new, |limit| format!("/{limit:.0}"));
    Span::raw(format!("{watts:.0}{limit}"))
}

fn scheduling(gpu: &ShownGpu) -> Span<'static> {
    let style = if gpu.scheduling_restriction().is_some() { WARM } else { PLAIN };
    Span::styled(gpu.scheduling, style)
}

fn share(value: Option<f64>) -> Span<'static> {
    value.map_or_else(empty, |value| Span::raw(format!("{:.0}%", value * 100.0)))
}

fn coordinators(row: &RegionRow<'_>) -> Span<'static> {
    if row.coordinators.is_empty() { empty() } else { Span::raw(row.coordinators.clone()) }
}

fn live_nodes(row: &RegionRow<'_>) -> Span<'static> {
    let style = if row.live < row.nodes { ERROR } else { PLAIN };
    Span::styled(format!("{}/{}", row.live, row.nodes), style)
}

fn hottest(gpu: &ShownGpu) -> Span<'static> {
    let celsius = gpu.temperature_celsius;
    let celsius = celsius.map_or_else(|| EMPTY.to_owned(), |celsius| format!("{celsius:.0} °C"));
    Span::styled(format!("{celsius} {}", gpu.band), of_band(gpu.band))
}

fn requests(load: Load) -> Span<'static> {
    if load.queued > 0 {
        return Span::styled(format!("{}+{}", load.active, load.queued), WARM);
    }
    Span::raw(load.active.to_string())
}

fn queued(load: Load) -> Span<'static> {
    Span::styled(load.queued.to_string(), if load.queued > 0 { WARM } else { PLAIN })
}

fn tokens(load: Load) -> Span<'static> {
    Span::raw(format!("{:.1}", load.tokens_per_second))
}

fn phase(row: &ReplicaRow<'_>) -> Span<'static> {
    let style = if row.replica.phase == "failed" { ERROR } else { PLAIN };
    Span::styled(row.replica.phase, style)
}

/// The used share of the KV cache.
fn pages_in_use(row: &ReplicaRow<'_>) -> Span<'static> {
    let free = row.replica.kv_pages_free;
    let total = row.replica.kv_pages_total;
    share((total > 0).then(|| f64::from(total.saturating_sub(free)) / f64::from(total)))
}

fn age(age: Option<Duration>) -> Span<'static> {
    let Some(age) = age else { return Span::styled("none", ERROR) };
    Span::styled(truncate(&short_duration(age), 4), if age > STALE { ERROR } else { DIM })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_fit_four_cells_up_to_years() {
        for (seconds, text) in
            [(0.4, "0.4s"), (12.0, "12s"), (100.0, "1m"), (5_999.0, "99m"), (7_200.0, "2h")]
        {
            assert_eq!(short_duration(Duration::from_secs_f64(seconds)), text);
        }
        assert_eq!(short_duration(Duration::from_secs(400 * 86_400)), "400d");
    }

    #[test]
    fn the_gpu_columns_with_priority_0_fill_eighty_cells() {
        let first = gpus().into_iter().filter(|column| column.priority == 0);
        assert_eq!(first.map(|column| column.min_width + 1).sum::<u16>() - 1, 80);
    }
}
