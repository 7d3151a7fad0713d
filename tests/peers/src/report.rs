//! The results of `peers compare`, as JSON and as Markdown.

use std::fmt;

use serde::Serialize;

use crate::compare::Durations;
use crate::load::{Data, Measurement, Operation, Workload};
use crate::machine::Machine;
use crate::systems::Case;

/// The conditions that the cells of a column share.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
pub struct Column {
    #[serde(flatten)]
    pub data: Data,
    pub in_flight: u16,
}

impl fmt::Display for Column {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = value_size(self.data);
        write!(f, "{size}, {} in flight", grouped(self.in_flight.into()))
    }
}

#[derive(Serialize, Debug)]
pub struct Report {
    machine: Machine,
    versions: Vec<String>,
    workload: Workload,
    durations: Durations,
    columns: Vec<Column>,
    rounds: u16,
    cells: Vec<Cell>,
}

impl Report {
    pub fn new(
        machine: Machine,
        versions: Vec<String>,
        workload: Workload,
        durations: Durations,
        columns: Vec<Column>,
        rounds: u16,
    ) -> Self {
        Self {
            machine,
            versions,
            workload,
            durations,
            columns,
            rounds,
            cells: Vec::new(),
        }
    }

    pub fn add(&mut self, case: Case, column: Column, measurement: Measurement) {
        match self
            .cells
            .iter_mut()
            .find(|cell| cell.case == case && cell.column == column)
        {
            Some(cell) => cell.rounds.push(measurement),
            None => self.cells.push(Cell {
                case,
                column,
                rounds: vec![measurement],
            }),
        }
    }

    /// Number of failed operations in all runs.
    pub fn failed(&self) -> u64 {
        self.cells.iter().map(Cell::failed).sum()
    }

    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// Returns the cells of a column, from top to bottom.
    pub fn cells(&self, operation: Operation, column: Column) -> Vec<&Cell> {
        self.cells
            .iter()
            .filter(|cell| cell.case.operation == operation && cell.column == column)
            .collect()
    }

    /// Describes what was measured, and where.
    pub fn conditions(&self) -> [String; 5] {
        let Workload {
            connections,
            load_threads,
            warm_up_ms,
        } = self.workload;
        let mut data: Vec<_> = self
            .columns
            .iter()
            .map(|column| {
                format!(
                    "{} of {}",
                    grouped(column.data.records),
                    value_size(column.data)
                )
            })
            .collect();
        data.dedup();
        [
            format!("Machine: {}", self.machine),
            format!("Versions: {}", self.versions.join("; ")),
            format!("Records: {}", data.join("; ")),
            format!(
                "Rounds: {}; connections: {connections}; threads: {load_threads}",
                self.rounds
            ),
            format!(
                "Runs: {}, after a warm-up of {warm_up_ms} ms",
                self.durations
            ),
        ]
    }

