//! Simulates four nodes of eight GPUs through a cut of their power budget and a partition. Limiter, governor, division and routing are
//! the production code.
//!
//! Reports reach the leader within a second, and shares reach the nodes a round later. The isolated node keeps getting requests.

mod node;

use std::time::Duration;

use helixflow_model::{Epoch, InvalidName, NodeId, NodeReport, PowerScope};
use helixflow_policy::power::{PowerBalancer, PoweredNode};
use helixflow_policy::routing::KnownPrefix;
use helixflow_policy::state::PowerBudgets;

use self::node::Node;
use crate::arrivals::HOUR;
use crate::inlet_air::GPUS_PER_SERVER;
use crate::production::ProductionRouting;
use crate::random::{Stream, bits};
use crate::{Arrivals, CompletedRequest, Curve, FleetOutcome, Lengths, ProductName, Requests, Serving};

const NODES: usize = 4;
const NODES_PER_MODEL: usize = 2;
const TICK: Duration = Duration::from_millis(100);
const TICKS_PER_ROUND: u32 = 5;
const TICKS_PER_REPORT: u32 = 10;
/// The time of the cut, in seconds, and the time after the end in which the last requests may finish.
const WARM_UP: f64 = 60.0;
const REQUESTS: Requests = Requests {
    prompt: Lengths { median: 1200.0, sigma: 0.7, most: 8000 },
    answer: Lengths { median: 600.0, sigma: 0.6, most: 2000 },
};

/// The way to keep a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerControl {
    /// There is no budget.
    Unlimited,
    /// The firmware keeps each GPU to an equal part of these watts.
    EqualLimits(u32),
    /// HelixFlow divides these watts.
    Budget(u32),
}

/// The results of a run, from the cut on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PowerOutcome {
    /// Requests and energy.
    pub served: FleetOutcome,
    /// The time until the true draw was first within the budget.
    pub met_after: Option<Duration>,
    /// The longest time above the budget after that.
    pub longest_excess: Duration,
    excess: Duration,
}

impl PowerOutcome {
    fn record(&mut self, watts: f64, control: PowerControl) {
        self.served.seconds += TICK.as_secs_f64();
        self.served.joules += watts * TICK.as_secs_f64();

        let (PowerControl::EqualLimits(budget) | PowerControl::Budget(budget)) = control else { return };
        if watts <= f64::from(budget) {
            self.met_after.get_or_insert(std::mem::take(&mut self.excess));
        } else {
            self.excess += TICK;
            self.longest_excess =
                self.longest_excess.max(self.met_after.map_or(Duration::ZERO, |_| self.excess));
        }
    }
}

struct Leader {
    scope: PowerScope,
    state: PowerBudgets,
    balancer: PowerBalancer,
    reports: Vec<(NodeReport, Duration)>,
}

impl Leader {
    fn new() -> Result<Self, InvalidName> {
        let scope: PowerScope = "room".parse()?;
        let reports = (0..NODES)
            .map(|id| (NodeReport::fixture(NodeId(id as u64), scope.region.clone()), Duration::ZERO))
            .collect();
        Ok(Self { scope, state: PowerBudgets::default(), balancer: PowerBalancer::default(), reports })
    }

