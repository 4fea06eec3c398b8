//! Load balancing: picks the best of a few random candidates. Candidates on healthy GPUs come first (their priority tier),
//! then those in the gateway's own region. A request that would queue there may go to a replica on a suspect GPU instead.
//!
//! It does not take the best of all candidates: gateways see the same reports, and all would send to the same replica
//! until the next report (Mitzenmacher, "How useful is old information?", 2000).
//!
//! The replicas that have a part of the prompt in their prefix caches are always compared, and each candidate's time includes the
//! prompt's cost there.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::{DataRank, ModelId, Region, ReplicaId};

use super::{
    Candidate, ExpectedHit, InFlight, KnownPrefix, NoReplica, PriorityTier, RoutingTable, WantedAdapter,
    affinity::Affinity,
    handover::{Home, Versions},
    pool::{Draws, Pool, TierPool},
    table::Version,
};
use crate::state::Traffic;

/// A request goes to another region only if it would take this many times as long in its own, as it does behind a queue
/// of three batches. A ratio works for fast and for slow models.
const SPILL_RATIO: u32 = 4;
/// For a request beyond its share, a returning region counts as this many times slower. That turns the preference for the gateway's own region
/// around: it takes the request only if the others are overloaded.
const RETURNING_RATIO: u32 = SPILL_RATIO * SPILL_RATIO;
/// A stream returns to the replica that has its tokens unless it would take this many times as long there. The reported load still
/// contains the stream itself, so the bound is wide. It is needed since a client can name any replica.
const EARLIER_RATIO: u32 = 4;
/// The number of compared candidates. In simulations with several gateways and new reports, five were slower than four.
const CHOICES: usize = 4;
/// The same where gateways do not follow each other: there is only one, or reports are so old that each goes by its own requests.
const MAX_CHOICES: usize = 12;
/// One more is compared for each such age of the reports.
const AGE_PER_CHOICE_MS: u128 = 500;

/// The constraints of a pick.
#[derive(Clone, Copy, Debug)]
pub struct PickContext<'a> {
    /// The gateway's region.
    pub region: &'a Region,
    /// The only regions whose replicas may be called; every region if there are none.
    pub permitted: Option<&'a BTreeSet<Region>>,
    /// Replicas that were tried already.
    pub exclude: &'a [ReplicaId],
    /// The prompt, and where its prefixes have been.
    pub prefix: KnownPrefix<'a>,
    /// The LoRA adapter that is to answer.
    pub adapter: Option<&'a WantedAdapter<'a>>,
    /// A random number for this pick.
    pub random: u64,
}

impl<'a> PickContext<'a> {
    /// Returns the context of a pick without constraints or a prompt.
    pub fn new(region: &'a Region, random: u64) -> Self {
        Self { region, permitted: None, exclude: &[], prefix: KnownPrefix::default(), adapter: None, random }
    }

    fn permits(&self, candidate: &Candidate) -> bool {
        self.permitted.is_none_or(|regions| regions.contains(candidate.region()))
    }

    fn can_use(&self, candidate: &Candidate) -> bool {
        self.permits(candidate) && self.adapter.is_none_or(|adapter| adapter.can_run_on(candidate))
    }

    /// Whether a candidate may get the request, and is expected to answer it.
    pub(super) fn expects_answer(&self, candidate: &Candidate, own: InFlight) -> bool {
        !own.is_silent
            && self.can_use(candidate)
            && self.adapter.is_none_or(|adapter| !adapter.may_fail_on(candidate))
    }
}

/// A candidate that a pick has compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComparedReplica {
    /// Which replica, and which of its ranks.
    pub rank: DataRank,
    /// The time that the request would take there.
    pub expected: Duration,
    /// Whether it is in the gateway's region.
    pub is_near: bool,
}

/// The candidates that a pick has compared: a few of the gateway's region, and a few of the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    replicas: [Option<ComparedReplica>; 3 * CHOICES],
}

impl Compared {
    fn add(&mut self, sample: &Sample<'_>, is_near: bool) {
        let one = ComparedReplica { rank: sample.candidate.rank, expected: sample.expected, is_near };
        if let Some(free) = self.replicas.iter_mut().find(|slot| slot.is_none()) {
            *free = Some(one);
        }
    }

    /// Each of them, in the order of their drawing.
    pub fn iter(&self) -> impl Iterator<Item = &ComparedReplica> {
        self.replicas.iter().flatten()
    }
}

/// The replica picked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pick<'a> {
    /// The replica to call.
    pub candidate: &'a Candidate,
    /// The version of the model.
    pub version: &'a str,
    /// What it was compared with.
    pub compared: Compared,
    /// The part of the prompt that it probably has in its cache.
    pub hit: ExpectedHit,
}

