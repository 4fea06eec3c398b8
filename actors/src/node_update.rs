//! Decodes what a coordinator sends to this node: its desired state, and the coordinators.

use std::collections::BTreeMap;

use helixflow_control::{AcceptedState, CheckedVersion, DesiredShard, DesiredState, StandbyOrders};
use helixflow_env::net::check_address;
use helixflow_model::{Epoch, Incarnation, ModelSpec, NodeId, RankNode, ReplicaId, VersionCheck, WeightsId};
use helixflow_proto::convert::{InvalidMessage, model_from_wire, model_to_wire};
use helixflow_proto::v1;

/// What the node is to run, and whom it reports to.
#[derive(Clone, Debug)]
pub(crate) struct NodeUpdate {
    pub(crate) desired: DesiredState,
    /// `host:port` of every coordinator that can be reached; empty where the sender names none.
    pub(crate) coordinators: Vec<String>,
}

/// Decodes an update. One invalid shard refuses the whole update: without it, the rest would stop that shard.
pub(crate) fn decode(update: v1::NodePart) -> Result<NodeUpdate, InvalidMessage> {
    let v1::NodePart { epoch, incarnation, assignments, coordinators, unknown, .. } = update;
    let shards = assignments.into_iter().map(decode_shard).collect::<Result<_, _>>()?;
    let unknown = unknown.into_iter().map(Into::into).collect();
    let desired =
        DesiredState { incarnation: Incarnation(incarnation), epoch: Epoch(epoch), shards, unknown };
    let coordinators = coordinators.into_iter().filter(|address| is_valid(address)).collect();
    Ok(NodeUpdate { desired, coordinators })
}

/// An invalid address costs only the reports to that coordinator.
fn is_valid(address: &str) -> bool {
    let outcome = check_address(address);
    if let Err(error) = &outcome {
        tracing::warn!(%error, "cannot report to a coordinator with an invalid address; correct its grpc.advertise");
    }
    outcome.is_ok()
}

/// Decodes the standby orders that have come with a desired state. `accepted` has the shards that it calls unknown.
pub(crate) fn standby_orders(
    wire: Option<v1::StandbyOrders>,
    desired: &DesiredState,
    accepted: &AcceptedState,
) -> StandbyOrders {
    let deployed = wire.as_ref().map(|wire| wire.deployed_weights.iter().copied().map(WeightsId).collect());
    let wire = wire.unwrap_or_default();
    let prefetches = wire.prefetches.into_iter().filter_map(|shard| decode_shard(shard).ok()).collect();

    // The supervisor ignores the state of a coordinator that lags behind, so all accepted shards stay then.
    let is_stale = (desired.incarnation, desired.epoch) < (accepted.incarnation, accepted.epoch);
    let stays = |shard: &&DesiredShard| {
        let is_desired = desired.shards.iter().any(|other| other.fence() == shard.fence());
        !is_desired && (is_stale || desired.unknown.contains(&shard.fence()))
    };

    let assigned = desired.shards.iter().chain(accepted.shards.values().filter(stays)).cloned().collect();
    let restarts =
        wire.restarts.iter().map(|restart| (ReplicaId(restart.replica), restart.clears_cache)).collect();

    StandbyOrders {
        engine_peers: if is_stale { BTreeMap::new() } else { engine_peers(desired, &wire.engine_peers) },
        assigned,
        prefetches,
        deployed,
        may_sleep: wire.may_sleep,
        kv_cache_quotas: wire.kv_cache_quotas,
        restarts,
        checked_versions: wire.checked_versions.into_iter().filter_map(decode_checked_version).collect(),
        // A coordinator that lags behind may not know the newest image.
        images: (wire.has_engine_checks && !is_stale).then(|| wire.deployed_images.into_iter().collect()),
    }
}

/// Returns the peers of each desired shard: the members of its group, and the nodes with which it exchanges KV caches.
fn engine_peers(desired: &DesiredState, wire: &[v1::EnginePeers]) -> BTreeMap<ReplicaId, Vec<RankNode>> {
    let decode = |peer: &v1::RankNode| RankNode {
        node: NodeId(peer.node),
        address: peer.address.clone(),
        uuid: peer.uuid.clone(),
    };

    let mut all = BTreeMap::new();
    for shard in &desired.shards {
        let replica = shard.fence().replica;
        let named = wire.iter().filter(|peers| peers.replica == replica.0).flat_map(|peers| &peers.nodes);
        let members = shard.replica.group.iter().flat_map(|group| &group.members).cloned();

        all.insert(replica, named.map(decode).chain(members).collect());
    }

    all
}

fn decode_checked_version(wire: v1::CheckedVersion) -> Option<CheckedVersion> {
    let spec = model_from_wire(wire.model, wire.details).ok()?;
    Some(CheckedVersion { spec, check: VersionCheck::new(wire.classes, wire.skips_objections) })
}

/// Decodes an assignment with its model.
pub fn decode_shard(wire: v1::Assignment) -> Result<DesiredShard, InvalidMessage> {
    let replica = (&wire).try_into()?;
    let spec = model_from_wire(wire.model, wire.details)?;
    Ok(DesiredShard { replica, spec })
}

/// Describes a running shard to a later incarnation, which needs neither its files nor its neighbours.
pub(crate) fn describe_shard(DesiredShard { replica, spec }: &DesiredShard) -> v1::Assignment {
    let (model, details) = model_to_wire(ModelSpec { files: Vec::new(), ..spec.clone() });

    v1::Assignment {
        fence: Some(replica.fence.into()),
        model: Some(model),
        details,
        first_layer: replica.layers.first,
        end_layer: replica.layers.end,
        gpus: replica.gpus.iter().map(ToString::to_string).collect(),
        gpu_share_permille: replica.gpu_share.0.into(),
        group: replica.group.clone().map(Into::into),
        ..v1::Assignment::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_coordinator_address_is_left_out() {
        let coordinators = ["c-1:7100", "no address", "", "c-2:7100"].map(str::to_owned).to_vec();
        let update = decode(v1::NodePart { coordinators, ..v1::NodePart::default() });
        let coordinators = update.map(|update| update.coordinators).ok().unwrap_or_default();
        assert_eq!(coordinators, ["c-1:7100", "c-2:7100"]);
    }
}
