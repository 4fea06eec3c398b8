//! The usage record of a request: written when a replica accepts the request, periodically while it runs, and before the
//! client sees the end of the response.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::TenantId;
use helixflow_policy::routing::MissReason;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{RecordEntry, RecordKind, Usage};
use helixflow_records::entry::{OK, record_id};
use helixflow_records::{Receipt, Recorder};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::cost::RequestCost;
use crate::request::target::Target;

/// If its coordinator dies, the record of a long answer lacks the tokens of this time at most.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A client can have any time signed as the beginning of its stream. It must not move its record out of sight that way.
const MAX_EARLIER_MS: i64 = 6 * 60 * 60 * 1000;
/// Other issuers may name a user by any text.
const MAX_USER_BYTES: usize = 1024;

/// Returns the id of a request's record. It covers all that the answer depends on: so a repetition is the same record, and no client can
/// have another answer recorded as an earlier one. `salt` is for a message without a random stream id.
pub(crate) fn usage_id(context: &CallContext, target: &Target, message: &impl Message, salt: u64) -> String {
    record_id(&[
        context.tenant.as_str().as_bytes(),
        context.user.as_deref().unwrap_or_default().as_bytes(),
        context.key.as_ref().map_or("", |key| key.as_str()).as_bytes(),
        target.name().as_str().as_bytes(),
        target.version.as_deref().unwrap_or_default().as_bytes(),
        &message.encode_to_vec(),
        &salt.to_le_bytes(),
    ])
}

/// The record of one attempt at a line of a batch. It is written only if the attempt becomes the line's result.
#[derive(Clone, Default)]
pub(crate) struct DeferredUsage(Arc<Mutex<Option<RecordEntry>>>);

impl DeferredUsage {
    pub(crate) fn take(&self) -> Option<RecordEntry> {
        self.0.lock().take()
    }

    /// A completion has an entry for each of its prompts.
    fn add(&self, mut entry: RecordEntry) {
        let mut sum = self.0.lock();
        if let Some(earlier) = sum.take() {
            entry.prompt_tokens += earlier.prompt_tokens;
            entry.cached_tokens += earlier.cached_tokens;
            entry.generated_tokens += earlier.generated_tokens;
            entry.microjoules =
                entry.microjoules.into_iter().chain(earlier.microjoules).reduce(u64::saturating_add);

            if earlier.outcome != OK {
                entry.outcome = earlier.outcome;
            }
        }

        *sum = Some(entry);
    }
}

/// The record of a request that runs.
pub(crate) struct RequestUsage {
    recorder: Recorder,
    entry: RecordEntry,
    deferred: Option<DeferredUsage>,
    cost: RequestCost,
    /// When its latest entry was written; `None` until a replica has accepted it.
    written: Option<Instant>,
    /// How long it has run at other coordinators, and the tokens that they have sent.
    earlier: (Duration, u32),
}

impl RequestUsage {
    pub(crate) fn begin(
        recorder: &Recorder,
        id: String,
        operation: &str,
        context: &CallContext,
        model: &str,
        state: &ClusterState,
        cost: RequestCost,
    ) -> Self {
        let entry = RecordEntry {
            request_id: context.request_id.to_string(),
            operation: operation.to_owned(),
            tenant: context.tenant.to_string(),
            permitted_regions: permitted_regions(state, &context.tenant),
            user: shorten(context.user.as_deref().unwrap_or_default(), MAX_USER_BYTES),
            api_key: context.key.as_ref().map(ToString::to_string).unwrap_or_default(),
            model: model.to_owned(),
            ..recorder.begin(RecordKind::Usage, id)
        };

        Self {
            recorder: recorder.clone(),
            deferred: None,
            entry,
            cost,
            written: None,
            earlier: Default::default(),
        }
    }

    pub(crate) fn deferred_to(self, deferred: Option<DeferredUsage>) -> Self {
        Self { deferred, ..self }
    }

