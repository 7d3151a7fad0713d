//! Identifies a system's bottleneck.

use hovercraft_measure::statistics::median;
use serde::Serialize;

/// Saturation threshold for the load generator and the machine.
const TESTBED_SATURATED: f64 = 0.9;
/// Saturation threshold for a node's CPU quota or link. Unused quota doesn't carry over, so a node
/// loses some whenever it waits for a peer.
const NODE_SATURATED: f64 = 0.85;

/// Utilization of each resource, where 1 means fully used.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Utilization {
    /// The busiest node's CPU time relative to its quota, if it has one.
    pub cpu: Option<f64>,
    /// The busiest link's traffic in its busier direction relative to its bandwidth, if limited.
    pub link: Option<f64>,
    /// The load generator's CPU time, relative to one core per thread.
    pub generator: f64,
    /// How busy the nodes' or the load's cores were, whichever is higher, including other
    /// processes.
    pub machine: f64,
}

/// A system's bottleneck.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Bottleneck {
    /// A node's CPU quota.
    Cpu,
    /// A node's link.
    Link,
    /// The load generator's threads.
    Generator,
    /// This machine's cores.
    Machine,
    /// No resource was saturated.
    Unknown,
}

pub(super) struct Warning {
    pub(super) cause: &'static str,
    pub(super) remedy: &'static str,
}

impl Utilization {
    pub(super) fn median(rounds: &[Self]) -> Self {
        let median_of = |value: fn(&Self) -> Option<f64>| {
            let values: Vec<_> = rounds.iter().map(value).collect::<Option<_>>()?;
            Some(median(&values))
        };
        Self {
            cpu: median_of(|round| round.cpu),
            link: median_of(|round| round.link),
            generator: median_of(|round| Some(round.generator)).unwrap_or_default(),
            machine: median_of(|round| Some(round.machine)).unwrap_or_default(),
        }
    }

    /// Identifies the bottleneck.
    ///
    /// A saturated generator or machine takes precedence, because an underloaded node works in
    /// smaller batches and so can look saturated too.
    pub(super) fn bottleneck(&self) -> Bottleneck {
        let cpu = self.cpu.unwrap_or(0.0);
        let link = self.link.unwrap_or(0.0);
        if self.machine >= TESTBED_SATURATED {
            Bottleneck::Machine
        } else if self.generator >= TESTBED_SATURATED {
            Bottleneck::Generator
        } else if cpu.max(link) < NODE_SATURATED {
            Bottleneck::Unknown
        } else if cpu >= link {
            Bottleneck::Cpu
        } else {
            Bottleneck::Link
        }
    }
}

impl Bottleneck {
    /// The name shown in tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Link => "link",
            Self::Generator => "generator",
            Self::Machine => "machine",
            Self::Unknown => "unknown",
        }
    }

    /// Explains why the result is unreliable, or returns `None` if a node was the bottleneck, as
    /// intended.
    pub(super) const fn warning(self) -> Option<Warning> {
        match self {
            Self::Cpu | Self::Link => None,
            Self::Generator => Some(Warning {
                cause: "the load generator was the limit",
                remedy: "Raise --load-threads, or lower --cpu or --link.",
            }),
            Self::Machine => Some(Warning {
                cause: "this machine was the limit",
                remedy: "Stop other processes, or lower --cpu, --link or --nodes.",
            }),
            Self::Unknown => Some(Warning {
                cause: "no node saturated its CPU quota or its link",
                remedy: "Raise --clients or --window.",
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Utilization = Utilization {
        cpu: Some(0.2),
        link: None,
        generator: 0.2,
        machine: 0.2,
    };

    #[test]
    fn the_busier_resource_of_a_saturated_node_is_the_limit() {
        assert_eq!(
            Utilization {
                cpu: Some(NODE_SATURATED),
                ..IDLE
            }
            .bottleneck(),
            Bottleneck::Cpu
        );
        assert_eq!(
            Utilization {
                cpu: None,
                link: Some(NODE_SATURATED),
                ..IDLE
            }
            .bottleneck(),
            Bottleneck::Link
        );
        assert_eq!(
            Utilization {
                cpu: Some(0.9),
                link: Some(0.99),
                ..IDLE
            }
            .bottleneck(),
            Bottleneck::Link
        );
        assert_eq!(
            Utilization {
                cpu: Some(0.84),
                link: Some(0.84),
                ..IDLE
            }
            .bottleneck(),
            Bottleneck::Unknown
        );
    }

    #[test]
    fn a_saturated_generator_or_machine_precedes_a_saturated_node() {
        let node = Utilization {
            cpu: Some(1.0),
            ..IDLE
        };
        assert_eq!(
            Utilization {
                generator: 0.89,
                machine: 0.89,
                ..node
            }
            .bottleneck(),
            Bottleneck::Cpu
        );
        assert_eq!(
            Utilization {
                generator: TESTBED_SATURATED,
                ..node
            }
            .bottleneck(),
            Bottleneck::Generator
        );
        assert_eq!(
            Utilization {
                generator: 1.0,
                machine: TESTBED_SATURATED,
                ..node
            }
            .bottleneck(),
            Bottleneck::Machine
        );
    }

    #[test]
    fn one_disturbed_round_of_three_does_not_change_the_median() {
        assert_eq!(
            Utilization::median(&[
                IDLE,
                Utilization {
                    machine: 1.0,
                    ..IDLE
                },
                IDLE
            ]),
            IDLE
        );
    }
}
