//! Runs the study: chooses the static caps, simulates every policy with the same requests, and evaluates the results.

use helixflow_model::InvalidName;
use helixflow_simulator::{FleetOutcome, Policy, Scenario, Setting, Span, run};
use serde::Serialize;
use tokio::time::Instant;

use super::machine::Machine;
use super::plan::{Scale, Stage, stages};
use super::results::{PolicyRuns, StageResults, evaluate};
use super::scenarios::{self, StudyError};
use super::trials::{self, best_setting, capped_settings};
use crate::ExperimentProgress;
use crate::parallel::run_parallel;

/// Options of a study.
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// The names of the scenarios.
    pub scenarios: Vec<String>,
    /// The number of seeds, which start at 1.
    pub seeds: u64,
    /// The amount of simulation per scenario.
    pub scale: Scale,
    /// The number of threads.
    pub threads: usize,
}

/// A complete study. JSON keys are added, never renamed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Study {
    /// The number of seeds.
    pub seeds: u64,
    /// The amount of simulation per scenario.
    pub scale: Scale,
    /// The number of threads.
    pub threads: usize,
    /// The run time in seconds.
    pub wall_seconds: f64,
    /// The machine that ran it.
    pub machine: Machine,
    /// The results of each scenario.
    pub scenarios: Vec<ScenarioResults>,
}

/// The results of a scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ScenarioResults {
    /// The scenario's name.
    pub name: String,
    /// The scenario.
    #[serde(skip)]
    pub scenario: Scenario,
    /// The results of its stages.
    #[serde(rename = "parts")]
    pub stages: Vec<StageResults>,
}

impl Study {
    /// Whether every requirement holds in every relevant stage.
    #[must_use]
    pub fn holds(&self) -> bool {
        let stages = self.scenarios.iter().flat_map(|scenario| &scenario.stages);
        let mut checks = stages.filter(|stage| stage.is_relevant).flat_map(|stage| &stage.checks);
        checks.all(|check| check.holds || !check.is_required)
    }

    /// A row for each requirement and target: scenario, fleet, criterion, result and verdict.
    pub fn checks(&self) -> impl Iterator<Item = [String; 5]> {
        let stages = self
            .scenarios
            .iter()
            .flat_map(|scenario| scenario.stages.iter().map(move |stage| (scenario, stage)));
        let checks = stages
            .flat_map(|(scenario, stage)| stage.checks.iter().map(move |check| (scenario, stage, check)));
        checks.map(|(scenario, stage, check)| {
            let verdict = match (stage.is_relevant, check.holds) {
                (false, _) => "not relevant",
                (true, true) => "met",
                (true, false) => "MISSED",
            };

            let kind = if check.is_required { "requirement" } else { "target" };
            let criterion = format!("{kind}: {}", check.criterion);
            [scenario.name.clone(), stage.key.to_owned(), criterion, check.result.clone(), verdict.to_owned()]
        })
    }
}

/// A scenario with its stages, and every policy with its cap.
struct Plan {
    scenario: Scenario,
    stages: Vec<Stage>,
    settings: Vec<Setting>,
}

impl Plan {
    /// The peak hour with the smallest fleet, or the whole first stage if it is shorter.
    fn trial_span(&self) -> Option<Span> {
        let first = self.stages.first()?.spans.first()?;
        let (from, to) = self.scenario.peak.hour;
        Some(Span { from: first.from.max(from), to: first.to.min(to), ..*first })
    }
}

/// One simulation.
struct Job<'a> {
    scenario: &'a Scenario,
    span: Span,
    setting: Setting,
    seed: u64,
}

/// Runs a study and calls `on_progress` after each simulation.
///
/// # Errors
/// When a scenario does not exist or cannot be simulated.
pub fn study(
    options: &Options,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<Study, StudyError> {
    let Options { seeds, scale, threads, .. } = *options;
    let machine = Machine::here();
    let start = Instant::now();
    let mut plans = Vec::new();
    for name in &options.scenarios {
        let scenario = scenarios::load(name)?;
        plans.push(Plan { stages: stages(&scenario, scale, seeds), scenario, settings: Vec::new() });
    }

    choose_caps(&mut plans, threads, on_progress)?;
    let mut jobs = Vec::new();
    for Plan { scenario, stages, settings } in &plans {
        for (stage, setting) in
            stages.iter().flat_map(|stage| settings.iter().map(move |setting| (stage, *setting)))
        {
            let runs = (1..).zip(&stage.spans);
            jobs.extend(runs.map(|(seed, span)| Job { scenario, span: *span, setting, seed }));
        }
    }

    let mut outcomes = run_jobs(&jobs, threads, on_progress)?.into_iter();
    let mut results = |Plan { scenario, stages, settings }: &Plan| {
        let stages = stages.iter().filter_map(|stage| {
            let runs = settings.iter().map(|setting| PolicyRuns {
                setting: *setting,
                outcomes: outcomes.by_ref().take(stage.spans.len()).collect(),
            });
            evaluate(stage, &runs.collect::<Vec<_>>())
        });
        ScenarioResults { name: scenario.name.clone(), scenario: scenario.clone(), stages: stages.collect() }
    };
    let scenarios = plans.iter().map(&mut results).collect();
    let wall_seconds = start.elapsed().as_secs_f64();
    Ok(Study { seeds, scale, threads, wall_seconds, machine, scenarios })
}

/// Sets the settings of each plan, with the static caps that were best in its trials.
fn choose_caps(
    plans: &mut [Plan],
    threads: usize,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<(), InvalidName> {
    let tried = capped_settings();
    let mut jobs = Vec::new();
    for plan in plans.iter() {
        let Some(span) = plan.trial_span() else { continue };
        let trial =
            |setting: &Setting| Job { scenario: &plan.scenario, span, setting: *setting, seed: trials::SEED };
        jobs.extend(tried.iter().map(trial));
    }

    let mut outcomes = run_jobs(&jobs, threads, on_progress)?.into_iter();
    for plan in plans {
        let trials: Vec<_> = tried.iter().copied().zip(outcomes.by_ref()).collect();
        plan.settings = Policy::ALL.map(|policy| best_setting(policy, &trials)).into();
    }

    Ok(())
}

/// Runs simulations in parallel and returns their outcomes in the same order.
fn run_jobs(
    jobs: &[Job<'_>],
    threads: usize,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<Vec<FleetOutcome>, InvalidName> {
    let simulate = |job: &Job<'_>| run(job.scenario, job.span, job.setting, job.seed);
    let mut done = 0;
    let outcomes = run_parallel(jobs, threads, simulate, &mut |job| {
        done += 1;
        let activity = match job.seed {
            trials::SEED => "choosing the static caps".to_owned(),
            _ => job.scenario.name.to_owned(),
        };
        on_progress(ExperimentProgress { done, steps: jobs.len(), activity });
    });
    outcomes.into_iter().collect()
}
