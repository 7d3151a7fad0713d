//! The activity of a cluster between two rounds of reports.

use hovercraft_core::node::{Histogram, StatusReport};

use crate::reports::counter;

/// The activity of a cluster between two successive polls of its status reports.
#[derive(Clone, Debug, Default)]
pub struct Interval {
    /// The nodes that have answered, by id.
    pub nodes: Vec<Activity>,
    /// Ids of the nodes that have not answered.
    pub silent: Vec<u32>,
    /// One pair for each auxiliary process (aggregator, gateway or router): its name, and the
    /// number of requests that it has refused during the interval. The number is `None` if that
    /// process has not answered the status poll.
    pub roles: Vec<(&'static str, Option<u64>)>,
}

/// The activity of one node between two of its status reports.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The node's report at the start of the interval. It is empty if the node has restarted.
    pub before: StatusReport,
    /// The node's report at the end of the interval.
    pub now: StatusReport,
    /// Seconds by which the node's clock is ahead of this machine's; negative if it is behind. The
    /// magnitude is a lower bound on the real difference.
    pub clock_ahead: f64,
}

const UPTIME: &str = "process.uptime_us";

impl Interval {
    /// The leader with the highest term, or an unreplicated node.
    pub fn leader(&self) -> Option<&StatusReport> {
        let reports = self.nodes.iter().map(|node| &node.now);
        reports
            .filter(|report| matches!(&*report.role, "leader" | "unreplicated"))
            .max_by_key(|report| report.term)
    }

    /// Returns the activity of the node with this id, if it has answered.
    pub fn node(&self, id: u32) -> Option<&Activity> {
        self.nodes.iter().find(|node| node.now.node == id)
    }

    /// Increase of a counter on all nodes together.
    pub fn increase(&self, name: &str) -> u64 {
        self.nodes.iter().map(|node| node.increase(name)).sum()
    }

    /// Returns the durations that all nodes together have added to a histogram during the interval.
    pub fn histogram(&self, name: &str) -> Histogram {
        let mut sum = Histogram::default();
        self.nodes
            .iter()
            .for_each(|node| sum.add(&node.histogram(name)));
        sum
    }
}

impl Activity {
    /// Compares two reports of a node. Without the report `before`, no counter counts as increased.
    /// If the node has restarted in between, its counters count from 0.
    pub fn new(before: Option<&StatusReport>, now: StatusReport, clock_ahead: f64) -> Self {
        let before = before.unwrap_or(&now);
        let has_restarted = counter(&now, UPTIME) < counter(before, UPTIME);
        Self {
            before: if has_restarted {
                StatusReport::default()
            } else {
                before.clone()
            },
            now,
            clock_ahead,
        }
    }

    /// Current value of a counter or gauge; 0 if the node has none of this name.
    pub fn value(&self, name: &str) -> u64 {
        counter(&self.now, name)
    }

    /// Increase of a counter during the interval.
    pub fn increase(&self, name: &str) -> u64 {
        self.value(name).saturating_sub(counter(&self.before, name))
    }

    /// Increase of all counters whose names begin with one of the prefixes.
    pub fn increase_of_all(&self, prefixes: &[&str]) -> u64 {
        let names = self.now.counters.iter().map(|counter| &counter.name);
        names
            .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
            .map(|name| self.increase(name))
            .sum()
    }

    /// Whether the node has a counter whose name begins with `prefix`.
    pub fn has(&self, prefix: &str) -> bool {
        self.now
            .counters
            .iter()
            .any(|counter| counter.name.starts_with(prefix))
    }

    /// Increase of a counter per second.
    pub fn rate(&self, name: &str) -> f64 {
        match self.increase(UPTIME) {
            0 => 0.0,
            micros => self.increase(name) as f64 * 1e6 / micros as f64,
        }
    }

    /// Returns the durations that the node has added to a histogram during the interval.
    pub fn histogram(&self, name: &str) -> Histogram {
        let find = |report: &StatusReport| {
            report
                .histograms
                .iter()
                .find(|found| found.name == name)
                .cloned()
        };
        let mut new = find(&self.now).unwrap_or_default();
        new.subtract(&find(&self.before).unwrap_or_default());
        new
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::CounterValue;

    use super::*;

    #[test]
    fn rates_are_right_after_a_restart_and_after_silence() {
        let report = |seconds: u64, value| {
            let counters = [(UPTIME, seconds * 1_000_000), ("x", value)];
            let counters = counters
                .map(|(name, value)| CounterValue {
                    name: name.into(),
                    value,
                })
                .into();
            StatusReport {
                counters,
                ..StatusReport::default()
            }
        };
        let rate = |before: Option<StatusReport>| {
            Activity::new(before.as_ref(), report(4, 100), 0.0).rate("x")
        };
        assert_eq!(
            [Some(report(2, 80)), Some(report(9, 80)), None].map(rate),
            [10.0, 25.0, 0.0]
        );
    }
}