    /// Continues the record of a stream that began elsewhere, and has sent so many tokens.
    pub(crate) fn resume(&mut self, began_unix_ms: i64, tokens: u32) {
        let earlier = self.entry.began_unix_ms.saturating_sub(began_unix_ms).min(MAX_EARLIER_MS);
        self.earlier = (Duration::from_millis(u64::try_from(earlier).unwrap_or(0)), tokens);
        self.entry.began_unix_ms -= earlier.max(-MAX_EARLIER_MS);
    }

    /// Records that a replica has accepted it, `age` after its arrival.
    pub(crate) fn accept(&mut self, version: &str, prompt_tokens: u32, age: Duration) {
        if self.written.is_none() {
            version.clone_into(&mut self.entry.model_version);
            self.entry.prompt_tokens = prompt_tokens;
            self.entry.generated_tokens = self.earlier.1;
            self.write(age);
        }
    }

    pub(crate) const fn set_cached(&mut self) {
        self.entry.cached = true;
    }

    pub(crate) fn add_tokens(&mut self, count: usize, now: Instant, age: Duration) {
        if self.entry.generated_tokens == 0 && count > 0 {
            self.entry.first_token_us = Some(age.as_micros() as u64);
        }

        self.entry.generated_tokens = self.entry.generated_tokens.saturating_add(count as u32);
        if self.written.is_some_and(|written| now - written >= PROGRESS_INTERVAL) {
            self.write(age);
        }
    }

    /// Takes the numbers that are reported to the client.
    pub(crate) const fn set_usage(&mut self, usage: &Usage) {
        let entry = &mut self.entry;
        entry.prompt_tokens = usage.prompt_tokens;
        entry.cached_tokens = usage.cached_tokens;
        entry.generated_tokens = usage.generated_tokens;
        entry.other_numerics_from = usage.other_numerics_from;
    }

    pub(crate) fn set_miss(&mut self, reason: MissReason) {
        self.entry.cache_miss = Some(reason.as_str().to_owned());
        self.entry.changed_message = if let MissReason::Changed(message) = reason { message } else { None };
    }

    pub(crate) fn end(mut self, outcome: String, age: Duration) -> Receipt {
        self.entry.outcome = outcome;
        if let Some(deferred) = self.deferred.take() {
            self.update(age);
            deferred.add(self.entry);
            return Receipt::default();
        }

        if self.written.is_some() {
            return self.write(age);
        }

        let RecordEntry { region, permitted_regions, .. } = &self.entry;
        if !permitted_regions.is_empty() && !permitted_regions.contains(region) {
            // Its names may not be kept here, and its client goes on to a region where they may.
            return Receipt::default();
        }

        self.update(age);
        self.recorder.append_refusal(&mut self.entry)
    }

    fn write(&mut self, age: Duration) -> Receipt {
        self.update(age);
        self.written = Some(Instant::now());
        if self.deferred.is_some() { Receipt::default() } else { self.recorder.append(&mut self.entry) }
    }

    fn update(&mut self, age: Duration) {
        self.cost.with(|regions, microjoules| {
            if regions.len() != self.entry.served_in.len() {
                self.entry.served_in = regions.iter().map(ToString::to_string).collect();
            }
            self.entry.microjoules = Some(microjoules).filter(|energy| *energy > 0);
        });
        self.entry.duration_us = (self.earlier.0 + age).as_micros() as u64;
    }
}

/// Returns the regions to which a tenant is restricted.
pub fn permitted_regions(state: &ClusterState, tenant: &TenantId) -> Vec<String> {
    let regions = state.tenant_settings().get(tenant).into_iter().flat_map(|settings| &settings.regions);
    regions.map(ToString::to_string).collect()
}

/// Cuts a text that a caller has chosen, so that its entry stays small.
pub fn shorten(text: &str, max_bytes: usize) -> String {
    text[..text.floor_char_boundary(max_bytes)].to_owned()
}
