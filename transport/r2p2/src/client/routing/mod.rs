//! Choice of the destinations for each transmission of a request.
//!
//! [`Routing`] chooses between the group and single nodes. [`Paths`] knows which nodes need a copy
//! of the packets for the group, because multicast does not reach them.

mod group_loss;
mod paths;
mod readers;

use std::time::Duration;

use super::config::{ClientConfig, Route};
use super::congestion::{Congestion, Length};
use super::outcome::{Class, Target, Ticket};
use super::request::{Destinations, Path, Request, Role};
use crate::{Address, Instant};

pub(crate) use paths::Paths;

use group_loss::GroupLoss;
use readers::{Readers, SPARED_FOR};

/// Queueing delay, as reported in a node's reply, at or above which the client considers the nodes
/// busy. A single client alone causes no such delay.
const LOAD_MIN: Duration = Duration::from_micros(32);
/// Time for which the client considers the nodes busy after a reply has reported a load of at least
/// `LOAD_MIN`.
const LOADED_FOR: Duration = Duration::from_secs(1);
/// Weight of a node's reported queueing delay when the client chooses nodes for reads. A node's
/// cost is its response time plus this multiple of that delay. Response time alone cannot identify
/// a busy leader, because reads on followers wait for the leader too.
const LOAD_WEIGHT: u32 = 16;

/// Number of consecutive timeouts after which single reads go through the log for [`SPARED_FOR`].
/// One timeout is not enough, because the read may only have waited for a slow write.
const GROUP_READ_TIMEOUTS_MAX: u32 = 3;

/// How the client sends a read that needs no log entry
/// (docs/internals/protocol/normal-case.md#direct-reads).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DirectRead {
    /// To one node, which spreads the load.
    ToOneNode,
    /// To all nodes, which know the shortest path for their durability.
    ToGroup,
}

/// Learns from replies and timeouts where requests should go.
#[derive(Debug)]
pub(crate) struct Routing {
    /// The presumed leader, used with [`Route::Sticky`]: the node that sent the latest reply. With
    /// `direct_reads`, replies to reads do not count.
    sticky: Option<Address>,
    readers: Readers,
    group_loss: GroupLoss,
    /// Time until which the client considers the nodes busy, because a reply has reported load.
    loaded_until: Instant,
    /// Consecutive timeouts of reads on [`Path::AnyReader`].
    group_read_timeouts: u32,
    /// Until then that path is avoided. Only a durable leader takes such reads, and it may not hear
    /// this client.
    logs_single_reads_until: Instant,
}

impl Routing {
    /// Creates the state with which a new client chooses the destinations of its requests. Some
    /// reads are sent to a single node; `first_reader` selects which of `nodes` gets them at first.
    pub(crate) fn new(nodes: &[Address], first_reader: usize) -> Self {
        Self {
            sticky: None,
            readers: Readers::new(nodes, first_reader),
            group_loss: GroupLoss::new(),
            loaded_until: Instant::ZERO,
            group_read_timeouts: 0,
            logs_single_reads_until: Instant::ZERO,
        }
    }

