//! Decides which resource limited the rate of a system.

use hovercraft_measure::statistics::median;
use serde::Serialize;

/// Utilization from which the load generator or the machine counts as saturated.
const TESTBED_SATURATED: f64 = 0.9;
/// Utilization from which a node's CPU quota or link counts as saturated. A node cannot save its
/// quota for a later period, so it loses some whenever it waits for another node.
const NODE_SATURATED: f64 = 0.85;

/// Utilization of each resource, where 1 means fully used.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Utilization {
    /// Processor time of the busiest node, relative to its CPU quota. `None` if nodes have no
    /// quota.
    pub processor: Option<f64>,
    /// Traffic of the busiest link in its busier direction, relative to the link's bandwidth.
    /// `None` if bandwidth is not limited.
    pub link: Option<f64>,
    /// Processor time of the load generator, relative to a core for each of its threads.
    pub generator: f64,
    /// Share of the time in which the nodes' cores or the load's cores were busy, whichever is
    /// higher. Other programs count too.
    pub machine: f64,
}

/// The resource that limited a rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Limit {
    /// The processor share of a node.
    Processor,
    /// The link of a node.
    Link,
    /// The threads of the load generator.
    Generator,
    /// The cores of this machine.
    Machine,
    /// No resource was saturated.
    Unknown,
}

impl Utilization {
    /// Median of each resource over several rounds.
    pub(super) fn median(rounds: &[Self]) -> Self {
        let of = |value: fn(&Self) -> Option<f64>| {
            Some(median(
                &rounds.iter().map(value).collect::<Option<Vec<_>>>()?,
            ))
        };
        Self {
            processor: of(|round| round.processor),
            link: of(|round| round.link),
            generator: of(|round| Some(round.generator)).unwrap_or_default(),
            machine: of(|round| Some(round.machine)).unwrap_or_default(),
        }
    }

    /// The resource that limited the rate.
    ///
    /// A saturated generator or machine counts even if a node was saturated too. With too little
    /// load a node works in smaller batches, and so uses its whole share for fewer operations.
    pub(super) fn limit(&self) -> Limit {
        let processor = self.processor.unwrap_or(0.0);
        let link = self.link.unwrap_or(0.0);
        if self.machine >= TESTBED_SATURATED {
            Limit::Machine
        } else if self.generator >= TESTBED_SATURATED {
            Limit::Generator
        } else if processor.max(link) < NODE_SATURATED {
            Limit::Unknown
        } else if processor >= link {
            Limit::Processor
        } else {
            Limit::Link
        }
    }
}

impl Limit {
    /// Name in the table.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Processor => "processor",
            Self::Link => "link",
            Self::Generator => "generator",
            Self::Machine => "machine",
            Self::Unknown => "unknown",
        }
    }

    /// If this limit makes the measured rate unreliable, returns the cause and a remedy. `None` if
    /// a node's processor or link was the limit.
    pub(super) const fn doubt(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Processor | Self::Link => None,
            Self::Generator => Some((
                "the load generator was the limit",
                "Raise --load-threads, or lower --cpu or --link.",
            )),
            Self::Machine => Some((
                "this machine was the limit",
                "Stop other programs, or lower --cpu, --link or --nodes.",
            )),
            Self::Unknown => Some((
                "no node used up its processor share or its link",
                "Raise --clients or --window.",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Utilization = Utilization {
        processor: Some(0.2),
        link: None,
        generator: 0.2,
        machine: 0.2,
    };

    #[test]
    fn the_busier_resource_of_a_saturated_node_is_the_limit() {
        assert_eq!(
            Utilization {
                processor: Some(NODE_SATURATED),
                ..IDLE
            }
            .limit(),
            Limit::Processor
        );
        assert_eq!(
            Utilization {
                processor: None,
                link: Some(NODE_SATURATED),
                ..IDLE
            }
            .limit(),
            Limit::Link
        );
        assert_eq!(
            Utilization {
                processor: Some(0.9),
                link: Some(0.99),
                ..IDLE
            }
            .limit(),
            Limit::Link
        );
        assert_eq!(
            Utilization {
                processor: Some(0.84),
                link: Some(0.84),
                ..IDLE
            }
            .limit(),
            Limit::Unknown
        );
    }

    #[test]
    fn a_saturated_generator_or_machine_precedes_a_saturated_node() {
        let node = Utilization {
            processor: Some(1.0),
            ..IDLE
        };
        assert_eq!(
            Utilization {
                generator: 0.89,
                machine: 0.89,
                ..node
            }
            .limit(),
            Limit::Processor
        );
        assert_eq!(
            Utilization {
                generator: TESTBED_SATURATED,
                ..node
            }
            .limit(),
            Limit::Generator
        );
        assert_eq!(
            Utilization {
                generator: 1.0,
                machine: TESTBED_SATURATED,
                ..node
            }
            .limit(),
            Limit::Machine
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
