//! Measures a cluster under load, in virtual time.
//!
//! A [`Setup`] describes a cluster with limited CPU, service and link capacity. It can find its
//! [peak](Setup::peak) and run a [trial](Setup::trial) at a multiple of that. Use an [`Experiment`]
//! for any other sequence of loads.

mod experiment;
mod measurement;

use std::time::Duration;

use r2p2::client::{Class, ClientConfig};
use r2p2::congestion::TARGET_DELAY;
use r2p2::wire::BUNDLE_MAX;

pub use experiment::{Experiment, Flow, Pace};
pub use measurement::Measurement;

use simulator::WorldConfig;

/// Minimum request size in bytes.
pub const SHORT: usize = 32;

/// The load after an overload, as a fraction of the peak.
const CALM_LOAD: f64 = 0.5;

/// How long a trial waits for recovery.
const RECOVERY_MAX: Duration = Duration::from_secs(8);

/// A simulated cluster with limited capacity, and the requests that its clients send.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Nodes, clients and links. `network.processing` is the CPU time per batch.
    pub world: WorldConfig,
    /// A node's CPU time per datagram.
    pub datagram_time: Duration,
    /// The service's time per request.
    pub service_time: Duration,
    /// One-way delay between the clients and the nodes.
    pub client_distance: Duration,
    /// One-way delay between each initial follower and all other hosts.
    pub follower_distance: Duration,
    /// Whether the requests read or write.
    pub class: Class,
    /// Request size in bytes, at least [`SHORT`].
    pub len: usize,
    /// Size of a read's reply in bytes, if above 8.
    pub reply_len: u32,
}

/// The results of one [trial](Setup::trial).
#[derive(Clone, Debug)]
pub struct Trial {
    /// Statistics under load, after the clients have had time to adapt.
    pub loaded: Measurement,
    /// How long after the overload the cluster served half its peak promptly again, or `None` if
    /// over 8 s.
    pub recovery: Option<Duration>,
    /// Number of new terms during the trial.
    pub elections: u64,
    /// Number of sessions that expired.
    pub expired_sessions: u64,
}

impl Setup {
    /// Creates three nodes on a fast network, without invariant checks. The clients send small
    /// writes, one per request as in the paper.
    pub fn new(seed: u64, clients: usize, service_time: Duration) -> Self {
        let mut world = WorldConfig {
            clients,
            checks: false,
            read_batch_max: 64,
            ..WorldConfig::new(seed, 3)
        };
        world.client = ClientConfig::default();
        world.network.processing = Duration::from_micros(10);
        world.network.in_order = true;
        world.loopback = false;
        Self {
            world,
            datagram_time: Duration::from_micros(5),
            service_time,
            client_distance: Duration::ZERO,
            follower_distance: Duration::ZERO,
            class: Class::Write,
            len: SHORT,
            reply_len: 0,
        }
    }

    /// Switches to the production client defaults: bundles, and direct reads under load.
    #[must_use]
    pub fn as_shipped(mut self) -> Self {
        let client = &mut self.world.client;
        client.bundle_max = BUNDLE_MAX.into();
        client.direct_reads = true;
        client.single_reads_to_group = true;
        self
    }

    /// Returns a flow in which all clients send this setup's requests.
    pub fn flow(&self, pace: Pace) -> Flow {
        Flow {
            clients: 0..self.world.clients,
            class: self.class,
            len: self.len,
            reply_len: self.reply_len,
            pace,
        }
    }

    /// Returns a rough upper bound on the latency of a `len`-byte request in an idle cluster.
    pub fn idle_latency(&self, len: usize) -> Duration {
        let len = len + self.reply_len as usize;
        let transmission = self
            .world
            .network
            .bandwidth
            .map_or(0.0, |bits| 2.0 * 8.0 * (len + 500) as f64 / bits as f64);
        let disk = if self.world.node.durable {
            self.world.disk.latency + self.world.disk.jitter
        } else {
            Duration::ZERO
        };
        let cpu = (self.world.network.processing + self.datagram_time * 4) * 4 + self.service_time;
        let propagation = self.client_distance * 2 + self.follower_distance * 4;
        Duration::from_secs_f64(transmission) + disk * 2 + cpu + propagation
    }

