//! Open-loop schedules, where operations are due whether or not earlier ones have completed.

use std::time::Duration;

use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The distribution of inter-arrival times.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Process {
    /// Exponential gaps, as from many independent clients.
    Poisson,
    /// Equal gaps.
    Fixed,
}

/// An endless schedule of operations.
#[derive(Debug)]
pub struct Arrivals {
    process: Process,
    mean_gap_ns: f64,
    /// Fractional, so that the rate stays exact.
    next_due_ns: f64,
    rng: SmallRng,
}

impl Arrivals {
    /// Creates schedule number `part` of `parts`, which together run at `rate` operations per
    /// second. Panics unless `rate` is positive and finite, and `part < parts`.
    pub fn new(
        process: Process,
        rate: f64,
        start: Instant,
        seed: u64,
        part: usize,
        parts: usize,
    ) -> Self {
        assert!(
            rate > 0.0 && rate.is_finite(),
            "the rate must be a positive number"
        );
        assert!(part < parts, "part {part} of {parts} does not exist");

        let mean_gap_ns = 1e9 * parts as f64 / rate;
        let mut arrivals = Self {
            process,
            mean_gap_ns,
            next_due_ns: start.as_nanos() as f64,
            rng: SmallRng::seed_from_u64(seed ^ part as u64),
        };
        arrivals.next_due_ns += match process {
            Process::Poisson => arrivals.next_gap_ns(),
            Process::Fixed => mean_gap_ns * (part + 1) as f64 / parts as f64,
        };
        arrivals
    }

    /// Returns when the next operation is due.
    pub fn next_due(&self) -> Instant {
        Instant::from_nanos(self.next_due_ns as u64)
    }

    /// Returns the mean gap within this part of the schedule.
    pub fn mean_gap(&self) -> Duration {
        Duration::from_nanos(self.mean_gap_ns as u64)
    }

    /// Advances to the next operation.
    pub fn advance(&mut self) {
        self.next_due_ns += self.next_gap_ns();
    }

    fn next_gap_ns(&mut self) -> f64 {
        match self.process {
            // 1 - [0, 1) is never 0, so the logarithm is finite.
            Process::Poisson => -self.mean_gap_ns * (1.0 - self.rng.random::<f64>()).ln(),
            Process::Fixed => self.mean_gap_ns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statistics::anderson_darling;

    #[test]
    fn parts_with_fixed_gaps_interleave() {
        let mut due = Vec::new();
        for part in 0..3 {
            let mut arrivals = Arrivals::new(Process::Fixed, 3e6, Instant::ZERO, 1, part, 3);
            for _ in 0..4 {
                due.push(arrivals.next_due().as_nanos().div_ceil(10) * 10);
                arrivals.advance();
            }
        }
        due.sort_unstable();
        let expected: Vec<u64> = (1..=12)
            .map(|i: u64| (i * 1000).div_ceil(3).div_ceil(10) * 10)
            .collect();
        assert_eq!(due, expected);
    }

    #[test]
    fn poisson_parts_add_up_to_a_poisson_process() {
        let mut due = Vec::new();
        for part in 0..4 {
            let mut arrivals = Arrivals::new(Process::Poisson, 1000.0, Instant::ZERO, 7, part, 4);
            while arrivals.next_due() < Instant::from_nanos(10_000_000_000) {
                due.push(arrivals.next_due().as_nanos());
                arrivals.advance();
            }
        }
        due.sort_unstable();
        // We expect 10,000 arrivals, and allow four standard deviations.
        assert!((9600..=10_400).contains(&due.len()), "{}", due.len());
        let gaps: Vec<f64> = due
            .windows(2)
            .map(|pair| (pair[1] - pair[0]) as f64)
            .collect();
        assert!(
            anderson_darling::statistic(&gaps).expect("there are enough gaps")
                < anderson_darling::CRITICAL
        );
    }
}
