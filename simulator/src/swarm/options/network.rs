//! Options of the network during the fault phase.

use std::fmt;
use std::time::Duration;

use super::random::{Draw, percent};
use crate::{Latency, NetworkConfig, WorldConfig};

/// The network, and its faults other than partitions.
#[derive(Clone, PartialEq, Debug)]
pub struct NetworkOptions {
    /// The network during the fault phase.
    pub links: NetworkConfig,
    /// Whether senders make one copy for each node, instead of the network.
    pub unicast: bool,
    /// Whether nodes receive their own multicast.
    pub loopback: bool,
    /// If set, nodes read datagrams in batches during the fault phase, and this is the time between
    /// two batches.
    pub turn: Option<Duration>,
    /// Additional loss of datagrams at each node, as a share.
    pub receiver_loss: Vec<f64>,
    /// A slow node and its processing time for each datagram, during the fault phase.
    pub slow: Option<(u16, Duration)>,
    /// A distant node and its one-way delay to all other hosts, during the fault phase.
    pub distant: Option<(u16, Duration)>,
    /// A node that receives nothing from clients during the fault phase.
    pub deaf: Option<u16>,
    /// Whether some kinds of messages at times arrive much later, or are all lost.
    pub stragglers: bool,
    /// Whether nodes get other addresses.
    pub moves: bool,
    /// Whether multicast fails at times.
    pub multicast_failures: bool,
    /// Whether clients move behind NATs.
    pub nats: bool,
}

impl NetworkOptions {
    pub(super) fn draw(draw: Draw, nodes: u16) -> Self {
        let lossy_receivers = draw.chance("lossy receivers", 0.3);
        let loss_of = |id: u16| {
            if lossy_receivers {
                draw.share_of("receiver loss", id.into(), 0.5)
            } else {
                0.0
            }
        };
        Self {
            links: links(draw),
            unicast: draw.chance("unicast", 0.3),
            // Rare, because a node ignores its own multicast, and each datagram still costs a step.
            loopback: draw.chance("loopback", 0.2),
            turn: draw
                .chance("batches", 0.4)
                .then(|| draw.micros("turn", 20..=500)),
            receiver_loss: (1..=nodes).map(loss_of).collect(),
            slow: draw.chance("slow", 0.2).then(|| {
                (
                    draw.range("slow node", 1..=nodes),
                    draw.micros("slowness", 10..=500),
                )
            }),
            distant: draw.chance("distant", 0.1).then(|| {
                (
                    draw.range("distant node", 1..=nodes),
                    draw.micros("distance", 1_000..=30_000),
                )
            }),
            deaf: draw
                .chance("deaf", 0.2)
                .then(|| draw.range("deaf node", 1..=nodes)),
            stragglers: draw.chance("stragglers", 0.35),
            moves: draw.chance("moves", 0.2),
            multicast_failures: draw.chance("multicast failures", 0.15),
            nats: draw.chance("nats", 0.15),
        }
    }

    /// Adapts the options that refer to nodes to a cluster of this size.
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
        if let Some(turn) = self.turn {
            config.network.processing = turn;
            config.read_at_once = 64;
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

/// Draws a network. Most have only a few kinds of faults, or none.
fn links(draw: Draw) -> NetworkConfig {
    let mut network = NetworkConfig {
        latency: latency(draw),
        in_order: draw.chance("in order", 0.3),
        loss: draw.share("loss", 0.2),
        duplicate: draw.share("duplicate", 0.2),
        corrupt: draw.share("corrupt", 0.05),
        ..NetworkConfig::default()
    };
    if draw.chance("has spikes", 0.2) {
        network.spikes = draw.range("spikes", 0.0..0.02);
        network.spike = draw.micros("spike", 500..=100_000);
    }
    if draw.chance("reorders", 0.3) {
        network.reorder = draw.range("reorder", 0.0..0.3);
        network.reorder_by = draw.micros("reorder by", 10..=5_000);
    }
    if draw.chance("has bandwidth", 0.25) {
        network.bandwidth = Some(*draw.pick("Mbit/s", &[10, 100, 1_000, 10_000]) * 1_000_000);
        network.queue_max = *draw.pick("queue", &[8 << 10, 64 << 10, 1 << 20]);
    }
    if draw.chance("has processing", 0.25) {
        network.processing = draw.micros("processing", 1..=60);
    }
    if draw.chance("has sockets", 0.25) {
        network.socket_max = *draw.pick("socket", &[8 << 10, 64 << 10, 512 << 10]);
    }
    network
}

fn latency(draw: Draw) -> Latency {
    let min = draw.micros("latency", 1..=50);
    match draw.range("latency's shape", 0..10) {
        0 => Latency::Constant(min),
        1..6 => Latency::jittered(min, draw.micros("jitter", 0..=50)),
        6 | 7 => Latency::jittered(min, draw.micros("jitter", 50..=5_000)),
        8 => Latency::LogNormal {
            median: min,
            sigma: draw.range("sigma", 0.2..1.5),
            max: Duration::from_millis(50),
        },
        _ => Latency::HeavyTail {
            min,
            max: draw.micros("tail", 1_000..=50_000),
        },
    }
}
