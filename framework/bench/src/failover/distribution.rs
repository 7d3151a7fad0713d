//! The distribution of a duration over all repetitions.

use std::time::Duration;

use hovercraft_measure::latencies::{Latencies, Summary};
use serde::Serialize;

use crate::chart::Line;

#[derive(Clone, Debug, Serialize)]
pub(super) struct Distribution {
    #[serde(flatten)]
    summary: Summary,
    buckets: Vec<(f64, u64)>,
}

impl Distribution {
    pub(super) fn from_durations(times: impl Iterator<Item = Duration>) -> Self {
        let mut latencies = Latencies::default();
        for time in times {
            latencies.record(time);
        }
        Self {
            summary: latencies.summary(),
            buckets: latencies.buckets(),
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.summary.count
    }

    /// Median, 99th percentile and maximum, in ms.
    pub(super) fn cells(&self) -> [String; 3] {
        let Summary {
            count,
            p50_us,
            p99_us,
            max_us,
            ..
        } = self.summary;
        [p50_us, p99_us, max_us].map(|us| {
            if count == 0 {
                "-".to_owned()
            } else {
                format!("{:.2}", us / 1e3)
            }
        })
    }

    pub(super) fn cumulative_line(&self, name: String) -> Line {
        let mut cumulative = 0;
        let mut points = Vec::new();
        for &(us, count) in &self.buckets {
            let percent = |cumulative: u64| 100.0 * cumulative as f64 / self.summary.count as f64;
            points.extend([
                (percent(cumulative), us / 1e3),
                (percent(cumulative + count), us / 1e3),
            ]);
            cumulative += count;
        }
        Line { name, points }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_covers_0_to_100_percent() {
        let times =
            Distribution::from_durations([3, 1, 1, 2].into_iter().map(Duration::from_millis));
        let line = times.cumulative_line("crash".to_owned());
        let shares: Vec<f64> = line.points.iter().map(|(share, _)| *share).collect();
        assert_eq!(shares, [0.0, 50.0, 50.0, 75.0, 75.0, 100.0]);
        assert!((line.points[5].1 - 3.0).abs() < 0.01);
        assert_eq!(
            Distribution::from_durations(std::iter::empty()).cells(),
            ["-", "-", "-"]
        );
    }
}
