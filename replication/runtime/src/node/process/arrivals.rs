//! Notices an address at which nothing arrives although it should.
//!
//! A wrong interface, a firewall or a switch can block the datagrams for one address of a node. The
//! protocol still works, because other nodes send the missing data. That costs time for every
//! request, and no counter says why.

use std::time::Duration;

use r2p2::{Instant, Recurring};
use r2p2_udp::datapath::SocketId;

use super::sockets::{GROUP_REQUESTS, PEER_GROUP, PEERS, REQUESTS, Sockets};

/// Interval between two checks of the sockets' counters.
const INTERVAL: Duration = Duration::from_secs(1);

/// Watches whether datagrams arrive at the node's two group addresses: the one for client requests,
/// and the one for messages between nodes.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    next: Instant,
    requests: Shared,
    messages: Shared,
}

/// Counters that reveal a multicast address on which this node receives nothing. `here` counts the
/// datagrams received on that address, and `elsewhere` those that reached the node by another route
/// instead.
#[derive(Debug, Default)]
struct Shared {
    here: u64,
    elsewhere: u64,
    /// Whether the next check may conclude from the traffic counts that no datagrams arrive at this
    /// multicast address. That requires that the node has known a leader ever since the previous
    /// check recorded the counts `here` and `elsewhere`.
    is_judged: bool,
    silence: Recurring,
}

impl Shared {
    /// Ignores the current measuring interval when checking whether datagrams fail to arrive at
    /// this address of the node.
    fn skip_interval(&mut self) {
        self.is_judged = false;
    }

    /// Records how many datagrams have arrived so far at this address (`here`) and by other ways
    /// (`elsewhere`). Returns whether to warn that datagrams persistently arrive by other ways, but
    /// not at this address.
    fn is_silent(&mut self, now: Instant, here: u64, elsewhere: u64) -> bool {
        let is_silent = self.is_judged && here == self.here && elsewhere > self.elsewhere;
        (self.here, self.elsewhere, self.is_judged) = (here, elsewhere, true);
        is_silent && self.silence.occurs(now)
    }
}

impl Arrivals {
    /// Logs each address of this node at which datagrams persistently fail to arrive. Call it
    /// often; it examines the socket counters once per [`INTERVAL`].
    ///
    /// `fetched` is the number of client requests that this node has missed and had to fetch from
    /// other nodes. Pass `None` while no leader is known: nodes then send only unicast, so that
    /// interval is ignored. If `is_leader`, the multicast address for messages between nodes is not
    /// checked, because followers send only unicast to the leader.
    pub(super) fn report(
        &mut self,
        now: Instant,
        sockets: &Sockets,
        fetched: Option<u64>,
        is_leader: bool,
    ) {
        if is_leader {
            // Followers send it only unicast, and it may not receive its own multicast.
            self.messages.skip_interval();
        }
        let Some(bodies_fetched) = fetched else {
            [&mut self.requests, &mut self.messages]
                .into_iter()
                .for_each(Shared::skip_interval);
            return;
        };
        if now < self.next {
            return;
        }
        self.next = now + INTERVAL;
        let received = |socket: SocketId| sockets.datapath().counters(socket).received_datagrams;
        let address = |socket| sockets.datapath().local_address(socket);
        // Without multicast, clients on other machines send everything to `requests`
        // (docs/internals/protocol/networks.md#clients-behind-nat).
        let requests = received(GROUP_REQUESTS)
            + if sockets.has(PEER_GROUP) {
                0
            } else {
                received(REQUESTS)
            };
        if address(GROUP_REQUESTS).port() != 0
            && self.requests.is_silent(now, requests, bodies_fetched)
        {
            tracing::warn!(
                address = %address(GROUP_REQUESTS),
                "requests of clients reach other nodes, but not this one, which fetches each of \
                 them; check firewalls, and with multicast `interface` and the switches (IGMP \
                 snooping)"
            );
        }
        if sockets.has(PEER_GROUP)
            && self
                .messages
                .is_silent(now, received(PEER_GROUP), received(PEERS))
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
            let mut address = Shared::default();
            (1..20)
                .filter(|second| address.is_silent(at(*second), here(*second), elsewhere(*second)))
                .count()
        };
        assert_eq!(reported(|_| 0, |second| second), 1);
        assert_eq!(reported(|second| second, |second| second), 0);
        assert_eq!(reported(|_| 5, |_| 7), 0, "nothing arrives anywhere");
    }

    #[test]
    fn an_interval_with_a_moment_without_a_leader_is_no_evidence() {
        let mut address = Shared::default();
        for second in 1..20 {
            address.skip_interval();
            assert!(!address.is_silent(Instant::ZERO + Duration::from_secs(second), 0, second));
        }
    }
}
