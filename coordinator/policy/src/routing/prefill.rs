//! Decides whether a prefill replica computes a prompt, and which one.

use helixflow_model::{DataRank, PrefillScaling, ReplicaRole, prefill_pool_id};

use super::pick::choose;
use super::{Candidate, InFlight, KnownPrefix, Pick, PickContext, PriorityTier, RoutingTable, WantedAdapter};

/// A shorter prompt delays the running streams by a step or two, which is not worth a transfer.
const MIN_TOKENS: u32 = 2048;
/// The tokens that a prefill replica may have to compute before the first token: this many times those of the decode replica, and
/// some more, which take about a second on a large GPU.
const SLOWDOWN: u64 = 2;
const SPARE_TOKENS: u64 = 16_384;
/// The prefill replicas that a decode replica may ask in turn if it cannot compute the prompt itself.
const MAX_PEERS: usize = 3;

/// A request for which a decode replica has been picked.
#[derive(Clone, Copy, Debug)]
pub struct PrefillQuery<'a> {
    /// That replica.
    pub decoder: &'a Candidate,
    /// The estimated tokens of the prompt.
    pub tokens: u32,
    /// Those that the decode replica lacks.
    pub uncached: u32,
    /// The deployment's settings.
    pub settings: PrefillScaling,
    /// Whether the request has been sent to a replica before: it is hedged, retried or continued.
    pub is_repeated: bool,
    /// Whether one ticket suffices for it: it has one choice, no image, and needs no log-probabilities of its prompt.
    pub is_plain: bool,
    /// The prompt, and where its prefixes have been.
    pub prefix: KnownPrefix<'a>,
    /// The LoRA adapter that is to answer.
    pub adapter: Option<&'a WantedAdapter<'a>>,
    /// A random number for this pick.
    pub random: u64,
}

/// The reason why a decode replica computes a prompt itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalPrefill {
    /// The uncached part is short.
    #[error("only about {0} of its tokens are not cached")]
    Short(u32),
    /// The first attempt may have failed because of the transfer.
    #[error("the request has been at a replica before")]
    Repeated,
    /// One ticket would not suffice.
    #[error("the request has images, several choices or log-probabilities of the prompt")]
    NotPlain,
    /// There is none to ask.
    #[error("no prefill replica of its version is ready in its zone")]
    NoReplica,
    /// The first token would come much later.
    #[error("a prefill replica would have to compute about {0} tokens first")]
    Busy(u64),
}

/// Returns the prefill replicas to ask, in order. They have the version and the zone of the decode replica.
pub fn pick_prefill<'a>(
    table: &'a RoutingTable,
    query: &PrefillQuery<'_>,
    own: impl Fn(DataRank) -> InFlight,
) -> Result<Vec<Pick<'a>>, LocalPrefill> {
    let PrefillQuery { decoder, tokens, uncached, .. } = *query;
    let is_answering = |candidate: &Candidate| {
        !own(candidate.rank).is_silent && query.adapter.is_none_or(|adapter| !adapter.may_fail_on(candidate))
    };

    if decoder.role() == Some(ReplicaRole::DecodeOnly) {
        let mut picks: Vec<Pick<'a>> = Vec::new();
        while picks.len() < MAX_PEERS {
            let is_new =
                |candidate: &Candidate| picks.iter().all(|pick| pick.candidate.fence != candidate.fence);
            let next = best(table, query, |candidate| is_new(candidate) && is_answering(candidate), &own);
            let Some(next) = next.or_else(|| best(table, query, is_new, &own)) else { break };
            picks.push(next);
        }

        return if picks.is_empty() { Err(LocalPrefill::NoReplica) } else { Ok(picks) };
    }

    match query {
        _ if uncached < query.settings.min_tokens.unwrap_or(MIN_TOKENS) => {
            return Err(LocalPrefill::Short(uncached));
        }
        PrefillQuery { is_repeated: true, .. } => return Err(LocalPrefill::Repeated),
        PrefillQuery { is_plain: false, .. } => return Err(LocalPrefill::NotPlain),
        _ => {}
    }

    let is_sound =
        |candidate: &Candidate| is_answering(candidate) && candidate.tier < PriorityTier::LastResort;
    let pick = best(table, query, is_sound, &own).ok_or(LocalPrefill::NoReplica)?;
    let backlog = |candidate: &Candidate| candidate.estimate.backlog(own(candidate.rank));
    let remote = backlog(pick.candidate) + u64::from(pick.hit.uncached(tokens));
    let local = backlog(decoder) + u64::from(uncached);
    if remote > local * SLOWDOWN + SPARE_TOKENS { Err(LocalPrefill::Busy(remote)) } else { Ok(vec![pick]) }
}

fn best<'a>(
    table: &'a RoutingTable,
    &PrefillQuery { decoder, prefix, adapter, random, .. }: &PrefillQuery<'_>,
    is_eligible: impl Fn(&Candidate) -> bool,
    own: impl Fn(DataRank) -> InFlight,
) -> Option<Pick<'a>> {
    let shard = decoder.shard()?;
    let pool =
        table.versions(&prefill_pool_id(&shard.model)?)?.iter().find(|pool| pool.name == shard.version)?;
    let is_partner = |candidate: &Candidate| {
        candidate.role() == Some(ReplicaRole::Prefill)
            && (candidate.region(), &candidate.report.zone) == (decoder.region(), &decoder.report.zone)
    };

    let context = PickContext { prefix, adapter, ..PickContext::new(decoder.region(), random) };
    choose(
        pool,
        &context,
        |candidate| is_partner(candidate) && is_eligible(candidate),
        Candidate::backlog_time,
        own,
    )
}
