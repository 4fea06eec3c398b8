//! Routing of conversations while replicas stop and versions change.
//!
//! A conversation stays on a replica that is about to stop until another one has it in its cache. Its gateway warms that one up, and
//! the next turn follows the cache. The same moves the share of a canary, whose conversations are drawn by their hashes.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{DataRank, Fence, ModelId};

use super::candidate::DrainState;
use super::holders::Holder;
use super::pick::{choose, named_versions};
use super::pool::Draws;
use super::table::Version;
use super::{Candidate, ExpectedHit, InFlight, Pick, PickContext, RoutingTable};
use crate::state::{ClusterState, ModelKey, RolloutPhase, Traffic};

/// A conversation moves if that costs at most so many tokens, and a quarter of its prompt. It grows while it is being warmed up.
const MAX_LOST_TOKENS: u32 = 8192;

/// The part that a version has in the rollout of its model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum VersionStage {
    /// It gets the share of the conversations that its traffic says.
    #[default]
    Shares,
    /// Replicas are being replaced one by one. The traffic changes with each, so only the conversations of a stopping replica move.
    Replacing,
    /// It is the old version, and stops next.
    Retiring,
    /// It was rolled back for its faults, so no conversation waits on it.
    Rejected,
}

impl VersionStage {
    pub(super) fn of(state: &ClusterState, key: &ModelKey) -> Self {
        let Some(deployment) = state.deployments().get(&key.id) else { return Self::Shares };
        let is_old = deployment.version != key.version;
        match deployment.rollout.map(|rollout| rollout.phase) {
            _ if is_old && deployment.rollback_reason.is_some() => Self::Rejected,
            Some(RolloutPhase::Replacing) => Self::Replacing,
            Some(RolloutPhase::Draining | RolloutPhase::Finishing) if is_old => Self::Retiring,
            _ => Self::Shares,
        }
    }
}

/// A gateway's time limit for handovers, and when each of them began.
#[derive(Debug)]
pub struct HandoverDeadlines {
    limit: Duration,
    began: BTreeMap<Fence, Duration>,
}

impl HandoverDeadlines {
    /// A limit of zero turns handovers off.
    pub const fn new(limit: Duration) -> Self {
        Self { limit, began: BTreeMap::new() }
    }

    /// Ends the handovers in a new table whose time is over. `now` counts from any fixed moment.
    pub fn apply(&mut self, table: &mut RoutingTable, now: Duration) {
        table.hands_over = !self.limit.is_zero();
        let before = std::mem::take(&mut self.began);
        for version in table.models.values_mut().flatten() {
            version.leaving.retain(|Candidate { fence, .. }| {
                let began = before.get(fence).copied().unwrap_or(now);
                self.began.insert(*fence, began);
                now.saturating_sub(began) < self.limit
            });
        }
    }
}

/// The place of a conversation's next turn, where that differs from the place of a new request.
pub(super) enum Home<'a> {
    /// The replica that has it, until it is warm elsewhere.
    Replica(&'a Version, &'a Candidate, ExpectedHit),
    /// The version that has it.
    Version(&'a Version),
}

/// The handover state of a conversation at the replica of its last turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverNeed<'a> {
    /// It can stay.
    None,
    /// The replica is about to stop, and waits for the handover.
    Stopping(&'a Candidate),
    /// The conversation belongs to the share of another version.
    OtherVersion,
    /// The replica takes no further turn, so it is too late.
    Missed,
}

/// The versions that may answer a request, and the one that the traffic gives it.
pub(super) struct Versions<'a, 'f> {
    all: &'a [Version],
    pub(super) wanted: &'a Version,
    answers: &'f dyn Fn(&Candidate) -> bool,
    /// Whether the request continues a conversation that is cached, and may have to move.
    is_conversation: bool,
}

impl<'a, 'f> Versions<'a, 'f> {
    /// Returns `None` if no version answers.
    pub(super) fn draw(
        table: &RoutingTable,
        all: &'a [Version],
        context: &PickContext<'_>,
        answers: &'f dyn Fn(&Candidate) -> bool,
    ) -> Option<Self> {
        let is_changing = table.hands_over
            && (all.iter().any(|version| !version.leaving.is_empty())
                || all
                    .iter()
                    .filter(|version| version.ready.first().is_some_and(Candidate::can_hand_over))
                    .count()
                    > 1);

        let conversation = is_changing.then(|| context.prefix.known_conversation()).flatten();
        let answering = || all.iter().filter(|version| version.ready.iter().any(answers));
        let mut draws = Draws::from(conversation.unwrap_or(!context.random));
        let wanted = answering()
            .find(|version| draws.percent() < version.traffic.0)
            .or_else(|| answering().rev().max_by_key(|version| version.traffic))?;

        // A client that has changed its history is known only by the prefixes at fixed lengths.
        let has_turns = context.prefix.0.is_some_and(|(_, prompt, _)| prompt.conversation().is_some());
        Some(Self { all, wanted, answers, is_conversation: is_changing && has_turns })
    }

