//! Configuration of a network.

use std::fmt;
use std::time::Duration;

use super::latency::Latency;

/// Configuration of the network, and of how fast hosts read from it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct NetworkConfig {
    /// Distribution of the latency, drawn separately for each receiver of a multicast.
    pub latency: Latency,
    /// Share of datagrams that take [`spike`](Self::spike) longer.
    pub spikes: f64,
    /// Extra latency of the datagrams that [`spikes`](Self::spikes) selects.
    pub spike: Duration,
    /// Whether datagrams from one host to another arrive in the order in which they were sent.
    /// Datagrams chosen by [`reorder`](Self::reorder) and copies are exceptions. If not set, each
    /// datagram arrives after its own latency.
    pub in_order: bool,
    /// Share of datagrams that may be overtaken. They take up to [`reorder_by`](Self::reorder_by)
    /// longer, without delaying later datagrams.
    pub reorder: f64,
    /// Maximum extra latency of the datagrams that [`reorder`](Self::reorder) selects.
    pub reorder_by: Duration,
    /// Share of datagrams that are lost, decided separately for each receiver of a multicast.
    pub loss: f64,
    /// Share of datagrams that arrive twice.
    pub duplicate: f64,
    /// Share of datagrams in which one bit is flipped.
    ///
    /// Only bits that the protocol must check are flipped: the fixed marks of the header and, in
    /// fetched data, everything after the envelope. In practice UDP's checksum protects all other
    /// bits, and no protocol without authentication can detect a changed request.
    pub corrupt: f64,
    /// Bandwidth of each host in bits of UDP payload per second, for sending and for receiving;
    /// `None` for no limit. A multicast datagram is sent once.
    pub bandwidth: Option<u64>,
    /// Maximum number of bytes that wait to leave a host, and that wait in the switch for a host's
    /// link. Further datagrams are dropped. Used only with a [`bandwidth`](Self::bandwidth).
    pub queue_max: usize,
    /// Maximum number of bytes that wait in each of a node's two sockets. Each datagram counts 256
    /// bytes more than its length. Further datagrams are dropped.
    pub socket_max: usize,
    /// Time that a node takes to read and handle one datagram. Others wait in its sockets
    /// meanwhile.
    pub processing: Duration,
}

impl Default for NetworkConfig {
    /// A fast network without faults. Only the sockets have a limit, which is the runtime's.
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
        write!(f, "{}", if self.in_order { ", in order" } else { "" })?;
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
