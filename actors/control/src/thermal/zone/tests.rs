//! Tests of the thermal zone model: convergence, forecasts and bounds.

use proptest::prelude::*;

use super::*;

const LIMIT: f64 = 87.0;

fn zone() -> ThermalZone {
    let limits = helixflow_model::GpuLimits {
        operating: Some(helixflow_model::MilliCelsius(87_000)),
        ..helixflow_model::GpuLimits::default()
    };
    ThermalZone::core(ThermalLimit::core(limits, LIMIT), 700.0)
}

const fn steady(watts: f64) -> Draw {
    Draw { watts, surge: 0.0 }
}

/// A GPU of two bodies, die and heat sink, with their rises in kelvin a watt and time constants in seconds.
struct Bodies {
    inlet: f64,
    die: f64,
    sink: f64,
    rises: (f64, f64),
    constants: (f64, f64),
}

impl Bodies {
    fn new(rises: (f64, f64), constants: (f64, f64)) -> Self {
        Self { inlet: 28.0, die: 28.0, sink: 28.0, rises, constants }
    }

    fn advance(&mut self, watts: f64) {
        self.sink += (self.inlet + watts * self.rises.1 - self.sink) * 0.1 / self.constants.1;
        self.die += (self.sink + watts * self.rises.0 - self.die) * 0.1 / self.constants.0;
    }

    /// The value of a whole-degree sensor.
    fn sensed(&self) -> f64 {
        self.die.round()
    }
}

/// Trains `zone` with `bodies` for some seconds of power that changes every half minute.
fn train(zone: &mut ThermalZone, bodies: &mut Bodies, seconds: u32) {
    for tenth in 0..seconds * 10 {
        let watts = [650.0, 150.0, 420.0, 560.0, 90.0][tenth as usize / 300 % 5];
        bodies.advance(watts);
        zone.record(Some(bodies.sensed()), None, watts, 0.1);
        zone.learn(false);
    }
}

/// The measured temperature after this many tenths of a second, each with a sensor value and a margin.
fn measured(zone: &mut ThermalZone, tenths: u32, readings: impl Fn(u32) -> (f64, f64)) -> f64 {
    for tenth in 0..tenths {
        let (sensor, margin) = readings(tenth);
        zone.record(Some(sensor), Some(margin), 400.0, 0.1);
        zone.learn(false);
    }
    zone.measured.unwrap()
}

#[test]
fn a_margin_that_is_rounded_separately_from_its_sensor_does_not_add_a_degree() {
    let mut zone = zone();
    let readings = |tenth: u32| (60.0, 27.0 + f64::from(tenth % 2));
    assert!(measured(&mut zone, 36_000, readings) < 61.0);
}

#[test]
fn a_margin_overrules_a_sensor_that_starts_to_read_low_and_a_single_wrong_margin_is_forgotten() {
    let mut zone = zone();
    measured(&mut zone, 600, |_| (60.0, 27.0));
    assert!(measured(&mut zone, 600, |_| (52.0, 27.0)) > 59.5);

    let mut zone = self::zone();
    measured(&mut zone, 600, |_| (60.0, 27.0));
    measured(&mut zone, 1, |_| (60.0, 150.0));
    assert!(measured(&mut zone, 36_000, |_| (60.0, 27.0)) < 60.1);
}

#[test]
fn a_trained_model_forecasts_the_next_twelve_seconds_within_two_degrees() {
    for (rises, constants) in
        [((0.03, 0.045), (3.0, 40.0)), ((0.05, 0.02), (2.0, 25.0)), ((0.012, 0.06), (6.0, 90.0))]
    {
        let mut zone = zone();
        let mut bodies = Bodies::new(rises, constants);
        train(&mut zone, &mut bodies, 1800);
        for watts in [700.0, 100.0, 400.0] {
            let forecast = zone.forecast(steady(watts)).unwrap();
            let mut hottest = f64::MIN;
            for tenth in 0..120 {
                bodies.advance(watts);
                if tenth >= 29 {
                    hottest = hottest.max(bodies.die);
                }
                zone.record(Some(bodies.sensed()), None, watts, 0.1);
                zone.learn(false);
            }

            assert!((forecast - hottest).abs() < 2.0, "{rises:?} at {watts} W: {forecast}, then {hottest}");
        }
    }
}

