//! The log of this gateway's decisions for recent requests, for `helixflow explain`. Read-only keys see it, so it holds no
//! prompt or answer text, and of an error only the reason: its message may quote the request.

use std::collections::VecDeque;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{CacheTier, DataRank, NodeId, RequestId, TenantId};
use helixflow_policy::routing::{Candidate, Compared, ExpectedHit, Pick};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{ExplainResponse, RequestStep};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of requests that are remembered: some megabytes.
const MAX_REQUESTS: usize = 4096;
/// The most steps of one request that are kept.
const MAX_STEPS: usize = 64;

/// The latest requests, the newest last.
#[derive(Default)]
pub(crate) struct RequestLog(Mutex<VecDeque<Arc<RequestRecord>>>);

/// What was decided for one request.
pub(crate) struct RequestRecord {
    id: RequestId,
    tenant: TenantId,
    model: String,
    began: Instant,
    steps: Mutex<Vec<(Duration, Step)>>,
}

/// A decision, or what led to the next one.
pub(crate) enum Step {
    /// A replica was picked among some that were compared.
    Picked { rank: DataRank, node: NodeId, version: String, compared: Box<Compared>, hit: ExpectedHit },
    /// Anything else.
    Told(String),
}

impl Step {
    pub(crate) fn picked(pick: &Pick<'_>) -> Self {
        let Candidate { rank, node, .. } = pick.candidate;
        Self::Picked {
            rank: *rank,
            node: *node,
            version: pick.version.to_owned(),
            compared: Box::new(pick.compared),
            hit: pick.hit,
        }
    }
}

impl RequestLog {
    /// Begins the record of a request.
    pub(crate) fn begin(&self, context: &CallContext, model: &str) -> Arc<RequestRecord> {
        let record = Arc::new(RequestRecord {
            id: context.request_id.clone(),
            tenant: context.tenant.clone(),
            model: model.to_owned(),
            began: Instant::now(),
            steps: Mutex::default(),
        });

        if !context.priority.is_normal() {
            record.add(Step::Told(format!("the priority is {}", <&str>::from(context.priority))));
        }

        let mut requests = self.0.lock();
        if requests.len() == MAX_REQUESTS {
            requests.pop_front();
        }

        requests.push_back(Arc::clone(&record));
        record
    }

    /// Returns the steps of the latest request with this id that the caller may see.
    pub(crate) fn explain(&self, id: &str, caller: &CallContext) -> Option<ExplainResponse> {
        let is_visible =
            |request: &RequestRecord| caller.sees_all_tenants() || request.tenant == caller.tenant;
        let requests = self.0.lock();
        let found = requests.iter().rev().find(|request| request.id.as_str() == id && is_visible(request));
        found.map(|request| request.explain())
    }
}

impl RequestRecord {
    pub(crate) fn add(&self, step: Step) {
        let mut steps = self.steps.lock();
        if steps.len() == MAX_STEPS {
            // The first half says how it began, the rest what happened last.
            steps.remove(MAX_STEPS / 2);
        }
        steps.push((self.began.elapsed(), step));
    }

    fn explain(&self) -> ExplainResponse {
        let step = |(after, step): &(Duration, Step)| {
            let after_micros = u64::try_from(after.as_micros()).unwrap_or(u64::MAX);
            RequestStep { after_micros, text: text(step) }
        };
        ExplainResponse { model: self.model.clone(), steps: self.steps.lock().iter().map(step).collect() }
    }
}

fn text(step: &Step) -> String {
    let (rank, node, version, compared, hit) = match step {
        Step::Told(text) => return text.clone(),
        Step::Picked { rank, node, version, compared, hit } => (rank, node, version, compared, hit),
    };
    let mut text = format!("{rank} on {node} is picked, version {version}");
    if hit.cached > 0 {
        let _ = write!(text, "; {} % of the prompt is probably cached there", 100 - hit.uncached(100));
    }

    if hit.tier != CacheTier::Gpu {
        let tier = if hit.tier == CacheTier::Host { "host memory" } else { "disk" };
        let _ = write!(text, ", and loads from {tier} in the time of {} tokens", hit.loading);
    }

    for (index, candidate) in compared.iter().enumerate() {
        let separator = if index == 0 { "; expected times:" } else { "," };
        // Writing to a String cannot fail.
        let _ = write!(text, "{separator} {} {:.0?}", candidate.rank, candidate.expected);
        text.push_str(if candidate.is_near { "" } else { " in another region" });
    }

    text
}
