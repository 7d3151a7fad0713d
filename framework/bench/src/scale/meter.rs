//! Measures a run's resource usage.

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

/// Reads a testbed's counters from the kernel, because a saturated node may not answer.
pub(super) struct Meter<'a> {
    capacity: Capacity,
    pids: &'a [u32],
    network: &'a Network,
    /// The nodes' cores, then the load's.
    cores: [Vec<usize>; 2],
    clock: Clock,
}

#[derive(Clone, Copy, Debug)]
struct Capacity {
    node: Resources,
    /// Cores available to nodes and load together, allowing for a container's quota.
    cores: usize,
}

#[derive(Debug)]
pub(super) struct Reading {
    taken_at: Instant,
    nodes: Vec<Duration>,
    /// CPU time per node thread, by thread id.
    threads: BTreeMap<u32, Duration>,
    /// Bytes per link and direction.
    links: Vec<u64>,
    /// Datagrams received through sockets on the load generator's host.
    load_socket_datagrams: Option<u64>,
    /// Ordered like [`Meter::cores`].
    cores: [Ticks; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Ticks {
    /// Includes time stolen by a hypervisor.
    busy: u64,
    total: u64,
}

impl<'a> Meter<'a> {
    pub(super) fn new(
        node: Resources,
        pids: &'a [u32],
        network: &'a Network,
        placement: &PlacementArgs,
    ) -> Self {
        let all_if_unpinned = |cores: Vec<usize>| {
            if cores.is_empty() {
                thread::cores().unwrap_or_default()
            } else {
                cores
            }
        };
        let capacity = Capacity {
            node,
            cores: Machine::current().cores.max(1),
        };
        Self {
            capacity,
            pids,
            network,
            cores: [placement.node_cores(), placement.load_cores()].map(all_if_unpinned),
            clock: Clock::new(),
        }
    }

    pub(super) fn read(&self) -> Reading {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        Reading {
            taken_at: self.clock.now(),
            nodes: self
                .pids
                .iter()
                .map(|pid| process::cpu_time(*pid).unwrap_or_default())
                .collect(),
            threads: self
                .pids
                .iter()
                .flat_map(|pid| thread_times(*pid))
                .collect(),
            links: self.network.link_bytes(),
            load_socket_datagrams: self.network.received_by_load_sockets(),
            cores: self
                .cores
                .each_ref()
                .map(|cores| Ticks::from_proc_stat(&stat, cores)),
        }
    }

    /// `generator_cores` is how many cores the generator's `threads` kept busy.
    pub(super) fn utilization_between(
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
    /// Computes the cost per operation at `rate` operations per second.
    ///
    /// Returns `None` if nothing was answered or the kernel doesn't report thread times.
    pub(super) fn cost_since(&self, before: &Self, rate: f64) -> Option<Cost> {
        let operations = rate * self.taken_at.since(before.taken_at).as_secs_f64();
        let thread_time = |(id, now): (&u32, &Duration)| {
            now.saturating_sub(before.threads.get(id).copied().unwrap_or_default())
        };
        let busiest_thread_time = self
            .threads
            .iter()
            .map(thread_time)
            .max()
            .filter(|time| !time.is_zero())?;

        if operations > 0.0 {
            Some(Cost {
                thread_us: busiest_thread_time.as_secs_f64() * 1e6 / operations,
                link_bytes: self.busiest_link_since(before) as f64 / operations,
            })
        } else {
            None
        }
    }

    pub(super) fn load_ring_share_since(&self, before: &Self, received: u64) -> Option<f64> {
        if received == 0 {
            return None;
        }
        let via_sockets = self
            .load_socket_datagrams?
            .saturating_sub(before.load_socket_datagrams?);
        Some(received.saturating_sub(via_sockets) as f64 / received as f64)
    }

    fn busiest_link_since(&self, before: &Self) -> u64 {
        self.links
            .iter()
            .zip(&before.links)
            .map(|(now, then)| now.saturating_sub(*then))
            .max()
            .unwrap_or(0)
    }
}

fn thread_times(pid: u32) -> impl Iterator<Item = (u32, Duration)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads.filter_map(|thread| {
        let stat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let nanos = stat.split_ascii_whitespace().next()?.parse().ok()?;
        let id = thread.file_name().to_str()?.parse().ok()?;
        Some((id, Duration::from_nanos(nanos)))
    })
}

impl Capacity {
    /// Relates the usage between two readings to this capacity.
    fn utilization(
        self,
        before: &Reading,
        after: &Reading,
        generator_cores: f64,
        threads: u64,
    ) -> Utilization {
        let seconds = after
            .taken_at
            .since(before.taken_at)
            .as_secs_f64()
            .max(f64::EPSILON);
        let node_times = after
            .nodes
            .iter()
            .zip(&before.nodes)
            .map(|(now, then)| now.saturating_sub(*then));
        let node_cores: Vec<f64> = node_times
            .map(|time| time.as_secs_f64() / seconds)
            .collect();
        let busiest_node_cores = node_cores.iter().copied().fold(0.0, f64::max);
        let busiest_link_mbit = after.busiest_link_since(before) as f64 * 8.0 / 1e6 / seconds;

        // Under a container's quota, the cores look idle even while we're throttled.
        let quota_share = (node_cores.iter().sum::<f64>() + generator_cores) / self.cores as f64;
        let core_busy_shares = after
            .cores
            .iter()
            .zip(&before.cores)
            .map(|(now, then)| now.busy_share_since(*then));

        Utilization {
            cpu: self
                .node
                .cpu_percent
                .map(|percent| busiest_node_cores * 100.0 / f64::from(percent)),
            link: self
                .node
                .link_mbit
                .map(|mbit| busiest_link_mbit / f64::from(mbit)),
            generator: generator_cores / threads as f64,
            machine: core_busy_shares.fold(quota_share, f64::max),
        }
    }
}

impl Ticks {
    fn from_proc_stat(stat: &str, cores: &[usize]) -> Self {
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
                sum.busy += busy;
                sum.total += busy + idle + iowait;
            }
        }
        sum
    }

    fn busy_share_since(self, before: Self) -> f64 {
        let busy = self.busy.saturating_sub(before.busy);
        let all = self.total.saturating_sub(before.total).max(1);
        busy as f64 / all as f64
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
            cpu: Some(0.5),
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
            cpu: None,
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
        assert_eq!(
            Ticks::from_proc_stat(stat, &[0]),
            Ticks {
                busy: 27,
                total: 117
            }
        );
        assert_eq!(
            Ticks::from_proc_stat(stat, &[0, 1]),
            Ticks {
                busy: 32,
                total: 127
            }
        );
    }

    /// Each set of cores has 100 ticks per second.
    fn reading(second: u64, nodes_ms: [u64; 2], links: [u64; 2], busy: [u64; 2]) -> Reading {
        Reading {
            taken_at: Instant::ZERO + Duration::from_secs(second),
            nodes: nodes_ms.map(Duration::from_millis).into(),
            threads: (0..).zip(nodes_ms.map(Duration::from_millis)).collect(),
            links: links.into(),
            load_socket_datagrams: None,
            cores: busy.map(|busy| Ticks {
                busy,
                total: second * 100,
            }),
        }
    }
}
