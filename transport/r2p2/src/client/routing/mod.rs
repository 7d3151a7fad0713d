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
use readers::{AVOID_PERIOD, Readers};

/// Reported queueing delay at which the nodes count as busy. One client alone stays below it.
const BUSY_THRESHOLD: Duration = Duration::from_micros(32);
const BUSY_PERIOD: Duration = Duration::from_secs(1);
/// Weight of a node's reported queueing delay, relative to its response time, when choosing
/// readers. Response time alone can't identify a busy leader, because followers' reads wait for it
/// too.
const LOAD_WEIGHT: u32 = 16;

/// Consecutive timeouts after which single reads use the log for [`AVOID_PERIOD`]. One isn't
/// enough, because the read may have been waiting for a slow write.
const GROUP_READ_TIMEOUTS_MAX: u32 = 3;

/// Where to send a direct read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DirectRead {
    /// To one node, which spreads the load.
    ToOneNode,
    /// To all nodes, which pick the fastest path for their durability mode.
    ToGroup,
}

#[derive(Debug)]
pub(crate) struct Routing {
    presumed_leader: Option<Address>,
    readers: Readers,
    group_loss: GroupLoss,
    busy_until: Instant,
    group_read_timeouts: u32,
    /// Until then, avoid [`Path::AnyReader`]: only a durable leader serves it, and that node may
    /// not be hearing us.
    avoid_group_reads_until: Instant,
}

impl Routing {
    pub(crate) fn new(nodes: &[Address], first_reader: usize) -> Self {
        Self {
            presumed_leader: None,
            readers: Readers::new(nodes, first_reader),
            group_loss: GroupLoss::new(),
            busy_until: Instant::ZERO,
            group_read_timeouts: 0,
            avoid_group_reads_until: Instant::ZERO,
        }
    }

