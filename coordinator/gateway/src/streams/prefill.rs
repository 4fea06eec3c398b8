//! Names the prefill replicas for a request. The decode replica's node calls them, so no ticket passes through a gateway.

use helixflow_policy::routing::{Pick, PrefillQuery, WantedAdapter, pick_prefill};
use helixflow_proto::v1::PrefillPeer;

use crate::accounting::request_log::Step;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::ClientRequest;
use crate::dispatch::hedging::Call;
use crate::nodes::snapshot::InFlightGuard;

impl Dispatch {
    /// Returns the prefill replicas for one call of a replica, and counts the request at both.
    pub(super) fn assign_prefill(
        &self,
        request: &ClientRequest,
        &Call { snapshot, candidate: decoder, hit, .. }: &Call<'_>,
        tokens: u32,
        is_repeated: bool,
    ) -> (Vec<PrefillPeer>, Option<InFlightGuard>) {
        let count = |candidate, uncached| snapshot.count_request(candidate, uncached, &request.cost);
        let uncached = hit.uncached(tokens);
        let locally = || {
            self.trace_prompt(request, decoder);
            (Vec::new(), count(decoder, uncached))
        };
        if decoder.role().is_none() {
            return locally();
        }

        let scores_prompt =
            request.message.sampling.as_ref().is_some_and(|sampling| sampling.prompt_logprobs.is_some());
        let deployment = snapshot.state.deployments().get(&request.target.model);
        let adapter =
            request.target.adapter.as_ref().map(|adapter| WantedAdapter::new(&snapshot.state, adapter));
        let query = PrefillQuery {
            adapter: adapter.as_ref(),
            decoder,
            tokens,
            uncached,
            settings: deployment.map(|deployment| deployment.spec.prefill).unwrap_or_default(),
            is_repeated,
            is_plain: request.choices() == 1 && !request.has_images() && !scores_prompt,
            prefix: self.prefixes.find(&request.cache.prefix),
            random: self.random.next_u64(),
        };

        let tell = |text| request.record.add(Step::Told(text));
        let picks = pick_prefill(&snapshot.table, &query, |replica| snapshot.in_flight(replica));
        let picks = picks
            .inspect_err(|why| tell(format!("it computes the prompt itself: {why}")))
            .unwrap_or_default();
        let Some(Pick { candidate: first, hit, .. }) = picks.first() else {
            return locally();
        };

        tell(format!(
            "{} on {} is picked for prefill, about {} tokens",
            first.rank,
            first.node,
            hit.uncached(tokens)
        ));

        self.trace_prompt(request, first);
        self.prefixes.record(&request.cache.prefix, first.rank, *hit);

        let peer = |Pick { candidate, hit, .. }: &Pick<'_>| {
            Some(PrefillPeer {
                fence: Some(candidate.fence.into()),
                address: candidate.advertise().to_owned(),
                uuid: snapshot.state.nodes().get(&candidate.node)?.uuid.to_string(),
                expected_cached_tokens: hit.cached,
                data_rank: candidate.rank.index.map(Into::into),
            })
        };

        let in_flight = count(decoder, 0).map(|guard| guard.with_prefill(count(first, hit.uncached(tokens))));
        (picks.iter().filter_map(peer).collect(), in_flight)
    }
}