    /// Whether a version gets any new request.
    fn has_traffic(&self, version: &Version) -> bool {
        let takes_all =
            |newer: &Version| newer.traffic == Traffic::ALL && newer.ready.iter().any(self.answers);
        let mut newer = self.all.iter().take_while(|other| !std::ptr::eq(*other, version));
        version.traffic > Traffic::NONE && version.stage != VersionStage::Rejected && !newer.any(takes_all)
    }

    /// Whether the conversation may stay in a version.
    fn accepts(&self, version: &Version) -> bool {
        std::ptr::eq(version, self.wanted)
            || (version.stage == VersionStage::Replacing && self.has_traffic(version))
    }

    fn need(&self, version: &'a Version, candidate: &'a Candidate) -> HandoverNeed<'a> {
        match candidate.drain_state {
            DrainState::Terminating => stopping(version, candidate.rank),
            _ if self.accepts(version) => HandoverNeed::None,
            _ if self.has_traffic(version) && candidate.can_hand_over() => HandoverNeed::OtherVersion,
            _ => HandoverNeed::Missed,
        }
    }

    /// Returns the place of a conversation that would lose much of its cache in the wanted version.
    pub(super) fn home(&self, context: &PickContext<'_>) -> Option<Home<'a>> {
        if !self.is_conversation {
            return None;
        }

        let [mut wanted, mut staying, mut parting] = [None::<Holder<'a>>; 3];
        let cached = |holder: Option<Holder<'a>>| holder.map_or(0, |holder| holder.hit.cached);
        for holder @ Holder { version, candidate, hit } in context.prefix.holders(self.all) {
            let best = match self.need(version, candidate) {
                _ if context.exclude.contains(&candidate.fence.replica) || !(self.answers)(candidate) => {
                    continue;
                }
                HandoverNeed::Missed => continue,
                HandoverNeed::None if std::ptr::eq(version, self.wanted) => &mut wanted,
                HandoverNeed::None => &mut staying,
                HandoverNeed::Stopping(_) | HandoverNeed::OtherVersion => &mut parting,
            };

            if hit.cached > cached(*best) {
                *best = Some(holder);
            }
        }

        let exceeds = |holder: &Holder<'a>, other: u32| {
            holder.hit.cached.saturating_sub(other) > MAX_LOST_TOKENS.min(holder.hit.cached / 4)
        };
        match parting.filter(|holder| exceeds(holder, cached(wanted).max(cached(staying)))) {
            Some(Holder { version, candidate, hit }) => Some(Home::Replica(version, candidate, hit)),
            None => staying
                .filter(|holder| exceeds(holder, cached(wanted)))
                .map(|holder| Home::Version(holder.version)),
        }
    }
}

fn stopping(version: &Version, rank: DataRank) -> HandoverNeed<'_> {
    version
        .leaving
        .iter()
        .find(|candidate| candidate.rank == rank)
        .map_or(HandoverNeed::Missed, HandoverNeed::Stopping)
}

/// Returns what a conversation needs whose last turn ran at `home`. The other arguments are those of its [`pick()`](super::pick()).
pub fn handover_need<'a>(
    table: &'a RoutingTable,
    model: &ModelId,
    version: Option<&str>,
    home: DataRank,
    context: &PickContext<'_>,
    own: impl Fn(DataRank) -> InFlight,
) -> HandoverNeed<'a> {
    let all = named_versions(table, model, version).unwrap_or_default();
    let Some((version, candidate)) = all.iter().find_map(|version| Some((version, version.find(home)?)))
    else {
        return HandoverNeed::Missed;
    };

    let answers = |candidate: &Candidate| context.expects_answer(candidate, own(candidate.rank));
    match Versions::draw(table, all, context, &answers) {
        Some(versions) => versions.need(version, candidate),
        None => stopping(version, home),
    }
}

/// Picks the replica that is to be warmed up with a conversation: one that its next turn could reach, and that will last.
pub fn pick_successor<'a>(
    table: &'a RoutingTable,
    model: &ModelId,
    version: Option<&str>,
    context: &PickContext<'_>,
    own: impl Fn(DataRank) -> InFlight,
) -> Option<Pick<'a>> {
    let answers = |candidate: &Candidate| context.expects_answer(candidate, own(candidate.rank));
    let versions = Versions::draw(table, named_versions(table, model, version).ok()?, context, &answers)?;

    // The newest version comes first, since a conversation would have to leave an old one again.
    versions.all.iter().filter(|version| versions.accepts(version)).find_map(|version| {
        let is_near = |candidate: &Candidate| candidate.region() == context.region;
        let stays_near = version.ready.iter().any(|candidate| {
            is_near(candidate) && candidate.drain_state != DrainState::Terminating && answers(candidate)
        });
        let is_eligible = |candidate: &Candidate| {
            candidate.drain_state == DrainState::Active
                && candidate.can_hand_over()
                && !candidate.is_overloaded()
                && (is_near(candidate) || !stays_near)
                && !context.exclude.contains(&candidate.fence.replica)
                && answers(candidate)
        };
        choose(version, context, is_eligible, Candidate::expected_with_own, &own)
    })
}
