//! The simulated load balancer: picks a replica for each request from one gateway's local view.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use helixflow_model::{CacheReport, InvalidName, LoadReport, ReplicaId};
use helixflow_policy::routing::{InFlight, KnownPrefix, PrefixMemory};

use super::replica::Replica;
use super::{RoutedFleet, TracedRequest};
use crate::fleet::{InFlightCounts, below, pick_of_two};
use crate::production::ProductionRouting;
use crate::random::{Stream, bits};
use crate::{EngineSpec, ProductName};

/// How requests are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// The production code.
    HelixFlow,
    /// The same without regard to prefix caches.
    WithoutAffinity,
    /// Each replica in turn.
    RoundRobin,
    /// A random replica.
    Random,
    /// The replica with the fewest requests of this gateway.
    LeastConnections,
    /// Of two random replicas, the one with fewer requests of this gateway.
    TwoChoices,
    /// The replica that would complete the request first, with all that can be known at this moment.
    Oracle,
}

impl Balancer {
    /// All of them, in the order of reports.
    pub const ALL: [Self; 7] = [
        Self::HelixFlow,
        Self::WithoutAffinity,
        Self::TwoChoices,
        Self::LeastConnections,
        Self::Random,
        Self::RoundRobin,
        Self::Oracle,
    ];

    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::HelixFlow => "helixflow",
            Self::WithoutAffinity => "helixflow-without-affinity",
            Self::TwoChoices => "two-choices",
            Self::LeastConnections => "least-connections",
            Self::Random => "random",
            Self::RoundRobin => "round-robin",
            Self::Oracle => "oracle",
        }
    }

    /// Whether it uses the replicas' reports.
    const fn reports(self) -> bool {
        matches!(self, Self::HelixFlow | Self::WithoutAffinity)
    }
}

/// What one gateway knows of its own requests.
struct Gateway {
    counts: InFlightCounts,
    /// By replica: requests without a first token, and the uncached tokens of their prompts.
    unanswered: Vec<(u32, u32)>,
    /// By request: the tokens that it counts there.
    uncached: BTreeMap<usize, u32>,
    production: Option<ProductionRouting>,
    prefixes: PrefixMemory,
    picks: u64,
}

/// The reports of all replicas at one time.
struct Reports {
    at: f64,
    loads: Vec<(LoadReport, CacheReport)>,
    /// By gateway: its requests at each replica at that time.
    own: Vec<Vec<u32>>,
}

/// All gateways. They see the same reports.
pub(super) struct Gateways {
    balancer: Balancer,
    gateways: Vec<Gateway>,
    /// Reports that have not arrived yet.
    on_the_way: VecDeque<Reports>,
    report_age: f64,
    seed: u64,
}

impl Gateways {
    pub(super) fn new(balancer: Balancer, fleet: &RoutedFleet) -> Result<Self, InvalidName> {
        let replicas = fleet.speeds.len();
        let gateway = |number: usize| Gateway {
            counts: InFlightCounts::new(replicas),
            unanswered: vec![(0, 0); replicas],
            uncached: BTreeMap::new(),
            production: None,
            prefixes: PrefixMemory::default(),
            // Round robin begins at different replicas.
            picks: (number * replicas / fleet.gateways.max(1)) as u64,
        };

        let mut gateways: Vec<Gateway> = (0..fleet.gateways.max(1)).map(gateway).collect();
        if balancer.reports() {
            for gateway in &mut gateways {
                gateway.production = Some(ProductionRouting::new(replicas, &ProductName::H100.parameters())?);
            }
        }

        Ok(Self {
            balancer,
            gateways,
            on_the_way: VecDeque::new(),
            report_age: fleet.report_age,
            seed: fleet.seed,
        })
    }

