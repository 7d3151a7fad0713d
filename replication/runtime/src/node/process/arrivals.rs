//! Detects addresses that should receive traffic but don't.
//!
//! A wrong interface, a firewall or a switch can block one of a node's addresses. The protocol
//! still works, because peers send the missing data, but every request gets slower and no counter
//! says why.

use std::time::Duration;

use r2p2::{Instant, Recurring};
use r2p2_udp::datapath::SocketId;

use super::sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS, REQUESTS, Sockets};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    next_check_at: Instant,
    requests: GroupAddress,
    messages: GroupAddress,
}

/// Counts the datagrams received at a multicast address, and those that took a fallback route.
#[derive(Debug, Default)]
struct GroupAddress {
    direct: u64,
    fallback: u64,
    /// Whether the current interval can show that the address is silent, which requires a leader
    /// throughout.
    is_interval_valid: bool,
    silence: Recurring,
}

impl GroupAddress {
    fn skip_interval(&mut self) {
        self.is_interval_valid = false;
    }

    /// Records the running totals, and returns whether to warn that traffic keeps bypassing this
    /// address.
    fn record_totals(&mut self, now: Instant, direct: u64, fallback: u64) -> bool {
        let is_silent = self.is_interval_valid && direct == self.direct && fallback > self.fallback;
        self.direct = direct;
        self.fallback = fallback;
        self.is_interval_valid = true;
        is_silent && self.silence.occurs(now)
    }
}

impl SilenceDetector {
    /// Warns about persistently silent addresses, checking at most once per [`CHECK_INTERVAL`].
    ///
    /// `bodies_fetched` counts the bodies that this node had to fetch from peers. It's `None`
    /// without a leader, because nodes then use only unicast. `is_ready` is false in a catch-up.
    pub(super) fn warn_if_silent(
        &mut self,
        now: Instant,
        sockets: &Sockets,
        bodies_fetched: Option<u64>,
        is_leader: bool,
        is_ready: bool,
    ) {
        if !is_ready {
            // A node that is catching up fetches bodies even on a healthy network.
            self.requests.skip_interval();
        }
        if is_leader {
            // Followers only unicast to the leader, which may not receive its own multicast.
            self.messages.skip_interval();
        }
        let Some(bodies_fetched) = bodies_fetched else {
            self.requests.skip_interval();
            self.messages.skip_interval();
            return;
        };

        if now < self.next_check_at {
            return;
        }
        self.next_check_at = now + CHECK_INTERVAL;

        let received = |socket: SocketId| sockets.datapath().counters(socket).received_datagrams;
        let address = |socket| sockets.datapath().local_address(socket);
        let mut requests = received(GROUP_REQUESTS);
        if !sockets.has(PEER_GROUP) {
            // Without multicast, remote clients send everything to `requests`.
            requests += received(REQUESTS);
        }
        let is_bound = address(GROUP_REQUESTS).port() != 0;
        if is_bound && self.requests.record_totals(now, requests, bodies_fetched) {
            tracing::warn!(
                address = %address(GROUP_REQUESTS),
                "client requests reach other nodes but not this one, which has to fetch each of \
                 them; see NodeDeaf in the runbook"
            );
        }

        if sockets.has(PEER_GROUP)
            && self
                .messages
                .record_totals(now, received(PEER_GROUP), received(PEERS))
        {
            tracing::warn!(
                address = %address(PEER_GROUP),
                "multicast from other nodes does not reach this one; check `interface`, firewalls \
                 and switches (IGMP snooping), or set fan_out = \"unicast\""
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_silent_if_datagrams_arrive_only_elsewhere() {
        let at = |second| Instant::ZERO + Duration::from_secs(second);
        let reported = |here: fn(u64) -> u64, elsewhere: fn(u64) -> u64| {
            let mut address = GroupAddress::default();
            (1..20)
                .filter(|second| {
                    address.record_totals(at(*second), here(*second), elsewhere(*second))
                })
                .count()
        };
        assert_eq!(reported(|_| 0, |second| second), 1);
        assert_eq!(reported(|second| second, |second| second), 0);
        assert_eq!(reported(|_| 5, |_| 7), 0, "nothing arrives anywhere");
    }

    #[test]
    fn an_interval_with_a_moment_without_a_leader_is_no_evidence() {
        let mut address = GroupAddress::default();
        for second in 1..20 {
            address.skip_interval();
            assert!(!address.record_totals(Instant::ZERO + Duration::from_secs(second), 0, second));
        }
    }
}
