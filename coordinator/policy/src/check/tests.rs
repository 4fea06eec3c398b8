//! Tests of `check`: violates each invariant once and asserts that `check` finds it.

use std::sync::Arc;

use helixflow_model::{
    Bytes, ClusterId, DeviceFeature, DeviceKind, Epoch, Generation, GpuTraits, Incarnation, KeyId,
    LayerRange, ModelId, ModelSpec, NodeId, Region, ReplicaId, Requirements, TenantId,
};

use super::check;
use crate::state::{
    Capacity, ClusterState, Command, CommandOutcome, Key, KeyDigest, MAX_FEATURES, Move, MoveReason,
    NodeUuid, Shard, SharedMap, Tenant,
};

fn spec() -> ModelSpec {
    ModelSpec { context: 16, ..ModelSpec::fixture(ModelId::new("m").unwrap(), Bytes(8)) }
}

fn shard(node: u64, first: u32, end: u32) -> Shard {
    Shard { node: NodeId(node), layers: LayerRange { first, end }, gpus: Default::default() }
}

/// Two nodes, and one replica split over both.
fn valid_state() -> ClusterState {
    let mut state = ClusterState::default();
    let mut apply = |command| {
        let index = state.epoch().0 + 1;
        assert!(!matches!(state.apply(index, command), CommandOutcome::Refused { .. }));
        Epoch(index)
    };

    let cluster = ClusterId::new("c").unwrap();
    apply(Command::Bootstrap { cluster, incarnation: Incarnation(1) });
    for uuid in [1, 2] {
        let region = Region::new("a").unwrap();
        let capacity = Capacity { gpus: 1, memory: Bytes(10) };
        apply(Command::JoinNode { uuid: NodeUuid(uuid), region, advertise: "h:1".to_owned(), capacity });
    }

    let based_on = apply(Command::AddVersion { spec: spec(), settings: Some(Box::default()) });
    let moves = vec![Move::PlaceReplica {
        model: spec().id,
        version: "1".to_owned(),
        shards: vec![shard(1, 0, 2), shard(2, 2, 4)],
        reason: MoveReason::BelowTarget { target: 1 },
    }];
    apply(Command::ApplyPlan { based_on, moves });
    state
}

fn found(change: impl FnOnce(&mut ClusterState)) -> Vec<String> {
    let mut state = valid_state();
    assert_eq!(check(&state), []);
    change(&mut state);
    check(&state).into_iter().map(|violation| violation.0).collect()
}

/// Whether this is the first violation of a replica with these shards.
fn is_found_in_shards(violation: &str, shards: Vec<Shard>) -> bool {
    let found = found(|state| state.replicas.get_mut(&ReplicaId(1)).unwrap().shards = shards);
    found.iter().find_map(|text| text.strip_prefix("replica-1: ")) == Some(violation)
}

#[test]
fn a_layer_in_no_shard_or_in_two_is_found() {
    let is_found = is_found_in_shards;
    assert!(is_found("layer 2 is in 0 shards instead of one", vec![shard(1, 0, 2), shard(2, 3, 4)]));
    assert!(is_found("layer 2 is in 2 shards instead of one", vec![shard(1, 0, 3), shard(2, 2, 4)]));
    assert!(is_found("layer 0 is in 0 shards instead of one", vec![]));
}

#[test]
fn shards_with_invalid_layers_or_order_or_nodes_are_found() {
    let is_found = is_found_in_shards;
    let invalid = |node| format!("the shard on {node} has no layers, or layers that the model does not have");
    assert!(is_found(&invalid("node-1"), vec![shard(1, 0, 5)]));
    assert!(is_found(&invalid("node-2"), vec![shard(1, 0, 4), shard(2, 4, 4)]));
    assert!(is_found("its shards are not in the order of layers", vec![shard(2, 2, 4), shard(1, 0, 2)]));
    assert!(is_found("node-1 runs two of its shards", vec![shard(1, 0, 2), shard(1, 2, 4)]));
    assert!(is_found("one of its shards is on node-7, which is not a member", vec![shard(7, 0, 4)]));
}

#[test]
fn overcommitted_memory_is_found() {
    let found = found(|state| state.nodes.get_mut(&NodeId(1)).unwrap().capacity.memory = Bytes(3));
    assert_eq!(found, ["node-1: 4 B are committed of 3 B"]);
}

