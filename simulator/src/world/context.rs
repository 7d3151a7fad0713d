use std::time::Duration;

use hovercraft_core::UnixTime;
use r2p2::{Address, Instant};
use r2p2_seal::WallTime;

use super::config::WorldConfig;
use super::lineage::Lineage;
use super::program::Program;
use super::record::observer::Observer;
use super::record::tally::Tally;
use super::time::clock::{true_time_of_day, wall_time};
use super::time::event_queue::EventQueue;
use super::time::timer::Timer;
use crate::addresses;
use crate::checkers::exchanges::Exchanges;
use crate::checkers::{self, Checkers};
use crate::event::EventKind;
use crate::flight::Party;

/// State shared by everything in a world.
///
/// Shared state, with exposed fields so that callers can borrow several at once.
pub(crate) struct Context {
    pub(super) config: WorldConfig,
    pub(super) programs: Vec<Program>,
    pub(super) event_queue: EventQueue,
    pub(super) skipped_time: Duration,
    /// Indexed by [`WorldConfig::group_of`].
    pub(super) checkers: Vec<Checkers>,
    pub(super) exchanges: Exchanges,
    pub(super) lineage: Lineage,
    pub(super) observer: Observer,
    pub(super) tally: Tally,
}

impl Context {
    pub(super) fn new(config: WorldConfig, programs: Vec<Program>) -> Self {
        let groups = if config.router.is_some() {
            config.nodes
        } else {
            1
        };
        let mut cx = Self {
            event_queue: EventQueue::default(),
            skipped_time: Duration::ZERO,
            checkers: Vec::new(),
            exchanges: Exchanges::new(config.packets_max()),
            lineage: Lineage::new(),
            observer: Observer::new(&config),
            tally: Tally::new(),
            config,
            programs,
        };
        cx.checkers = (0..groups).map(|_| cx.new_checkers()).collect();
        cx
    }

    pub(super) fn now(&self) -> Instant {
        self.event_queue.now()
    }

    pub(super) fn true_time_of_day(&self) -> UnixTime {
        true_time_of_day(self.now() + self.skipped_time)
    }

    /// The time of day everywhere except on nodes, whose clocks may be wrong.
    pub(super) fn wall_time(&self) -> WallTime {
        wall_time(self.true_time_of_day())
    }

    pub(super) fn set_timer(&mut self, party: Party, timer: &mut Timer, deadline: Instant) {
        let wake_up = timer.set_deadline(deadline, self.now());
        self.event_queue.schedule_wake_up(party, wake_up);
    }

    pub(super) fn party_at(&self, address: Address) -> Party {
        addresses::party_at(address, self.config.hosts(), self.config.clients)
    }

    pub(super) fn nodes_and_clients(&self) -> impl Iterator<Item = Party> + use<> {
        (1..=self.config.hosts())
            .map(Party::Node)
            .chain((0..self.config.clients).map(Party::Client))
    }

    pub(super) fn new_checkers(&self) -> Checkers {
        let classifiers = self
            .programs
            .iter()
            .map(|program| (program.versions().version(), program.classifier()))
            .collect();
        Checkers::new(
            &self.config.node,
            &self.config.initial_identity(1).membership,
            classifiers,
        )
        .with_enabled(self.config.checks)
        .recording_states(self.config.records_states)
        // Either all builds record their calls, or none do.
        .with_probe(self.programs[0].probe())
    }

    pub(super) fn checkers_of(&mut self, id: u16) -> &mut Checkers {
        &mut self.checkers[self.config.group_of(id)]
    }

    #[inline]
    pub(super) fn record_verdict(&mut self, verdict: checkers::Result) {
        self.observer.record_verdict(self.now(), verdict);
    }

    pub(super) fn record(&mut self, what: EventKind) {
        self.observer.record(self.now(), what);
    }

    pub(super) fn record_with(&mut self, what: EventKind, detail: impl FnOnce() -> String) {
        self.observer.record_with(self.now(), what, detail);
    }
}
