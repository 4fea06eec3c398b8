//! Property tests of GPU assignment over random fleets and random histories.

use std::collections::BTreeMap;

use helixflow_model::{Band, DeviceKind, GpuId, NodeId, NodeInventory, SchedulingState};
use helixflow_policy::{
    placement::{PlacementInputs, ShardFailure, ShortfallReason, plan},
    state::{ClusterState, Command, Heat, NodeHealth},
};
use proptest::{prelude::*, sample::Index};

use crate::gpu_fleet::{GPU_MEMORY, add, fence, fleet, gpu, register, running, server, step};
use crate::support::{apply, model, round_trip};

#[derive(Clone, Debug)]
enum Event {
    Add(u64, u32, &'static str),
    Scale(Index, u32),
    Restart(Index, NodeInventory),
    ToggleHealth(Index),
    Restrict(Index, usize, Heat),
    Fail(Index),
}

fn any_inventory() -> impl Strategy<Value = NodeInventory> {
    (1..=8_u32, 1..=8_u32, 0..8).prop_map(|(gpus, linked, kind)| {
        let mut inventory = server(gpus);
        (0..).zip(&mut inventory.gpus).for_each(|(index, gpu)| gpu.nvlink_group = index / linked);
        match kind {
            0 => inventory = NodeInventory::default(),
            1 => {
                inventory.engines = Vec::new();
                inventory.built_in_uses_gpus = true;
            }
            2 => {
                inventory.engines.clear();
                inventory.gpus.iter_mut().for_each(|gpu| gpu.traits.kind = DeviceKind::Simulated);
            }
            3 => inventory.gpus[0].is_partitioned = true,
            _ => {}
        }

        inventory
    })
}

fn any_event() -> impl Strategy<Value = Event> {
    let requests = prop::sample::select(&["", "", "", "1", "2", "4", "0.5", "0.3"][..]);
    let memory = prop_oneof![3 => 1..20_000_u64, 1 => 1..700_000_u64];
    let heats = [
        (SchedulingState::Draining, Band::Cool),
        (SchedulingState::Active, Band::Hot),
        (SchedulingState::Active, Band::Warm),
    ];

    let heat = prop::sample::select(heats.map(|(scheduling, band)| Heat { scheduling, band }).to_vec());
    prop_oneof![
        4 => (memory, 1..6_u32, requests).prop_map(|(memory, replicas, gpus)| Event::Add(memory, replicas, gpus)),
        2 => (any::<Index>(), 0..9_u32).prop_map(|(model, replicas)| Event::Scale(model, replicas)),
        2 => (any::<Index>(), any_inventory()).prop_map(|(node, inventory)| Event::Restart(node, inventory)),
        1 => any::<Index>().prop_map(Event::ToggleHealth),
        2 => (any::<Index>(), 0..8_usize, heat).prop_map(|(node, gpu, heat)| Event::Restrict(node, gpu, heat)),
        1 => any::<Index>().prop_map(Event::Fail),
    ]
}

/// A cluster, and the faults that its leader knows.
struct World {
    state: ClusterState,
    heat: BTreeMap<NodeId, BTreeMap<GpuId, Heat>>,
    failures: Vec<ShardFailure>,
}

impl World {
    fn apply(&mut self, event: Event) {
        let state = &mut self.state;
        let node = |index: Index| NodeId(1 + index.index(state.nodes().len()) as u64);
        match event {
            Event::Add(memory, replicas, gpus) => {
                add(state, &format!("m{}", state.models().len()), memory, replicas, gpus);
            }
            Event::Scale(index, replicas) => {
                let model = model(&format!("m{}", index.index(state.models().len().max(1))));
                apply(state, Command::ScaleModel { model, version: "1".to_owned(), replicas });
            }
            Event::Restart(index, inventory) => {
                let node = node(index);
                register(state, node.0, inventory);
            }
            Event::ToggleHealth(index) => {
                let node = node(index);
                let known = &state.nodes()[&node];
                let health =
                    if known.health == NodeHealth::Live { NodeHealth::Lost } else { NodeHealth::Live };
                apply(state, Command::SetNodeHealth { node, health, expected: known.health_since });
            }
            Event::Restrict(index, number, heat) => {
                self.heat.entry(node(index)).or_default().insert(gpu(number), heat);
            }
            Event::Fail(index) => {
                let Some((id, replica)) =
                    state.replicas().iter().nth(index.index(state.replicas().len().max(1)))
                else {
                    return;
                };

                let shard = replica.shards[0];
                let gpus = shard.gpus.set.ids(&state.nodes()[&shard.node].inventory).cloned().collect();
                self.failures.push(ShardFailure {
                    model: replica.model.clone(),
                    node: shard.node,
                    fence: fence(state, id.0),
                    gpus,
                });
            }
        }
    }

    fn heat_of(&self, node: NodeId, gpu: &GpuId) -> Heat {
        self.heat.get(&node).and_then(|heat| heat.get(gpu)).copied().unwrap_or_default()
    }

