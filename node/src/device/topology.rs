//! The interconnect of a node's GPUs: groups them by the links that their drivers report.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The links of one GPU. The default has no fast link and an unknown NUMA node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GpuLinks {
    /// The ends of its NVLinks, which are GPUs or switches, or its Infinity Fabric hive. GPUs with a name in common are connected.
    pub(super) fabric: BTreeSet<String>,
    /// A text that GPUs of the same NUMA node have in common.
    pub(super) numa_node: String,
}

/// Returns the NVLink group and the PCIe group of each GPU. A group has the index of its first GPU as its number.
pub(super) fn groups(gpus: &[GpuLinks]) -> Vec<(u32, u32)> {
    let mut nvlink: Vec<usize> = (0..gpus.len()).collect();
    for (first, second) in (0..gpus.len()).flat_map(|first| (0..first).map(move |other| (first, other))) {
        if !gpus[first].fabric.is_disjoint(&gpus[second].fabric) {
            let kept = nvlink[first].min(nvlink[second]);
            let merged = nvlink[first].max(nvlink[second]);
            nvlink.iter_mut().filter(|group| **group == merged).for_each(|group| *group = kept);
        }
    }

    let pcie = |gpu: &GpuLinks| gpus.iter().position(|other| other.numa_node == gpu.numa_node).unwrap_or(0);
    gpus.iter().zip(nvlink).map(|(gpu, nvlink)| (nvlink as u32, pcie(gpu) as u32)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups_of(gpus: &[(&[&str], &str)]) -> Vec<(u32, u32)> {
        let links = |(fabric, numa_node): &(&[&str], &str)| GpuLinks {
            fabric: fabric.iter().map(|end| (*end).to_owned()).collect(),
            numa_node: (*numa_node).to_owned(),
        };
        groups(&gpus.iter().map(links).collect::<Vec<_>>())
    }

    #[test]
    fn switches_bridges_and_chains_connect_gpus() {
        assert_eq!(groups_of(&[(&["a", "switch"], "0"), (&["b", "switch"], "1")]), [(0, 0), (0, 1)]);
        let bridged = groups_of(&[(&["a", "c"], "0"), (&[], "0"), (&["c", "a"], "0"), (&[], "1")]);
        assert_eq!(bridged, [(0, 0), (1, 0), (0, 0), (3, 3)]);
        assert_eq!(groups_of(&[(&["a"], ""), (&["b"], ""), (&["a", "b"], "")]), [(0, 0); 3]);
    }
}