    /// Returns the latency that nearly all requests meet unless the cluster is overloaded.
    pub fn prompt(&self) -> Duration {
        TARGET_DELAY * 5 + self.idle_latency(self.len) * 4
    }

    /// Measures a closed loop of `in_flight` operations, shared by up to 16 clients with the
    /// default timeout.
    pub fn closed_loop(&self, in_flight: usize) -> Measurement {
        let mut setup = self.clone();
        setup.world.clients = setup.world.clients.min(16);
        setup.world.client.timeout = ClientConfig::default().timeout;

        let mut experiment = Experiment::new(&setup);
        let flows = [setup.flow(Pace::InFlight(in_flight))];
        let time = Duration::from_millis(50).max(self.idle_latency(self.len) * 200);
        experiment.offer(&flows, time);
        let span = experiment.offer(&flows, time);
        experiment.measure(&span, 0)
    }

    /// Returns the highest goodput of a [closed loop](Self::closed_loop), in operations per second.
    pub fn peak(&self) -> f64 {
        let mut peak = 0.0;
        for in_flight in [4, 16, 64, 256, 1024, 4096] {
            let goodput = self.closed_loop(in_flight).goodput();
            if goodput < peak * 1.01 {
                return goodput.max(peak);
            }
            peak = goodput;
        }
        peak
    }

    /// Offers `load` times `peak` operations per second, and then half of `peak`.
    pub fn trial(&self, peak: f64, load: f64) -> Trial {
        let mut experiment = Experiment::new(self);
        let flows = [self.flow(Pace::Rate(peak * load))];
        // Fairness is just noise unless each client gets many replies.
        let measured = Duration::from_secs_f64(
            (100.0 * self.world.clients.min(200) as f64 / peak).clamp(0.5, 20.0),
        );

        let warm_up = Duration::from_secs(1).max(self.idle_latency(self.len) * 50);
        experiment.offer(&flows, warm_up);
        let span = experiment.offer(&flows, measured);
        let recovery = experiment.recover(
            &self.flow(Pace::Rate(peak * CALM_LOAD)),
            self.prompt(),
            RECOVERY_MAX,
        );
        Trial {
            loaded: experiment.measure(&span, 0),
            recovery,
            elections: experiment.elections(),
            expired_sessions: experiment.expired_sessions(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn goodput(setup: &Setup, in_flight: usize) -> f64 {
        let mut experiment = Experiment::new(setup);
        let flows = [setup.flow(Pace::InFlight(in_flight))];
        experiment.offer(&flows, 20 * MS);
        let span = experiment.offer(&flows, 100 * MS);
        experiment.measure(&span, 0).goodput()
    }

    #[test]
    fn every_node_executes_a_write_and_one_node_a_read() {
        let mut setup = Setup::new(1, 2, MS);
        setup.world.checks = true;
        let writes = goodput(&setup, 2);
        let reads = goodput(
            &Setup {
                class: Class::Read,
                ..setup
            },
            6,
        );
        assert!(
            (950.0..1050.0).contains(&writes) && (2000.0..3050.0).contains(&reads),
            "{writes}, {reads}"
        );
    }

    #[test]
    fn the_cpu_limits_short_operations() {
        let goodput = goodput(
            &Setup {
                datagram_time: MS / 10,
                ..Setup::new(1, 2, Duration::ZERO)
            },
            16,
        );
        assert!((2_000.0..10_000.0).contains(&goodput), "{goodput}");
    }

    #[test]
    fn a_light_load_is_answered_after_one_round_trip() {
        let setup = Setup {
            client_distance: MS,
            ..Setup::new(1, 4, MS / 10)
        };
        let mut experiment = Experiment::new(&setup);
        let flow = setup.flow(Pace::Rate(1000.0));
        let span = experiment.offer(std::slice::from_ref(&flow), 100 * MS);
        assert_eq!(
            experiment.recover(&flow, setup.prompt(), 100 * MS),
            Some(Duration::ZERO)
        );
        let measured = experiment.measure(&span, 0);
        assert!(
            (850.0..1150.0).contains(&measured.goodput()) && measured.fairness() > 0.9,
            "{measured}"
        );
        assert!(
            measured.latency(0.0) > 2 * MS && measured.latency(0.99) < 3 * MS,
            "{measured}"
        );
    }
}
