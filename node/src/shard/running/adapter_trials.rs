//! Loads the adapters that the coordinators want tried, although no request asks for them.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::ShardTable;
use helixflow_model::{ReplicaId, ShardPhase};
use helixflow_proto::v1::AdapterTrial;
use tokio::sync::watch;
use tokio::time::sleep;

use super::node_shard::NodeShard;
use crate::shard::prefetch::WeightKeeper;

const INTERVAL: Duration = Duration::from_millis(500);

/// Runs the trials for as long as it is polled.
pub(crate) async fn try_adapters(weights: Arc<WeightKeeper>, shards: watch::Receiver<ShardTable<NodeShard>>) {
    let mut orders = weights.link().adapter_trials.subscribe();
    while let Ok(trials) = orders.wait_for(|trials| !trials.is_empty()).await.map(|trials| trials.clone()) {
        for trial in trials {
            begin(trial, &weights, &shards.borrow());
        }
        sleep(INTERVAL).await;
    }
}

fn begin(trial: AdapterTrial, weights: &Arc<WeightKeeper>, shards: &ShardTable<NodeShard>) -> Option<()> {
    let slot = shards.get(&ReplicaId(trial.replica)).filter(|slot| slot.phase == ShardPhase::Ready)?;
    let shard = slot.running.as_ref()?.engine().ok()?;
    let set = shard.attached.as_ref()?.adapters.as_ref()?;

    // The first ones are the most urgent, and so end up at the front of the report.
    trial
        .adapters
        .into_iter()
        .rev()
        .flat_map(|wire| shard.adapter(wire, weights))
        .for_each(|adapter| set.try_out(&adapter));

    Some(())
}
