//! The plots: inlet air and load over the day, throttling by hour, and each policy's difference from the baseline.

use std::ops::Range;

use plotters::coord::Shift;
use plotters::prelude::{
    BLACK, ChartBuilder, Circle, Color, DrawingArea, ErrorBar, IntoDrawingArea, LineSeries, Palette,
    Palette99, PathElement, SVGBackend, WHITE,
};

use super::ReportError;
use crate::heat::{Metric, ScenarioResults, StageResults, Study};

/// Width and height of a plot, in pixels.
const SIZE: (u32, u32) = (860, 360);
/// The title's font.
const TITLE: (&str, i32) = ("sans-serif", 17);
/// Larger differences, in per cent, would squeeze the others into one line; they are given in the title instead.
const OFF_SCALE: f64 = 40.0;
/// Points of a curve over the day.
const POINTS: u32 = 288;

/// A rendered plot.
pub(super) struct Plot {
    pub(super) file: String,
    pub(super) svg: String,
}

type Drawn = Result<(), Box<dyn std::error::Error>>;
type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Renders all plots of a study; file names start with the name of the scenario.
pub(super) fn all(study: &Study) -> Result<Vec<Plot>, ReportError> {
    let mut plots = Vec::new();
    for scenario in &study.scenarios {
        plots.push(plot(format!("{}-day.svg", scenario.name), |area| day(area, scenario))?);
        for stage in &scenario.stages {
            let name = |what: &str| format!("{}-{}-{what}.svg", scenario.name, stage.key);
            plots.push(plot(name("throttling"), |area| throttling(area, &scenario.name, stage))?);
            for metric in [Metric::Goodput, Metric::P99Ttft, Metric::PeakRise, Metric::EnergyPerToken] {
                plots.push(plot(name(metric.name()), |area| {
                    differences(area, &scenario.name, stage, metric)
                })?);
            }
        }
    }

    Ok(plots)
}

fn plot(file: String, draw: impl FnOnce(&Area<'_>) -> Drawn) -> Result<Plot, ReportError> {
    let mut svg = String::new();
    let drawn = {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        area.fill(&WHITE).map_err(Into::into).and_then(|()| draw(&area)).and_then(|()| Ok(area.present()?))
    };

    match drawn {
        Ok(()) => Ok(Plot { file, svg }),
        Err(error) => Err(ReportError::Plot { name: file, reason: error.to_string() }),
    }
}

/// Inlet temperature and load over the day.
fn day(area: &Area<'_>, scenario: &ScenarioResults) -> Drawn {
    let curve = |value: &dyn Fn(f64) -> f64| {
        let hours = (0..=POINTS).map(|n| f64::from(n) * 24.0 / f64::from(POINTS));
        hours.map(|hour| (hour, value(hour))).collect()
    };

    let inlet = &scenario.scenario.inlet.celsius;
    let load = &scenario.scenario.load.share;
    let series = vec![
        ("inlet, °C".to_owned(), curve(&|hour| inlet.at(hour))),
        ("load, %".to_owned(), curve(&|hour| load.at(hour) * 100.0)),
    ];
    curves(area, format!("{}: inlet (°C) and load (%)", scenario.name), 0.0..24.0, 100.0, series)
}

/// Share of throttled GPUs by hour, with a line per policy.
fn throttling(area: &Area<'_>, name: &str, stage: &StageResults) -> Drawn {
    let from = stage.hours.iter().map(|(from, _)| *from).fold(24.0, f64::min).floor();
    let to = stage.hours.iter().map(|(_, to)| *to).fold(0.0, f64::max).ceil();
    let highest =
        stage.policies.iter().flat_map(|policy| &policy.by_quarter).flatten().copied().fold(0.0, f64::max);

    let series = stage.policies.iter().map(|policy| {
        let quarters = policy.by_quarter.iter().enumerate();
        let points = quarters
            .filter_map(|(quarter, share)| Some(((quarter as f64 + 0.5) / 4.0, share.as_ref()? * 100.0)));
        let within = points.filter(|(hour, _)| (from..to).contains(hour));
        (format!("({}) {}", policy.letter, policy.policy), within.collect())
    });

    let title = format!("{name}, {} GPUs, {}: throttled GPUs (%)", stage.gpus, stage.description);
    curves(area, title, from..to, (highest * 105.0).max(1.0), series.collect())
}

/// Labelled curves over hours of the day.
fn curves(
    area: &Area<'_>,
    title: String,
    hours: Range<f64>,
    highest: f64,
    series: Vec<(String, Vec<(f64, f64)>)>,
) -> Drawn {
    let mut chart = ChartBuilder::on(area)
        .caption(title, TITLE)
        .margin(8)
        .x_label_area_size(28)
        .y_label_area_size(44)
        .build_cartesian_2d(hours, 0.0..highest)?;

    chart.configure_mesh().light_line_style(WHITE).x_desc("hour").draw()?;
    for (at, (label, points)) in series.into_iter().enumerate() {
        chart
            .draw_series(LineSeries::new(points, Palette99::pick(at)))?
            .label(label)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], Palette99::pick(at)));
    }

    chart.configure_series_labels().background_style(WHITE.mix(0.8)).border_style(BLACK).draw()?;
    Ok(())
}

