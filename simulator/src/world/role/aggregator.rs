use hovercraft_multicast::aggregator::Aggregator;
use hovercraft_multicast::{Output, Role as _, To};
use r2p2::server::Via;
use rand::RngExt;

use super::host::RoleHost;
use crate::addresses::{PEER_GROUP, aggregator_address};
use crate::checkers::self_check;
use crate::event::EventKind;
use crate::flight::Party;
use crate::streams::stream;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::imposter::Imposter;
use crate::world::fabric::path::Fabric;
use crate::world::fabric::seals::Thread;
use crate::world::record::tally;
use crate::world::time::clock::Clock;

/// Starts, kills or pauses an aggregator.
pub struct AggregatorMut<'a> {
    number: u16,
    host: &'a mut RoleHost<Aggregator>,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> AggregatorMut<'a> {
    pub(crate) fn new(
        number: u16,
        host: &'a mut RoleHost<Aggregator>,
        fabric: &'a mut Fabric,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            number,
            host,
            fabric,
            cx,
        }
    }

    /// Starts a fresh process, unless one is running.
    pub fn start(&mut self) {
        if self.host.core().is_some() {
            return;
        }

        let config = &self.cx.config;
        let stream_number = u64::from(self.number) << 32 | self.host.process_count();
        let mut rng = stream(config.seed, "aggregator", stream_number);
        let core = Aggregator::new(config.aggregator_config(rng.random()));
        let clock = Clock::start(self.cx.now(), config.clocks, &mut rng);
        self.host.start(core, clock);

        self.cx.checkers[0].on_aggregator_start(self.number);
        self.fabric
            .start_protectors(Party::Aggregator(self.number), None, self.cx.wall_time());
        self.cx.record(EventKind::Aggregator(self.number, "starts"));
    }

    /// Kills the process, losing its state.
    pub fn kill(&mut self) {
        let Some(core) = self.host.kill() else { return };
        tally::add_aggregator(self.cx.tally.totals_mut(), core.totals());
        self.cx
            .record(EventKind::Aggregator(self.number, "is killed"));
    }

    /// Pauses the process, queueing a limited number of datagrams.
    pub fn pause(&mut self) {
        if self.host.pause() {
            self.cx.observer.faults_mut().pauses += 1;
            self.cx
                .record(EventKind::Aggregator(self.number, "is paused"));
        }
    }

    /// Resumes the process and delivers the queued datagrams.
    pub fn resume(&mut self) {
        let Some(waiting) = self.host.resume() else {
            return;
        };
        self.cx
            .record(EventKind::Aggregator(self.number, "resumes"));
        for datagram in waiting {
            self.read(datagram);
        }
        self.wake();
    }

    pub(crate) fn receive(&mut self, datagram: Datagram) {
        if let Some(datagram) = self.host.receive(datagram) {
            self.read(datagram);
            self.drive();
        }
    }

    pub(crate) fn wake(&mut self) {
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active_core() else {
            return;
        };
        core.handle_timeout(local);
        self.drive();
    }

    fn read(&mut self, datagram: Datagram) {
        let Some(Datagram {
            source: from,
            packet,
            ..
        }) = self.fabric.unseal(datagram, self.cx.wall_time(), self.cx)
        else {
            return;
        };
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active_core() else {
            return;
        };

        if let Some(imposter) = self.fabric.imposter_mut() {
            self.cx.record_verdict(imposter.attack_aggregator(
                local,
                self.number,
                core,
                from,
                &packet,
            ));
        }
        // External addresses aren't members, so their messages acknowledge nothing.
        if self.cx.party_at(from) != Party::Raw {
            self.cx.checkers[0].on_aggregator_receive(self.number, &packet);
        }
        let arms_before = core.totals().arms_accepted;
        core.handle_packet(local, from, &packet);
        if self.fabric.imposter_mut().is_some() && core.totals().arms_accepted > arms_before {
            let verdict = Imposter::attack_arming(local, self.number, core, &packet);
            self.cx.record_verdict(verdict);
        }
    }

    /// Checks and sends the core's outputs, and schedules its next timeout.
    fn drive(&mut self) {
        let me = Party::Aggregator(self.number);
        let from = (me, aggregator_address());
        let local = self.host.timer().local(self.cx.now());
        let Some(core) = self.host.active_core() else {
            return;
        };

        let timeout = loop {
            match core.poll_output(local) {
                Output::Send { to, packet } => {
                    let verdict = self.cx.checkers[0].check_aggregator_sent(self.number, &packet);
                    self.cx.record_verdict(verdict);
                    if matches!(to, To::One(PEER_GROUP)) {
                        self.fabric.multicast(from, PEER_GROUP, packet, self.cx);
                    } else {
                        for &to in to.addresses() {
                            self.fabric
                                .transmit(from, to, Via::Unicast, packet.clone(), self.cx);
                        }
                    }
                }
                Output::SendAs { .. } => {
                    unreachable!("an aggregator sends only from its own address")
                }
                Output::Timeout(at) => break at,
            }
        };

        // An aggregator's state is small enough to check at every step.
        self.cx
            .record_verdict(self_check::run_check(me, || core.check()));
        self.fabric
            .flush(me, Thread::Network, self.cx.wall_time(), self.cx);
        self.cx.set_timer(me, self.host.timer_mut(), timeout);
    }
}
