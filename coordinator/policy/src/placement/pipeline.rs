//! Placement for pipeline parallelism: splits a model that fits no single node into contiguous layers on several nodes.

use std::cmp::Reverse;

use helixflow_model::{Bytes, LayerRange, NodeId};

use crate::state::{GpuClaim, MAX_SHARDS, ModelMemory, Shard};

/// Times are compared in these parts of a second.
const NANOSECONDS: u128 = 1_000_000_000;

/// A node that can take some layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    /// Its free memory.
    pub(super) free: Bytes,
    /// The weights that it multiplies in a second, in bytes.
    pub(super) speed: u64,
}

/// A model that is to be split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SplitModel {
    pub(super) memory: ModelMemory,
    /// The weights that a token reads in one layer, in bytes.
    pub(super) layer: u64,
    /// The weights of the output layer, which the first shard has.
    pub(super) output: u64,
}

/// Divides the layers among the fewest nodes that have memory for them; `None` if [`MAX_SHARDS`] nodes have not.
///
/// The slowest shard sets the pace, so its time is as short as possible for these nodes. Of their order only the first place matters, and
/// each node is tried there. The transfers between nodes of one region count as equally long.
pub(super) fn split(model: &SplitModel, mut nodes: Vec<Candidate>) -> Option<Vec<Shard>> {
    nodes.sort_by_key(|candidate| (Reverse(candidate.free), candidate.node));
    let mut total = 0_u32;
    for count in 1..=nodes.len().min(MAX_SHARDS) {
        let (chosen, _) = nodes.split_at_mut(count);
        total = total.saturating_add(model.memory.layers_in(chosen[count - 1].free, false));
        if total < model.memory.layers {
            continue;
        }

        let mut best = None;
        for first in 0..count {
            chosen.swap(0, first);
            if let Some((time, layers)) = divide(model, chosen)
                && best.as_ref().is_none_or(|(least, _)| time < *least)
            {
                best = Some((time, shards(chosen, &layers)));
            }

            chosen.swap(0, first);
        }

        if let Some((_, shards)) = best {
            return Some(shards);
        }
    }

    None
}

/// Returns the number of layers of each node, with the time of the slowest; `None` if there is too little memory.
///
/// Each layer goes to the node that has then finished first. No other division has a faster slowest node.
fn divide(model: &SplitModel, nodes: &[Candidate]) -> Option<(u128, Vec<u32>)> {
    let room = |index: usize| model.memory.layers_in(nodes[index].free, index == 0);
    let rooms: Vec<u32> = (0..nodes.len()).map(room).collect();
    let time = |index: usize, layers: u32| {
        let output = if index == 0 { model.output } else { 0 };
        let weights = u128::from(layers) * u128::from(model.layer) + u128::from(output);
        weights * NANOSECONDS / u128::from(nodes[index].speed.max(1))
    };

    // The first node takes the requests, so it needs a layer.
    let mut layers = vec![0; nodes.len()];
    *layers.first_mut().filter(|_| rooms[0] > 0)? = 1;

    let mut slowest = time(0, 1);
    for _ in 1..model.memory.layers {
        let open = (0..nodes.len()).filter(|index| layers[*index] < rooms[*index]);
        let (finished, next) = open.map(|index| (time(index, layers[index] + 1), index)).min()?;
        layers[next] += 1;
        slowest = slowest.max(finished);
    }

    Some((slowest, layers))
}

