//! Tests of host tiers in placement, of the nodes with a disk tier, and of cache salts.

use helixflow_model::{Bytes, KvCacheOptions, NodeId, NodeInventory, ReplicaShape, Sleeper, StandbyReport};
use helixflow_policy::placement::{PlacementInputs, ShortfallReason, plan};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, StreamSecret};

use crate::gpu_fleet::{fleet, gpu, rank_server, running, server, settle, step};
use crate::support::{add_version, apply, cluster, model, register, spec, tenant};

const GB: u64 = 1_000_000_000;

/// Adds a model with four GPUs on each node, a disk tier, and a host tier of so many gigabytes.
fn add(state: &mut ClusterState, replicas: u32, nodes: u32, host: Option<u64>) {
    let mut spec = spec("m", 1, replicas).with_parallelism(ReplicaShape {
        nodes,
        tensor: 4 * nodes,
        pipeline: 1,
        data: 1,
    });

    spec.version = "1".to_owned();
    spec.launch.kv_cache =
        Some(KvCacheOptions { host: host.map(|size| Bytes(size * GB)), disk: Some(Bytes(GB)) });
    assert_eq!(apply(state, add_version(spec)), CommandOutcome::Applied);
}

#[test]
fn host_tiers_fit_into_their_nodes_and_a_group_gets_one_size() {
    let placed = |servers: &[NodeInventory], nodes, host| {
        let mut state = fleet(servers);
        add(&mut state, 2, nodes, host);
        settle(&mut state);
        let sizes: Vec<_> = state.replicas().keys().map(|id| state.host_tier(*id).unwrap().0 / GB).collect();
        (sizes, plan(&state, &running(&state)).shortfalls.pop().map(|shortfall| shortfall.reason))
    };

    let lacks = |is_crowded, free| Some(ShortfallReason::NoHostMemory { is_crowded, free: Bytes(free * GB) });
    assert_eq!(placed(&[rank_server(8)], 1, None), (vec![400; 2], None));
    assert_eq!(placed(&[rank_server(8)], 1, Some(600)), (vec![600], lacks(true, 400)));
    assert_eq!(placed(&[rank_server(8)], 1, Some(1001)), (vec![], lacks(false, 1000)));
    assert_eq!(
        placed(&[server(8)], 1, None),
        (vec![], lacks(false, 0)),
        "the node has registered no host memory"
    );

    let smaller = NodeInventory { host_memory: Some(Bytes(500 * GB)), ..rank_server(8) };
    assert_eq!(placed(&[rank_server(8), smaller], 2, None), (vec![200; 2], None));
}

#[test]
fn a_host_tier_spares_sleepers_and_only_its_node_may_keep_files_until_the_model_goes() {
    let mut state = fleet(&[rank_server(8), rank_server(8)]);
    add(&mut state, 1, 1, None);

    let sleeping = |size| {
        let sleeper = Sleeper {
            model: model("other"),
            version: "1".to_owned(),
            gpus: [gpu(7)].into(),
            host_memory: Bytes(size * GB),
            gpu_memory: Sleeper::MAX_GPU_MEMORY,
            members: Vec::new(),
        };
        StandbyReport { sleepers: vec![sleeper], ..Default::default() }
    };

    let observed = PlacementInputs {
        standby: (1..).map(NodeId).zip([601, 600].map(sleeping)).collect(),
        ..running(&state)
    };
    step(&mut state, &observed);
    assert_eq!([1, 2].map(|node| state.disk_tier_quotas(NodeId(node)).get("m").copied()), [None, Some(GB)]);

    apply(&mut state, Command::RemoveModel { model: model("m"), version: "1".to_owned() });
    assert!(state.disk_tier_quotas(NodeId(2)).is_empty() && *state.disk_tier_nodes() == [NodeId(2)].into());
}

#[test]
fn an_erasure_changes_the_salt_of_its_tenant_alone_and_keeps_no_name() {
    let mut state = cluster(&[]);
    register(&mut state, 1, "a");
    assert!(state.is_cache_secret_due());

    let outcomes = [1, 2]
        .map(|number| apply(&mut state, Command::SetCacheSecret { secret: StreamSecret([number; 32]) }));
    assert_eq!(outcomes, [CommandOutcome::Applied, CommandOutcome::Unchanged]);

    let inputs = |state: &ClusterState| {
        ["acme", "globex"].map(|name| state.cache_salt_input(&tenant(name)).unwrap().1)
    };
    let before = inputs(&state);
    apply(&mut state, Command::EraseTenant { tenant: tenant("acme") });

    let after = inputs(&state);
    assert!(before[0] != before[1] && before[0] != after[0] && before[1] == after[1]);
    assert!(state.without_tenant(&tenant("acme")) == state && !format!("{state:?}").contains("acme"));
}