    fn write_table(&self, f: &mut fmt::Formatter<'_>, operation: Operation) -> fmt::Result {
        write!(f, "| {} per second; p99 | Durability |", operation.plural())?;
        for column in &self.columns {
            write!(f, " {column} |")?;
        }
        writeln!(f, "\n|---|---|{}", "---|".repeat(self.columns.len()))?;

        let columns: Vec<_> = self
            .columns
            .iter()
            .map(|&column| self.cells(operation, column))
            .collect();
        for (row, first) in columns[0].iter().enumerate() {
            write!(
                f,
                "| {} | `{}` |",
                first.case.name(),
                first.case.durability.name()
            )?;
            for column in &columns {
                write!(f, " {} |", column[row].text(column))?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in self.conditions() {
            writeln!(f, "- {line}")?;
        }
        for operation in Operation::ALL {
            writeln!(f)?;
            self.write_table(f, operation)?;
        }
        Ok(())
    }
}

/// All rounds of one case in one column.
#[derive(Serialize, Debug)]
pub struct Cell {
    #[serde(flatten)]
    case: Case,
    #[serde(flatten)]
    column: Column,
    rounds: Vec<Measurement>,
}

impl Cell {
    pub fn case(&self) -> Case {
        self.case
    }

    /// Median rate over the rounds.
    pub fn rate(&self) -> f64 {
        self.median(|round| round.rate)
    }

    fn failed(&self) -> u64 {
        self.rounds.iter().map(|round| round.failed).sum()
    }

    fn median(&self, figure: impl Fn(&Measurement) -> f64) -> f64 {
        let mut values: Vec<f64> = self.rounds.iter().map(figure).collect();
        values.sort_by(f64::total_cmp);
        f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
    }

    /// The rate is bold if it's the highest in `column` for this durability.
    fn text(&self, column: &[&Self]) -> String {
        let rate = self.rate();
        let mut rivals = column
            .iter()
            .filter(|other| other.case.durability == self.case.durability);
        let bold = if rivals.all(|other| other.rate() <= rate) {
            "**"
        } else {
            ""
        };
        let mut text = format!("{bold}{}{bold}", rounded(rate));

        if self.rounds.len() > 1 && rate > 0.0 {
            let deviation = self
                .rounds
                .iter()
                .map(|round| (round.rate - rate).abs())
                .fold(0.0, f64::max);
            text += &format!(" ±{:.0} %", 100.0 * deviation / rate);
        }
        text += &format!("; {} ms", rounded(self.median(|round| round.p99_us) / 1e3));
        if self.failed() > 0 {
            text += &format!("; {} failed", self.failed());
        }
        text
    }
}

/// Formats a figure with three significant digits, or two below 100.
pub fn rounded(value: f64) -> String {
    if value <= 0.0 {
        return "0".to_owned();
    }
    let magnitude = value.log10().floor() as i32;
    if magnitude < 1 {
        return format!("{value:.*}", (1 - magnitude) as usize);
    }

    let unit = 10f64.powi((magnitude - 2).max(0));
    grouped(((value / unit).round() * unit) as u64)
}

fn value_size(data: Data) -> String {
    match data.value_size {
        size if size.is_multiple_of(1000) => format!("{} kB", size / 1000),
        size => format!("{} B", grouped(size.into())),
    }
}

fn grouped(number: u64) -> String {
    let mut text = number.to_string();
    for position in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(position, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::systems::{Durability, System};

    fn cell(system: System, durability: Durability, rates: &[f64], failed: u64) -> Cell {
        let rounds = rates
            .iter()
            .map(|&rate| Measurement {
                rate,
                p50_us: 100.0,
                p99_us: 1500.0,
                failed,
            })
            .collect();
        Cell {
            case: Case::all(system, durability)[0],
            column: Column {
                data: Data {
                    records: 1,
                    value_size: 24,
                },
                in_flight: 1,
            },
            rounds,
        }
    }

    #[test]
    fn the_best_median_of_each_durability_is_bold_and_failures_show() {
        let memory = cell(System::Hovercraft, Durability::Memory, &[9000.0], 0);
        let loser = cell(
            System::Hovercraft,
            Durability::Sync,
            &[900.0, 3000.0, 1000.0],
            0,
        );
        let winner = cell(System::Etcd, Durability::Sync, &[1800.0, 2200.0], 1);

        let column = [&memory, &loser, &winner];
        let expected = [
            "**9,000**; 1.5 ms",
            "1,000 ±200 %; 1.5 ms",
            "**2,000** ±10 %; 1.5 ms; 2 failed",
        ];
        assert_eq!(column.map(|cell| cell.text(&column)), expected);
    }

    #[test]
    fn figures_are_rounded_and_grouped() {
        let values = [0.0, 0.0123, 1.26, 45.6, 999.9, 12_345.0, 1_234_567.0];
        assert_eq!(
            values.map(rounded),
            ["0", "0.012", "1.3", "46", "1,000", "12,300", "1,230,000"]
        );
    }
}
