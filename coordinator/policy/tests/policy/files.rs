//! Tests of the model file information that a node receives for its shard.

use helixflow_model::{Bytes, LayerRange, NodeId, WeightChunk};
use helixflow_policy::state::{Command, Shard, VersionSettings};

use crate::support::{apply, apply_move, cluster, place, spec};

#[test]
fn a_node_learns_the_chunks_and_who_has_its_layers_near_ones_first() {
    let mut state = cluster(&[("a", 10), ("b", 10), ("b", 10), ("b", 10), ("a", 10)]);
    let chunks = vec![WeightChunk { size: Bytes(1), sha256: "0".repeat(64), layer: None }];
    let settings = VersionSettings { chunks: chunks.clone(), ..Default::default() };
    apply(&mut state, Command::AddVersion { spec: spec("m", 8, 3), settings: Some(settings.into()) });

    let shard = |node, first, end| Shard {
        node: NodeId(node),
        layers: LayerRange { first, end },
        gpus: Default::default(),
    };

    for shards in
        [vec![shard(1, 0, 4)], vec![shard(2, 0, 2), shard(3, 2, 4)], vec![shard(4, 0, 1), shard(5, 1, 4)]]
    {
        apply_move(&mut state, place("m", shards));
    }

    let mut wanted = state.assignments(NodeId(3)).remove(0);
    state.add_file(NodeId(3), &mut wanted);

    let address = |node: u64| state.nodes()[&NodeId(node)].advertise.clone();
    assert_eq!(wanted.holders, [1, 5].map(address));
    assert_eq!(wanted.chunks, chunks);

    let mut first = state.assignments(NodeId(4)).remove(0);
    state.add_file(NodeId(4), &mut first);
    assert_eq!(first.holders, [2, 1].map(address), "that of its own region first");
}
