//! Loads that are defined in the program, not by the command line.

use hovercraft_bench::load::LoadArgs;
use hovercraft_bench::scale::experiment::Experiment;
use hovercraft_bench::scale::resources::Resources;
use hovercraft_bench::workload::WorkloadOptions;
use hovercraft_commands::output::Failure;
use hovercraft_measure::service_time::ServiceTime;

/// Share of a core for each node, in percent, if a load needs a CPU limit but `--cpu` is `none`.
const CPU_PERCENT: u32 = 15;
/// Rate of a link without `--link`, in Mbit/s. It is a hundredth of that in the paper.
const LINK_MBIT: u32 = 100;

/// A named load, and the resource of the nodes that it is meant to saturate.
#[derive(Clone, Debug)]
pub(super) struct Preset {
    pub(super) name: &'static str,
    /// Value of `--workload`.
    pub(super) workload: &'static str,
    pub(super) operations: WorkloadOptions,
    pub(super) bottleneck: Bottleneck,
}

/// The only resource of the nodes that has a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bottleneck {
    Processor,
    Link,
}

/// The service time of most loads of the paper.
pub(super) const ONE_US: ServiceTime = ServiceTime::Fixed { us: 1.0 };

/// Options of the workload `synthetic`. The sizes are in bytes, and `reads` is a share.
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

/// The baseline load of the HovercRaft paper: small writes that compute for 1 µs.
pub(super) const SHORT_WRITES: Preset = Preset {
    name: "writes of 1 µs",
    workload: "synthetic",
    operations: synthetic(24, 8, ONE_US, 0.0),
    bottleneck: Bottleneck::Processor,
};

/// The load of figure 10 of the paper.
pub(super) const LONG_REPLIES: Preset = Preset {
    name: "replies of 6 kB",
    operations: synthetic(24, 6000, ONE_US, 0.0),
    bottleneck: Bottleneck::Link,
    ..SHORT_WRITES
};

impl Preset {
    /// A load of 95 % reads, whose operations take `us` microseconds.
    pub(super) const fn mostly_reads(name: &'static str, us: f64) -> Self {
        Self {
            name,
            operations: synthetic(24, 8, ServiceTime::Fixed { us }, 0.95),
            ..SHORT_WRITES
        }
    }

    /// Returns the experiment `base` with this preset's load. Only the resource that the load
    /// should saturate is limited.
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
    /// Keeps the command line's limit on this resource, or sets a default if it has none. Removes
    /// the limit on the other resource.
    fn resources(self, given: Resources) -> Resources {
        match self {
            Self::Processor => Resources {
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
            limits(Bottleneck::Processor, Some(10), Some(50)),
            (Some(10), None)
        );
        assert_eq!(
            limits(Bottleneck::Link, Some(10), Some(50)),
            (None, Some(50))
        );
        assert_eq!(
            limits(Bottleneck::Processor, None, None),
            (Some(CPU_PERCENT), None)
        );
        assert_eq!(
            limits(Bottleneck::Link, None, None),
            (None, Some(LINK_MBIT))
        );
    }
}
