use std::time::Duration;

use hovercraft_multicast::aggregator::Aggregator;
use r2p2::Instant;

use super::client::hosts::Clients;
use super::context::Context;
use super::node::hosts::Nodes;
use super::role::forwarder::Forwarder;
use super::role::host::RoleHost;
use super::time::clock::Clock;
use super::time::timer::{Timer, WakeUpOutcome};
use crate::event::EventKind;
use crate::flight::Party;

/// Makes clocks drift, jump or stall, and reschedules their timers.
pub struct ClocksMut<'a> {
    nodes: &'a mut Nodes,
    clients: &'a mut Clients,
    aggregators: &'a mut [RoleHost<Aggregator>],
    gateway: &'a mut RoleHost<Forwarder>,
    cx: &'a mut Context,
}

impl<'a> ClocksMut<'a> {
    pub(super) fn new(
        nodes: &'a mut Nodes,
        clients: &'a mut Clients,
        aggregators: &'a mut [RoleHost<Aggregator>],
        gateway: &'a mut RoleHost<Forwarder>,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            nodes,
            clients,
            aggregators,
            gateway,
            cx,
        }
    }

    /// Sets a clock's drift until its process restarts. A clock never runs below half speed.
    pub fn set_drift(&mut self, party: Party, ppm: i64) {
        self.change_clock(party, |clock, now| clock.set_drift(now, ppm));
    }

    /// Makes a clock jump ahead.
    pub fn jump(&mut self, party: Party, by: Duration) {
        self.cx.observer.faults_mut().clock_jumps += 1;
        self.cx.record(EventKind::ClockJumped { party, by });
        self.change_clock(party, |clock, now| clock.jump(now, by));
    }

    /// Skips time by moving all clocks, including the time of day, ahead together.
    ///
    /// [`World::now`](crate::World::now) doesn't change, so datagrams and disk operations take as
    /// long as before.
    pub fn leap(&mut self, by: Duration) {
        self.cx.observer.faults_mut().leaps += 1;
        self.cx.record(EventKind::Leap { by });
        self.cx.skipped_time += by;
        for host in self.nodes.iter_mut() {
            host.leap(by);
        }

        let roles = (0..self.cx.config.aggregators)
            .map(Party::Aggregator)
            .chain([Party::Gateway]);
        for party in self.cx.nodes_and_clients().chain(roles) {
            self.change_clock(party, |clock, now| clock.jump(now, by));
        }
    }

    /// Sets a clock back. Since clocks are monotonic, it stalls until it has caught up or
    /// [`resume_stalled`](Self::resume_stalled) is called.
    pub fn set_back(&mut self, party: Party, by: Duration) {
        self.cx.observer.faults_mut().clock_stalls += 1;
        self.cx.record(EventKind::ClockStalled { party, by });
        self.change_clock(party, |clock, now| clock.set_back(now, by));
    }

    /// Resumes stalled node and client clocks from their current readings.
    pub fn resume_stalled(&mut self) {
        for party in self.cx.nodes_and_clients() {
            self.change_clock(party, Clock::resume);
        }
    }

    /// Returns whether the timer's deadline has passed.
    pub(super) fn handle_wake_up(&mut self, party: Party, number: u64) -> bool {
        let now = self.cx.now();
        let Some(timer) = self.timer_mut(party) else {
            return false;
        };

        match timer.handle_wake_up(number, now) {
            WakeUpOutcome::Due => true,
            WakeUpOutcome::NotDue(wake_up) => {
                self.cx.event_queue.schedule_wake_up(party, wake_up);
                false
            }
        }
    }

    fn change_clock(&mut self, party: Party, change: impl FnOnce(&mut Clock, Instant)) {
        let now = self.cx.now();
        let wake_up = self
            .timer_mut(party)
            .and_then(|timer| timer.change_clock(now, change));
        self.cx.event_queue.schedule_wake_up(party, wake_up);
    }

    fn timer_mut(&mut self, party: Party) -> Option<&mut Timer> {
        match party {
            Party::Node(id) => Some(self.nodes[id].timer_mut()),
            Party::Client(number) => Some(self.clients.host_mut(number).timer_mut()),
            Party::Aggregator(number) => self
                .aggregators
                .get_mut(usize::from(number))
                .map(RoleHost::timer_mut),
            Party::Gateway => Some(self.gateway.timer_mut()),
            Party::Raw => None,
        }
    }
}