impl<'a> Pick<'a> {
    /// Takes the replica that has computed a stream so far instead, if it is as sound and in the same region: its prefix cache has the
    /// prompt and the answer. The other arguments are those of the [`pick()`].
    #[must_use]
    pub fn or_earlier(
        self,
        earlier: ReplicaId,
        table: &'a RoutingTable,
        model: &ModelId,
        context: &PickContext<'_>,
        own: impl Fn(DataRank) -> InFlight,
    ) -> Self {
        let version =
            table.versions(model).unwrap_or_default().iter().find(|version| version.name == self.version);
        let candidate = version.and_then(|version| version.ready.get(version.index_of(earlier.into())?));
        let expected = |candidate: &Candidate| candidate.expected_with_own(own(candidate.rank));
        let candidate = candidate.filter(|candidate| {
            !context.exclude.contains(&earlier)
                && !own(candidate.rank).is_silent
                && candidate.tier <= self.candidate.tier
                && candidate.region() == self.candidate.region()
                && expected(candidate) <= expected(self.candidate).saturating_mul(EARLIER_RATIO)
        });

        let hit = ExpectedHit { cached: self.hit.prompt, continues_conversation: true, ..self.hit };
        candidate.map_or(self, |candidate| Self { candidate, hit, ..self })
    }
}

/// Picks a replica for one request.
///
/// Without a version, the newest one with a ready replica is used, or an older one if no node of it answers or if it gets
/// only a part of the [traffic](Traffic). `own` returns what the gateway itself knows of a replica. The same
/// arguments give the same pick.
pub fn pick<'a>(
    table: &'a RoutingTable,
    model: &ModelId,
    version: Option<&str>,
    context: &PickContext<'_>,
    own: impl Fn(DataRank) -> InFlight,
) -> Result<Pick<'a>, NoReplica> {
    let versions = named_versions(table, model, version)?;
    let is_able = |candidate: &Candidate| context.can_use(candidate);
    let answers = |candidate: &Candidate| context.expects_answer(candidate, own(candidate.rank));
    let choose = |version: &'a Version, may_be_silent: bool| {
        let is_eligible = |candidate: &Candidate| {
            !context.exclude.contains(&candidate.fence.replica)
                && (answers(candidate) || (may_be_silent && is_able(candidate)))
        };

        let expected = |candidate: &Candidate, own| {
            let time = candidate.expected_with_own(own);
            if is_beyond_share(table, candidate, context) {
                time.saturating_mul(RETURNING_RATIO)
            } else {
                time
            }
        };
        choose(version, context, is_eligible, expected, &own)
    };

    // A version that answers but is busy is not replaced by an older one.
    let answering = || versions.iter().filter(|version| version.ready.iter().any(answers));
    let drawn = Versions::draw(table, versions, context, &answers);
    let newest = drawn.as_ref().map(|drawn| drawn.wanted);
    let at_home = drawn.and_then(|drawn| match drawn.home(context)? {
        Home::Replica(version, candidate, hit) => {
            Some(Pick { candidate, version: &version.name, compared: Compared::default(), hit })
        }
        Home::Version(version) => choose(version, false),
    });

    let picked = match newest {
        // While versions share the traffic, a request that one has refused may go to another.
        Some(version) => at_home.or_else(|| choose(version, false)).or_else(|| {
            answering().next().filter(|first| (1..Traffic::ALL.0).contains(&first.traffic.0))?;
            answering().find_map(|version| choose(version, false))
        }),
        None => versions.iter().find_map(|version| choose(version, true)),
    };

    let ready = || versions.iter().find(|version| !version.ready.is_empty());
    picked.ok_or_else(|| {
        let mut all = versions.iter().flat_map(|version| &version.ready).peekable();
        if all.peek().is_some() && !all.clone().any(is_able) {
            let model = model.clone();
            return if all.any(|candidate| context.permits(candidate)) {
                NoReplica::NoAdapter { model }
            } else {
                NoReplica::OtherRegions { model }
            };
        }

        let unknown = || NoReplica::UnknownModel { model: model.clone() };
        newest.or_else(ready).or(versions.first()).map_or_else(unknown, |closest| no_replica(closest, model))
    })
}

/// Returns the versions of a model, or only the named one.
pub(super) fn named_versions<'a>(
    table: &'a RoutingTable,
    model: &ModelId,
    version: Option<&str>,
) -> Result<&'a [Version], NoReplica> {
    let versions = table.versions(model).ok_or_else(|| NoReplica::UnknownModel { model: model.clone() })?;
    let Some(name) = version else { return Ok(versions) };
    let named = versions.iter().find(|version| version.name == name).map(std::slice::from_ref);
    named.ok_or_else(|| NoReplica::UnknownVersion { model: model.clone(), version: name.to_owned() })
}

/// Whether the candidate's region is returning, and this request is not one of those that it gets already.
fn is_beyond_share(table: &RoutingTable, candidate: &Candidate, context: &PickContext<'_>) -> bool {
    let drawn = || Draws::from(context.random.rotate_left(32)).percent();
    table.returning.get(candidate.region()).is_some_and(|share| drawn() >= *share)
}

