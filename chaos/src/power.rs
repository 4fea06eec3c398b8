//! The study of power budgets: 32 simulated GPUs whose draw is cut to 70 %, by HelixFlow and by equal static limits.

use helixflow_model::InvalidName;
use helixflow_simulator::{PowerControl, PowerOutcome, serve_within_budget};
use serde::Serialize;

/// The loads of the two models in each workload.
pub const LOADS: [[f64; 2]; 4] = [[0.5, 0.5], [0.7, 0.7], [0.7, 0.2], [0.7, 0.01]];
/// The budget, as a share of the mean draw without one.
const CUT: f64 = 0.7;
const MEET_WITHIN_S: f64 = 10.0;
const LONGEST_EXCESS_S: f64 = 2.0;

/// The results of one workload.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PowerResults {
    /// The loads of the models, as shares of their capacity.
    pub loads: [f64; 2],
    /// The budget.
    pub budget_watts: u32,
    /// The time until HelixFlow met it.
    pub met_after_s: Option<f64>,
    /// The longest time above it after that.
    pub longest_excess_s: f64,
    /// The share of requests that meet their objective without a budget.
    pub goodput_unlimited: f64,
    /// The same with equal static limits.
    pub goodput_static: f64,
    /// The same with HelixFlow.
    pub goodput: f64,
    /// The mean draw with HelixFlow.
    pub draw_watts: f64,
}

impl PowerResults {
    /// Whether the budget was met within 10 s, and never again exceeded for more than 2 s.
    #[must_use]
    pub fn keeps_budget(&self) -> bool {
        self.met_after_s.is_some_and(|seconds| seconds <= MEET_WITHIN_S)
            && self.longest_excess_s <= LONGEST_EXCESS_S
    }
}

/// Runs a workload for some simulated seconds after the cut. All ways to keep the budget get the same requests.
///
/// # Errors
/// Never: the names in the simulated fleet are valid.
pub fn power_study(loads: [f64; 2], seconds: f64, seed: u64) -> Result<PowerResults, InvalidName> {
    let run = |control| serve_within_budget(loads, control, seconds, seed);
    let draw = |outcome: &PowerOutcome| outcome.served.joules / outcome.served.seconds;
    let goodput = |outcome: &PowerOutcome| outcome.served.goodput() / outcome.served.offered();

    let unlimited = run(PowerControl::Unlimited)?;
    let budget_watts = (CUT * draw(&unlimited)) as u32;
    let own = run(PowerControl::Budget(budget_watts))?;
    Ok(PowerResults {
        loads,
        budget_watts,
        met_after_s: own.met_after.map(|time| time.as_secs_f64()),
        longest_excess_s: own.longest_excess.as_secs_f64(),
        goodput_unlimited: goodput(&unlimited),
        goodput_static: goodput(&run(PowerControl::EqualLimits(budget_watts))?),
        goodput: goodput(&own),
        draw_watts: draw(&own),
    })
}
