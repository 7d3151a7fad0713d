use hovercraft_core::node::{Histogram, StatusReport};

use super::probe::Listening;
use crate::reports::counter;

/// A cluster's activity between two polls.
#[derive(Clone, Debug, Default)]
pub struct Interval {
    /// The nodes that answered, sorted by id.
    pub nodes: Vec<Activity>,
    /// Ids of the nodes that didn't answer.
    pub silent: Vec<u32>,
    /// The silent nodes that accept connections. Only probed while no leader answers.
    pub listening: Vec<Listening>,
    /// The network roles.
    pub roles: Vec<RoleActivity>,
}

/// One network role's activity between two polls.
#[derive(Clone, Debug)]
pub struct RoleActivity {
    /// The role's name, such as `gateway`.
    pub name: &'static str,
    /// How many requests it rejected, or `None` if it didn't answer.
    pub rejected: Option<u64>,
}

/// One node's activity between two reports.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The report at the start of the interval, or an empty one if the node has restarted.
    pub before: StatusReport,
    /// The report at the end of the interval.
    pub now: StatusReport,
    /// How far the node's clock is ahead of ours, in seconds, or negative if it's behind. This is a
    /// lower bound.
    pub clock_ahead: f64,
}

const UPTIME: &str = "process.uptime_us";

impl Interval {
    /// Returns the leader with the highest term, or an unreplicated node.
    pub fn leader(&self) -> Option<&StatusReport> {
        let reports = self.nodes.iter().map(|node| &node.now);
        reports
            .filter(|report| matches!(&*report.role, "leader" | "unreplicated"))
            .max_by_key(|report| report.term)
    }

    /// Returns a node's activity, if it answered.
    pub fn node(&self, id: u32) -> Option<&Activity> {
        self.nodes.iter().find(|node| node.now.node == id)
    }

    /// Returns a counter's increase, summed over all nodes.
    pub fn increase(&self, name: &str) -> u64 {
        self.nodes.iter().map(|node| node.increase(name)).sum()
    }

    /// Returns the samples that all nodes added to a histogram.
    pub fn histogram(&self, name: &str) -> Histogram {
        let mut sum = Histogram::default();
        for node in &self.nodes {
            sum.add(&node.histogram(name));
        }
        sum
    }
}

impl Activity {
    /// Compares two reports. Without `before` nothing has increased, and after a restart the
    /// counters are measured from 0.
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

    /// Returns the current value of a counter or gauge, or 0 if there is none.
    pub fn value(&self, name: &str) -> u64 {
        counter(&self.now, name)
    }

    /// Returns a counter's increase.
    pub fn increase(&self, name: &str) -> u64 {
        self.value(name).saturating_sub(counter(&self.before, name))
    }

    /// Returns the total increase of the counters that match any of `prefixes`.
    pub fn increase_by_prefixes(&self, prefixes: &[&str]) -> u64 {
        let names = self.now.counters.iter().map(|counter| &counter.name);
        names
            .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
            .map(|name| self.increase(name))
            .sum()
    }

    /// Whether any counter's name starts with `prefix`.
    pub fn has_counter_with_prefix(&self, prefix: &str) -> bool {
        self.now
            .counters
            .iter()
            .any(|counter| counter.name.starts_with(prefix))
    }

    /// Returns a counter's increase per second.
    pub fn rate(&self, name: &str) -> f64 {
        match self.increase(UPTIME) {
            0 => 0.0,
            micros => self.increase(name) as f64 * 1e6 / micros as f64,
        }
    }

    /// Returns the samples that the node added to a histogram.
    pub fn histogram(&self, name: &str) -> Histogram {
        let find = |report: &StatusReport| {
            report
                .histograms
                .iter()
                .find(|found| found.name == name)
                .cloned()
        };
        let mut added = find(&self.now).unwrap_or_default();
        added.subtract(&find(&self.before).unwrap_or_default());
        added
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::node::CounterValue;

    use super::*;

    #[test]
    fn rates_are_correct_after_a_restart_and_after_silence() {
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