    fn cut(&mut self, control: PowerControl, nodes: &mut [Node<'_>]) {
        match control {
            PowerControl::Unlimited => {}
            PowerControl::EqualLimits(watts) => {
                nodes.iter_mut().for_each(|node| node.set_equal_limits(watts / NODES as u32));
            }
            PowerControl::Budget(watts) => self.state.budgets = [(self.scope.clone(), watts)].into(),
        }
    }

    fn round(&mut self, nodes: &mut [Node<'_>], is_partitioned: bool, tick: u32) {
        let now = TICK * tick;
        for (node, (report, at)) in nodes.iter_mut().zip(&mut self.reports).skip(is_partitioned.into()) {
            if tick.is_multiple_of(TICKS_PER_REPORT) {
                report.power = Some(node.report());
                *at = now;
            }
            node.accept(self.state.shares.get(&report.node));
        }

        let known = self.reports.iter().map(|(report, at)| PoweredNode {
            id: report.node,
            place: self.scope.clone(),
            report: Some((report, now.saturating_sub(*at))),
            is_lost: false,
        });
        let changes = self.balancer.step(&self.state, &known.collect::<Vec<_>>(), now);
        self.state.set_shares(changes, Epoch(tick.into()));
    }
}

/// Serves two models at these shares of their capacity, for some seconds after the cut. Around half of that time they swap their loads, and
/// the first node loses its coordinators for a tenth of it.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn serve_within_budget(
    [first, second]: [f64; 2],
    control: PowerControl,
    seconds: f64,
    seed: u64,
) -> Result<PowerOutcome, InvalidName> {
    let serving = Serving::of(ProductName::H100, &REQUESTS);
    let gpus = NODES_PER_MODEL * GPUS_PER_SERVER;
    let at = |share: f64| WARM_UP + share * seconds;
    let measured = WARM_UP..at(1.0);
    let swap = at(0.45)..at(0.55);
    let loads = [(first, second), (second, first)]
        .map(|(from, to)| Curve(vec![(swap.start / HOUR, from), (swap.end / HOUR, to)]));

    let mut models = Vec::new();
    for (number, load) in (0..).zip(&loads) {
        let arrivals = Arrivals::new(
            load,
            &REQUESTS,
            serving.capacity * gpus as f64,
            0.0,
            bits(seed, Stream::Prompts, number),
        );
        models.push((ProductionRouting::new(gpus, &ProductName::H100.parameters())?, arrivals.peekable()));
    }

    let mut nodes: Vec<_> = (0..NODES)
        .map(|number| Node::new(&serving.engine, bits(seed, Stream::Physics, number as u64)))
        .collect();

    let mut leader = Leader::new()?;
    let mut outcome = PowerOutcome::default();
    for tick in 0..((measured.end + WARM_UP) / TICK.as_secs_f64()) as u32 {
        let now = (TICK * tick).as_secs_f64();
        if now >= WARM_UP {
            leader.cut(control, &mut nodes);
        }

        if tick.is_multiple_of(TICKS_PER_ROUND) {
            leader.round(&mut nodes, swap.contains(&now), tick);
        }

        for ((routing, arrivals), own) in models.iter_mut().zip(nodes.chunks_mut(NODES_PER_MODEL)) {
            let mut gpus: Vec<_> = own.iter_mut().flat_map(|node| &mut node.gpus).collect();
            if tick.is_multiple_of(TICKS_PER_ROUND) {
                let open: Vec<u32> = gpus.iter().map(|gpu| gpu.in_flight().requests).collect();
                routing.update_reports(
                    Duration::ZERO,
                    |gpu| open[gpu],
                    |gpu, report, shard| gpus[gpu].describe(report, shard),
                );
            }

            while let Some(request) = arrivals.next_if(|request| request.arrival <= now) {
                outcome.served.requests += u64::from(measured.contains(&request.arrival));
                let random = bits(seed, Stream::Picks, request.arrival.to_bits());
                if let Some((gpu, _)) =
                    routing.pick(KnownPrefix::default(), |gpu| gpus[gpu].in_flight(), random)
                {
                    gpus[gpu].engine.submit(&serving.engine, request);
                }
            }
        }

        let mut on_completed = |done: CompletedRequest| {
            if measured.contains(&done.request.arrival) {
                outcome.served.record_completion(&done, &serving.objective);
            }
        };
        let watts = nodes.iter_mut().map(|node| node.advance(TICK * (tick + 1), &mut on_completed)).sum();
        if measured.contains(&now) {
            outcome.record(watts, control);
        }
    }

    Ok(outcome)
}