/// The difference of each policy from the baseline in per cent of the baseline's mean, with its interval.
fn differences(area: &Area<'_>, name: &str, stage: &StageResults, metric: Metric) -> Drawn {
    let baseline = stage.policies.iter().find(|policy| policy.letter == 'b');
    let mean = baseline
        .and_then(|policy| policy.runs.get(&metric))
        .map_or(0.0, |runs| super::super::Interval::of(runs).mean);

    let scale = if mean > 0.0 { 100.0 / mean } else { 0.0 };
    let (intervals, off_scale): (Vec<_>, Vec<_>) = stage
        .policies
        .iter()
        .enumerate()
        .filter_map(|(at, policy)| Some((at, policy.difference_from_baseline.get(&metric)?)))
        .map(|(at, interval)| (at, interval.low * scale, interval.mean * scale, interval.high * scale))
        .partition(|(_, _, mean, _)| mean.abs() <= OFF_SCALE);

    let off_scale: String = off_scale
        .iter()
        .filter_map(|(at, _, mean, _)| Some((stage.policies.get(*at)?.letter, mean)))
        .map(|(letter, mean)| format!("; ({letter}) is off scale at {mean:+.0} %"))
        .collect();

    let span = value_range(intervals.iter().flat_map(|(_, low, _, high)| [*low, *high]));
    let mut chart = ChartBuilder::on(area)
        .caption(
            format!("{name}, {} GPUs: {} relative to baseline (b), %{off_scale}", stage.gpus, metric.name()),
            TITLE,
        )
        .margin(8)
        .x_label_area_size(28)
        .y_label_area_size(56)
        .build_cartesian_2d(-0.5..stage.policies.len() as f64 - 0.5, span)?;

    let letter = |x: &f64| {
        let whole = (x - x.round()).abs() < 0.01 && *x > -0.5;
        let policy = stage.policies.get(x.round().max(0.0) as usize).filter(|_| whole);
        policy.map_or(String::new(), |policy| format!("({})", policy.letter))
    };

    chart
        .configure_mesh()
        .light_line_style(WHITE)
        .x_labels(stage.policies.len() * 2 + 1)
        .x_label_formatter(&letter)
        .draw()?;

    chart.draw_series(intervals.iter().map(|(at, low, mean, high)| {
        ErrorBar::new_vertical(*at as f64, *low, *mean, *high, Palette99::pick(*at).filled(), 12)
    }))?;

    chart.draw_series(
        intervals
            .iter()
            .map(|(at, _, mean, _)| Circle::new((*at as f64, *mean), 3, Palette99::pick(*at).filled())),
    )?;

    Ok(())
}

/// The range of the values and zero, with a margin.
fn value_range(values: impl Iterator<Item = f64>) -> Range<f64> {
    let (low, high) = values.fold((0.0_f64, 0.0_f64), |(low, high), value| (low.min(value), high.max(value)));
    let margin = ((high - low) * 0.1).max(0.05);
    low - margin..high + margin
}
