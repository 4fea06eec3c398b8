//! The leader's ledger of rate limits and quotas: grants shares, and records monthly token usage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use helixflow_policy::quotas::{Accounts, Grant, QuotaReport};
use helixflow_policy::state::{ClusterState, Command, Consumer, MAX_USAGES, Month};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::quota_service_server::QuotaService;
use helixflow_proto::v1::{ShareQuotasRequest, ShareQuotasResponse};
use helixflow_raft::{Handle, RaftRole};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status};

use super::wire::{grant_to_wire, usage_from_wire};

/// The most consumers in one report.
pub(super) const MAX_CONSUMERS: usize = 4096;
/// How long a new leader listens before it grants anything: all coordinators with requests report within this time.
const LISTENING: Duration = Duration::from_secs(1);

/// What consumers have used, as far as this coordinator knows. Only the leader's is complete.
pub(crate) struct QuotaLedger {
    origin: Instant,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    accounts: Accounts,
    /// Since when this coordinator leads.
    leads_since: Option<Instant>,
    /// The same for this coordinator's own part of the quotas, while the leader does not answer.
    alone: Option<Accounts>,
    /// Tokens that are not recorded in the replicated state yet.
    unrecorded: BTreeMap<Consumer, u64>,
}

impl Default for QuotaLedger {
    fn default() -> Self {
        Self { origin: Instant::now(), inner: Mutex::default() }
    }
}

impl QuotaLedger {
    /// Notes that this coordinator leads. Returns when it may grant shares.
    pub(super) fn lead(&self) -> Instant {
        let mut inner = self.inner.lock();
        if inner.leads_since.is_none() {
            inner.accounts.begin_term(self.origin.elapsed());
        }
        *inner.leads_since.get_or_insert_with(Instant::now) + LISTENING
    }

    /// Notes that this coordinator does not lead. Returns the tokens that its successor has to record.
    pub(super) fn follow(&self) -> BTreeMap<Consumer, u64> {
        let mut inner = self.inner.lock();
        inner.leads_since = None;
        std::mem::take(&mut inner.unrecorded)
    }

    pub(super) fn forget_idle(&self) {
        self.inner.lock().accounts.forget_idle(self.origin.elapsed());
    }

    /// Notes a report that came before this coordinator may grant anything.
    pub(super) fn note(&self, from: CoordinatorId, usages: &[(Consumer, QuotaReport)]) {
        let mut inner = self.inner.lock();
        let now = self.origin.elapsed();
        usages.iter().for_each(|(consumer, usage)| inner.accounts.note(from, consumer, usage, now));
    }

    /// Records a coordinator's report as the leader, and returns a grant for each consumer in it.
    pub(super) fn settle(
        &self,
        from: CoordinatorId,
        usages: &[(Consumer, QuotaReport)],
        state: &ClusterState,
    ) -> Vec<Grant> {
        let mut inner = self.inner.lock();
        let Inner { accounts, unrecorded, .. } = &mut *inner;
        let now = self.origin.elapsed();
        let count = state.coordinators().len() as u32;
        let settle = |(consumer, usage): &(Consumer, QuotaReport)| {
            let quota = state.quota(consumer);
            if quota.tokens_per_month.is_some() && usage.tokens > 0 {
                let tokens = unrecorded.entry(consumer.clone()).or_default();
                *tokens = tokens.saturating_add(usage.tokens);
            }
            accounts.settle(from, count, consumer, &quota, *usage, now)
        };
        usages.iter().map(settle).collect()
    }

    /// Grants this coordinator its own part of each quota, when the leader does not answer.
    pub(super) fn settle_alone(
        &self,
        us: CoordinatorId,
        usages: &[(Consumer, QuotaReport)],
        state: &ClusterState,
    ) -> Vec<Grant> {
        let mut inner = self.inner.lock();
        let now = self.origin.elapsed();
        let count = state.coordinators().len().max(1) as u32;
        let accounts = inner.alone.get_or_insert_with(|| {
            let mut accounts = Accounts::default();
            accounts.begin_term(now);
            accounts
        });

        let settle = |(consumer, usage): &(Consumer, QuotaReport)| {
            let known_requests = usage.known_requests / u64::from(count);
            let known_tokens = usage.known_tokens / u64::from(count);
            let usage = QuotaReport { known_requests, known_tokens, ..*usage };
            accounts.settle(us, 1, consumer, &state.quota(consumer).part(count), usage, now)
        };
        usages.iter().map(settle).collect()
    }

    /// The leader answers again.
    pub(super) fn end_alone(&self) {
        self.inner.lock().alone = None;
    }

    /// Returns the commands that record what was used since the last time. None brings the name of an erased tenant back into the log.
    pub(super) fn take_records(&self, month: Month, state: &ClusterState) -> Vec<Command> {
        let mut unrecorded: Vec<_> = std::mem::take(&mut self.inner.lock().unrecorded).into_iter().collect();
        unrecorded.retain(|(consumer, _)| state.tenants().contains_key(consumer.tenant()));
        let record = |tokens: &[(Consumer, u64)]| Command::RecordUsage { month, tokens: tokens.to_vec() };
        unrecorded.chunks(MAX_USAGES).map(record).collect()
    }
}

/// Serves the other coordinators while this one leads.
pub(crate) struct Service {
    pub(crate) raft: Handle,
    pub(crate) ledger: Arc<QuotaLedger>,
}

#[tonic::async_trait]
impl QuotaService for Service {
    async fn share_quotas(
        &self,
        request: Request<ShareQuotasRequest>,
    ) -> Result<Response<ShareQuotasResponse>, Status> {
        let ShareQuotasRequest { coordinator, usages } = request.into_inner();
        if usages.len() > MAX_CONSUMERS {
            let text = format!("usages: report at most {MAX_CONSUMERS} consumers at a time");
            return Err(invalid_argument("usages", text));
        }

        let usages = usages.into_iter().map(usage_from_wire).collect::<Result<Vec<_>, _>>()?;
        let raft = self.raft.status();
        if raft.role != RaftRole::Leader {
            return Err(status(Reason::Refused, format!("{} is not the leader: ask the leader", raft.id)));
        }

        let from = CoordinatorId(coordinator);
        let grants_from = self.ledger.lead();
        if Instant::now() < grants_from {
            self.ledger.note(from, &usages);
            sleep_until(grants_from).await;
        }

        let state = Arc::clone(&self.raft.state().borrow());
        let grants = self.ledger.settle(from, &usages, &state);
        Ok(Response::new(ShareQuotasResponse { grants: grants.iter().map(grant_to_wire).collect() }))
    }
}
