//! A bar chart of the median rates, with a panel for each column of the tables.

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

use crate::load::Operation;
use crate::report::{Cell, Report, rounded};
use crate::systems::System;

// All sizes are in pixels.
const MARGIN: i32 = 16;
const ROW_HEIGHT: i32 = 20;
const LABEL_WIDTH: i32 = 340;
const PANEL_WIDTH: i32 = 170;
const BAR_WIDTH_MAX: f64 = 100.0;
/// Enough for the text above the panels.
const WIDTH_MIN: i32 = 800;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Returns the chart as SVG.
pub fn draw(report: &Report) -> Result<String> {
    let conditions = report.conditions();
    // Each operation also has an empty row and a heading.
    let rows_of = |operation| report.cells(operation, report.columns()[0]).len() + 2;
    let rows = conditions.len() + Operation::ALL.map(rows_of).iter().sum::<usize>();
    let width = WIDTH_MIN.max(LABEL_WIDTH + PANEL_WIDTH * report.columns().len() as i32);
    let height = 2 * MARGIN + ROW_HEIGHT * rows as i32;

    let mut svg = String::new();
    {
        let area =
            SVGBackend::with_string(&mut svg, (width as u32, height as u32)).into_drawing_area();
        area.fill(&WHITE)?;
        let mut y = MARGIN;
        for line in &conditions {
            write(&area, line, MARGIN, y)?;
            y += ROW_HEIGHT;
        }
        for operation in Operation::ALL {
            draw_operation(&area, report, operation, y + ROW_HEIGHT)?;
            y += ROW_HEIGHT * rows_of(operation) as i32;
        }
        area.present()?;
    }
    Ok(svg)
}

fn draw_operation(area: &Area<'_>, report: &Report, operation: Operation, top: i32) -> Result<()> {
    let heading = ("sans-serif", 16, FontStyle::Bold).into_text_style(area);
    area.draw_text(
        &format!("{} per second", operation.plural()),
        &heading,
        (MARGIN, top),
    )?;

    for (panel, &column) in (0..).zip(report.columns()) {
        let left = LABEL_WIDTH + panel * PANEL_WIDTH;
        area.draw_text(&column.to_string(), &heading, (left, top))?;

        let cells = report.cells(operation, column);
        let rate_max = cells.iter().map(|cell| cell.rate()).fold(1.0, f64::max);
        for (row, cell) in (1..).zip(cells) {
            let y = top + row * ROW_HEIGHT;
            if panel == 0 {
                write(
                    area,
                    &format!("{}: {}", cell.case().durability.name(), cell.case().name()),
                    MARGIN,
                    y,
                )?;
            }
            let right = left + 1 + (BAR_WIDTH_MAX * cell.rate() / rate_max) as i32;
            area.draw(&Rectangle::new(
                [(left, y - 2), (right, y + ROW_HEIGHT - 7)],
                color(cell).filled(),
            ))?;
            write(area, &rounded(cell.rate()), right + 5, y)?;
        }
    }
    Ok(())
}

fn write(area: &Area<'_>, text: &str, x: i32, y: i32) -> Result<()> {
    Ok(area.draw_text(text, &("sans-serif", 14).into_text_style(area), (x, y))?)
}

fn color(cell: &Cell) -> RGBColor {
    match cell.case().system {
        System::Hovercraft => RGBColor(0, 114, 178),
        System::Typed => RGBColor(86, 180, 233),
        System::Redis => RGBColor(213, 94, 0),
        System::Etcd => RGBColor(0, 158, 115),
        System::Hiqlite => RGBColor(230, 159, 0),
    }
}
