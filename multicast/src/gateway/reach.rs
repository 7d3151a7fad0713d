//! Detects nodes that the gateway's multicast doesn't reach.
//!
//! The gateway can't probe the nodes, because it has no key with which to send requests of its own.
//! Instead, each node reports how many of the gateway's packets it has received by multicast. If
//! that count stalls, the gateway sends the node unicast copies. See
//! docs/internals/protocol/networks.md#networks-without-multicast.

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reachability {
    /// The node's last reported count.
    received: u64,
    /// Our own count when `received` last changed. `None` before the first report.
    sent: Option<u64>,
    /// Set once `received` stalls despite new packets, which may still be in flight.
    is_stalled: bool,
    pub(super) needs_copies: bool,
}

impl Reachability {
    /// Compares the node's count of `received` packets with our count of `sent` ones, and returns
    /// whether `needs_copies` changed.
    pub(super) fn record_report(&mut self, received: u64, sent: u64) -> bool {
        let needed_copies = self.needs_copies;
        let is_first_report = self.sent.is_none();
        if received != self.received || is_first_report {
            *self = Self {
                received,
                sent: Some(sent),
                is_stalled: false,
                needs_copies: false,
            };
        } else {
            // Fall back to unicast only on the second report in a row without progress.
            self.needs_copies = self.is_stalled;
            self.is_stalled = self.sent != Some(sent);
        }
        self.needs_copies != needed_copies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_that_had_time_to_arrive_count_as_lost() {
        let mut reach = Reachability::default();
        assert!(
            !(0..5).any(|_| reach.record_report(3, 9)),
            "the gateway is idle"
        );
        assert!(!reach.record_report(3, 10), "the packet may be on its way");
        assert!(reach.record_report(3, 10) && reach.needs_copies);
        assert!(!reach.record_report(3, 20));
        assert!(reach.record_report(4, 21) && !reach.needs_copies);
    }
}
