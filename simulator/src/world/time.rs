//! Reads and changes the clocks of a world's processes, and schedules their alarms.

use std::time::Duration;

use hovercraft_core::UnixTime;
use r2p2::Instant;

use super::alarm::{Alarm, WakeUp};
use super::clock::Clock;
use super::{EventKind, ScheduledEvent, World};
use crate::flight::Party;

impl World {
    /// Returns the local time of a party, or the world's time if the party has no clock.
    pub fn local_now(&self, party: Party) -> Instant {
        self.clock(party).map_or(self.now, |clock| clock.local(self.now))
    }

    /// Sets the drift of a party's clock in parts per million, until its process restarts. The rate
    /// is at least half that of the world.
    pub fn set_drift(&mut self, party: Party, ppm: i64) {
        self.change_clock(party, |clock, now| clock.set_drift(now, ppm));
    }

    /// Returns the true time of day.
    pub fn true_time_of_day(&self) -> UnixTime {
        UnixTime::from_nanos(1_800_000_000_000_000_000) + self.now.since(Instant::ZERO)
    }

    /// Returns the time of day on a node's host.
    pub fn time_of_day(&self, id: u16) -> UnixTime {
        let nanos = self.true_time_of_day().as_nanos();
        UnixTime::from_nanos(nanos.saturating_add_signed(self.host(id).time_of_day_error))
    }

    /// Sets the error of the time of day on a node's host, in nanoseconds. The host keeps that
    /// error.
    pub fn set_time_of_day_error(&mut self, id: u16, nanos: i64) {
        self.host_mut(id).time_of_day_error = nanos;
    }

    /// Confirms the clock of a running node, as `hovercraft cluster accept-time` does.
    pub fn accept_time(&mut self, id: u16) {
        let now = self.local_now(Party::Node(id));
        if let Some(running) = &mut self.host_mut(id).running {
            running.node.accept_time(now);
            self.drive_node(id);
        }
    }

    /// Makes a clock jump ahead.
    pub fn jump_clock(&mut self, party: Party, by: Duration) {
        self.faults.clock_jumps += 1;
        self.record_event(EventKind::ClockJumped { party, by });
        self.change_clock(party, |clock, now| clock.jump(now, by));
    }

    /// Sets a clock back. Because no clock goes back, it stands still until it reaches its old time
    /// again, or until [`World::let_clocks_run`].
    pub fn set_clock_back(&mut self, party: Party, by: Duration) {
        self.faults.clock_stalls += 1;
        self.record_event(EventKind::ClockStalled { party, by });
        self.change_clock(party, |clock, now| clock.set_back(now, by));
    }

    /// Ends every standstill: all clocks continue from the time that they show.
    pub fn let_clocks_run(&mut self) {
        let nodes = self.hosts.iter().map(|host| Party::Node(host.id.0));
        let parties: Vec<Party> = nodes.chain((0..self.clients.len()).map(Party::Client)).collect();
        for party in parties {
            self.change_clock(party, Clock::go_on);
        }
    }

    fn clock(&self, party: Party) -> Option<&Clock> {
        match party {
            Party::Node(id) => Some(&self.host(id).clock),
            Party::Client(number) => Some(&self.clients[number].clock),
            Party::Aggregator(number) => self.aggregators.get(usize::from(number)).map(|host| &host.clock),
            Party::Gateway => Some(&self.gateway.clock),
            Party::Raw => None,
        }
    }

    /// Schedules the next wake-up of a party, at a time on its own clock.
    pub(super) fn set_alarm(&mut self, party: Party, deadline: Instant) {
        let now = self.now;
        let Some((clock, alarm)) = self.clock_and_alarm(party) else { return };
        let wake_up = alarm.set(deadline, now, clock);
        self.schedule_wake_up(party, wake_up);
    }

    /// Handles an event of a party's alarm. Returns whether the party wakes up.
    pub(super) fn fired(&mut self, party: Party, number: u64) -> bool {
        let now = self.now;
        let Some((clock, alarm)) = self.clock_and_alarm(party) else { return false };
        let (wakes, wake_up) = alarm.fired(number, now, clock);
        self.schedule_wake_up(party, wake_up);
        wakes
    }

    /// Changes a clock, and adapts the alarm that depends on it.
    fn change_clock(&mut self, party: Party, change: impl FnOnce(&mut Clock, Instant)) {
        let now = self.now;
        let Some((clock, alarm)) = self.clock_and_alarm(party) else { return };
        change(clock, now);
        let wake_up = alarm.reset(now, clock);
        self.schedule_wake_up(party, wake_up);
    }

    fn schedule_wake_up(&mut self, party: Party, wake_up: Option<WakeUp>) {
        if let Some(WakeUp { at, number }) = wake_up {
            self.schedule(at, ScheduledEvent::WakeUp { party, number });
        }
    }

    fn clock_and_alarm(&mut self, party: Party) -> Option<(&mut Clock, &mut Alarm)> {
        match party {
            Party::Node(id) => {
                let host = self.host_mut(id);
                Some((&mut host.clock, &mut host.alarm))
            }
            Party::Client(number) => {
                let client = &mut self.clients[number];
                Some((&mut client.clock, &mut client.alarm))
            }
            Party::Aggregator(number) => {
                let host = self.aggregators.get_mut(usize::from(number))?;
                Some((&mut host.clock, &mut host.alarm))
            }
            Party::Gateway => Some((&mut self.gateway.clock, &mut self.gateway.alarm)),
            Party::Raw => None,
        }
    }
}
