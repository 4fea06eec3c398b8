//! Request fencing: checks that this node runs the requested generation of the replica and can serve it now.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_model::{CoordinatorId, Fence, GpuId, Incarnation, ShardPhase, WeightsId};
use helixflow_proto::error::{Reason, invalid_argument, status, with_metadata};
use helixflow_proto::v1;
use tonic::Status;

use crate::{RunningShard, ShardSlot, ShardTable};

/// Returns the shard that a request's fence names, unless the caller belongs to an earlier incarnation of the cluster, whose
/// fences may name other replicas, or expects other weights; 0 is a caller that does not say. If the generation is another one, the error's metadata holds the
/// current one. `unavailable_reason` returns why the given GPUs take no requests, or `None` if they do.
pub fn find_shard<R: RunningShard>(
    shard_table: &ShardTable<R>,
    fence: Option<v1::Fence>,
    incarnation: u64,
    weights: u64,
    unavailable_reason: impl FnOnce(&[GpuId]) -> Option<String>,
) -> Result<Arc<R>, Status> {
    let slot = find_slot(shard_table, fence, incarnation)?;
    check_weights(slot, weights)?;
    serving(slot, false, unavailable_reason)
}

/// Does the same for a request to generate, which a draining shard takes if it is a turn of a conversation that awaits its handover.
pub fn find_generating_shard<R: RunningShard>(
    shard_table: &ShardTable<R>,
    request: &v1::ShardGenerateRequest,
    unavailable_reason: impl FnOnce(&[GpuId]) -> Option<String>,
) -> Result<Arc<R>, Status> {
    let slot = find_slot(shard_table, request.fence, request.incarnation)?;
    check_weights(slot, request.weights)?;

    let is_awaited = request.kept_by > 0 && slot.handover.admit_turn(CoordinatorId(request.kept_by));
    serving(slot, is_awaited && request.warm_up.is_none(), unavailable_reason)
}

/// Records a gateway's progress with the handover of a shard's conversations.
pub fn update_handover<R>(
    shard_table: &ShardTable<R>,
    request: v1::UpdateHandoverRequest,
) -> Result<v1::UpdateHandoverResponse, Status> {
    let slot = find_slot(shard_table, request.fence, request.incarnation)?;
    slot.handover.update(CoordinatorId(request.coordinator), request.progress.unwrap_or_default().into());
    Ok(v1::UpdateHandoverResponse {})
}

fn find_slot<R>(
    shard_table: &ShardTable<R>,
    fence: Option<v1::Fence>,
    incarnation: u64,
) -> Result<&ShardSlot<R>, Status> {
    let fence: Fence = fence
        .ok_or_else(|| invalid_argument("fence", "the fence is missing; set replica and generation"))?
        .into();

    let slot = shard_table.get(&fence.replica).ok_or_else(|| unknown_replica(fence))?;
    if incarnation > 0 && Incarnation(incarnation) < slot.incarnation {
        let text = "stale incarnation: the cluster was restored or recovered; send the request to a current coordinator";
        return Err(status(Reason::StaleGeneration, text));
    }
    if slot.desired.fence() != fence {
        return Err(stale_generation(fence, slot));
    }

    Ok(slot)
}

/// Refuses a request that is meant for another model, whatever has led to it.
fn check_weights<R>(slot: &ShardSlot<R>, expected: u64) -> Result<(), Status> {
    if expected == 0 || WeightsId::of(&slot.desired.spec) == WeightsId(expected) {
        return Ok(());
    }

    let replica = slot.desired.fence().replica;
    let text = format!(
        "{replica} has other weights on this node than the request is meant for; refresh the routing table"
    );
    Err(status(Reason::StaleGeneration, text))
}

fn serving<R: RunningShard>(
    slot: &ShardSlot<R>,
    may_be_draining: bool,
    unavailable_reason: impl FnOnce(&[GpuId]) -> Option<String>,
) -> Result<Arc<R>, Status> {
    let shard = slot.running.as_ref().map(Arc::clone);
    let fence = slot.desired.fence();
    let refuse = |reason, problem: &str| Err(status(reason, format!("{} {problem}", fence.replica)));
    match (slot.phase, shard) {
        (ShardPhase::Ready | ShardPhase::Draining, Some(shard))
            if slot.phase == ShardPhase::Ready || may_be_draining =>
        {
            match unavailable_reason(&shard.gpus()) {
                None => Ok(shard),
                Some(cause) => refuse(
                    Reason::NoReplica,
                    &format!("is not accepting requests: {cause}; try another replica"),
                ),
            }
        }
        (ShardPhase::Draining, _) => refuse(Reason::Draining, "is draining; try another replica"),
        (ShardPhase::Failed, _) => refuse(Reason::NoReplica, "has failed on this node; try another replica"),
        _ => refuse(Reason::ModelLoading, "is still loading; try another replica, or retry shortly"),
    }
}