fn shards(nodes: &[Candidate], layers: &[u32]) -> Vec<Shard> {
    let mut first = 0;
    let shard = |(candidate, count): (&Candidate, &u32)| {
        let layers = LayerRange { first, end: first + count };
        first = layers.end;
        Shard { node: candidate.node, layers, gpus: GpuClaim::default() }
    };
    nodes.iter().zip(layers).filter(|(_, count)| **count > 0).map(shard).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn candidates(nodes: &[(u64, u64)]) -> Vec<Candidate> {
        let candidate = |(node, (free, speed)): (u64, &(u64, u64))| Candidate {
            node: NodeId(node),
            free: Bytes(*free),
            speed: *speed,
        };
        (1..).zip(nodes).map(candidate).collect()
    }

    /// A model whose layers need one byte each.
    fn model(layers: u32, outside: u64, output: u64) -> SplitModel {
        let memory = ModelMemory { layers, in_layers: Bytes(u64::from(layers)), outside: Bytes(outside) };
        SplitModel { memory, layer: 10, output }
    }

    /// The nodes and their numbers of layers.
    fn divided(model: &SplitModel, nodes: &[(u64, u64)]) -> Option<Vec<(u64, u32)>> {
        let shards = split(model, candidates(nodes))?;
        Some(shards.iter().map(|shard| (shard.node.0, shard.layers.count())).collect())
    }

    #[test]
    fn the_fewest_nodes_get_layers_by_their_speed_as_far_as_their_memory_allows() {
        let plain = model(30, 0, 0);
        assert_eq!(divided(&plain, &[(20, 1), (5, 1), (20, 1), (20, 1)]), Some(vec![(1, 15), (3, 15)]));
        assert_eq!(divided(&plain, &[(20, 2), (20, 1)]), Some(vec![(1, 20), (2, 10)]));
        assert_eq!(divided(&plain, &[(16, 1), (12, 1), (4, 1)]), Some(vec![(1, 14), (2, 12), (3, 4)]));
        assert_eq!(divided(&plain, &[(10, 1), (10, 1), (9, 1)]), None);
    }

    #[test]
    fn the_first_node_has_fewer_layers_beside_the_output_layer() {
        assert_eq!(divided(&model(30, 0, 80), &[(30, 1), (29, 1)]), Some(vec![(1, 30)]));
        assert_eq!(divided(&model(30, 2, 80), &[(30, 1), (29, 1)]), Some(vec![(1, 11), (2, 19)]));
        // Only the second node has memory for the embedding.
        assert_eq!(divided(&model(10, 8, 0), &[(7, 1), (9, 1)]), None);
        assert_eq!(divided(&model(10, 6, 0), &[(7, 1), (9, 1)]), Some(vec![(2, 3), (1, 7)]));
    }

    /// The shortest possible time of the slowest node for a given order, tried one by one.
    fn best_time(model: &SplitModel, nodes: &[Candidate], layers: u32, is_first: bool) -> Option<u128> {
        let (node, others) = nodes.split_first()?;
        let time = |count: u32| {
            let output = if is_first { model.output } else { 0 };
            (u128::from(count) * u128::from(model.layer) + u128::from(output)) * NANOSECONDS
                / u128::from(node.speed)
        };

        let room = model.memory.layers_in(node.free, is_first).min(layers);
        let counts = (0..=room).filter(|count| !is_first || *count > 0);
        let complete = |count| match layers - count {
            0 => Some(time(count)),
            rest => Some(time(count).max(best_time(model, others, rest, false)?)),
        };
        counts.filter_map(complete).min()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        #[test]
        fn no_other_division_of_the_layers_is_faster(
            layers in 1_u32..12,
            outside in 0_u64..4,
            output in 0_u64..60,
            nodes in prop::collection::vec((0_u64..12, 1_u64..5), 1..5),
        ) {
            let model = model(layers, outside, output);
            let nodes = candidates(&nodes);
            let divided = divide(&model, &nodes);
            let best = best_time(&model, &nodes, layers, true);
            prop_assert_eq!(divided.as_ref().map(|(time, _)| *time), best);

            if let Some((_, counts)) = &divided {
                prop_assert_eq!(counts.iter().sum::<u32>(), layers);
                let shards = shards(&nodes, counts);
                let free = |shard: &Shard| nodes[shard.node.0 as usize - 1].free;
                prop_assert!(shards.iter().all(|shard| model.memory.of(shard.layers) <= free(shard)));
            }
        }
    }
}