    /// Chooses the destinations of the next transmission of `request`. `unreached` are the nodes
    /// that multicast does not reach.
    #[inline]
    pub(crate) fn choose<'a>(
        &mut self,
        now: Instant,
        ticket: Ticket,
        request: &Request,
        direct: Option<DirectRead>,
        unreached: &'a [Address],
        config: &'a ClientConfig,
    ) -> Destinations<'a> {
        let role = request.role();
        let is_first = request.attempts() == 0;
        if let Role::Admin { node, .. } = role {
            let target = Target::Address(node);
            return Destinations {
                target,
                path: Path::Full,
                copies: &[],
                to_each: false,
                in_turn: None,
            };
        }
        let reader = if direct == Some(DirectRead::ToOneNode) {
            self.readers.next(now, request.operations().len())
        } else {
            None
        };
        let sticky = self
            .sticky
            .filter(|_| config.fan_out == Route::Sticky && !request.needs_group());
        let (target, path) = match (reader, sticky) {
            (Some(node), _) => (Target::Address(node), Path::Reader(node)),
            (None, Some(node)) => (Target::Address(node), Path::Sticky(node)),
            (None, None)
                if direct == Some(DirectRead::ToGroup) && now >= self.logs_single_reads_until =>
            {
                (Target::Group, Path::AnyReader)
            }
            (None, None) => (Target::Group, Path::Full),
        };
        let to_each = target == Target::Group
            && is_first
            && config.unicast_after < u32::MAX
            && self.group_loss.takes_copy();
        let nodes = &config.nodes[..];
        let copies = match target {
            Target::Group if to_each => nodes,
            Target::Group => unreached,
            Target::Address(_) => &[],
        };
        // The ticket varies the first node, so that operations that time out together do not all go
        // to the same one.
        let in_turn = (request.timeouts().checked_sub(config.unicast_after))
            .and_then(|turn| {
                (ticket.0 as usize)
                    .wrapping_add(turn as usize)
                    .checked_rem(nodes.len())
            })
            .map(|turn| nodes[turn])
            .filter(|node| !copies.contains(node));
        Destinations {
            target,
            path,
            copies,
            to_each,
            in_turn,
        }
    }

    /// Whether a node has lately reported high load. The client should then send each read to a
    /// single node, instead of having it ordered in the log.
    pub(crate) fn sees_load(&self, now: Instant) -> bool {
        now < self.loaded_until
    }

    /// Records that the node `from` has answered `request`. `load` is the queueing delay that the
    /// node has reported in its reply.
    pub(crate) fn answered(
        &mut self,
        now: Instant,
        from: Address,
        load: Duration,
        request: &Request,
        config: &ClientConfig,
    ) {
        if config.direct_reads {
            if load >= LOAD_MIN {
                self.loaded_until = now + LOADED_FOR;
            }
            let took = (request.path() == Path::Reader(from))
                .then(|| now.since(request.first_sent()) + load * LOAD_WEIGHT);
            self.readers.answered(now, from, took);
            if request.path() == Path::AnyReader {
                self.group_read_timeouts = 0;
            }
        }
        // The node that answers a direct read need not be the leader, so it does not become the
        // sticky node.
        if !config.direct_reads || request.class() == Class::Write {
            // No seal covers the source address. A stranger whose copy of a reply arrives first
            // must not get the next requests.
            self.sticky =
                Some(from).filter(|from| config.nodes.is_empty() || config.nodes.contains(from));
        }
    }

    /// Concludes from the reply to `request` whether packets for the group arrive. Returns whether
    /// the reply needed a retransmission to single nodes. `is_earlier_copy` says that the servers
    /// had the request before its latest transmission.
    #[inline]
    pub(crate) fn judge_group(
        &mut self,
        now: Instant,
        request: &Request,
        is_earlier_copy: bool,
        congestion: &Congestion,
        paths: &mut Paths,
        config: &ClientConfig,
    ) -> bool {
        // Failure that this prevents: each stall of a node looks like lost multicast, and the
        // client sends four copies of everything.
        let was_only_late = request.claim().is_some()
            && is_earlier_copy
            && request.timeouts() == config.unicast_after;
        if was_only_late {
            return false;
        }

        let needed_unicast = request.timeouts() >= config.unicast_after;
        // A copy that was withheld says nothing about the path to the group.
        let has_tried_group = request.attempts() > config.unicast_after;
        if !needed_unicast || has_tried_group && !congestion.sees_overload(now) {
            if request.role().is_operation() {
                self.completed(request, config);
            }
            // A full link loses long requests first. Probes show whether multicast works.
            let is_long = request
                .claim()
                .is_some_and(|claim| claim.length() == Length::Long);
            if needed_unicast && !(is_long && config.remote) {
                paths.doubt(config);
            }
        }
        needed_unicast
    }

    /// Records that `request` was answered. If the reply came only after the client had
    /// retransmitted to individual nodes, a gateway or router may be dropping requests. The client
    /// then sends its next requests directly to each node as well.
    fn completed(&mut self, request: &Request, config: &ClientConfig) {
        if config.may_have_forwarder() && !request.went_to_each() {
            self.group_loss
                .answered(request.timeouts() >= config.unicast_after);
        }
    }

    /// Records that the latest transmission of `request` got no reply in time.
    pub(crate) fn timed_out(&mut self, now: Instant, request: &Request) {
        match request.path() {
            Path::Sticky(node) => self.not_leader(node),
            Path::Reader(node) => self.readers.timed_out(now, node, request.first_sent()),
            Path::AnyReader => {
                self.group_read_timeouts = self.group_read_timeouts.saturating_add(1);
                if self.group_read_timeouts >= GROUP_READ_TIMEOUTS_MAX {
                    self.logs_single_reads_until = now + SPARED_FOR;
                }
            }
            Path::Full => {}
        }
    }

    /// Stops sending new requests to `node` alone, because it does not seem to be the leader.
    pub(crate) fn not_leader(&mut self, node: Address) {
        self.sticky = self.sticky.filter(|sticky| *sticky != node);
    }

    /// Forgets which node seems to be the leader.
    pub(crate) const fn forget_leader(&mut self) {
        self.sticky = None;
    }

    /// Replaces the list of nodes to which the client sends requests. Keeps what the client has
    /// learned about the nodes that remain in the list.
    pub(crate) fn set_nodes(&mut self, nodes: &[Address]) {
        self.readers.set_nodes(nodes);
        self.sticky = self.sticky.filter(|sticky| nodes.contains(sticky));
    }

    /// Returns the node that the client takes for the leader.
    #[cfg(test)]
    pub(crate) const fn sticky(&self) -> Option<Address> {
        self.sticky
    }

    /// Checks that the nodes among which the client distributes its reads are exactly those in
    /// `config`. The error describes the violated invariant.
    pub(crate) fn check(&self, config: &ClientConfig) -> Result<(), String> {
        invariant!(
            self.readers.nodes().eq(config.nodes.iter().copied()),
            "direct reads go to {:?}",
            self.readers
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::RttEstimator;

    const NODES: [Address; 2] = [
        Address::v4(Ipv4Addr::LOCALHOST, 1),
        Address::v4(Ipv4Addr::LOCALHOST, 2),
    ];
    const NOW: Instant = Instant::ZERO;

    fn write() -> Request {
        Request::new(
            NOW,
            Role::Session { client: 1, seq: 1 },
            Class::Write,
            0,
            Duration::ZERO,
            [].into(),
        )
    }

    #[test]
    fn first_copies_follow_the_latest_answer_until_that_node_is_silent() {
        let config = ClientConfig {
            nodes: NODES.to_vec(),
            fan_out: Route::Sticky,
            ..ClientConfig::default()
        };
        let mut routing = Routing::new(&NODES, 0);
        let mut request = write();
        routing.answered(NOW, NODES[1], Duration::ZERO, &write(), &config);
        let to = routing.choose(NOW, Ticket(0), &request, None, &NODES[..1], &config);
        assert_eq!((to.target, to.copies), (Target::Address(NODES[1]), &[][..]));
        request.sent(NOW, to.path, to.to_each);
        routing.timed_out(NOW, &request);
        let to = routing.choose(NOW, Ticket(0), &write(), None, &NODES[..1], &config);
        assert_eq!((to.target, to.copies), (Target::Group, &NODES[..1]));
    }

    #[test]
    fn a_stated_load_counts_from_its_minimum_and_for_a_while() {
        let config = ClientConfig {
            nodes: NODES.to_vec(),
            direct_reads: true,
            ..ClientConfig::default()
        };
        let mut routing = Routing::new(&NODES, 0);
        routing.answered(NOW, NODES[1], LOAD_MIN / 2, &write(), &config);
        assert!(!routing.sees_load(NOW));
        routing.answered(NOW, NODES[1], LOAD_MIN, &write(), &config);
        assert!(routing.sees_load(NOW + LOADED_FOR / 2) && !routing.sees_load(NOW + LOADED_FOR));
    }

    #[test]
    fn single_reads_go_through_the_log_for_a_while_after_several_timeouts() {
        let config = ClientConfig {
            nodes: NODES.to_vec(),
            direct_reads: true,
            ..ClientConfig::default()
        };
        let mut routing = Routing::new(&NODES, 0);
        let mut time_out = |now| {
            let mut request = write();
            let path = routing
                .choose(
                    now,
                    Ticket(0),
                    &request,
                    Some(DirectRead::ToGroup),
                    &[],
                    &config,
                )
                .path;
            request.sent(now, path, false);
            routing.timed_out(now, &request);
            path
        };

        let paths = [NOW, NOW, NOW, NOW, NOW + SPARED_FOR].map(&mut time_out);
        assert_eq!(
            paths,
            [
                Path::AnyReader,
                Path::AnyReader,
                Path::AnyReader,
                Path::Full,
                Path::AnyReader
            ]
        );
    }

    #[test]
    fn first_copies_do_not_follow_a_reply_from_a_stranger() {
        let config = ClientConfig {
            nodes: NODES.to_vec(),
            fan_out: Route::Sticky,
            ..ClientConfig::default()
        };
        let mut routing = Routing::new(&NODES, 0);
        routing.answered(
            NOW,
            Address::v4(Ipv4Addr::LOCALHOST, 3),
            Duration::ZERO,
            &write(),
            &config,
        );
        assert_eq!(
            routing
                .choose(NOW, Ticket(0), &write(), None, &[], &config)
                .target,
            Target::Group
        );
    }

    #[test]
    fn retransmissions_go_to_the_nodes_in_turn_unless_those_get_a_copy_anyway() {
        let config = ClientConfig {
            nodes: NODES.to_vec(),
            unicast_after: 1,
            ..ClientConfig::default()
        };
        let mut routing = Routing::new(&NODES, 0);
        let mut request = write();
        let mut rtt = RttEstimator::new(
            config.retransmit_initial,
            config.retransmit_min,
            config.retransmit_max,
        );
        let turns = [(); 4].map(|()| {
            let to = routing.choose(NOW, Ticket(0), &request, None, &NODES[1..], &config);
            request.timed_out(&mut rtt);
            to.in_turn
        });
        assert_eq!(turns, [None, Some(NODES[0]), None, Some(NODES[0])]);
        assert_eq!(routing.check(&config), Ok(()));
        routing.set_nodes(&NODES[1..]);
        assert!(routing.check(&config).is_err());
    }
}
