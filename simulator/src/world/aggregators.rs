//! Aggregators: processes beside the nodes, at an address that all nodes know.
//!
//! Several may run at that address, for example if an operator started a second process while the
//! first was only cut off or paused. All running aggregators receive the datagrams sent there.
//! Datagrams for a paused one wait until it resumes.

use std::collections::VecDeque;

use bytes::Bytes;
use hovercraft_core::GroupId;
use network_roles::aggregator::{Aggregator, AggregatorConfig, GroupConfig};
use network_roles::{Output, Role, To};
use r2p2::Address;
use r2p2::server::Via;
use rand::Rng;

use super::addresses::{PEER_GROUP, aggregator_address, peer_address};
use super::alarm::Alarm;
use super::clock::Clock;
use super::{EventKind, World, tally};
use crate::flight::Party;
use crate::streams::stream;

/// Maximum number of datagrams that wait for a paused process.
const WAITING_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct AggregatorHost {
    pub(super) core: Option<Aggregator>,
    pub(super) is_paused: bool,
    waiting: VecDeque<(Address, Bytes)>,
    pub(super) clock: Clock,
    pub(super) alarm: Alarm,
    /// Number of processes started on this host so far.
    process: u64,
}

impl World {
    /// Returns the number of hosts for aggregators.
    pub fn aggregators(&self) -> u16 {
        self.config.aggregators
    }

    /// Returns the core of an aggregator, if it runs.
    pub fn aggregator(&self, number: u16) -> Option<&Aggregator> {
        self.aggregators.get(usize::from(number))?.core.as_ref()
    }

    /// Starts an aggregator on a host where none runs. The new process has no state.
    pub fn start_aggregator(&mut self, number: u16) {
        let config = &self.config;
        let host = &mut self.aggregators[usize::from(number)];
        if host.core.is_some() {
            return;
        }
        let mut rng = stream(config.seed, "aggregator", u64::from(number) << 32 | host.process);
        let group = GroupConfig {
            group: GroupId(config.node.group.0),
            nodes: (1..=config.hosts()).map(peer_address).collect(),
            multicast: (!config.unicast).then_some(PEER_GROUP),
        };
        host.core = Some(Aggregator::new(AggregatorConfig::new(rng.random(), vec![group])));
        host.clock = Clock::start(self.now, config.clocks, &mut rng);
        host.process += 1;
        self.checkers[0].aggregator_started(number);
        self.record_event(EventKind::Aggregator(number, "starts"));
    }

    /// Kills an aggregator: its state is lost.
    pub fn kill_aggregator(&mut self, number: u16) {
        let host = &mut self.aggregators[usize::from(number)];
        let Some(core) = host.core.take() else { return };
        tally::add_aggregator(&mut self.ended_totals, core.totals());
        host.is_paused = false;
        host.waiting.clear();
        host.alarm.clear();
        self.faults.aggregator_kills += 1;
        self.record_event(EventKind::Aggregator(number, "is killed"));
    }

    /// Pauses an aggregator. A limited number of datagrams waits for it.
    pub fn pause_aggregator(&mut self, number: u16) {
        let host = &mut self.aggregators[usize::from(number)];
        if host.core.is_some() && !host.is_paused {
            host.is_paused = true;
            self.faults.pauses += 1;
            self.record_event(EventKind::Aggregator(number, "is paused"));
        }
    }

    /// Resumes a paused aggregator, which then processes the waiting datagrams.
    pub fn resume_aggregator(&mut self, number: u16) {
        let host = &mut self.aggregators[usize::from(number)];
        if !std::mem::take(&mut host.is_paused) {
            return;
        }
        let waiting = std::mem::take(&mut host.waiting);
        self.record_event(EventKind::Aggregator(number, "resumes"));
        let now = self.local_now(Party::Aggregator(number));
        for (from, packet) in waiting {
            self.hand_to_aggregator(number, now, from, &packet);
        }
        self.wake_aggregator(number);
    }

    pub(super) fn deliver_to_aggregator(&mut self, number: u16, from: Address, packet: Bytes) {
        let now = self.local_now(Party::Aggregator(number));
        let Some(host) = self.aggregators.get_mut(usize::from(number)).filter(|host| host.core.is_some()) else {
            return;
        };
        if host.is_paused {
            if host.waiting.len() < WAITING_MAX {
                host.waiting.push_back((from, packet));
            }
            return;
        }
        self.hand_to_aggregator(number, now, from, &packet);
        self.drive_aggregator(number);
    }

    pub(super) fn wake_aggregator(&mut self, number: u16) {
        let now = self.local_now(Party::Aggregator(number));
        let Some(host) = self.aggregators.get_mut(usize::from(number)).filter(|host| !host.is_paused) else { return };
        if let Some(core) = &mut host.core {
            core.handle_timeout(now);
            self.drive_aggregator(number);
        }
    }

    fn hand_to_aggregator(&mut self, number: u16, now: r2p2::Instant, from: Address, packet: &Bytes) {
        self.deceive_aggregator(number, from, packet);
        // Addresses outside the world are no members, so their messages acknowledge nothing.
        if self.party(from) != Party::Raw {
            self.checkers[0].aggregator_received(number, packet);
        }
        if let Some(core) = &mut self.aggregators[usize::from(number)].core {
            core.handle_packet(now, from, packet);
        }
    }

    fn drive_aggregator(&mut self, number: u16) {
        let (me, from) = (Party::Aggregator(number), aggregator_address());
        let now = self.local_now(me);
        loop {
            let Some(core) = &mut self.aggregators[usize::from(number)].core else { return };
            match core.poll_output(now) {
                Output::Send { to, packet } => {
                    if let Err(violation) = self.checkers[0].aggregator_sent(number, &packet) {
                        self.report(violation);
                    }
                    match to {
                        To::One(PEER_GROUP) => self.transmit_to_group(me, from, peer_address, packet),
                        to => {
                            for address in to.addresses() {
                                self.transmit(me, from, self.party(*address), *address, Via::Unicast, packet.clone());
                            }
                        }
                    }
                }
                Output::SendAs { .. } => unreachable!("an aggregator sends only from its own address"),
                Output::Timeout(at) => {
                    self.set_alarm(me, at);
                    return;
                }
            }
        }
    }
}
