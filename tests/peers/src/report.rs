//! The results of `peers compare`, as JSON and as Markdown.

use std::fmt;

use serde::Serialize;

use crate::load::{Measurement, Operation, Workload};
use crate::machine::Machine;
use crate::systems::Case;

#[derive(Serialize, Debug)]
pub struct Report {
    machine: Machine,
    versions: Vec<String>,
    workload: Workload,
    in_flight: Vec<u16>,
    rounds: u16,
    cells: Vec<Cell>,
}

impl Report {
    pub fn new(
        machine: Machine,
        versions: Vec<String>,
        workload: Workload,
        in_flight: Vec<u16>,
        rounds: u16,
    ) -> Self {
        Self {
            machine,
            versions,
            workload,
            in_flight,
            rounds,
            cells: Vec::new(),
        }
    }

    pub fn add(&mut self, case: Case, in_flight: u16, measurement: Measurement) {
        match self
            .cells
            .iter_mut()
            .find(|cell| cell.case == case && cell.in_flight == in_flight)
        {
            Some(cell) => cell.rounds.push(measurement),
            None => self.cells.push(Cell {
                case,
                in_flight,
                rounds: vec![measurement],
            }),
        }
    }

    /// Number of failed operations in all runs.
    pub fn failed(&self) -> u64 {
        self.cells.iter().map(Cell::failed).sum()
    }

    pub fn in_flight(&self) -> &[u16] {
        &self.in_flight
    }

    /// Returns a column of a table, from top to bottom.
    pub fn column(&self, operation: Operation, in_flight: u16) -> Vec<&Cell> {
        self.cells
            .iter()
            .filter(|cell| cell.case.operation == operation && cell.in_flight == in_flight)
            .collect()
    }

    /// Describes what was measured, and where.
    pub fn conditions(&self) -> [String; 4] {
        let Workload {
            connections,
            load_threads,
            records,
            value_size,
            warm_up_ms,
            duration_ms,
        } = self.workload;
        [
            format!("Machine: {}", self.machine),
            format!("Versions: {}", self.versions.join("; ")),
            format!(
                "Load: {records} records of {value_size} B; connections: {connections}; threads: \
                 {load_threads}"
            ),
            format!(
                "Rounds: {}; each run measures {duration_ms} ms, after a warm-up of {warm_up_ms} \
                 ms",
                self.rounds
            ),
        ]
    }

    fn write_table(&self, f: &mut fmt::Formatter<'_>, operation: Operation) -> fmt::Result {
        write!(f, "| {} per second; p99 | Durability |", operation.plural())?;
        for in_flight in &self.in_flight {
            write!(f, " {in_flight} in flight |")?;
        }
        writeln!(f, "\n|---|---|{}", "---|".repeat(self.in_flight.len()))?;

        let columns: Vec<_> = self
            .in_flight
            .iter()
            .map(|&in_flight| self.column(operation, in_flight))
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

/// All rounds of one case at one concurrency.
#[derive(Serialize, Debug)]
pub struct Cell {
    #[serde(flatten)]
    case: Case,
    in_flight: u16,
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
    let mut text = format!("{:.0}", (value / unit).round() * unit);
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
            in_flight: 1,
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
