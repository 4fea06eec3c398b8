//! The share of a tenant's limits that the lines of its batches may use. Each line that starts is then admitted like any request.

use std::sync::Arc;

use helixflow_policy::quotas::{Consumption, LineLimit};
use helixflow_proto::context::CallContext;

use super::{AppliedQuotas, Quotas, Used};

/// The tokens that a running line is expected to need.
pub(crate) struct LineReservation {
    by: Arc<Quotas>,
    quotas: AppliedQuotas,
    tokens: u64,
}

impl Quotas {
    fn of(&self, context: &CallContext) -> AppliedQuotas {
        self.state.borrow().quotas_of(&context.tenant, context.user.as_deref(), context.key.as_ref()).into()
    }

    /// Returns the limit whose reserve a line with this many expected tokens would take.
    pub(crate) fn line_limit(&self, context: &CallContext, tokens: u64) -> Option<LineLimit> {
        let month = self.month();
        let now = self.now();
        self.of(context).iter().find_map(|quota| {
            let recorded = self.state.borrow().used_in(month, &quota.0);
            let used = Consumption { month: recorded, ..self.shares.lock().consumption(&quota.0) };
            self.lines.lock().limit(quota, used, tokens, month, now)
        })
    }

    /// Counts a line as running, unless it would take the reserve of a limit.
    pub(crate) fn reserve_line(
        self: &Arc<Self>,
        context: &CallContext,
        tokens: u64,
    ) -> Result<LineReservation, LineLimit> {
        self.line_limit(context, tokens).map_or(Ok(()), Err)?;
        let quotas = self.of(context);
        let mut lines = self.lines.lock();
        quotas.iter().for_each(|(consumer, _)| lines.begin(consumer, tokens, self.now()));
        Ok(LineReservation { by: Arc::clone(self), quotas, tokens })
    }

    /// Charges the tokens of a line's result.
    pub(crate) fn charge_line(&self, context: &CallContext, tokens: u64) {
        let quotas = self.of(context);
        let month = self.month();
        for (consumer, _) in quotas.iter() {
            let recorded = self.state.borrow().used_in(month, consumer);
            self.lines.lock().charge(consumer, tokens, recorded, month, self.now());
        }

        self.shares.lock().spend(&quotas, tokens);
        self.redis.iter().for_each(|redis| redis.miss(&quotas, Used { requests: 0, tokens }));
    }

    /// Forgets the consumers whose batches have been idle for a minute.
    pub(crate) fn forget_idle_lines(&self) {
        self.lines.lock().forget_idle(self.now());
    }
}

impl Drop for LineReservation {
    fn drop(&mut self) {
        let mut lines = self.by.lines.lock();
        self.quotas.iter().for_each(|(consumer, _)| lines.end(consumer, self.tokens));
    }
}