#[test]
fn an_id_that_was_never_allocated_is_found() {
    let problem = "its id was never allocated: the last one was";
    assert_eq!(found(|state| state.last_node = 1), [format!("node-2: {problem} 1")]);
    assert_eq!(found(|state| state.last_replica = 0), [format!("replica-1: {problem} 0")]);
}

#[test]
fn an_epoch_above_the_applied_one_is_found() {
    let at = Epoch(99);
    let of = |record: &str| [format!("{record}: e99 is not applied yet, or in the wrong order")];
    assert_eq!(found(|state| state.changed = at), of("the cluster's state"));
    assert_eq!(found(|state| state.nodes.get_mut(&NodeId(1)).unwrap().health_since = at), of("node-1"));
    assert_eq!(found(|state| state.nodes.get_mut(&NodeId(1)).unwrap().heat.since = at), of("node-1"));
    assert_eq!(found(|state| state.replicas.get_mut(&ReplicaId(1)).unwrap().placed = at), of("replica-1"));
}

#[test]
fn gpus_with_too_many_features_or_an_unsupported_model_are_found() {
    let feature = |n: usize| DeviceFeature::new(format!("f{n}")).unwrap();
    let many = found(|state| {
        let features = (0..=MAX_FEATURES).map(feature).collect();
        let gpu = GpuTraits { kind: DeviceKind::Amd, features };
        state.nodes.get_mut(&NodeId(1)).unwrap().gpus = [gpu].into();
    });
    assert_eq!(many, [format!("node-1: {} entries exceed the limit of {MAX_FEATURES}", MAX_FEATURES + 1)]);

    let unsupported = found(|state| {
        let requires = Requirements { vendors: [DeviceKind::Amd].into(), ..Requirements::default() };
        Arc::make_mut(&mut state.models).values_mut().for_each(|spec| spec.requires = requires.clone());
    });
    assert_eq!(unsupported, ["replica-1: no GPU of node-1 meets its model's requirements"]);
}

#[test]
fn a_missing_generation_model_or_identity_is_found() {
    assert_eq!(
        found(|state| state.replicas.get_mut(&ReplicaId(1)).unwrap().generation = Generation(0)),
        ["replica-1: it has no generation"]
    );

    assert_eq!(
        found(|state| (state.models, state.added) = Default::default()),
        ["replica-1: its model, m version 1, is not served"]
    );
    assert_eq!(
        found(|state| state.identity = None),
        ["the cluster's state: it has members or models before the bootstrap"]
    );
}

#[test]
fn two_nodes_with_one_uuid_are_found() {
    let found = found(|state| state.nodes.get_mut(&NodeId(2)).unwrap().uuid = NodeUuid(1));
    assert_eq!(found, ["node-2: its uuid is also that of node-1"]);
}

#[test]
fn a_model_under_the_key_of_another_is_found() {
    let found = found(|state| {
        for spec in Arc::make_mut(&mut state.models).values_mut() {
            spec.version = "2".to_owned();
        }
    });
    assert_eq!(found, ["m version 1 is stored under the key of another model"]);
}

#[test]
fn a_key_without_a_tenant_or_with_a_duplicate_secret_is_found() {
    let id = |name| KeyId::new(name).unwrap();
    let owner = TenantId::new("t").unwrap();
    let key = || Key {
        tenant: owner.clone(),
        digest: KeyDigest([1; 32]),
        expires: None,
        read_only: false,
        owner: None,
        creator: None,
    };

    let put = |state: &mut ClusterState| {
        let tenant = Tenant { display_name: String::new(), revision: state.changed };
        state.tenants.insert_mut(owner.clone(), tenant);
        state.keys.insert(id("a"), key());
    };
    assert_eq!(found(put), [""; 0]);

    let orphaned = found(|state| {
        put(state);
        state.tenants = SharedMap::default();
    });
    assert_eq!(orphaned, ["a: its tenant, t, does not exist"]);

    let duplicate = found(|state| {
        put(state);
        state.keys.insert(id("b"), key());
    });
    assert_eq!(duplicate, ["b: its secret is also that of a"]);
}

#[test]
fn a_tenant_with_an_invalid_revision_or_name_is_found() {
    let owner = TenantId::new("t").unwrap();
    for (revision, bytes) in [(99, 0), (0, 0), (1, 257)] {
        let tenant = Tenant { display_name: "x".repeat(bytes), revision: Epoch(revision) };
        let found = found(|state| state.tenants.insert_mut(owner.clone(), tenant));
        assert!(matches!(&found[..], [text] if text.starts_with("t: ")), "{found:?}");
    }
}
