//! A client holds more operations than the cluster can answer soon. Only if their number keeps
//! growing may it reorder and fail them. See docs/internals/protocol/flow-control.md.

use std::time::Duration;

use lab::overload::{Experiment, Measurement, Pace, Setup};

use crate::common::{MS, SECOND};

/// Writes per second that the service can execute.
const CAPACITY: f64 = 500.0;

/// A cluster whose clients queue without a limit, like `AsyncClient`.
struct Backlog {
    setup: Setup,
    experiment: Experiment,
}

impl Backlog {
    fn new(clients: usize) -> Self {
        let mut setup = Setup::new(1, clients, SECOND.div_f64(CAPACITY)).as_shipped();
        setup.world.client.held_max = usize::MAX;
        let experiment = Experiment::new(&setup);
        Self { setup, experiment }
    }

    fn offer(&mut self, pace: Pace, time: Duration) -> Measurement {
        let span = self.experiment.offer(&[self.setup.flow(pace)], time);
        self.experiment.measure(&span, 0)
    }

    #[track_caller]
    fn offer_without_failures(&mut self, pace: Pace, time: Duration) {
        let measured = self.offer(pace, time);
        let ended: u64 = measured.outcomes().values().sum();
        assert_eq!(ended, measured.answered(), "{measured}");
    }

    /// Checks that the backlog drains without a failure.
    #[track_caller]
    fn drain(mut self) {
        self.offer_without_failures(load(0.1), 6 * SECOND);
        let mut clients = self.experiment.world().clients().iter();
        assert!(clients.all(|client| client.core().held() == 0));
    }
}

fn load(share: f64) -> Pace {
    Pace::Rate(share * CAPACITY)
}

#[test]
fn a_lasting_overload_is_answered_quickly_and_ends_when_callers_wait() {
    for clients in [1, 4] {
        let mut backlog = Backlog::new(clients);
        backlog.offer(load(2.0), 7 * SECOND);
        let overloaded = backlog.offer(load(2.0), 2 * SECOND);
        assert!(
            overloaded.goodput() > 0.9 * CAPACITY && overloaded.latency(0.5) < 100 * MS,
            "{clients} clients: {overloaded}"
        );
        assert_eq!(backlog.experiment.sent_but_not_executed(), None);

        // These callers retry immediately, which must not look like more growth.
        backlog.offer(Pace::InFlight(250), 6 * SECOND);
        backlog.offer_without_failures(Pace::InFlight(250), 3 * SECOND);
    }
}

#[test]
fn a_burst_soon_after_an_overload_fails_nothing() {
    let mut backlog = Backlog::new(1);
    backlog.offer(load(2.0), 7 * SECOND);
    backlog.offer(load(0.2), 1200 * MS);
    backlog.offer_without_failures(Pace::InFlight(2 * CAPACITY as usize), MS);
    backlog.drain();
}

#[test]
fn a_burst_of_three_seconds_of_work_fails_nothing() {
    let mut backlog = Backlog::new(1);
    backlog.offer_without_failures(Pace::InFlight(3 * CAPACITY as usize), MS);
    backlog.drain();
}

#[test]
fn an_overload_that_ends_in_time_fails_nothing() {
    let mut backlog = Backlog::new(1);
    backlog.offer_without_failures(load(2.0), 2 * SECOND);
    backlog.drain();
}

/// Their queues grow by chance. Shares among so many clients are uneven, so one of them may fail a
/// call even in arrival order, but not before half of the timeout has passed.
#[test]
fn clients_with_few_calls_keep_arrival_order_under_a_slight_overload() {
    let mut backlog = Backlog::new(100);
    backlog.offer_without_failures(load(1.08), 5 * SECOND);
    let clients = backlog.experiment.world().clients().iter();
    let reordered = clients.map(|client| client.core().counters().sent_newest_first);
    assert_eq!(reordered.sum::<u64>(), 0);
}

#[test]
fn many_callers_that_wait_for_their_replies_all_get_them() {
    let mut backlog = Backlog::new(1);
    backlog.offer_without_failures(Pace::InFlight(1000), 7 * SECOND);
    backlog.drain();
}

#[test]
fn an_outage_of_two_seconds_fails_nothing() {
    let mut backlog = Backlog::new(1);
    backlog.offer_without_failures(load(0.8), SECOND);
    for id in 1..=3 {
        backlog.experiment.world_mut().node_mut(id).pause();
    }
    backlog.offer_without_failures(load(0.8), 2 * SECOND);
    for id in 1..=3 {
        backlog.experiment.world_mut().node_mut(id).resume();
    }
    backlog.offer_without_failures(load(0.8), 6 * SECOND);
    backlog.drain();
}