pub(super) fn choose<'a>(
    version: &'a Version,
    context: &PickContext<'_>,
    is_eligible: impl Fn(&Candidate) -> bool,
    expected: impl Fn(&Candidate, InFlight) -> Duration,
    own: impl Fn(DataRank) -> InFlight,
) -> Option<Pick<'a>> {
    let mut draws = Draws::from(context.random);
    let is_open = |index: usize| version.ready.get(index).is_some_and(&is_eligible);
    let best_in_tier = |tier: &TierPool| {
        let (near, far) = tier.split(context.region);
        let mut compared = Compared::default();
        let mut best = |pool: &Pool, is_near| {
            let prefix = if pool.is_empty() { KnownPrefix::default() } else { context.prefix };
            let affinity =
                Affinity::find(prefix, version, |index| pool.contains(index) && is_open(index), &own);
            let sample = |index: usize| {
                let candidate = version.ready.get(index)?;
                let own = own(candidate.rank);
                let load = expected(candidate, own);
                let adapter = context.adapter.map_or(Duration::ZERO, |adapter| adapter.cost(candidate, load));
                let expected =
                    load.saturating_add(affinity.cost(index, candidate, own)).saturating_add(adapter);
                Some(Sample { index, candidate, load, expected })
            };

            let (drawn, least_load) =
                best_of_few(pool, &mut draws, is_open, sample, |sampled| compared.add(sampled, is_near))?;

            let holders = context.adapter.into_iter().flat_map(|adapter| {
                (0..version.ready.len()).filter(|index| adapter.is_loaded_on(&version.ready[*index]))
            });
            let holders = holders.filter(|index| pool.contains(*index) && is_open(*index)).take(MAX_CHOICES);
            let best =
                affinity.preferred().chain(holders).filter_map(sample).fold(drawn, |best, sampled| {
                    if sampled.expected < best.expected { sampled } else { best }
                });

            if compared.iter().all(|sampled| sampled.rank != best.candidate.rank) {
                compared.add(&best, is_near);
            }

            let hit = affinity.hit(best.index);
            let least_load = least_load.min(best.load);
            Some((best, hit, least_load))
        };

        // The load alone decides between regions, so that conversations return to their own.
        let (best, hit, _) = match (best(&near, true), best(&far, false)) {
            (Some(near), Some(far)) if far.2.saturating_mul(SPILL_RATIO) < near.2 => far,
            (near, far) => near.or(far)?,
        };
        Some((Pick { candidate: best.candidate, version: &version.name, compared, hit }, best.expected))
    };

    let mut best_of_tiers = version.tiers.iter().filter_map(best_in_tier);
    let (preferred, preferred_time) = best_of_tiers.next()?;
    let is_only_tier = version.tiers.len() == 1;
    if is_only_tier || !preferred.candidate.is_full(own(preferred.candidate.rank)) {
        return Some(preferred);
    }

    // A precaution must not leave a working replica idle while requests wait. The times include the cost of a cold cache.
    match best_of_tiers.next() {
        Some((spare, spare_time))
            if spare.candidate.tier == PriorityTier::Spare && spare_time < preferred_time =>
        {
            Some(spare)
        }
        _ => Some(preferred),
    }
}

/// A candidate that is compared.
struct Sample<'a> {
    index: usize,
    candidate: &'a Candidate,
    /// The expected time without the prompt's cost.
    load: Duration,
    expected: Duration,
}

/// Draws a few eligible candidates and returns the fastest one; the first, which is random, if all are equal. Also returns the least
/// load among them.
fn best_of_few<'a>(
    pool: &Pool,
    draws: &mut Draws,
    is_eligible: impl Fn(usize) -> bool,
    sample: impl Fn(usize) -> Option<Sample<'a>>,
    mut see: impl FnMut(&Sample<'a>),
) -> Option<(Sample<'a>, Duration)> {
    let mut best: Option<Sample<'a>> = None;
    let mut least_load = Duration::MAX;
    for drawn in 0..MAX_CHOICES {
        if best.as_ref().is_some_and(|best| drawn >= choices(best.candidate)) {
            break;
        }

        // Drawing the best one again would waste a choice.
        let current = best.as_ref().map(|best| best.index);
        let is_new = |index: usize| Some(index) != current && is_eligible(index);
        let Some(sample) = pool.draw(draws, is_new).and_then(&sample) else { break };
        let is_better = best.as_ref().is_none_or(|best| sample.expected < best.expected);
        least_load = least_load.min(sample.load);

        if drawn < CHOICES || is_better {
            see(&sample);
        }
        if is_better {
            best = Some(sample);
        }
    }

    Some((best?, least_load))
}

/// The number of candidates that this one must be the best of.
fn choices(candidate: &Candidate) -> usize {
    let by_age = usize::try_from(candidate.age.as_millis() / AGE_PER_CHOICE_MS).unwrap_or(usize::MAX);
    if candidate.has_only_own_requests() { MAX_CHOICES } else { CHOICES.saturating_add(by_age) }
}

fn no_replica(version: &Version, model: &ModelId) -> NoReplica {
    let model = model.clone();
    if !version.ready.is_empty() {
        NoReplica::AllTried { model }
    } else if version.loading > 0 {
        NoReplica::Loading { model }
    } else if version.quarantined > 0 {
        NoReplica::Quarantined { model }
    } else if version.draining > 0 {
        NoReplica::Draining { model }
    } else if let Some(why) = version.failure.clone() {
        NoReplica::Failed { model, why }
    } else {
        NoReplica::NoneReady { model }
    }
}