fn unknown_replica(fence: Fence) -> Status {
    let metadata = BTreeMap::from([("replica".to_owned(), fence.replica.0.to_string())]);
    let text = format!("this node does not run {}; refresh the routing table", fence.replica);
    with_metadata(Reason::StaleGeneration, text, metadata)
}

fn stale_generation<R>(fence: Fence, slot: &ShardSlot<R>) -> Status {
    let current = &slot.desired.replica;
    let metadata = BTreeMap::from([
        ("replica".to_owned(), current.fence.replica.0.to_string()),
        ("generation".to_owned(), current.fence.generation.0.to_string()),
        ("epoch".to_owned(), current.epoch.0.to_string()),
    ]);

    let text = format!(
        "{} is at generation {} on this node, not {}; refresh the routing table",
        fence.replica, current.fence.generation, fence.generation
    );
    with_metadata(Reason::StaleGeneration, text, metadata)
}

#[cfg(test)]
mod tests {
    use crate::{EngineStop, ShardStatusText};
    use helixflow_control::DesiredShard;
    use helixflow_model::{
        Epoch, Generation, LayerRange, LoadReport, ModelId, NumericsClass, ReplicaId, ShardAssignment,
    };
    use tokio::sync::watch;
    use tonic::Code;

    use super::*;

    const FENCE: Fence = Fence { replica: ReplicaId(1), generation: Generation(2) };

    struct IdleShard;

    impl RunningShard for IdleShard {
        fn numerics(&self) -> NumericsClass {
            NumericsClass("fake-1".to_owned())
        }

        fn load(&self) -> LoadReport {
            LoadReport::default()
        }

        fn requests(&self) -> watch::Receiver<()> {
            watch::Sender::default().subscribe()
        }

        fn progress(&self) -> u64 {
            0
        }

        async fn check(&self) -> Result<(), EngineStop> {
            Ok(())
        }

        async fn wait_until_idle(&self) {}
    }

    fn shard_table() -> ShardTable<IdleShard> {
        let spec = v1::ModelSpec {
            id: "m".to_owned(),
            version: "1".to_owned(),
            architecture: "llama".to_owned(),
            layers: 2,
            context: 64,
            sha256: "1".repeat(64),
            ..Default::default()
        };

        let replica = ShardAssignment {
            fence: FENCE,
            epoch: Epoch(7),
            model: ModelId::new("m").expect("a valid name"),
            version: "1".to_owned(),
            layers: LayerRange { first: 0, end: 2 },
            peers: Vec::new(),
            peer_uuids: Vec::new(),
            group: None,
            chunks: Vec::new(),
            holders: Vec::new(),
            regions: Vec::new(),
            gpus: Vec::new(),
            gpu_share: Default::default(),
        };

        let assignment = DesiredShard { replica, spec: spec.try_into().expect("a model") };
        let slot = ShardSlot {
            rank: None,
            failures: Default::default(),
            requests: Arc::default(),
            handover: Arc::default(),
            start_time: None,
            loading_since: None,
            desired: Arc::new(assignment),
            incarnation: Incarnation(5),
            phase: ShardPhase::Ready,
            status_text: ShardStatusText::default(),
            running: Some(Arc::new(IdleShard)),
        };
        ShardTable::from([(FENCE.replica, slot)])
    }

    #[test]
    fn a_replica_on_an_unavailable_gpu_refuses_requests_and_names_the_cause() {
        let fence = || Some(v1::Fence::from(FENCE));
        assert!(find_shard(&shard_table(), fence(), 5, 0, |_| None).is_ok());

        let result =
            find_shard(&shard_table(), fence(), 5, 0, |_| Some("its GPU is on fire".to_owned())).map(drop);
        let status = result.expect_err("a refusal");
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(Reason::of(&status).as_deref(), Some("NO_REPLICA"));
        assert!(
            status.message().contains("on fire") && status.message().contains("another replica"),
            "{status}"
        );
    }

    #[test]
    fn a_request_for_other_weights_is_refused() {
        let find = |weights| find_shard(&shard_table(), Some(FENCE.into()), 5, weights, |_| None).map(drop);
        assert!(find(0x1111_1111_1111_1111).is_ok());

        let refusal = find(0x2222_2222_2222_2222).expect_err("a refusal");
        assert_eq!(Reason::of(&refusal).as_deref(), Some("STALE_GENERATION"));
    }

    #[test]
    fn a_gateway_of_an_earlier_incarnation_is_refused() {
        for (incarnation, is_served) in [(0, true), (4, false), (5, true), (6, true)] {
            let found = find_shard(&shard_table(), Some(FENCE.into()), incarnation, 0, |_| None).map(drop);
            let reason = found.err().as_ref().and_then(Reason::of);
            assert_eq!(reason, (!is_served).then(|| "STALE_GENERATION".to_owned()), "{incarnation}");
        }
    }
}
