//! Built-in loads.

use hovercraft_bench::load::LoadArgs;
use hovercraft_bench::scale::experiment::Experiment;
use hovercraft_bench::scale::resources::Resources;
use hovercraft_bench::workload::WorkloadOptions;
use hovercraft_commands::output::Failure;
use hovercraft_measure::service_time::ServiceTime;

/// Each node's share of a core if a load needs a CPU limit but `--cpu` is `none`.
const CPU_PERCENT: u32 = 15;
/// Link speed if `--link` is `none`: a hundredth of the paper's.
const LINK_MBIT: u32 = 100;

/// A named load, and the resource that it's meant to saturate.
#[derive(Clone, Debug)]
pub(super) struct Preset {
    pub(super) name: &'static str,
    /// Value of `--workload`.
    pub(super) workload: &'static str,
    pub(super) operations: WorkloadOptions,
    pub(super) bottleneck: Bottleneck,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bottleneck {
    Cpu,
    Link,
}

/// The service time of most loads in the paper.
pub(super) const ONE_US: ServiceTime = ServiceTime::Fixed { us: 1.0 };

/// Options for the `synthetic` workload. Sizes are in bytes, and `reads` is a fraction.
pub(super) const fn synthetic(
    request: usize,
    reply: u32,
    service_time: ServiceTime,
    reads: f64,
) -> WorkloadOptions {
    let mut options = WorkloadOptions::DEFAULT;
    options.request_size = request;
    options.reply_size = reply;
    options.service_time = service_time;
    options.reads = reads;
    options
}

/// The paper's baseline load.
pub(super) const SHORT_WRITES: Preset = Preset {
    name: "writes of 1 µs",
    workload: "synthetic",
    operations: synthetic(24, 8, ONE_US, 0.0),
    bottleneck: Bottleneck::Cpu,
};

/// The load in figure 10 of the paper.
pub(super) const LONG_REPLIES: Preset = Preset {
    name: "replies of 6 kB",
    operations: synthetic(24, 6000, ONE_US, 0.0),
    bottleneck: Bottleneck::Link,
    ..SHORT_WRITES
};

impl Preset {
    pub(super) const fn mostly_reads(name: &'static str, us: f64) -> Self {
        Self {
            name,
            operations: synthetic(24, 8, ServiceTime::Fixed { us }, 0.95),
            ..SHORT_WRITES
        }
    }

    /// Returns `base` with this load, limiting only the bottleneck.
    pub(super) fn experiment(&self, base: &Experiment) -> Result<Experiment, Failure> {
        let workload = Some(self.workload.to_owned());
        let operations = self.operations.clone();
        let load = LoadArgs {
            workload,
            operations,
            ..base.load.clone()
        };
        let experiment = Experiment {
            load,
            resources: self.bottleneck.resources(base.resources),
            ..base.clone()
        };
        experiment.check()?;
        Ok(experiment)
    }
}

impl Bottleneck {
    /// Limits this resource, by default if `given` doesn't, and removes the other limit.
    fn resources(self, given: Resources) -> Resources {
        match self {
            Self::Cpu => Resources {
                cpu_percent: given.cpu_percent.or(Some(CPU_PERCENT)),
                link_mbit: None,
            },
            Self::Link => Resources {
                cpu_percent: None,
                link_mbit: given.link_mbit.or(Some(LINK_MBIT)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bottleneck_is_limited_and_it_always_is() {
        let limits = |bottleneck: Bottleneck, cpu_percent, link_mbit| {
            let resources = bottleneck.resources(Resources {
                cpu_percent,
                link_mbit,
            });
            (resources.cpu_percent, resources.link_mbit)
        };
        assert_eq!(
            limits(Bottleneck::Cpu, Some(10), Some(50)),
            (Some(10), None)
        );
        assert_eq!(
            limits(Bottleneck::Link, Some(10), Some(50)),
            (None, Some(50))
        );
        assert_eq!(
            limits(Bottleneck::Cpu, None, None),
            (Some(CPU_PERCENT), None)
        );
        assert_eq!(
            limits(Bottleneck::Link, None, None),
            (None, Some(LINK_MBIT))
        );
    }
}
