//! The engine check: combines the findings of several nodes on a model that is about to be added.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{InvalidSetting, Tuning};

use crate::model_setup::EngineOffer;

/// The findings of one node on a model and its engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineAdvice {
    /// The node's host name.
    pub host: String,
    /// Whether the findings rest on the answer of the model's own image. A node that has not pulled the image only guesses.
    pub has_image: bool,
    /// The reason why the engine is expected to fail at its start, with the next step.
    pub objection: Option<String>,
    /// Notes for the user.
    pub notes: Vec<String>,
    /// The tuning that the node would accept.
    pub tuning: Tuning,
    /// The engine's command line.
    pub command: Vec<String>,
}

/// Refuses a model if every engine that would take it is expected to fail. Returns the offers, those without an objection first, and adds
/// their notes to `notes`.
pub fn weigh(
    offers: &[EngineOffer],
    skips_check: bool,
    notes: &mut Vec<String>,
) -> Result<Vec<EngineOffer>, InvalidSetting> {
    let mut offers = offers.to_vec();
    offers.sort_by_key(|offer| offer.advice.objection.is_some());

    let accepted = || offers.iter().filter(|offer| offer.refusal.is_none()).map(|offer| &offer.advice);
    let Some(best) = accepted().next() else { return Ok(offers) };

    if let Some(objection) = best.objection.as_ref().filter(|_| !skips_check) {
        return Err(InvalidSetting::new(
            "model",
            format!("{objection}\nTo try it anyway, use --skip-engine-check"),
        ));
    }

    let warning = |objection: &String| {
        let objecting = accepted().filter(|advice| advice.objection.as_ref() == Some(objection));
        let hosts = Vec::from_iter(objecting.map(|advice| advice.host.as_str()).collect::<BTreeSet<_>>());
        format!("warning: it will probably not work on {}: {objection}", hosts.join(", "))
    };

    let usable = accepted().filter(|advice| advice.objection.is_some() == best.objection.is_some());
    let warnings = accepted().filter_map(|advice| advice.objection.as_ref()).map(warning);
    for note in usable.flat_map(|advice| advice.notes.clone()).chain(warnings) {
        if !notes.contains(&note) {
            notes.push(note);
        }
    }

    Ok(offers)
}

/// Returns the tuning that suits every node on which a replica may run.
pub fn common_tuning(offers: &[EngineOffer]) -> Tuning {
    let accepted =
        offers.iter().filter(|offer| offer.refusal.is_none()).map(|offer| offer.advice.tuning.clone());
    let common = accepted.reduce(|mut common, other| {
        common.arguments.retain(|purpose, argument| other.arguments.get(purpose) == Some(argument));
        if common.variant != other.variant {
            common.variant.clear();
        }
        common
    });
    common.unwrap_or_default()
}

/// Warns of the nodes that forbid a model which others accept. They get no replica, and keep the old ones.
pub fn refusal_warnings(offers: &[EngineOffer]) -> Vec<String> {
    let mut hosts: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for offer in offers {
        if let Some(refusal) = &offer.refusal {
            hosts.entry(refusal).or_default().insert(&offer.advice.host);
        }
    }

    let warning = |(refusal, hosts): (&str, BTreeSet<&str>)| {
        format!("warning: it cannot run on {}: {refusal}", Vec::from_iter(hosts).join(", "))
    };
    hosts.into_iter().map(warning).collect()
}

/// Leaves out the guesses of nodes that lack a model's image, if some node has asked that.
pub fn without_guesses(mut offers: Vec<EngineOffer>) -> Vec<EngineOffer> {
    if offers.iter().any(|offer| offer.advice.has_image) {
        offers.retain(|offer| offer.advice.has_image || offer.refusal.is_some());
    }

    offers
}
