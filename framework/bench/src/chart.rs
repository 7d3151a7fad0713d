//! SVG charts.

use std::io;

use plotters::coord::CoordTranslate;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

/// A line in a chart.
#[derive(Clone, Debug)]
pub struct Line {
    /// Name in the legend.
    pub name: String,
    /// Points (x, y), from left to right.
    pub points: Vec<(f64, f64)>,
}

/// Title and axis labels of a chart.
#[derive(Clone, Copy, Debug)]
pub struct Labels<'a> {
    /// Title above the chart.
    pub title: &'a str,
    /// Label of the x axis.
    pub x: &'a str,
    /// Label of the y axis.
    pub y: &'a str,
}

/// Why a chart couldn't be drawn.
#[derive(Debug, thiserror::Error)]
pub enum ChartError {
    /// There are no positive values to draw.
    #[error("the chart has no data to draw")]
    Empty,
    /// The drawing library failed.
    #[error("the chart cannot be drawn: {0}")]
    Drawing(#[from] DrawingAreaErrorKind<io::Error>),
}

type DrawResult = Result<(), DrawingAreaErrorKind<io::Error>>;

const SIZE: (u32, u32) = (860, 520);
const GROUP_FILL: f64 = 0.8;
const GROUP_MARGIN: f64 = 0.1;
const BAR_FILL: f64 = 0.92;
/// Pixels per group in [`bars`].
const NAME_WIDTH: u32 = 115;
const ROW_NAME_WIDTH: u32 = 400;
const ROW_HEIGHT: u32 = 24;
const COLOURS: [RGBColor; 8] = [
    RGBColor(31, 119, 180),
    RGBColor(214, 39, 40),
    RGBColor(44, 160, 44),
    RGBColor(255, 127, 14),
    RGBColor(148, 103, 189),
    RGBColor(140, 86, 75),
    RGBColor(23, 190, 207),
    RGBColor(127, 127, 127),
];

/// Draws lines with a logarithmic y axis, and a horizontal line at the latency objective `slo`.
pub fn lines(labels: Labels<'_>, lines: &[Line], slo: Option<f64>) -> Result<String, ChartError> {
    let points = || lines.iter().flat_map(|line| line.points.iter().copied());
    let x_max = points().map(|(x, _)| x).fold(0.0, f64::max);
    let y_values: Vec<f64> = points()
        .map(|(_, y)| y)
        .chain(slo)
        .filter(|y| *y > 0.0)
        .collect();
    if x_max <= 0.0 || y_values.is_empty() || points().next().is_none() {
        return Err(ChartError::Empty);
    }

    let y_min = y_values.iter().copied().fold(f64::MAX, f64::min);
    let y_max = y_values.iter().copied().fold(0.0, f64::max);
    let x_end = x_max * 1.05;
    let y_range = y_min / 1.5..y_max * 1.5;

    render(labels, SIZE, |frame| {
        let mut chart = frame.build_cartesian_2d(0.0..x_end, y_range.log_scale())?;
        chart
            .configure_mesh()
            .x_desc(labels.x)
            .y_desc(labels.y)
            .light_line_style(WHITE)
            .draw()?;

        for (line, colour) in lines.iter().zip(COLOURS.iter().cycle()) {
            chart
                .draw_series(LineSeries::new(
                    line.points.iter().copied(),
                    colour.stroke_width(2),
                ))?
                .label(&line.name)
                .legend(move |(x, y)| {
                    PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2))
                });
            chart.draw_series(
                line.points
                    .iter()
                    .map(|&point| Circle::new(point, 3, colour.filled())),
            )?;
        }

        if let Some(slo) = slo {
            chart
                .draw_series(LineSeries::new(
                    [(0.0, slo), (x_end, slo)],
                    BLACK.stroke_width(1),
                ))?
                .label("SLO")
                .legend(|(x, y)| PathElement::new([(x, y), (x + 18, y)], BLACK.stroke_width(1)));
        }
        add_legend(&mut chart)
    })
}

/// Draws quantities over time, with both axes starting at zero.
pub fn time_series(labels: Labels<'_>, lines: &[Line]) -> Result<String, ChartError> {
    let max_of = |coordinate: fn(&(f64, f64)) -> f64| {
        lines
            .iter()
            .flat_map(|line| &line.points)
            .map(coordinate)
            .fold(0.0, f64::max)
    };
    let x_max = max_of(|(x, _)| *x);
    let y_max = max_of(|(_, y)| *y);
    if x_max <= 0.0 || y_max <= 0.0 {
        return Err(ChartError::Empty);
    }

    render(labels, SIZE, |frame| {
        let mut chart = frame.build_cartesian_2d(0.0..x_max, 0.0..y_max * 1.3)?;
        chart
            .configure_mesh()
            .x_desc(labels.x)
            .y_desc(labels.y)
            .light_line_style(WHITE)
            .draw()?;

        for (line, colour) in lines.iter().zip(COLOURS.iter().cycle()) {
            chart
                .draw_series(LineSeries::new(
                    line.points.iter().copied(),
                    colour.stroke_width(1),
                ))?
                .label(&line.name)
                .legend(move |(x, y)| {
                    PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2))
                });
        }
        add_legend(&mut chart)
    })
}