    fn observe(&self) -> PlacementInputs {
        let mut observed = running(&self.state);
        for (key @ (fence, node), gpus) in &mut observed.running_on {
            // A node picks the GPU of an unassigned shard without regard to owners.
            let own = &self.state.nodes()[node].inventory.gpus;
            if gpus.is_empty() && !own.is_empty() {
                gpus.push(own[fence.replica.0 as usize % own.len()].id.clone());
            }

            observed.gpus.extend(
                gpus.iter().map(|gpu| self.heat_of(*node, gpu).scheduling).max().map(|worst| (*key, worst)),
            );
        }

        PlacementInputs {
            gpu_heat: self.heat.clone(),
            failures: self.failures.iter().cloned().collect(),
            ..observed
        }
    }

    /// Plans until nothing moves. `step` checks that each plan is accepted, and that no GPU is given out twice.
    fn settle(&mut self) -> Result<(), TestCaseError> {
        for _ in 0..40 {
            let before = self.state.clone();
            let observed = self.observe();
            if step(&mut self.state, &observed).is_empty() {
                return Ok(());
            }

            for (id, replica) in self.state.replicas() {
                let is_new = before.replicas().get(id).is_none_or(|old| old.generation != replica.generation);
                for shard in replica.shards.iter().filter(|_| is_new) {
                    let inventory = &self.state.nodes()[&shard.node].inventory;
                    prop_assert!(
                        shard.gpus.set.ids(inventory).all(|gpu| self.heat_of(shard.node, gpu).takes_shards())
                    );
                    prop_assert!(shard.gpus.set.indices().all(|index| !inventory.gpus[index].is_partitioned));

                    let requested = self.state.models()[&replica.model].gpus;
                    let got = (shard.gpus.set.count(), shard.gpus.share);
                    prop_assert!(requested.is_none_or(|gpus| (gpus.count(), gpus.share()) == got));
                }
            }
        }

        Err(TestCaseError::fail(format!("plans do not end: {:?}", plan(&self.state, &self.observe()).moves)))
    }
}

#[test]
fn a_model_that_exceeds_the_gpus_of_its_engine_is_not_placed_without_gpus() {
    let mut state = fleet(&[server(8), server(8)]);
    (1..=2).for_each(|node| register(&mut state, node, server(1)));
    add(&mut state, "large", GPU_MEMORY + 1, 1, "");
    let planned = plan(&state, &running(&state));
    assert!(planned.is_empty() && planned.shortfalls.len() == 1, "{:?}", planned.moves);
}

proptest! {
    #[test]
    fn no_gpu_is_given_out_twice_and_plans_come_to_rest(
        inventories in prop::collection::vec(any_inventory(), 1..4),
        events in prop::collection::vec(any_event(), 1..20),
    ) {
        let mut state = fleet(&vec![server(8); inventories.len()]);
        (1..).zip(inventories).for_each(|(node, inventory)| register(&mut state, node, inventory));
        let mut world = World { state, heat: BTreeMap::new(), failures: Vec::new() };
        for event in events {
            world.apply(event);
            world.settle()?;
        }

        prop_assert_eq!(&round_trip(&world.state), &world.state);
    }

    #[test]
    fn a_replica_waits_only_if_no_node_has_enough_free_gpus_and_placed_ones_stay(
        sizes in prop::collection::vec(1..=8_u32, 1..5),
        models in prop::collection::vec((1..=4_u32, 1..6_u32), 1..6),
    ) {
        let mut state = fleet(&sizes.iter().copied().map(server).collect::<Vec<_>>());
        for (number, (gpus, replicas)) in models.into_iter().enumerate() {
            add(&mut state, &format!("m{number}"), 1, replicas, &gpus.to_string());
            let before = state.replicas().clone();
            let observed = running(&state);

            // Stop where the planner makes room, which does move replicas and reserves free GPUs. That has tests of its own.
            if plan(&state, &observed).shortfalls.iter().any(|shortfall| shortfall.reason == ShortfallReason::AwaitsRoom) {
                break;
            }

            step(&mut state, &observed);
            prop_assert!(before.iter().all(|(id, replica)| state.replicas().get(id) == Some(replica)));

            let again = plan(&state, &running(&state));
            prop_assert!(again.is_empty());

            let used = |node| state.assignments(NodeId(node)).iter().map(|shard| shard.gpus.len() as u32).sum::<u32>();
            let most_free = (1..).zip(&sizes).map(|(node, size)| size - used(node)).max().unwrap();
            for shortfall in again.shortfalls {
                let (ShortfallReason::NoFreeGpus { needed } | ShortfallReason::TooFewGpus { needed, .. }) = shortfall.reason else {
                    return Err(TestCaseError::fail(shortfall.to_string()));
                };
                prop_assert!(needed > most_free);
            }
        }
    }
}