    /// Lets all replicas report, and gives the gateways the reports that are old enough.
    pub(super) fn update_reports(&mut self, replicas: &mut [Replica], spec: &EngineSpec, now: f64) {
        if !self.balancer.reports() {
            return;
        }

        let loads = replicas.iter_mut().map(|replica| replica.report(spec, now)).collect();
        let own = self.gateways.iter().map(|gateway| gateway.counts.of_gpus().to_vec()).collect();
        self.on_the_way.push_back(Reports { at: now, loads, own });

        let mut latest = None;
        while self.on_the_way.front().is_some_and(|reports| reports.at + self.report_age <= now) {
            latest = self.on_the_way.pop_front();
        }

        if let Some(Reports { at, loads, own }) = latest {
            let age = Duration::from_secs_f64(now - at);
            for (gateway, own) in self.gateways.iter_mut().zip(&own) {
                let Some(production) = &mut gateway.production else { continue };
                let own = |replica: usize| own.get(replica).copied().unwrap_or_default();
                production.update_reports(age, own, |number, _, replica| {
                    (replica.load, replica.cache) = loads.get(number).cloned().unwrap_or_default();
                });

                production
                    .reports()
                    .for_each(|report| gateway.prefixes.learn(report, Duration::from_secs_f64(at)));
            }
        }
    }

    pub(super) fn pick(
        &mut self,
        gateway: usize,
        number: usize,
        request: &TracedRequest,
        replicas: &[Replica],
        spec: &EngineSpec,
        now: Duration,
    ) -> Option<usize> {
        let random = bits(self.seed, Stream::Picks, number as u64);
        let gateway = self.gateways.get_mut(gateway)?;
        gateway.picks += 1;

        let counts = gateway.counts.of_gpus();
        match self.balancer {
            Balancer::HelixFlow | Balancer::WithoutAffinity => {
                let own = |replica: usize| {
                    let (awaiting_first_token, prompt_tokens) =
                        gateway.unanswered.get(replica).copied().unwrap_or_default();
                    let requests = counts.get(replica).copied().unwrap_or_default();
                    InFlight { requests, awaiting_first_token, prompt_tokens, is_silent: false }
                };

                let known = match self.balancer {
                    Balancer::WithoutAffinity => KnownPrefix::default(),
                    _ => KnownPrefix::new(&gateway.prefixes, &request.prefix, now),
                };
                let (replica, hit) = gateway.production.as_ref()?.pick(known, own, random)?;
                gateway.prefixes.record(&request.prefix, ReplicaId(replica as u64).into(), hit.cached, now);
                gateway.uncached.insert(number, hit.uncached(request.prompt));
                Some(replica)
            }
            Balancer::RoundRobin => usize::try_from(gateway.picks).ok()?.checked_rem(counts.len()),
            Balancer::Random => Some(below(random, counts.len())),
            Balancer::LeastConnections => gateway.counts.pick_least(random),
            Balancer::TwoChoices => pick_of_two(counts, random),
            Balancer::Oracle => {
                let expected = replicas.iter().map(|replica| replica.expected(spec, request));
                expected
                    .enumerate()
                    .min_by(|(_, left), (_, right)| left.total_cmp(right))
                    .map(|(replica, _)| replica)
            }
        }
    }

    pub(super) fn request_started(&mut self, gateway: usize, replica: usize, number: usize) {
        let Some(gateway) = self.gateways.get_mut(gateway) else { return };
        gateway.counts.change(replica, 1);
        if let Some((requests, tokens)) = gateway.unanswered.get_mut(replica) {
            *requests += 1;
            *tokens += gateway.uncached.get(&number).unwrap_or(&0);
        }
    }

    /// A request has got its first token.
    pub(super) fn request_answered(&mut self, gateway: usize, replica: usize, number: usize) {
        let Some(gateway) = self.gateways.get_mut(gateway) else { return };
        if let Some((requests, tokens)) = gateway.unanswered.get_mut(replica) {
            *requests -= 1;
            *tokens -= gateway.uncached.remove(&number).unwrap_or(0);
        }
    }

    pub(super) fn request_ended(&mut self, gateway: usize, replica: usize) {
        if let Some(gateway) = self.gateways.get_mut(gateway) {
            gateway.counts.change(replica, -1);
        }
    }
}
