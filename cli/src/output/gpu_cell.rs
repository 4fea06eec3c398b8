//! One GPU in four terminal cells, for the node rows of `status` and `top`.

use helixflow_proto::shown::{ShownGpu, ShownNode};

/// The width of a cell, with the space before it.
pub(crate) const CELL_WIDTH: usize = 5;
/// Explains the marks.
pub(crate) const LEGEND: &str = "* has a replica, ! needs attention";

/// Returns the temperature in °C and a mark.
pub(crate) fn cell(node: &ShownNode, gpu: &ShownGpu) -> String {
    let celsius = gpu.temperature_celsius.map_or_else(|| "?".to_owned(), |celsius| format!("{celsius:.0}"));
    let mark = match (needs_attention(gpu), is_in_use(node, gpu)) {
        (true, _) => '!',
        (false, true) => '*',
        (false, false) => ' ',
    };
    format!("{celsius:>3}{mark}")
}

/// Whether a GPU takes no new replicas, because of its heat or a fault.
pub(crate) fn needs_attention(gpu: &ShownGpu) -> bool {
    !matches!(gpu.band, "cool" | "warm") || gpu.scheduling_restriction().is_some()
}

pub(crate) fn is_in_use(node: &ShownNode, gpu: &ShownGpu) -> bool {
    node.replicas.iter().any(|replica| replica.gpus.contains(&gpu.id))
}

/// Returns a node's host name, shortened in the middle: the names of a fleet differ at their ends.
pub(crate) fn host(node: &ShownNode, width: usize) -> String {
    let full = node.host.as_deref().unwrap_or("–");
    let name = if full.chars().count() > width { full.split('.').next().unwrap_or(full) } else { full };
    let letters: Vec<char> = name.chars().collect();
    if letters.len() <= width {
        return name.to_owned();
    }

    let start = width.saturating_sub(1) / 2;
    let end = width / 2;
    letters[..start].iter().chain(&['…']).chain(&letters[letters.len() - end..]).collect()
}
