use std::fmt;
use std::time::Duration;

use super::latency::Latency;

/// Configures the network and how fast hosts read from it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct NetworkConfig {
    /// Latency distribution, sampled separately for each receiver of a multicast.
    pub latency: Latency,
    /// Fraction of datagrams that suffer a latency spike.
    pub spikes: f64,
    /// Extra latency of a spike.
    pub spike: Duration,
    /// Whether datagrams between two hosts arrive in the order sent, apart from duplicates and
    /// those picked by [`reorder`](Self::reorder). Otherwise their latencies are independent.
    pub in_order: bool,
    /// Fraction of datagrams that are held back, letting later ones overtake them.
    pub reorder: f64,
    /// How long a datagram may be held back.
    pub reorder_by: Duration,
    /// Fraction of datagrams lost, independently for each receiver of a multicast.
    pub loss: f64,
    /// Fraction of datagrams that arrive twice.
    pub duplicate: f64,
    /// Fraction of datagrams that get one bit flipped.
    ///
    /// Only bits that the protocol must check are flipped: the header's fixed markers and, in
    /// fetched data, everything after the envelope. In practice the UDP checksum protects the rest,
    /// and no unauthenticated protocol could detect an altered request.
    pub corrupt: f64,
    /// Per-host limit in each direction, in bits of UDP payload per second. A multicast is sent
    /// only once.
    pub bandwidth: Option<u64>,
    /// Bytes that can queue on each direction of a link before datagrams are dropped. Ignored
    /// without a [`bandwidth`](Self::bandwidth).
    pub queue_max: usize,
    /// Size in bytes of each of a node's two socket buffers, counting 256 bytes of overhead per
    /// datagram.
    pub socket_max: usize,
    /// Time a node spends on each datagram, while later ones wait in its sockets.
    pub processing: Duration,
}

impl Default for NetworkConfig {
    /// A fast, fault-free network, limited only by the runtime's socket buffer size.
    fn default() -> Self {
        Self {
            latency: Latency::jittered(Duration::from_micros(10), Duration::from_micros(10)),
            spikes: 0.0,
            spike: Duration::ZERO,
            in_order: false,
            reorder: 0.0,
            reorder_by: Duration::ZERO,
            loss: 0.0,
            duplicate: 0.0,
            corrupt: 0.0,
            bandwidth: None,
            queue_max: 1 << 20,
            socket_max: 4 << 20,
            processing: Duration::ZERO,
        }
    }
}

impl fmt::Display for NetworkConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| format!("{:.1}%", share * 100.0);
        write!(f, "latency {}", self.latency)?;
        if self.spikes > 0.0 {
            write!(f, ", {} + {:?}", percent(self.spikes), self.spike)?;
        }
        if self.in_order {
            write!(f, ", in order")?;
        }
        if self.reorder > 0.0 {
            write!(
                f,
                ", {} delayed by up to {:?} and overtaken",
                percent(self.reorder),
                self.reorder_by
            )?;
        }

        let loss = percent(self.loss);
        let duplicate = percent(self.duplicate);
        let corrupt = percent(self.corrupt);
        write!(
            f,
            "; loss {loss}, duplicated {duplicate}, corrupted {corrupt}"
        )?;

        if let Some(bandwidth) = self.bandwidth {
            write!(
                f,
                "; {:.1} Mbit/s, queues {} B",
                bandwidth as f64 / 1e6,
                self.queue_max
            )?;
        }
        write!(
            f,
            "; sockets {} B, processing {:?} per datagram",
            self.socket_max, self.processing
        )
    }
}
