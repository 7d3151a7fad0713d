//! The clocks and alarms of all processes.

use std::time::Duration;

use hovercraft_multicast::aggregator::Aggregator;
use r2p2::Instant;

use super::client::hosts::Clients;
use super::context::Context;
use super::node::hosts::Nodes;
use super::role::forwarder::Forwarder;
use super::role::host::RoleHost;
use super::time::clock::Clock;
use super::time::timer::Timer;
use crate::event::EventKind;
use crate::flight::Party;

/// A handle that makes clocks drift, jump or stand still. It adapts the alarms that depend on them.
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

    /// Sets the drift of a party's clock in parts per million, until its process restarts. The rate
    /// is at least half that of the world.
    pub fn set_drift(&mut self, party: Party, ppm: i64) {
        self.change(party, |clock, now| clock.set_drift(now, ppm));
    }

    /// Makes a clock jump ahead.
    pub fn jump(&mut self, party: Party, by: Duration) {
        self.cx.observer.faults_mut().clock_jumps += 1;
        self.cx.record(EventKind::ClockJumped { party, by });
        self.change(party, |clock, now| clock.jump(now, by));
    }

    /// Lets time pass without simulating it: all clocks jump ahead together, and so does the time
    /// of day. [`World::now`](crate::World::now) stays the same, so datagrams and disks take as
    /// long as before.
    pub fn leap(&mut self, by: Duration) {
        self.cx.observer.faults_mut().leaps += 1;
        self.cx.record(EventKind::Leap { by });
        self.cx.leaped += by;
        self.nodes.iter_mut().for_each(|host| host.leap(by));

        let roles = (0..self.cx.config.aggregators)
            .map(Party::Aggregator)
            .chain([Party::Gateway]);
        for party in self.cx.nodes_and_clients().chain(roles) {
            self.change(party, |clock, now| clock.jump(now, by));
        }
    }

    /// Sets a clock back. Because no clock goes back, it stands still until it reaches its old time
    /// again, or until [`let_run`](Self::let_run).
    pub fn set_back(&mut self, party: Party, by: Duration) {
        self.cx.observer.faults_mut().clock_stalls += 1;
        self.cx.record(EventKind::ClockStalled { party, by });
        self.change(party, |clock, now| clock.set_back(now, by));
    }

    /// Restarts the clocks of nodes and clients that stand still because they were set back. They
    /// continue from the time that they show.
    pub fn let_run(&mut self) {
        for party in self.cx.nodes_and_clients() {
            self.change(party, Clock::go_on);
        }
    }

    /// Handles the scheduled wake-up event `number` of a party's timer. Returns whether the
    /// deadline of the party has come.
    pub(super) fn ring(&mut self, party: Party, number: u64) -> bool {
        let now = self.cx.now();
        let Some(timer) = self.timer(party) else {
            return false;
        };
        let (is_due, wake_up) = timer.fired(number, now);
        self.cx.event_queue.schedule_wake_up(party, wake_up);
        is_due
    }

    /// Changes a clock, and adapts the alarm that depends on it.
    fn change(&mut self, party: Party, change: impl FnOnce(&mut Clock, Instant)) {
        let now = self.cx.now();
        let wake_up = self
            .timer(party)
            .and_then(|timer| timer.change_clock(now, change));
        self.cx.event_queue.schedule_wake_up(party, wake_up);
    }

    fn timer(&mut self, party: Party) -> Option<&mut Timer> {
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
