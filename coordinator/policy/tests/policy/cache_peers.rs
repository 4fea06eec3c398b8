//! The nodes that the firewall of a replica admits for transfers and pulls of KV caches.

use helixflow_model::{Bytes, DeploymentSpec, KvCacheOptions, PrefillScaling};

use crate::deploy::settings;
use crate::serving_fleet::Fleet;

/// Returns for each replica of a pool the pools of its peers. Each node has one replica.
fn peers_of(fleet: &Fleet, pool: &str) -> Vec<Vec<String>> {
    let state = &fleet.state;
    let pool_on =
        |node| state.replicas().values().find(|replica| replica.runs_on(node)).unwrap().model.id.to_string();

    let own = state.replicas().values().filter(|replica| replica.model.id.as_str() == pool);
    own.map(|replica| state.cache_peers(replica.shards[0].node, replica).into_iter().map(pool_on).collect())
        .collect()
}

fn with_tier(version: &str, replicas: u32) -> DeploymentSpec {
    let mut spec = settings(version, replicas, 1);
    spec.template.engine = Some("vllm".to_owned());
    spec.template.launch.kv_cache = Some(KvCacheOptions { host: None, disk: Some(Bytes(1 << 40)) });
    spec
}

#[test]
fn a_replica_with_a_role_admits_only_the_other_role() {
    let mut fleet = Fleet::new(&[1; 4]);
    let prefill = PrefillScaling { replicas: 1, ..Default::default() };
    fleet.deploy("m", DeploymentSpec { prefill, ..settings("split", 2, 1) });
    fleet.deploy("other", settings("plain", 1, 1));
    fleet.run(10);

    assert_eq!(peers_of(&fleet, "m"), [["m:prefill"], ["m:prefill"]]);
    assert_eq!(peers_of(&fleet, "m:prefill"), [["m", "m"]]);
    assert_eq!(peers_of(&fleet, "other"), [[""; 0]]);
}

#[test]
fn a_replica_with_a_cache_tier_admits_only_those_of_its_own_model() {
    let mut fleet = Fleet::new(&[1; 3]);
    fleet.deploy("m", with_tier("a", 2));
    fleet.deploy("other", with_tier("b", 1));
    fleet.run(10);

    assert_eq!(peers_of(&fleet, "m"), [["m"], ["m"]]);
    assert_eq!(peers_of(&fleet, "other"), [[""; 0]]);
}
