//! A node's metrics: gauges of the latest report, which are set at each scrape, and counters over all reports.
//!
//! Gauges cost nothing between two scrapes. Throttled time, energy and faults between them must not be lost, so they
//! are counted with every report ([`NodeMetrics::count_all`]). `docs/reference/metrics.md` lists every metric; a test compares it with
//! what is exported.

mod counters;
mod gpu;
mod help;

use std::sync::Arc;

use futures::{Stream, StreamExt};
use helixflow_actors::{ActorKind, ActorReport};
use helixflow_model::{DataRankReport, ModelId, NodeReport, ShardPhase, ShardReport};
use metrics::{counter, gauge};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::counters::Counters;
pub(crate) use self::help::HELP;

/// The metrics' state between reports. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct NodeMetrics(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    counters: Counters,
    /// The sequence number of the last counted report, and when the report was made.
    last_counted: Option<(u64, Instant)>,
}

impl NodeMetrics {
    /// Counts every report until the stream ends.
    pub(crate) async fn count_all(&self, mut reports: impl Stream<Item = NodeReport> + Unpin) {
        while let Some(report) = reports.next().await {
            self.count(&report, Instant::now());
        }
    }

    /// Sets every gauge and counter to the state of the latest report at `now`.
    pub(crate) fn export(&self, report: &NodeReport, now: Instant) {
        let age = now.saturating_duration_since(self.count(report, now));
        gauge!("helixflow_node_info", "node_id" => report.node.to_string()).set(1.0);
        report.gpus.iter().for_each(|gpu| gpu::set(gpu, age));
        report.replicas.iter().for_each(set_replica);
        set_crashes(report);
        self.0.lock().counters.set();
    }

    /// Counts a report unless it was counted before; returns when it was made.
    fn count(&self, report: &NodeReport, now: Instant) -> Instant {
        let made_at = now.checked_sub(report.age).unwrap_or(now);
        let mut state = self.0.lock();
        match state.last_counted {
            Some((sequence, made_at)) if sequence == report.sequence => made_at,
            _ => {
                state.counters.count(&report.gpus, made_at);
                state.last_counted = Some((report.sequence, made_at));
                made_at
            }
        }
    }
}

/// Sets the number of messages that wait in the mailboxes of each kind of actor.
pub(crate) fn export_mailbox_depths(tree: &ActorReport) {
    let actors = tree.all();
    for kind in ActorKind::ALL {
        let waiting: usize =
            actors.iter().filter(|actor| actor.kind == kind).map(|actor| actor.mailbox).sum();
        gauge!("helixflow_actor_mailbox_depth", "actor" => kind.to_string()).set(waiting as f64);
    }
}

/// A model without crashes gets a zero, because a rate misses the event with which a series begins.
fn set_crashes(report: &NodeReport) {
    let crashes_of =
        |model: &ModelId| counter!("helixflow_engine_crashes_total", "model" => model.to_string());
    for replica in &report.replicas {
        crashes_of(&replica.model).increment(0);
    }

    for crashes in &report.crashes {
        crashes_of(&crashes.model).absolute(crashes.count.into());
    }
}

fn set_replica(report: &ShardReport) {
    let labels = [("model", report.model.to_string()), ("replica", report.fence.replica.to_string())];
    let is_ready = f64::from(u8::from(report.phase == ShardPhase::Ready));
    let load = report.load;
    gauge!("helixflow_replica_ready", &labels).set(is_ready);

    gauge!("helixflow_queue_depth", &labels).set(f64::from(load.queued));
    gauge!("helixflow_active_sequences", &labels).set(f64::from(load.active));
    gauge!("helixflow_busy_requests", &labels).set(f64::from(load.busy_milli) / 1000.0);
    gauge!("helixflow_kv_pages_free", &labels).set(f64::from(load.kv_pages_free));
    gauge!("helixflow_kv_pages", &labels).set(f64::from(load.kv_pages_total));
    gauge!("helixflow_prefill_backlog_tokens", &labels).set(f64::from(load.prefill_backlog));
    gauge!("helixflow_tokens_per_second", &labels).set(load.millitokens_per_second as f64 / 1000.0);

    for (index, DataRankReport { load, cache }) in report.data_ranks.iter().enumerate() {
        let labels = [&labels[..], &[("rank", index.to_string())]].concat();
        gauge!("helixflow_rank_queue_depth", &labels).set(f64::from(load.queued));
        gauge!("helixflow_rank_active_sequences", &labels).set(f64::from(load.active));
        gauge!("helixflow_rank_kv_pages_free", &labels).set(f64::from(load.kv_pages_free));
        gauge!("helixflow_rank_prefill_backlog_tokens", &labels).set(f64::from(load.prefill_backlog));
        gauge!("helixflow_rank_working_set_tokens", &labels).set(f64::from(cache.working_set));
    }
}

#[cfg(test)]
pub(crate) mod tests;
