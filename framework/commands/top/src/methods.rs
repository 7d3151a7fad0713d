//! The cluster-wide cost of each service method during the last interval.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::health::Interval;
use hovercraft_runtime::metrics::telemetry::method_counter_name;

#[derive(PartialEq, Debug, Default)]
pub(crate) struct MethodCost {
    /// Summed over the nodes, like `execution_us`, so a write counts once per node.
    executions: u64,
    execution_us: u64,
    /// The calls and errors that clients saw, each counted once.
    call_rate: f64,
    error_rate: f64,
}

impl MethodCost {
    pub(crate) fn execution_us(&self) -> u64 {
        self.execution_us
    }

    pub(crate) fn call_rate(&self) -> f64 {
        self.call_rate
    }

    pub(crate) fn error_rate(&self) -> f64 {
        self.error_rate
    }

    /// `None` if no time was measured, as happens with a few calls in sampled bundles.
    pub(crate) fn mean(&self) -> Option<Duration> {
        let nanos = self.execution_us.saturating_mul(1000);
        let mean = nanos.checked_div(self.executions)?;
        (mean > 0).then(|| Duration::from_nanos(mean))
    }
}

/// Returns the methods that were called, the most expensive first.
pub(crate) fn rank(interval: &Interval) -> Vec<(String, MethodCost)> {
    let prefix = method_counter_name("calls", "");
    let mut costs = BTreeMap::<&str, MethodCost>::new();
    for node in &interval.nodes {
        for calls in &node.now.counters {
            let Some(method) = calls.name.strip_prefix(prefix.as_str()) else {
                continue;
            };
            // A report has a limited number of methods. One that has just made it into the report
            // would show everything since startup as its increase.
            let before = &node.before.counters;
            let is_new = !before.is_empty() && before.iter().all(|old| old.name != calls.name);
            let executions = node.increase(&calls.name);
            if is_new || executions == 0 {
                continue;
            }

            let name = |counter: &str| method_counter_name(counter, method);
            let cost = costs.entry(method).or_default();
            cost.executions += executions;
            cost.execution_us += node.increase(&name("execution_us"));
            cost.call_rate += node.rate(&name("answered_calls"));
            cost.error_rate += node.rate(&name("answered_errors"));
        }
    }

    let mut ranked: Vec<_> = costs
        .into_iter()
        .map(|(name, cost)| (name.to_owned(), cost))
        .collect();
    ranked.sort_by_key(|(_, cost)| Reverse((cost.execution_us, cost.executions)));
    ranked
}

#[cfg(test)]
mod tests {
    use hovercraft_commands::health::Activity;
    use hovercraft_core::node::{CounterValue, StatusReport};

    use super::*;

    fn report(seconds: u64, methods: &[(&str, [u64; 4])]) -> StatusReport {
        let mut report = StatusReport::default();
        report.counters.push(CounterValue {
            name: "process.uptime_us".into(),
            value: seconds * 1_000_000,
        });
        for (method, values) in methods {
            let counters = ["calls", "execution_us", "answered_calls", "answered_errors"];
            for (counter, &value) in counters.into_iter().zip(values) {
                let name = method_counter_name(counter, method);
                report.counters.push(CounterValue { name, value });
            }
        }
        report
    }

    #[test]
    fn methods_are_ranked_by_time_and_a_write_is_one_call() {
        let before = report(1, &[("add", [0; 4]), ("idle", [5; 4]), ("scan", [0; 4])]);
        let nodes = [[0; 4], [2, 900, 2, 0]].map(|scan| {
            let methods = [
                ("add", [100, 200, 50, 4]),
                ("idle", [5; 4]),
                ("newly_reported", [9999; 4]),
                ("scan", scan),
            ];
            Activity::new(Some(&before), report(3, &methods), 0.0)
        });
        let ranked = rank(&Interval {
            nodes: nodes.into(),
            ..Interval::default()
        });

        let names: Vec<_> = ranked.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["scan", "add"]);
        let add = &ranked[1].1;
        assert_eq!((add.call_rate(), add.error_rate()), (50.0, 4.0));
        assert_eq!(add.mean(), Some(Duration::from_micros(2)));
    }
}
