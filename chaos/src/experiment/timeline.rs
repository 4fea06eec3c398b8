//! The timeline plot of a run: latency, throughput, temperature and events.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use helixflow_linearizability::RegisterAction;
use plotters::coord::Shift;
use plotters::prelude::{
    BLACK, ChartBuilder, Circle, Color, DrawingArea, IntoDrawingArea, LineSeries, RGBColor, Rectangle,
    SVGBackend, Text, WHITE,
};
use serde::{Deserialize, Serialize};

use crate::experiment::measures::{longest_pause, tokens};
use crate::experiment::recording::{Recording, Sample};
use crate::load::{RequestOutcome, RequestRecord};

/// Width and height of a plot, in pixels.
const SIZE: (u32, u32) = (880, 560);
const LEGEND_WIDTH: u32 = 210;
/// Tokens are counted over this time.
const INTERVAL_S: f64 = 0.5;
const FONT: (&str, i32) = ("sans-serif", 15);
/// Okabe and Ito's, which people with any colour vision tell apart.
const COLOURS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(0, 158, 115), RGBColor(213, 94, 0), RGBColor(204, 121, 167)];
const SHADE: RGBColor = RGBColor(230, 159, 0);
/// The most events that a report shows of one run.
const MAX_EVENTS: usize = 24;

/// Named values over seconds.
type Series = Vec<(String, Vec<(f64, f64)>)>;

/// Times are seconds since the start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Timeline {
    pub(crate) seconds: f64,
    pub(crate) faults: Vec<(f64, f64)>,
    pub(crate) events: Vec<(f64, String)>,
    latency_ms: Series,
    tokens_per_second: Series,
    celsius: Series,
}

impl Timeline {
    pub(crate) fn of(recording: &Recording) -> Self {
        let Recording { requests, operations, samples, faults, .. } = recording;
        let waits = |is_answered: bool| {
            let these = requests.iter().filter(move |request| tokens(request).is_some() == is_answered);
            these
                .map(|request| (request.end.as_secs_f64(), longest_pause(request).as_millis() as f64))
                .collect()
        };

        let writes =
            operations.iter().filter(|operation| matches!(operation.action, RegisterAction::Write(_)));
        let writes = writes.filter_map(|write| {
            Some((write.returned? as f64 / 1e6, (write.returned? - write.invoked) as f64 / 1e3))
        });
        let latency = [
            ("longest pause of a request", waits(true)),
            ("write", writes.collect()),
            ("failed request", waits(false)),
        ];

        let mut celsius: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for Sample { at, nodes, .. } in samples {
            for (id, degrees) in nodes.iter().filter_map(|(id, node)| Some((id, node.celsius?))) {
                celsius.entry(format!("node-{id}")).or_default().push((at.as_secs_f64(), degrees));
            }
        }

        Self {
            seconds: requests.iter().map(|request| request.end).fold(recording.end(), Ord::max).as_secs_f64(),
            faults: faults
                .iter()
                .map(|fault| (fault.during.start.as_secs_f64(), fault.during.end.as_secs_f64()))
                .collect(),
            events: events(recording),
            latency_ms: latency.map(|(name, points)| (name.to_owned(), points)).into(),
            tokens_per_second: vec![(
                "all clients".to_owned(),
                throughput(requests, recording.end().as_secs_f64()),
            )],
            celsius: celsius.into_iter().collect(),
        }
    }

    pub(super) fn event_lines(&self) -> Vec<String> {
        let hidden = self.events.len().saturating_sub(MAX_EVENTS);
        (1..=MAX_EVENTS)
            .zip(&self.events)
            .map(|(number, (at, what))| format!("({number}) {at:.1} s: {what}"))
            .chain((hidden > 0).then(|| format!("and {hidden} more, which are in results.json")))
            .collect()
    }

    /// Returns the plot as SVG.
    pub(super) fn plot(&self) -> Result<String, Box<dyn Error>> {
        let mut svg = String::new();
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        area.fill(&WHITE)?;

        let panels = [
            ("latency, ms", &self.latency_ms, false),
            ("tokens a second", &self.tokens_per_second, true),
            ("GPUs, °C", &self.celsius, true),
        ];

        for (panel, (title, series, is_line)) in area.split_evenly((3, 1)).into_iter().zip(panels) {
            self.draw(&panel, title, series, is_line)?;
        }

        area.present()?;
        drop(area);
        Ok(svg)
    }

