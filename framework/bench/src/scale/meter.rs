//! Reads how much of each resource a run has used.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use hovercraft_measure::machine::Machine;
use hovercraft_platform::{process, thread};
use r2p2::Instant;
use r2p2_udp::Clock;

use super::cost::Cost;
use super::limit::Utilization;
use super::resources::Resources;
use crate::network::Network;
use crate::placement::PlacementArgs;

/// Reads the counters of a testbed from the kernel. It asks no node, because a saturated node may
/// not answer.
pub(super) struct Meter<'a> {
    capacity: Capacity,
    pids: &'a [u32],
    network: &'a Network,
    /// The cores of the nodes, and those of the load.
    cores: [Vec<usize>; 2],
    clock: Clock,
}

/// The processor time and bandwidth that a run may use.
#[derive(Clone, Copy, Debug)]
struct Capacity {
    node: Resources,
    /// Number of cores for nodes and load together. The quota of a container lowers it.
    cores: usize,
}

/// The counters at one point in time.
#[derive(Debug)]
pub(super) struct Reading {
    at: Instant,
    /// Processor time of each node.
    nodes: Vec<Duration>,
    /// Processor time of each thread of the nodes, by its id.
    threads: BTreeMap<u32, Duration>,
    /// Bytes of each link in each direction.
    links: Vec<u64>,
    /// Datagrams that the load generator's host has received through sockets.
    load_socket_datagrams: Option<u64>,
    /// Busy and total time of the nodes' cores, and of the load generator's cores.
    cores: [Ticks; 2],
}

/// Busy and total time of a set of cores, in the ticks of `/proc/stat`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Ticks {
    /// Time in which the cores ran any program, or were taken by the host of a virtual machine.
    busy: u64,
    all: u64,
}

impl<'a> Meter<'a> {
    /// A meter for the nodes with these process ids.
    pub(super) fn new(
        node: Resources,
        pids: &'a [u32],
        network: &'a Network,
        placement: &PlacementArgs,
    ) -> Self {
        let or_all = |cores: Vec<usize>| {
            if cores.is_empty() {
                thread::cores().unwrap_or_default()
            } else {
                cores
            }
        };
        let capacity = Capacity {
            node,
            cores: Machine::this().cores.max(1),
        };
        Self {
            capacity,
            pids,
            network,
            cores: [placement.nodes(), placement.load()].map(or_all),
            clock: Clock::new(),
        }
    }

    /// Reads all counters now.
    pub(super) fn read(&self) -> Reading {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        Reading {
            at: self.clock.now(),
            nodes: self
                .pids
                .iter()
                .map(|pid| process::processor_time(*pid).unwrap_or_default())
                .collect(),
            threads: self
                .pids
                .iter()
                .flat_map(|pid| thread_times(*pid))
                .collect(),
            links: self.network.carried(),
            load_socket_datagrams: self.network.received_by_load_sockets(),
            cores: self.cores.each_ref().map(|cores| Ticks::of(&stat, cores)),
        }
    }

    /// Returns the utilization between two readings. The load generator had `threads` threads,
    /// which together kept `generator_cores` cores busy.
    pub(super) fn between(
        &self,
        before: &Reading,
        after: &Reading,
        generator_cores: f64,
        threads: u64,
    ) -> Utilization {
        self.capacity
            .utilization(before, after, generator_cores, threads)
    }
}

impl Reading {
    /// Cost of an operation since `before`, at `rate` operations per second. `None` if no operation
    /// was answered, or if the kernel does not report the times of threads.
    pub(super) fn cost_since(&self, before: &Self, rate: f64) -> Option<Cost> {
        let operations = rate * self.at.since(before.at).as_secs_f64();
        let time = |(id, now): (&u32, &Duration)| {
            now.saturating_sub(before.threads.get(id).copied().unwrap_or_default())
        };
        let busiest = self
            .threads
            .iter()
            .map(time)
            .max()
            .filter(|time| !time.is_zero())?;
        (operations > 0.0).then(|| Cost {
            thread_us: busiest.as_secs_f64() * 1e6 / operations,
            link_bytes: self.busiest_link_since(before) as f64 / operations,
        })
    }

    /// The share of the `received` datagrams of the load generator that no socket has seen since
    /// `before`. `None` if it has received none.
    pub(super) fn load_ring_share_since(&self, before: &Self, received: u64) -> Option<f64> {
        if received == 0 {
            return None;
        }
        let by_sockets = self
            .load_socket_datagrams?
            .saturating_sub(before.load_socket_datagrams?);
        Some(received.saturating_sub(by_sockets) as f64 / received as f64)
    }

    /// Bytes of the busiest link in its busier direction.
    fn busiest_link_since(&self, before: &Self) -> u64 {
        self.links
            .iter()
            .zip(&before.links)
            .map(|(now, then)| now.saturating_sub(*then))
            .max()
            .unwrap_or(0)
    }
}

/// Returns the id and the processor time of each thread of a process.
fn thread_times(pid: u32) -> impl Iterator<Item = (u32, Duration)> {
    fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|thread| {
            let stat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            let nanos = stat.split_ascii_whitespace().next()?.parse().ok()?;
            Some((
                thread.file_name().to_str()?.parse().ok()?,
                Duration::from_nanos(nanos),
            ))
        })
}

