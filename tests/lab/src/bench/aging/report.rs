//! Checks, tabulates and plots the measurements.

use std::time::Duration;

use hovercraft_bench::chart::{self, ChartError, Labels, Line};
use hovercraft_measure::statistics::median;
use hovercraft_measure::verdict::Check;
use serde::Serialize;

use super::chore::Chore;
use super::workload::Workload;

/// Maximum ratio of the final to the initial CPU time per operation.
const SLOWDOWN_MAX: f64 = 1.3;
const MIB: f64 = (1 << 20) as f64;

/// One interval of one workload.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Sample {
    /// End of the interval, in seconds since the fill completed.
    pub(super) at_s: f64,
    /// Successful operations.
    pub(super) operations: u64,
    pub(super) failed: u64,
    /// CPU time, averaged over the nodes.
    pub(super) cpu_us: f64,
    pub(super) p99_ms: f64,
    /// Peak anonymous memory of any node.
    pub(super) memory_bytes: u64,
    /// Size of the largest data directory.
    pub(super) disk_bytes: u64,
}

/// All measurements of one workload.
#[derive(Debug, Serialize)]
pub(super) struct History {
    workload: Workload,
    backups: u32,
    restarts: u32,
    replacements: u32,
    /// The first sample covers the fill, and ends at time 0.
    samples: Vec<Sample>,
    /// Why the first operation failed before the measurement started, if any did.
    first_early_error: Option<String>,
    /// Why the first operation failed during the measurement, if any did.
    first_error: Option<String>,
}

impl History {
    pub(super) fn new(workload: Workload) -> Self {
        Self {
            workload,
            backups: 0,
            restarts: 0,
            replacements: 0,
            samples: Vec::new(),
            first_early_error: None,
            first_error: None,
        }
    }

    pub(super) fn workload(&self) -> Workload {
        self.workload
    }

    /// Adds a sample, with the first error in its interval.
    pub(super) fn push(&mut self, sample: Sample, first_error: Option<String>) {
        if self.samples.is_empty() {
            self.first_early_error = first_error;
        } else if self.first_error.is_none() {
            self.first_error = first_error;
        }
        self.samples.push(sample);
    }

    pub(super) fn count(&mut self, chore: Chore) {
        match chore {
            Chore::Backup => self.backups += 1,
            Chore::Restart => self.restarts += 1,
            Chore::Replace => self.replacements += 1,
        }
    }

    fn steady(&self) -> &[Sample] {
        self.samples.get(1..).unwrap_or_default()
    }

    /// Returns the CPU time per operation in the first and last `period`, in µs.
    fn cpu_at_ends(&self, period: Duration) -> [f64; 2] {
        let samples = self.steady();
        let end = samples.last().map_or(0.0, |last| last.at_s);
        let first = samples.partition_point(|sample| sample.at_s < period.as_secs_f64()) + 1;
        let last = samples.partition_point(|sample| sample.at_s <= end - period.as_secs_f64());
        [&samples[..first.min(samples.len())], &samples[last..]].map(cpu_per_operation)
    }

    fn peak_mib(&self, bytes: fn(&Sample) -> u64) -> f64 {
        self.samples.iter().map(bytes).max().unwrap_or(0) as f64 / MIB
    }

    /// Checks that no operation failed, and that the last `period` was about as cheap as the first.
    pub(super) fn checks(&self, period: Duration) -> [Check; 2] {
        // Failures during the fill only cause a warning, because the other clusters' fills saturate
        // the machine on purpose.
        let failed: u64 = self.steady().iter().map(|sample| sample.failed).sum();
        let [first, last] = self.cpu_at_ends(period);
        let slowdown = last / first;
        [
            Check {
                name: "replies",
                passed: failed == 0,
                says: format!(
                    "{}: {failed} operations had no reply or a wrong one{}",
                    self.workload,
                    error_note(self.first_error.as_deref())
                ),
            },
            Check {
                name: "cpu",
                passed: slowdown <= SLOWDOWN_MAX,
                says: format!(
                    "{}: the CPU time per operation changed by a factor of {slowdown:.2} (limit: \
                     {SLOWDOWN_MAX})",
                    self.workload
                ),
            },
        ]
    }

    /// Warns about operations that failed during the fill, which the checks ignore.
    pub(super) fn warning(&self) -> Option<String> {
        let failed = self.samples.first()?.failed;
        if failed == 0 {
            return None;
        }
        Some(format!(
            "{}: {failed} operations had no reply or a wrong one before the measurement started{}. \
             Run this workload alone (--workloads) to rule out overload from the other clusters",
            self.workload,
            error_note(self.first_early_error.as_deref())
        ))
    }