#[test]
fn an_hour_of_idling_does_not_spoil_the_fit() {
    let mut zone = zone();
    let mut bodies = Bodies::new((0.03, 0.045), (3.0, 40.0));
    train(&mut zone, &mut bodies, 1800);
    for _ in 0..36_000 {
        bodies.advance(80.0);
        zone.record(Some(bodies.sensed()), None, 80.0, 0.1);
        zone.learn(false);
    }

    let forecast = zone.forecast(steady(700.0)).unwrap();
    for _ in 0..120 {
        bodies.advance(700.0);
    }

    assert!((forecast - bodies.die).abs() < 3.0, "{forecast}, then {}", bodies.die);
}

#[test]
fn hotter_air_than_in_training_raises_the_forecast_at_once() {
    let mut zone = zone();
    let mut bodies = Bodies::new((0.03, 0.045), (3.0, 40.0));
    train(&mut zone, &mut bodies, 900);
    let before = zone.forecast(steady(400.0)).unwrap();
    zone.record(Some(bodies.sensed() + 10.0), None, 400.0, 0.1);
    assert!(zone.forecast(steady(400.0)).unwrap() > before + 1.0);
}

#[test]
fn a_forecast_at_the_power_budget_reaches_the_target() {
    let mut zone = zone();
    let mut bodies = Bodies::new((0.03, 0.045), (3.0, 40.0));
    train(&mut zone, &mut bodies, 900);
    let budget =
        zone.power_budgets(2.0).map(|budget| budget.unwrap().watts).into_iter().fold(f64::MAX, f64::min);
    let forecast = zone.forecast(steady(budget)).unwrap();
    assert!((forecast - (LIMIT - 2.0 - zone.scatter)).abs() < 0.01, "{forecast}");
}

#[test]
fn the_drivers_margin_counts_where_it_shows_more_heat_than_the_sensor() {
    let mut zone = zone();
    for _ in 0..100 {
        zone.record(Some(60.0), Some(27.0), 300.0, 0.1);
        zone.learn(false);
    }

    let before = zone.excess();
    zone.record(Some(60.0), Some(2.0), 300.0, 1.0);
    assert!(zone.excess() > before + 10.0, "{} after {before}", zone.excess());
}

proptest! {
    #[test]
    fn forecasts_are_finite_and_bounded_whatever_is_read(
        readings in prop::collection::vec((prop::option::of(-1e6f64..1e6), 0f64..5000.0, 0f64..60.0), 1..200),
        watts in 0f64..5000.0,
    ) {
        let mut zone = zone();
        for (sensor, drawn, step) in readings {
            zone.record(sensor, sensor.map(|at| -at), drawn, step);
            zone.learn(step > 50.0);
            prop_assert!(zone.forecast(steady(watts)).is_none_or(|at| (LEAST..=MOST).contains(&at)));
            let mut budgets = zone.power_budgets(1.0).into_iter().chain([zone.sustained_budget(1.0)]).flatten();
prop_assert!(budgets.all(|budget| budget.watts.is_finite() && budget.surge_weight.is_finite()));
        }
    }

    #[test]
    fn more_power_never_forecasts_less_heat(less in 0f64..5000.0, more in 0f64..5000.0, seconds in 1u32..300) {
        let mut zone = zone();
        let mut bodies = Bodies::new((0.03, 0.045), (3.0, 40.0));
        train(&mut zone, &mut bodies, seconds);
        prop_assert!(zone.forecast(steady(less.min(more))) <= zone.forecast(steady(less.max(more))));
    }
}