/// Arranges charts from [`time_series`] in two columns.
pub fn grid(charts: &[String]) -> String {
    let (width, height) = SIZE;
    let rows = charts.len().div_ceil(2) as u32;
    let mut svg = format!(
        r#"<svg viewBox="0 0 {} {}" xmlns="http://www.w3.org/2000/svg">"#,
        2 * width,
        rows * height
    );

    for (index, chart) in (0..).zip(charts) {
        svg += &format!(
            "\n<g transform=\"translate({} {})\">\n{chart}</g>",
            index % 2 * width,
            index / 2 * height
        );
    }
    svg + "\n</svg>\n"
}

/// Draws groups of bars, with one bar per series in each group. A missing value leaves a gap.
pub fn bars(
    labels: Labels<'_>,
    groups: &[String],
    series: &[(String, Vec<Option<f64>>)],
) -> Result<String, ChartError> {
    let y_max = longest_bar(groups, series)?;
    let size = (SIZE.0.max(NAME_WIDTH * groups.len() as u32), SIZE.1);

    render(labels, size, |frame| {
        let mut chart = frame.build_cartesian_2d(0.0..groups.len() as f64, 0.0..y_max * 1.15)?;

        // Label only the middle of each group.
        let group_label = |x: &f64| {
            let group = x.floor();
            if (x - group - 0.5).abs() < 1e-6 {
                groups.get(group as usize).cloned().unwrap_or_default()
            } else {
                String::new()
            }
        };
        chart
            .configure_mesh()
            .disable_x_mesh()
            .x_labels(groups.len() * 2 + 1)
            .x_label_formatter(&group_label)
            .x_desc(labels.x)
            .y_desc(labels.y)
            .light_line_style(WHITE)
            .draw()?;

        let bar_width = GROUP_FILL / series.len().max(1) as f64;
        for (series_index, ((name, values), colour)) in
            series.iter().zip(COLOURS.iter().cycle()).enumerate()
        {
            let rectangle = |(group, value): (usize, &Option<f64>)| {
                let left = group as f64 + GROUP_MARGIN + series_index as f64 * bar_width;
                value.map(|value| {
                    Rectangle::new(
                        [(left, 0.0), (left + bar_width * BAR_FILL, value)],
                        colour.filled(),
                    )
                })
            };
            chart
                .draw_series(values.iter().enumerate().filter_map(rectangle))?
                .label(name)
                .legend(move |(x, y)| {
                    Rectangle::new([(x, y - 5), (x + 14, y + 5)], colour.filled())
                });
        }
        add_legend(&mut chart)
    })
}

/// Draws multiples of a baseline, which a horizontal line marks.
pub fn ratio_lines(labels: Labels<'_>, lines: &[Line]) -> Result<String, ChartError> {
    let points = || lines.iter().flat_map(|line| line.points.iter().copied());
    let y_max = points().map(|(_, y)| y).fold(0.0, f64::max);
    if y_max <= 0.0 {
        return Err(ChartError::Empty);
    }
    let left = points().map(|(x, _)| x - 0.25).fold(f64::MAX, f64::min);
    let right = points().map(|(x, _)| x + 0.25).fold(f64::MIN, f64::max);

    render(labels, SIZE, |frame| {
        let mut chart = frame.build_cartesian_2d(left..right, 0.0..y_max.max(1.0) * 1.25)?;
        let x_label = |x: &f64| {
            if points().any(|(point_x, _)| (point_x - x).abs() < 1e-6) {
                format!("{x:.0}")
            } else {
                String::new()
            }
        };

        chart
            .configure_mesh()
            .disable_x_mesh()
            .x_labels((right - left) as usize + 2)
            .x_label_formatter(&x_label)
            .x_desc(labels.x)
            .y_desc(labels.y)
            .light_line_style(WHITE)
            .draw()?;

        chart.draw_series(LineSeries::new(
            [(left, 1.0), (right, 1.0)],
            BLACK.stroke_width(1),
        ))?;
        for (line, colour) in lines.iter().zip(COLOURS.iter().cycle()) {
            chart
                .draw_series(
                    LineSeries::new(line.points.iter().copied(), colour.filled().stroke_width(2))
                        .point_size(4),
                )?
                .label(&line.name)
                .legend(move |(x, y)| {
                    PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2))
                });
        }
        add_legend(&mut chart)
    })
}