impl Capacity {
    fn utilization(
        self,
        before: &Reading,
        after: &Reading,
        generator_cores: f64,
        threads: u64,
    ) -> Utilization {
        let seconds = after.at.since(before.at).as_secs_f64().max(f64::EPSILON);
        let nodes = after
            .nodes
            .iter()
            .zip(&before.nodes)
            .map(|(now, then)| now.saturating_sub(*then));
        let node_cores: Vec<f64> = nodes.map(|time| time.as_secs_f64() / seconds).collect();
        let busiest_node = node_cores.iter().copied().fold(0.0, f64::max);
        let busiest_link_mbit = after.busiest_link_since(before) as f64 * 8.0 / 1e6 / seconds;
        // In a container with a quota, the cores look idle although no process may run.
        let own = (node_cores.iter().sum::<f64>() + generator_cores) / self.cores as f64;
        let cores = after
            .cores
            .iter()
            .zip(&before.cores)
            .map(|(now, then)| now.busy_share_since(*then));
        Utilization {
            processor: self
                .node
                .cpu_percent
                .map(|percent| busiest_node * 100.0 / f64::from(percent)),
            link: self
                .node
                .link_mbit
                .map(|mbit| busiest_link_mbit / f64::from(mbit)),
            generator: generator_cores / threads as f64,
            machine: cores.fold(own, f64::max),
        }
    }
}

impl Ticks {
    /// Sums the lines of these cores in the text of `/proc/stat`.
    fn of(stat: &str, cores: &[usize]) -> Self {
        let mut sum = Self::default();
        for line in stat.lines() {
            let mut words = line.split_ascii_whitespace();
            let core = words
                .next()
                .and_then(|name| name.strip_prefix("cpu")?.parse().ok());
            let times: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
            let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = times[..] else {
                continue;
            };
            if core.is_some_and(|core| cores.contains(&core)) {
                let busy = user + nice + system + irq + softirq + steal;
                sum = Self {
                    busy: sum.busy + busy,
                    all: sum.all + busy + idle + iowait,
                };
            }
        }
        sum
    }

    fn busy_share_since(self, before: Self) -> f64 {
        self.busy.saturating_sub(before.busy) as f64
            / self.all.saturating_sub(before.all).max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_node_link_and_cores_count() {
        let capacity = Capacity {
            node: Resources {
                cpu_percent: Some(25),
                link_mbit: Some(100),
            },
            cores: 4,
        };
        let before = reading(1, [100, 100], [7, 7], [10, 10]);
        let after = reading(3, [225, 350], [25_000_007, 1007], [60, 160]);
        let expected = Utilization {
            processor: Some(0.5),
            link: Some(1.0),
            generator: 0.25,
            machine: 0.75,
        };
        assert_eq!(capacity.utilization(&before, &after, 0.5, 2), expected);
    }

    #[test]
    fn the_quota_of_a_container_counts_although_cores_are_idle() {
        let capacity = Capacity {
            node: Resources {
                cpu_percent: None,
                link_mbit: None,
            },
            cores: 1,
        };
        let before = reading(0, [0, 0], [0, 0], [0, 0]);
        let after = reading(1, [250, 250], [0, 0], [10, 10]);
        let expected = Utilization {
            processor: None,
            link: None,
            generator: 0.5,
            machine: 1.0,
        };
        assert_eq!(capacity.utilization(&before, &after, 0.5, 1), expected);
    }

    #[test]
    fn the_cost_is_that_of_the_busiest_thread_and_link() {
        let before = reading(1, [900, 100], [7, 7], [0, 0]);
        let after = reading(3, [1025, 350], [107, 2007], [0, 0]);
        assert_eq!(
            after.cost_since(&before, 500.0),
            Some(Cost {
                thread_us: 250.0,
                link_bytes: 2.0
            })
        );
        assert_eq!(after.cost_since(&before, 0.0), None);
    }

    #[test]
    fn only_the_chosen_cores_are_summed() {
        let stat = "cpu  9 9 9 9 9 9 9 9 0 0\ncpu0 1 2 3 40 50 6 7 8 0 0\ncpu1 5 0 0 5 0 0 0 0 0 \
                    0\nctxt 7\n";
        assert_eq!(Ticks::of(stat, &[0]), Ticks { busy: 27, all: 117 });
        assert_eq!(Ticks::of(stat, &[0, 1]), Ticks { busy: 32, all: 127 });
    }

    /// A reading at this second. Each set of cores has 100 ticks per second.
    fn reading(second: u64, nodes_ms: [u64; 2], links: [u64; 2], busy: [u64; 2]) -> Reading {
        Reading {
            at: Instant::ZERO + Duration::from_secs(second),
            nodes: nodes_ms.map(Duration::from_millis).into(),
            threads: (0..).zip(nodes_ms.map(Duration::from_millis)).collect(),
            links: links.into(),
            load_socket_datagrams: None,
            cores: busy.map(|busy| Ticks {
                busy,
                all: second * 100,
            }),
        }
    }
}
