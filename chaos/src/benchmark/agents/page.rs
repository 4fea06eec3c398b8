//! The report of a search as one HTML file, with plots over the number of agents.

use std::error::Error;

use plotters::prelude::{
    BLACK, ChartBuilder, Circle, Color, IntoDrawingArea, LineSeries, Palette, Palette99, PathElement,
    SVGBackend, SeriesLabelPosition, WHITE,
};

use super::report::{AgentLevel, AgentReport};
use crate::benchmark::FigureKind;
use crate::experiment::escape_markup;

/// Width and height of a plot, in pixels.
const SIZE: (u32, u32) = (520, 320);
const STYLE: &str = "body{font-family:sans-serif;max-width:1100px;margin:2em auto;padding:0 1em}\
    td,th{padding:.2em .7em;text-align:right}";

/// A curve with its label.
type Series = (&'static str, Vec<(f64, f64)>);

impl AgentReport {
    /// Returns the report as a page that loads nothing else.
    ///
    /// # Errors
    /// When a plot cannot be drawn.
    pub fn to_html(&self) -> Result<String, Box<dyn Error + Send + Sync>> {
        let curve = |label, value: &dyn Fn(&AgentLevel) -> Option<f64>| -> Series {
            (
                label,
                self.levels.iter().filter_map(|level| Some((level.agents.into(), value(level)?))).collect(),
            )
        };

        let figure = |label, kind| curve(label, &|level| Some(level.figures.get(&kind)?.value));
        let limit = |value: u32| curve("limit", &|_| Some(value.into()));
        let good = curve("good requests", &|level| Some(level.good_share? * 100.0));
        let options = &self.options;
        let plots = [
            (
                "Time to first token (ms)",
                vec![
                    figure("p50", FigureKind::FirstTokenP50),
                    figure("p90", FigureKind::FirstTokenP90),
                    limit(options.first_token_limit),
                ],
            ),
            (
                "Time per output token (ms)",
                vec![
                    figure("p50", FigureKind::PerTokenP50),
                    figure("p90", FigureKind::PerTokenP90),
                    limit(options.token_limit),
                ],
            ),
            (
                "Good requests and cache hits (%)",
                vec![good, curve("cached tokens", &|level| Some(level.cached_share? * 100.0))],
            ),
            ("Output tokens per second", vec![figure("all agents", FigureKind::Tokens)]),
        ];

        let plots =
            plots.into_iter().map(|(title, series)| plot(title, series)).collect::<Result<String, _>>()?;
        let row = |tag: &str, cells: [String; 8]| {
            format!(
                "<tr>{}</tr>\n",
                cells.map(|cell| format!("<{tag}>{}</{tag}>", escape_markup(&cell))).concat()
            )
        };

        let rows: String = self.levels.iter().map(|level| row("td", level.cells())).collect();
        let title = format!("Agents on {}", escape_markup(&options.model));
        let head = row("th", AgentLevel::COLUMNS.map(str::to_owned));
        Ok(format!(
            "<!DOCTYPE html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title><style>{STYLE}</style>\n\
             <h1>{title}</h1>\n<p>{}</p>\n{plots}<table>\n{head}{rows}</table></html>\n",
            escape_markup(&self.summary())
        ))
    }
}

fn plot(title: &str, series: Vec<Series>) -> Result<String, Box<dyn Error + Send + Sync>> {
    let points = series.iter().flat_map(|(_, points)| points);
    let (right, top) = points.fold((1.0_f64, 1.0_f64), |(right, top), (x, y)| (right.max(*x), top.max(*y)));
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .caption(title, ("sans-serif", 19))
            .margin(12)
            .x_label_area_size(36)
            .y_label_area_size(56)
            .build_cartesian_2d(0.0..right * 1.05, 0.0..top * 1.35)?;

        let label = |value: &f64| format!("{value}");
        chart
            .configure_mesh()
            .light_line_style(WHITE)
            .x_label_formatter(&label)
            .y_label_formatter(&label)
            .x_desc("agents")
            .draw()?;

        for (index, (label, points)) in series.into_iter().enumerate() {
            let colour =
                if label == "limit" { BLACK.to_rgba() } else { Palette99::pick(index * 3).to_rgba() };
            chart.draw_series(
                points
                    .iter()
                    .filter(|_| label != "limit")
                    .map(|point| Circle::new(*point, 3, colour.filled())),
            )?;

            let line = chart.draw_series(LineSeries::new(points, colour))?;
            line.label(label).legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], colour));
        }

        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .background_style(WHITE)
            .draw()?;

        area.present()?;
    }

    Ok(svg)
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::search;

    #[test]
    fn the_page_has_four_plots_and_the_name_of_the_model_stays_text() {
        for capacity in [0, 40] {
            let page = search(capacity).to_html().unwrap();
            assert!(
                page.matches("<svg").count() == 4 && page.contains("&lt;m&gt;") && !page.contains("<m>"),
                "{page}"
            );
        }
    }
}