/// Like [`bars`], but horizontal, which suits many groups with long names.
pub fn horizontal_bars(
    labels: Labels<'_>,
    groups: &[String],
    series: &[(String, Vec<Option<f64>>)],
) -> Result<String, ChartError> {
    let x_max = longest_bar(groups, series)?;
    let size = (SIZE.0, SIZE.1.max(ROW_HEIGHT * groups.len() as u32 + 110));
    let top = groups.len() as f64;

    render(labels, size, |frame| {
        let mut chart = frame
            .y_label_area_size(ROW_NAME_WIDTH)
            .build_cartesian_2d(0.0..x_max * 1.35, 0.0..top)?;
        chart
            .configure_mesh()
            .disable_y_mesh()
            .y_labels(0)
            .x_desc(labels.x)
            .y_desc(labels.y)
            .light_line_style(WHITE)
            .draw()?;

        let font = TextStyle::from(("sans-serif", 14)).pos(Pos::new(HPos::Right, VPos::Center));
        // Unlike a series, the plotting area can draw outside the axes.
        for (group, name) in groups.iter().enumerate() {
            let text = Text::new(name.clone(), (-8, 0), font.clone());
            chart
                .plotting_area()
                .draw(&(EmptyElement::at((0.0, top - group as f64 - 0.5)) + text))?;
        }

        let bar_height = GROUP_FILL / series.len().max(1) as f64;
        for (series_index, ((name, values), colour)) in
            series.iter().zip(COLOURS.iter().cycle()).enumerate()
        {
            let rectangle = |(group, value): (usize, &Option<f64>)| {
                let upper = top - group as f64 - GROUP_MARGIN - series_index as f64 * bar_height;
                value.map(|value| {
                    Rectangle::new(
                        [(0.0, upper), (value, upper - bar_height * BAR_FILL)],
                        colour.filled(),
                    )
                })
            };
            chart
                .draw_series(values.iter().enumerate().filter_map(rectangle))?
                .label(name)
                .legend(move |(x, y)| {
                    Rectangle::new([(x, y - 5), (x + 14, y + 5)], colour.filled())
                });
        }
        add_legend_at(&mut chart, SeriesLabelPosition::UpperRight)
    })
}

fn longest_bar(
    groups: &[String],
    series: &[(String, Vec<Option<f64>>)],
) -> Result<f64, ChartError> {
    let longest = series
        .iter()
        .flat_map(|(_, values)| values.iter().flatten().copied())
        .fold(0.0, f64::max);
    if groups.is_empty() || longest <= 0.0 {
        Err(ChartError::Empty)
    } else {
        Ok(longest)
    }
}

/// Renders an SVG.
fn render(
    labels: Labels<'_>,
    size: (u32, u32),
    draw: impl FnOnce(&mut ChartBuilder<'_, '_, SVGBackend<'_>>) -> DrawResult,
) -> Result<String, ChartError> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
    area.fill(&WHITE)?;

    let mut frame = ChartBuilder::on(&area);
    frame
        .caption(labels.title, ("sans-serif", 18))
        .margin(14)
        .x_label_area_size(44)
        .y_label_area_size(70);
    draw(&mut frame)?;

    area.present()?;
    drop(frame);
    drop(area);
    Ok(svg)
}

fn add_legend<'a, 'b: 'a, C: CoordTranslate>(
    chart: &mut ChartContext<'a, SVGBackend<'b>, C>,
) -> DrawResult {
    add_legend_at(chart, SeriesLabelPosition::UpperLeft)
}

fn add_legend_at<'a, 'b: 'a, C: CoordTranslate>(
    chart: &mut ChartContext<'a, SVGBackend<'b>, C>,
    position: SeriesLabelPosition,
) -> DrawResult {
    chart
        .configure_series_labels()
        .position(position)
        .background_style(WHITE.mix(0.8))
        .border_style(BLACK.mix(0.3))
        .draw()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LABELS: Labels<'static> = Labels {
        title: "latency",
        x: "operations/s",
        y: "µs",
    };

    #[test]
    fn charts_contain_titles_labels_and_series_names() {
        let line = Line {
            name: "p99 of hovercraft".into(),
            points: vec![(1000.0, 80.0), (2000.0, 900.0)],
        };
        let svg = lines(LABELS, &[line], Some(500.0)).expect("a chart with data can be drawn");
        for word in ["<svg", "p99 of hovercraft", "operations/s", "SLO"] {
            assert!(svg.contains(word), "{word}");
        }

        let line = Line {
            name: "disk of n1".into(),
            points: vec![(0.0, 10.0), (1.0, 0.0), (2.0, 12.0)],
        };
        assert!(
            time_series(LABELS, &[line])
                .expect("a chart with data can be drawn")
                .contains("disk of n1")
        );

        let series = [("leader".to_owned(), vec![Some(1.0), None])];
        let svg = bars(LABELS, &["raft 3".into(), "raft 5".into()], &series)
            .expect("a chart with data can be drawn");
        for word in ["raft 3", "raft 5", "leader"] {
            assert!(svg.contains(word), "{word}");
        }
    }

    #[test]
    fn charts_without_data_are_refused() {
        assert!(matches!(
            lines(LABELS, &[], Some(1.0)),
            Err(ChartError::Empty)
        ));
        assert!(matches!(time_series(LABELS, &[]), Err(ChartError::Empty)));
        assert!(matches!(ratio_lines(LABELS, &[]), Err(ChartError::Empty)));
        assert!(matches!(
            horizontal_bars(LABELS, &[], &[]),
            Err(ChartError::Empty)
        ));
        assert!(matches!(bars(LABELS, &[], &[]), Err(ChartError::Empty)));
    }
}