    /// Chooses the destinations for the next transmission of `request`: a single node if one is
    /// preferred, and otherwise the group, plus any unicast copies.
    #[inline]
    pub(crate) fn choose_destinations<'a>(
        &mut self,
        now: Instant,
        ticket: Ticket,
        request: &Request,
        direct: Option<DirectRead>,
        unreached: &'a [Address],
        config: &'a ClientConfig,
    ) -> Destinations<'a> {
        let is_first = request.attempts() == 0;
        if let Role::Admin { node, .. } = request.role() {
            return Destinations {
                target: Target::Address(node),
                path: Path::Full,
                copies: &[],
                is_unicast_to_all: false,
                fallback_node: None,
            };
        }

        let reader = if direct == Some(DirectRead::ToOneNode) {
            self.readers.choose(now, request.operations().len())
        } else {
            None
        };
        let may_stick = config.fan_out == Route::Sticky && !request.needs_group();
        let sticky = if may_stick {
            self.presumed_leader
        } else {
            None
        };
        let (target, path) = match (reader, sticky) {
            (Some(node), _) => (Target::Address(node), Path::Reader(node)),
            (None, Some(node)) => (Target::Address(node), Path::Sticky(node)),
            (None, None)
                if direct == Some(DirectRead::ToGroup) && now >= self.avoid_group_reads_until =>
            {
                (Target::Group, Path::AnyReader)
            }
            (None, None) => (Target::Group, Path::Full),
        };

        // While a gateway seems to be down, bypass it from the start instead of letting every
        // operation time out first.
        let to_each = target == Target::Group
            && is_first
            && config.unicast_after < u32::MAX
            && self.group_loss.take_unicast_turn();
        let nodes = &config.nodes[..];
        let copies = match target {
            Target::Group if to_each => nodes,
            Target::Group => unreached,
            Target::Address(_) => &[],
        };

        // After repeated timeouts, also unicast to one node at a time. Offset by the ticket, so
        // that operations that time out together try different nodes.
        let in_turn = match request.group_timeouts().checked_sub(config.unicast_after) {
            Some(turn) if !nodes.is_empty() => {
                let index = (ticket.0 as usize).wrapping_add(turn as usize) % nodes.len();
                Some(nodes[index]).filter(|node| !copies.contains(node))
            }
            _ => None,
        };

        Destinations {
            target,
            path,
            copies,
            is_unicast_to_all: to_each,
            fallback_node: in_turn,
        }
    }

    pub(crate) fn choose_reader(&mut self, now: Instant) -> Option<Address> {
        self.readers.choose(now, 1)
    }

    /// Whether the nodes may choose which of them gets a direct read.
    pub(crate) fn may_leave_choice(&self, now: Instant) -> bool {
        now >= self.busy_until && !self.readers.shuns_any(now)
    }

    /// Updates the reader statistics and the presumed leader from a reply.
    ///
    /// `load` is the queueing delay that the node reported.
    pub(crate) fn on_reply(
        &mut self,
        now: Instant,
        from: Address,
        (response_time, load): (Duration, Duration),
        request: &Request,
        config: &ClientConfig,
    ) {
        if config.direct_reads {
            if load >= BUSY_THRESHOLD {
                self.busy_until = now + BUSY_PERIOD;
            }
            let cost = if request.path() == Path::Reader(from) {
                Some(response_time + load * LOAD_WEIGHT)
            } else {
                None
            };
            self.readers.on_reply(now, from, cost);
            if request.path() == Path::AnyReader {
                self.group_read_timeouts = 0;
            }
        }

        // Any node can answer a direct read, so that says nothing about the leader.
        if !config.direct_reads || request.class() == Class::Write {
            // Authentication doesn't cover the source address, so only trust known nodes. Otherwise
            // an attacker could attract our requests by racing a copy of a reply.
            let is_known = config.nodes.is_empty() || config.nodes.contains(&from);
            // Only sticky routing uses this. Otherwise the nodes take turns replying.
            if config.fan_out == Route::Sticky && is_known && self.presumed_leader != Some(from) {
                tracing::debug!(?now, node = %from, "sending requests to the presumed leader");
            }
            self.presumed_leader = if is_known { Some(from) } else { None };
        }
    }

    /// Infers from a reply whether group packets get through, and returns whether the request
    /// needed a unicast retransmission.
    #[inline]
    pub(crate) fn assess_group_path(
        &mut self,
        now: Instant,
        request: &Request,
        answers_earlier_copy: bool,
        congestion: &Congestion,
        paths: &mut Paths,
        config: &ClientConfig,
    ) -> bool {
        // A late reply to an earlier transmission isn't multicast loss. Otherwise every node stall
        // would quadruple our traffic.
        let was_only_late = request.claim().is_some()
            && answers_earlier_copy
            && request.group_timeouts() == config.unicast_after;
        if was_only_late {
            return false;
        }

        let needed_unicast = request.group_timeouts() >= config.unicast_after;
        // A skipped retransmission says nothing about the path to the group.
        let has_tried_group = request.attempts() > config.unicast_after;
        // Under overload, timeouts come from full queues, which a copy per node would make worse.
        let is_conclusive = !needed_unicast || (has_tried_group && !congestion.is_overloaded(now));
        if !is_conclusive {
            return needed_unicast;
        }

        if request.role().is_operation() {
            self.record_forwarder_outcome(request, config);
        }

        // A saturated link drops long requests first, so leave it to probes to judge multicast.
        let is_long = request
            .claim()
            .is_some_and(|claim| claim.length() == Length::Long);
        if needed_unicast && !(is_long && config.remote) {
            paths.assume_unreached(config);
        }
        needed_unicast
    }

    /// Detects a failed gateway or router from replies that needed unicast retransmissions.
    fn record_forwarder_outcome(&mut self, request: &Request, config: &ClientConfig) {
        // A request that bypassed the gateway from the start says nothing about it.
        if config.may_have_forwarder() && !request.was_unicast_to_all() {
            self.group_loss
                .on_reply(request.group_timeouts() >= config.unicast_after);
        }
    }

    pub(crate) fn on_timeout(&mut self, now: Instant, request: &Request) {
        match request.path() {
            // The node may have died or been deposed, so use the group until another one replies.
            Path::Sticky(node) => self.on_not_leader(node),
            Path::Reader(node) => {
                self.readers.on_timeout(now, node, request.first_sent());
                if request.retries().has_asked_in_vain(request.timeouts()) {
                    self.readers
                        .on_unanswered_question(node, request.first_sent());
                }
            }
            // Count each read once, although it takes this path twice.
            Path::AnyReader if request.retries().has_begun() => {}
            Path::AnyReader => {
                self.group_read_timeouts = self.group_read_timeouts.saturating_add(1);
                if self.group_read_timeouts >= GROUP_READ_TIMEOUTS_MAX {
                    self.avoid_group_reads_until = now + AVOID_PERIOD;
                }
            }
            Path::Full => {}
        }
    }

    pub(crate) fn on_notice(&mut self, from: Address) {
        self.readers.on_notice(from);
    }

    pub(crate) fn is_up(&self, node: Address) -> bool {
        self.readers.is_up(node)
    }

    pub(crate) fn next_reader(&self, now: Instant, previous: Address) -> Option<Address> {
        self.readers.next_after(now, previous)
    }

    pub(crate) fn on_read_timed_out(&mut self, now: Instant, node: Address) {
        self.readers.shun(now, node);
    }

    pub(crate) fn on_slow_reply(&mut self, node: Address) {
        self.readers.pardon(node);
    }

    pub(crate) fn is_shunned(&self, now: Instant, node: Address) -> bool {
        self.readers.is_shunned(now, node)
    }

    pub(crate) fn on_not_leader(&mut self, node: Address) {
        self.presumed_leader = self.presumed_leader.filter(|sticky| *sticky != node);
    }

    pub(crate) const fn forget_leader(&mut self) {
        self.presumed_leader = None;
    }

    pub(crate) fn set_nodes(&mut self, nodes: &[Address]) {
        self.readers.set_nodes(nodes);
        self.presumed_leader = self.presumed_leader.filter(|sticky| nodes.contains(sticky));
    }

    #[cfg(test)]
    pub(crate) const fn presumed_leader(&self) -> Option<Address> {
        self.presumed_leader
    }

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
        routing.on_reply(NOW, NODES[1], Default::default(), &write(), &config);
        let to = routing.choose_destinations(NOW, Ticket(0), &request, None, &NODES[..1], &config);
        assert_eq!((to.target, to.copies), (Target::Address(NODES[1]), &[][..]));

        request.record_transmission(NOW, to.path, to.is_unicast_to_all);
        routing.on_timeout(NOW, &request);

        let to = routing.choose_destinations(NOW, Ticket(0), &write(), None, &NODES[..1], &config);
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

        routing.on_reply(
            NOW,
            NODES[1],
            (Duration::ZERO, BUSY_THRESHOLD / 2),
            &write(),
            &config,
        );
        assert!(routing.may_leave_choice(NOW));

        routing.on_reply(
            NOW,
            NODES[1],
            (Duration::ZERO, BUSY_THRESHOLD),
            &write(),
            &config,
        );
        assert!(
            !routing.may_leave_choice(NOW + BUSY_PERIOD / 2)
                && routing.may_leave_choice(NOW + BUSY_PERIOD)
        );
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
                .choose_destinations(
                    now,
                    Ticket(0),
                    &request,
                    Some(DirectRead::ToGroup),
                    &[],
                    &config,
                )
                .path;
            request.record_transmission(now, path, false);
            routing.on_timeout(now, &request);
            path
        };

        let paths = [NOW, NOW, NOW, NOW, NOW + AVOID_PERIOD].map(&mut time_out);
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
    fn first_copies_do_not_follow_a_reply_from_an_unknown_sender() {
        let config = ClientConfig {
            nodes: NODES.to_vec(),
            fan_out: Route::Sticky,
            ..ClientConfig::default()
        };
        let mut routing = Routing::new(&NODES, 0);
        routing.on_reply(
            NOW,
            Address::v4(Ipv4Addr::LOCALHOST, 3),
            Default::default(),
            &write(),
            &config,
        );
        assert_eq!(
            routing
                .choose_destinations(NOW, Ticket(0), &write(), None, &[], &config)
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
            let to =
                routing.choose_destinations(NOW, Ticket(0), &request, None, &NODES[1..], &config);
            request.on_timeout(&mut rtt);
            to.fallback_node
        });
        assert_eq!(turns, [None, Some(NODES[0]), None, Some(NODES[0])]);
        assert_eq!(routing.check(&config), Ok(()));
        routing.set_nodes(&NODES[1..]);
        assert!(routing.check(&config).is_err());
    }
}