    fn draw(
        &self,
        area: &DrawingArea<SVGBackend<'_>, Shift>,
        title: &str,
        series: &Series,
        is_line: bool,
    ) -> Result<(), Box<dyn Error>> {
        let top =
            series.iter().flat_map(|(_, points)| points).map(|point| point.1).fold(1.0, f64::max) * 1.25;
        let mut builder = ChartBuilder::on(area);
        builder.margin(6).margin_right(LEGEND_WIDTH).x_label_area_size(22).y_label_area_size(60);

        let mut chart = builder.build_cartesian_2d(0.0..self.seconds.max(1.0), 0.0..top)?;
        let seconds = |at: &f64| format!("{at} s");
        let whole = |value: &f64| format!("{value:.0}");
        let mut axes = chart.configure_mesh();
        axes.disable_mesh().y_desc(title).y_labels(5).label_style(FONT);
        axes.x_label_formatter(&seconds).y_label_formatter(&whole).draw()?;

        let shade =
            |(from, to): &(f64, f64)| Rectangle::new([(*from, 0.0), (*to, top)], SHADE.mix(0.15).filled());
        chart.draw_series(self.faults.iter().map(shade))?;

        for (number, (at, _)) in (1..=MAX_EVENTS).zip(&self.events) {
            chart.draw_series(LineSeries::new([(*at, 0.0), (*at, top)], BLACK.mix(0.25)))?;
            // Events at the same moment must not hide each other's numbers.
            let height = top * (1.0 - 0.09 * ((number - 1) % 4) as f64);
            chart.draw_series((!is_line).then(|| Text::new(number.to_string(), (*at, height), FONT)))?;
        }

        let shown = series.iter().zip(COLOURS.iter().cycle()).filter(|(line, _)| !line.1.is_empty());
        for (row, ((name, points), colour)) in (0..).zip(shown) {
            if is_line {
                chart.draw_series(LineSeries::new(points.iter().copied(), colour.stroke_width(2)))?;
            } else {
                chart.draw_series(points.iter().map(|point| Circle::new(*point, 3, colour.filled())))?;
            }

            let x = (SIZE.0 - LEGEND_WIDTH) as i32 + 16;
            let y = 14 + 16 * row;
            area.draw(&Circle::new((x, y), 4, colour.filled()))?;
            area.draw(&Text::new(name.as_str(), (x + 10, y - 5), FONT))?;
        }

        Ok(())
    }
}

fn throughput(requests: &[RequestRecord], seconds: f64) -> Vec<(f64, f64)> {
    let mut points = Vec::from_iter(
        (0..(seconds / INTERVAL_S) as u32).map(|index| ((f64::from(index) + 0.5) * INTERVAL_S, 0.0)),
    );

    for at in requests
        .iter()
        .flat_map(|request| request.stream.token_times.iter().map(|after| request.start + *after))
    {
        if let Some((_, rate)) = points.get_mut((at.as_secs_f64() / INTERVAL_S) as usize) {
            *rate += 1.0 / INTERVAL_S;
        }
    }

    points
}

fn events(recording: &Recording) -> Vec<(f64, String)> {
    let mut events =
        Vec::from_iter(recording.faults.iter().map(|fault| (fault.during.start, fault.description.clone())));
    let facts = Vec::from_iter(recording.samples.iter().map(|sample| (sample.at, facts(sample))));
    for ((_, before), (at, now)) in facts.iter().zip(facts.iter().skip(1)) {
        events.extend(now.difference(before).map(|fact| (*at, fact.clone())));
    }

    let recoveries = recording.disruptions().into_iter().filter_map(|disruption| disruption.recovered);
    events.extend(recoveries.map(|at| (at, "the cluster is steady again".to_owned())));

    let mut told = BTreeSet::new();
    for request in recording.requests.iter().filter(|request| tokens(request).is_none()) {
        let why = if let RequestOutcome::Refused { message, .. } = &request.outcome {
            message
        } else {
            request.outcome.label()
        };
        events.extend(told.insert(why).then(|| (request.end, format!("a request fails: {why}"))));
    }

    events.sort_by_key(|(at, _)| *at);
    events.into_iter().map(|(at, what)| (at.as_secs_f64(), what)).collect()
}

/// Returns sentences about a sample. One that was not true before is an event.
fn facts(sample: &Sample) -> BTreeSet<String> {
    let mut facts = BTreeSet::from([format!("an election begins term {}", sample.term)]);
    for (id, node) in &sample.nodes {
        facts.insert(format!("node-{id} is declared {}", if node.is_lost { "lost" } else { "live" }));
        facts.extend(
            node.is_restricted.then(|| format!("a GPU of node-{id} gets less work because of its health")),
        );
    }

    facts.extend(sample.failed_regions.iter().map(|region| format!("region {region} is declared lost")));
    facts.extend(
        sample.shards.iter().map(|shard| format!("{} is placed on node-{}", shard.fence.replica, shard.node)),
    );

    facts
}