    /// Formats a row to go under [`TABLE_HEAD`].
    pub(super) fn row(&self, period: Duration) -> String {
        let [first, last] = self.cpu_at_ends(period);
        let p99 = median(&Vec::from_iter(
            self.steady().iter().map(|sample| sample.p99_ms),
        ));
        format!(
            "{:<9}{first:>14.1}{last:>7.1}{:>7.2}{p99:>9.1}{:>13.0}{:>11.0}{:>9}{:>10}{:>7}",
            self.workload,
            last / first,
            self.peak_mib(|sample| sample.memory_bytes),
            self.peak_mib(|sample| sample.disk_bytes),
            self.backups,
            self.restarts,
            self.replacements,
        )
    }
}

pub(super) const TABLE_HEAD: &str = "workload  µs/op: first   last  ratio  p99, ms  memory, MiB  \
                                     disk, MiB  backups  restarts  joins";

fn error_note(first_error: Option<&str>) -> String {
    first_error.map_or_else(String::new, |error| format!(" (first error: {error})"))
}

fn cpu_per_operation(samples: &[Sample]) -> f64 {
    let cpu_us: f64 = samples.iter().map(|sample| sample.cpu_us).sum();
    cpu_us / samples.iter().map(|sample| sample.operations).sum::<u64>() as f64
}

/// Plots CPU time, latency, memory and disk usage over time, with one line per workload.
pub(super) fn chart(histories: &[&History]) -> Result<String, ChartError> {
    let panel = |title, y, value: fn(&Sample) -> f64| {
        let line = |history: &&History| {
            let points = history
                .steady()
                .iter()
                .map(|sample| (sample.at_s / 60.0, value(sample)));
            Line {
                name: history.workload.to_string(),
                points: points.filter(|(_, y)| y.is_finite()).collect(),
            }
        };
        chart::time_series(
            Labels {
                title,
                x: "minutes",
                y,
            },
            &Vec::from_iter(histories.iter().map(line)),
        )
    };

    Ok(chart::grid(&[
        panel("CPU time of a node per operation", "µs", |sample| {
            cpu_per_operation(&[*sample])
        })?,
        panel("Latency, 99th percentile", "ms", |sample| sample.p99_ms)?,
        panel("Anonymous memory of the largest node", "MiB", |sample| {
            sample.memory_bytes as f64 / MIB
        })?,
        panel("Disk usage of the largest node", "MiB", |sample| {
            sample.disk_bytes as f64 / MIB
        })?,
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the checks that fail if CPU time grows by `slowdown` during a ten-minute run.
    fn failed_checks(slowdown: f64, failed: u64) -> Vec<&'static str> {
        let mut history = History::new(Workload::Queue);
        for step in 0..=60 {
            let cpu_us = match step {
                // Neither the fill nor a restart in the middle counts.
                0 | 30 => 1e9,
                1..30 => 1000.0,
                _ => 1000.0 * slowdown,
            };
            let at_s = f64::from(10 * step);
            let sample = Sample {
                at_s,
                operations: 100,
                failed,
                cpu_us,
                p99_ms: 1.0,
                memory_bytes: 1,
                disk_bytes: 1,
            };
            history.push(sample, None);
        }
        let checks = history.checks(Duration::from_secs(60));
        checks
            .iter()
            .filter(|check| !check.passed)
            .map(|check| check.name)
            .collect()
    }

    #[test]
    fn a_slowdown_and_a_failed_operation_each_fail_the_run() {
        assert_eq!(failed_checks(1.25, 0), [""; 0]);
        assert_eq!(failed_checks(1.35, 0), ["cpu"]);
        assert_eq!(failed_checks(1.0, 1), ["replies"]);
    }

    #[test]
    fn failures_before_the_measurement_only_cause_a_warning() {
        for failed in [0, 3] {
            let mut history = History::new(Workload::Queue);
            let sample = Sample {
                at_s: 0.0,
                operations: 100,
                failed,
                cpu_us: 1.0,
                p99_ms: 1.0,
                memory_bytes: 1,
                disk_bytes: 1,
            };
            history.push(sample, None);
            assert!(history.checks(Duration::from_secs(60))[0].passed);
            assert_eq!(history.warning().is_some(), failed > 0);
        }
    }

    #[test]
    fn the_warning_and_the_check_each_show_their_first_error() {
        let mut history = History::new(Workload::Queue);
        for error in [Some("early"), None, Some("timeout"), Some("later")] {
            let sample = Sample {
                at_s: 0.0,
                operations: 100,
                failed: u64::from(error.is_some()),
                cpu_us: 1.0,
                p99_ms: 1.0,
                memory_bytes: 1,
                disk_bytes: 1,
            };
            history.push(sample, error.map(str::to_owned));
        }

        let warning = history.warning().expect("an operation failed early");
        assert!(warning.contains("(first error: early)"));
        let [replies, _] = history.checks(Duration::from_secs(60));
        assert!(replies.says.ends_with("(first error: timeout)"));
    }

    #[test]
    fn a_run_without_samples_does_not_pass() {
        assert!(!History::new(Workload::Cache).checks(Duration::from_secs(60))[1].passed);
    }
}
