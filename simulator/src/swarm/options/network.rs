use std::fmt;
use std::time::Duration;

use super::random::{Sampler, percent};
use crate::{Latency, NetworkConfig, WorldConfig};

/// The network during the fault phase, apart from partitions.
#[derive(Clone, PartialEq, Debug)]
pub struct NetworkOptions {
    /// Link behavior.
    pub links: NetworkConfig,
    /// Senders unicast to each node instead of multicasting.
    pub unicast: bool,
    /// Nodes receive their own multicasts.
    pub loopback: bool,
    /// If set, nodes read datagrams in batches at this interval.
    pub read_interval: Option<Duration>,
    /// Additional loss rate for each receiving node.
    pub receiver_loss: Vec<f64>,
    /// A slow node and its processing time per datagram.
    pub slow: Option<(u16, Duration)>,
    /// A distant node and its one-way delay to all other hosts.
    pub distant: Option<(u16, Duration)>,
    /// A node that can't hear clients.
    pub deaf: Option<u16>,
    /// Some message kinds are delayed or filtered at times.
    pub stragglers: bool,
    /// Nodes change their addresses.
    pub moves: bool,
    /// Multicast fails at times.
    pub multicast_failures: bool,
    /// Clients move behind NATs.
    pub nats: bool,
}

impl NetworkOptions {
    pub(super) fn generate(sampler: Sampler, nodes: u16) -> Self {
        let lossy_receivers = sampler.chance("lossy receivers", 0.3);
        let loss_of = |id: u16| {
            if lossy_receivers {
                sampler.share_of("receiver loss", id.into(), 0.5)
            } else {
                0.0
            }
        };

        Self {
            links: random_links(sampler),
            unicast: sampler.chance("unicast", 0.3),
            // Rare, because each looped-back datagram costs a step only to be ignored.
            loopback: sampler.chance("loopback", 0.2),
            read_interval: sampler
                .chance("batches", 0.4)
                .then(|| sampler.micros("turn", 20..=500)),
            receiver_loss: (1..=nodes).map(loss_of).collect(),
            slow: sampler.chance("slow", 0.2).then(|| {
                (
                    sampler.range("slow node", 1..=nodes),
                    sampler.micros("slowness", 10..=500),
                )
            }),
            distant: sampler.chance("distant", 0.1).then(|| {
                (
                    sampler.range("distant node", 1..=nodes),
                    sampler.micros("distance", 1_000..=30_000),
                )
            }),
            deaf: sampler
                .chance("deaf", 0.2)
                .then(|| sampler.range("deaf node", 1..=nodes)),
            stragglers: sampler.chance("stragglers", 0.35),
            moves: sampler.chance("moves", 0.2),
            multicast_failures: sampler.chance("multicast failures", 0.15),
            nats: sampler.chance("nats", 0.15),
        }
    }

    pub(super) fn set_nodes(&mut self, nodes: u16) {
        self.receiver_loss.resize(nodes.into(), 0.0);
        self.deaf = self.deaf.filter(|id| *id <= nodes);
        self.slow = self.slow.filter(|(id, _)| *id <= nodes);
        self.distant = self.distant.filter(|(id, _)| *id <= nodes);
    }

    pub(super) fn configure(&self, config: &mut WorldConfig) {
        config.network = self.links;
        config.unicast = self.unicast;
        config.loopback = self.loopback;
        config.client.remote = self.nats || self.multicast_failures;
        if let Some(turn) = self.read_interval {
            config.network.processing = turn;
            config.read_batch_max = 64;
        }
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let copies = if self.unicast {
            "; one copy per receiver"
        } else {
            ""
        };
        writeln!(f, "network    {}{copies}", self.links)?;

        let receivers: Vec<String> = self
            .receiver_loss
            .iter()
            .map(|share| percent(*share))
            .collect();
        writeln!(
            f,
            "receivers  additional loss {}; slow: {:?}; distant: {:?}; deaf to clients: {:?}",
            receivers.join(" "),
            self.slow,
            self.distant,
            self.deaf
        )
    }
}

fn random_links(sampler: Sampler) -> NetworkConfig {
    let mut network = NetworkConfig {
        latency: random_latency(sampler),
        in_order: sampler.chance("in order", 0.3),
        loss: sampler.share("loss", 0.2),
        duplicate: sampler.share("duplicate", 0.2),
        corrupt: sampler.share("corrupt", 0.05),
        ..NetworkConfig::default()
    };

    if sampler.chance("has spikes", 0.2) {
        network.spikes = sampler.range("spikes", 0.0..0.02);
        network.spike = sampler.micros("spike", 500..=100_000);
    }
    if sampler.chance("reorders", 0.3) {
        network.reorder = sampler.range("reorder", 0.0..0.3);
        network.reorder_by = sampler.micros("reorder by", 10..=5_000);
    }
    if sampler.chance("has bandwidth", 0.25) {
        network.bandwidth = Some(*sampler.pick("Mbit/s", &[10, 100, 1_000, 10_000]) * 1_000_000);
        network.queue_max = *sampler.pick("queue", &[8 << 10, 64 << 10, 1 << 20]);
    }
    if sampler.chance("has processing", 0.25) {
        network.processing = sampler.micros("processing", 1..=60);
    }
    if sampler.chance("has sockets", 0.25) {
        network.socket_max = *sampler.pick("socket", &[8 << 10, 64 << 10, 512 << 10]);
    }
    network
}

fn random_latency(sampler: Sampler) -> Latency {
    let min = sampler.micros("latency", 1..=50);
    match sampler.range("latency's shape", 0..10) {
        0 => Latency::Constant(min),
        1..6 => Latency::jittered(min, sampler.micros("jitter", 0..=50)),
        6 | 7 => Latency::jittered(min, sampler.micros("jitter", 50..=5_000)),
        8 => Latency::LogNormal {
            median: min,
            sigma: sampler.range("sigma", 0.2..1.5),
            max: Duration::from_millis(50),
        },
        _ => Latency::HeavyTail {
            min,
            max: sampler.micros("tail", 1_000..=50_000),
        },
    }
}
