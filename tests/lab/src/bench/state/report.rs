//! Prints each figure as soon as it's measured, and keeps it for the JSON document.

use std::time::Duration;

use hovercraft_bench::progress::{self, ProgressBar};
use hovercraft_commands::output::{Failure, format_duration, group_digits, pluralize, say, tell};
use serde_json::{Value, json};

use super::load::Outcome;

pub(super) struct Report {
    is_json: bool,
    bar: ProgressBar,
    phase: &'static str,
    figures: Vec<Value>,
    /// One line for each phase in which operations failed.
    failures: Vec<String>,
}

impl Report {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            is_json,
            bar: progress::bar(""),
            phase: "",
            figures: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Names the phase that the following figures belong to.
    pub(super) fn begin(&mut self, phase: &'static str) {
        self.phase = phase;
        self.bar.set_name(phase.to_owned());
        self.print(phase);
    }

    pub(super) const fn phase(&self) -> &'static str {
        self.phase
    }

    pub(super) fn progress(&self, share: f64, message: &str) {
        self.bar.set_share(share);
        self.bar.set_message(message);
    }

    /// Adds a figure. NaN means that it couldn't be measured.
    pub(super) fn figure(&mut self, name: &str, value: f64, unit: &str, note: &str) {
        let number = match value {
            _ if !value.is_finite() => "-".to_owned(),
            _ if value >= 100.0 || value.fract() == 0.0 => group_digits(value as u64),
            _ => format!("{value:.2}"),
        };
        self.print(format!("  {name:<28}{number:>9} {unit:<4} {note}").trim_end());
        self.figures.push(json!({
            "phase": self.phase, "name": name, "value": value, "unit": unit, "note": note,
        }));
    }

    pub(super) fn time(&mut self, time: Duration, note: &str) {
        self.figure("time", time.as_secs_f64(), "s", note);
    }

    /// Adds a load's p99 and its failed operations.
    pub(super) fn outcome(&mut self, outcome: &Outcome) {
        let latencies = &outcome.latencies;
        let p99 = match latencies.count() {
            0 => f64::NAN,
            _ => latencies.quantile(0.99).as_secs_f64() * 1e3,
        };
        let note = format!(
            "of {}, longest {}",
            pluralize(latencies.count(), "operation"),
            format_duration(latencies.quantile(1.0))
        );
        self.figure("p99", p99, "ms", &note);
        self.failed("failed operations", outcome);
    }

    /// Adds the number of failed operations. Unless that is 0, the run will fail.
    pub(super) fn failed(&mut self, name: &str, outcome: &Outcome) {
        let error = outcome.first_error.as_deref().unwrap_or_default();
        self.figure(name, outcome.failed as f64, "", error);
        if outcome.failed > 0 {
            let count = pluralize(outcome.failed, "operation");
            let phase = self.phase;
            self.failures
                .push(format!("{phase}: {count}, the first with: {error}"));
        }
    }

    /// Fails if any operation has.
    pub(super) fn verdict(&self) -> Result<(), Failure> {
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(Failure::new("operations failed").means(self.failures.join("\n")))
    }

    pub(super) fn figures(&self) -> &[Value] {
        &self.figures
    }

    /// Prints a line, to stderr if stdout is reserved for JSON.
    pub(super) fn print(&self, line: &str) {
        self.bar.clear();
        if self.is_json { tell(line) } else { say(line) }
    }
}
