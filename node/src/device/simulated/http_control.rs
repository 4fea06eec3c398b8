//! Control of simulated GPUs over the node's HTTP port, for experiments.
//!
//! `GET /simulated` returns the true state of each GPU as JSON, which no driver knows. `PUT /simulated/<GPU>` with
//! `{"inlet_celsius": 48, "fans": 0.5, "faults": ["fan"]}` sets the air and the faults of one GPU, and turns it on
//! again if it has turned itself off. A missing key gives the default: the configured air, all fans, no faults. Faults
//! are `bus`, `ecc`, `stuck`, `lying:DEGREES`, `blocked`, `inlet`, `fan`, `memory` and `brake`. `locked_clock_mhz` locks the
//! clock as another program would. The response is the GPU's true state, 400 with what is wrong, or 404 with the names of the GPUs.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, put};
use axum::{Json, Router};
use helixflow_actors::Gpu;
use helixflow_model::MegaHertz;
use helixflow_physics::{Airflow, GpuFault};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::SimulatedGpu;
use super::config::INLET_RANGE;

type Gpus = Arc<[Arc<SimulatedGpu>]>;

/// The body of a `PUT` request.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct GpuUpdate {
    inlet_celsius: Option<f64>,
    fans: Option<f64>,
    locked_clock_mhz: Option<u32>,
    #[serde(default)]
    faults: Vec<String>,
}

/// The true state of a GPU.
#[derive(Debug, Serialize)]
struct GpuState {
    #[serde(rename = "board")]
    gpu: String,
    name: String,
    die_celsius: f64,
    memory_celsius: f64,
    sink_celsius: f64,
    inlet_celsius: f64,
    fan: f64,
    power_watts: f64,
    clock_mhz: u32,
    #[serde(rename = "asked_clock_mhz")]
    clock_limit_mhz: Option<u32>,
    speed: f64,
    reasons: Vec<&'static str>,
    turned_off: bool,
    faults: Vec<String>,
}

/// Returns the routes for these GPUs; none if there are no GPUs.
pub(crate) fn router(gpus: Vec<Arc<SimulatedGpu>>) -> Router {
    if gpus.is_empty() {
        return Router::new();
    }
    Router::new()
        .route("/simulated", get(list))
        .route("/simulated/{gpu}", put(update))
        .with_state(Gpus::from(gpus))
}

async fn list(State(gpus): State<Gpus>) -> Json<Vec<GpuState>> {
    let now = Instant::now();
    Json(gpus.iter().map(|gpu| gpu_state(gpu, now)).collect())
}

async fn update(
    State(gpus): State<Gpus>,
    Path(name): Path<String>,
    body: String,
) -> Result<Json<GpuState>, (StatusCode, String)> {
    let Some(gpu) = gpus.iter().find(|gpu| gpu.info.gpu.as_str() == name) else {
        let known: Vec<&str> = gpus.iter().map(|gpu| gpu.info.gpu.as_str()).collect();
        let message = format!("no simulated GPU is named {name:?}; use one of {}\n", known.join(", "));
        return Err((StatusCode::NOT_FOUND, message));
    };

    let (air, faults, clock) =
        parse(&body, gpu.default_air).map_err(|message| (StatusCode::BAD_REQUEST, format!("{message}\n")))?;
    tracing::info!(gpu = name, ?air, ?faults, "simulated GPU updated");
    let now = Instant::now();
    gpu.update(air, &faults, now);
    gpu.lock_clock(clock, now);
    Ok(Json(gpu_state(gpu, now)))
}

/// Parses a body. `default` is the air for missing keys.
fn parse(body: &str, default: Airflow) -> Result<(Airflow, Vec<GpuFault>, Option<MegaHertz>), String> {
    let update: GpuUpdate = serde_json::from_str(body).map_err(|error| {
        format!("invalid body: {error}; send JSON like {{\"inlet_celsius\": 48, \"faults\": [\"fan\"]}}")
    })?;
    let inlet = update.inlet_celsius.unwrap_or(default.inlet);
    if !INLET_RANGE.contains(&inlet) {
        return Err(format!(
            "inlet_celsius: {inlet} is not in the range {} to {}",
            INLET_RANGE.start(),
            INLET_RANGE.end()
        ));
    }

    let fans = update.fans.unwrap_or(default.fans);
    if !(0.0..=1.0).contains(&fans) {
        return Err(format!("fans: {fans} is not in the range 0 to 1"));
    }

    let faults: Result<_, _> = update.faults.iter().map(|name| name.parse::<GpuFault>()).collect();
    Ok((
        Airflow { inlet, fans },
        faults.map_err(|error| format!("faults: {error}"))?,
        update.locked_clock_mhz.map(MegaHertz),
    ))
}

fn gpu_state(gpu: &SimulatedGpu, now: Instant) -> GpuState {
    let mut model = gpu.model.lock();
    let model = model.catch_up(now);
    let truth = model.true_state();
    GpuState {
        gpu: gpu.info().gpu.to_string(),
        name: gpu.info().name.clone(),
        die_celsius: truth.die,
        memory_celsius: truth.memory,
        sink_celsius: truth.sink,
        inlet_celsius: truth.inlet,
        fan: truth.fan,
        power_watts: truth.power,
        clock_mhz: model.clock().0,
        clock_limit_mhz: model.clock_limit().map(|clock| clock.0),
        speed: truth.speed,
        reasons: model.throttle_reasons().names().collect(),
        turned_off: truth.turned_off,
        faults: model.faults().iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIGURED: Airflow = Airflow { inlet: 31.0, fans: 1.0 };

    #[test]
    fn missing_keys_give_the_configured_air_and_no_faults() {
        assert_eq!(parse("{}", CONFIGURED), Ok((CONFIGURED, Vec::new(), None)));
        let (air, faults, _) = parse(r#"{"inlet_celsius": 48, "faults": ["fan", "lying:-20"]}"#, CONFIGURED)
            .expect("a valid body");
        assert_eq!(air, Airflow { inlet: 48.0, fans: 1.0 });
        assert_eq!(faults, [GpuFault::FailedFan, GpuFault::SensorOffset(-20.0)]);
    }

    #[test]
    fn invalid_values_are_named() {
        for (body, complaint) in [
            ("", "invalid body"),
            ("[]", "invalid body"),
            (r#"{"inlet": 48}"#, "unknown field `inlet`"),
            (r#"{"inlet_celsius": 480}"#, "inlet_celsius: 480 is not in the range -20 to 100"),
            (r#"{"fans": 2}"#, "fans: 2 is not in the range 0 to 1"),
            (r#"{"faults": ["fans"]}"#, "faults: \"fans\" is not a known fault; use bus, ecc"),
            (r#"{"faults": "fan"}"#, "invalid body"),
        ] {
            let message = parse(body, CONFIGURED).expect_err(body);
            assert!(message.contains(complaint), "{body}: {message}");
        }
    }
}
