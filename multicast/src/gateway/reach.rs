//! Notices nodes that the gateway's multicast does not reach
//! (docs/internals/protocol/networks.md#networks-without-multicast).
//!
//! The gateway has no key for requests, so it cannot probe. Instead each node reports how many of
//! the gateway's packets have arrived by multicast.

/// Tracks whether the gateway's multicast reaches one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reach {
    /// Number of packets that have arrived by multicast, according to the node's last report.
    received: u64,
    /// Number of packets that the gateway had sent when the node last reported a new count of
    /// received multicast packets. `None` before the node's first report.
    sent: Option<u64>,
    /// Whether the node's last report showed an unchanged `received` count, although the gateway
    /// had sent more packets. If the next report shows the same count again, the gateway concludes
    /// that its multicast does not reach the node.
    is_due: bool,
    pub(super) needs_copies: bool,
}

impl Reach {
    /// Handles a node's report that `received` packets of this gateway have reached it by
    /// multicast. `sent` is the number of packets that the gateway has sent. Returns whether
    /// `needs_copies`, the node's need for unicast copies, has changed.
    pub(super) fn report(&mut self, received: u64, sent: u64) -> bool {
        let before = self.needs_copies;
        if received != self.received || self.sent.is_none() {
            *self = Self {
                received,
                sent: Some(sent),
                is_due: false,
                needs_copies: false,
            };
        } else {
            self.needs_copies = self.is_due;
            self.is_due = self.sent != Some(sent);
        }
        self.needs_copies != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_that_had_time_to_arrive_count_as_lost() {
        let mut reach = Reach::default();
        assert!(!(0..5).any(|_| reach.report(3, 9)), "the gateway is idle");
        assert!(!reach.report(3, 10), "the packet may be on its way");
        assert!(reach.report(3, 10) && reach.needs_copies);
        assert!(!reach.report(3, 20));
        assert!(reach.report(4, 21) && !reach.needs_copies);
    }
}
