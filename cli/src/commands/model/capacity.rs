//! `helixflow model capacity`: how many people a model carries, and what would make room for more.

use helixflow_model::Bytes;
use helixflow_proto::v1::{CapacityChange, CapacityForecast, CapacityScenario, ForecastCapacityRequest};
use serde_json::{Value, json};

use crate::context::endpoint::Target;
use crate::output::{terminal, time};

/// A forecast from fewer requests gets a warning, since it has seen few of the long pauses.
const FEW_REQUESTS: u64 = 500;

/// Options of `model capacity`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Model id, as shown by `helixflow status` [default: all models]
    id: Option<String>,
    /// Only traffic since this time: a date or a time in UTC, or an age such as 2h [default: the last day]
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<i64>,
    /// Scale the traffic until its busiest quarter of an hour has this many people
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    people: Option<u32>,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let request = ForecastCapacityRequest {
        model: args.id.clone().unwrap_or_default(),
        since_unix_ms: args.since.and_then(|since| since.try_into().ok()).unwrap_or_default(),
        people: args.people,
    };

    let connection = args.target.open()?;
    let forecasts = connection.wait(connection.client.forecast_capacity(request))?;

    if args.json {
        let forecasts: Vec<Value> = forecasts.iter().map(to_json).collect();
        return terminal::line(serde_json::to_string_pretty(&forecasts)?);
    }

    if forecasts.is_empty() {
        terminal::message("no model generates text: `helixflow model add` serves one");
        return Ok(());
    }

    let sections: Vec<String> = forecasts.iter().map(|forecast| render(forecast, args.people)).collect();
    terminal::line(sections.join("\n\n"))
}

fn render(forecast: &CapacityForecast, asked_people: Option<u32>) -> String {
    let CapacityForecast { model, requests, peak_people, measured_prefill_ratio, .. } = forecast;
    let Some(present) = forecast.scenarios.first() else {
        return format!("{model} has no forecast: {}", forecast.obstacle);
    };

    let spare = present.people_that_fit.round() - peak_people.round();
    let verdict = if spare >= 0.0 {
        format!("about {spare:.0} more people fit")
    } else {
        format!("about {:.0} people too many", -spare)
    };

    let mut lines = vec![
        format!("{model}: {verdict}"),
        format!(
            "The busiest quarter of an hour began at {}, and had about {peak_people:.0} people.",
            date(forecast.peak_start_unix_ms)
        ),
        format!(
            "The {requests} requests since {} had a prefill ratio of {measured_prefill_ratio:.1}.",
            date(forecast.since_unix_ms)
        ),
    ];
    if *requests < FEW_REQUESTS {
        lines.push("So few requests give only a rough estimate.".to_owned());
    }

    let title =
        asked_people.map_or_else(|| "the same traffic".to_owned(), |people| format!("{people} people"));
    let mut table =
        terminal::table(&[&title, "cache, tokens", "prefill ratio", "peak prefill load", "people that fit"]);

    for scenario in &forecast.scenarios {
        table.add_row([
            describe(scenario, forecast.replicas),
            scenario.cache_tokens.to_string(),
            format!("{:.1}", scenario.prefill_ratio),
            format!("{:.0} %", scenario.peak_load * 100.0),
            format!("{:.0}", scenario.people_that_fit),
        ]);
    }

    lines.push(table.trim_fmt());
    lines.join("\n")
}

fn describe(scenario: &CapacityScenario, replicas: u32) -> String {
    match scenario.change() {
        CapacityChange::Unspecified => "as it is".to_owned(),
        CapacityChange::Fp8Cache => "with an FP8 cache".to_owned(),
        CapacityChange::HostTier => format!("with a host tier of {}", Bytes(scenario.host_tier_bytes)),
        CapacityChange::Replica => format!("with {} replicas", replicas.saturating_add(1)),
    }
}

fn date(unix_ms: u64) -> String {
    time::format(i64::try_from(unix_ms).unwrap_or_default())
}

fn to_json(forecast: &CapacityForecast) -> Value {
    if forecast.scenarios.is_empty() {
        return json!({ "model": forecast.model, "obstacle": forecast.obstacle, "scenarios": [] });
    }

    json!({
        "model": forecast.model,
        "obstacle": null,
        "replicas": forecast.replicas,
        "since": date(forecast.since_unix_ms),
        "requests": forecast.requests,
        "measured_prefill_ratio": forecast.measured_prefill_ratio,
        "peak_start": date(forecast.peak_start_unix_ms),
        "peak_people": forecast.peak_people,
        "scenarios": forecast.scenarios.iter().map(scenario_json).collect::<Vec<_>>(),
    })
}

fn scenario_json(scenario: &CapacityScenario) -> Value {
    let change = match scenario.change() {
        CapacityChange::Unspecified => "none",
        CapacityChange::Fp8Cache => "fp8_cache",
        CapacityChange::HostTier => "host_tier",
        CapacityChange::Replica => "replica",
    };

    json!({
        "change": change,
        "host_tier_bytes": Some(scenario.host_tier_bytes).filter(|bytes| *bytes > 0),
        "cache_tokens": scenario.cache_tokens,
        "prefill_ratio": scenario.prefill_ratio,
        "peak_load": scenario.peak_load,
        "people_that_fit": scenario.people_that_fit,
    })
}
