//! Log time and the agreed time of day survive failovers, restarts and wrong clocks.
//!
//! See docs/internals/protocol/sessions.md and docs/internals/protocol/clusters.md#time-of-day.

use std::time::Duration;

use rand::RngExt;

use super::load::{CALLER, status};
use super::service::{ALARM, DATE, WATCHER};
use super::site::{Site, TICK, open};
use crate::common::{MS, SECOND};
use lab::Scenario;
use simulator::registers::Request::Set;

/// Time for the leader to learn all clocks: two heartbeats, and a margin.
const HEARD_WITHIN: Duration = Duration::from_millis(50);

/// An idle cluster with a timer loses its leader or restarts. The timer must never fire early. It
/// may be late by the time spent without a leader, plus up to a second after a restart.
pub(super) fn timer(site: &mut Site) {
    let mut config = site.config(&[3]);
    let restarts = site.rng().random_bool(0.5);
    config.node.durable |= restarts;
    config.node.timing.tick = 4 * TICK;
    let s = &mut site.start(config);

    let idle = s.between(SECOND / 4..=SECOND) * if restarts { 4 } else { 1 };
    let after = Duration::from_millis((idle + s.between(100 * MS..=300 * MS)).as_millis() as u64);
    s.client(CALLER).value(Set(WATCHER, 0));
    let set = s.now();
    s.client(CALLER).value(Set(ALARM, after.as_millis() as u64));
    s.run_for(idle);

    println!(
        "a timer of {after:?}; after {idle:?} {}",
        if restarts {
            "all restart"
        } else {
            "the leader dies"
        }
    );

    let lost = s.now();
    let leader = s.first_leader();
    if restarts {
        let down = s.between(Duration::ZERO..=60 * SECOND);
        s.restart_all(down);
    } else {
        s.node_mut(leader).kill();
    }
    s.elect();

    let latest =
        after + s.now().since(lost) + if restarts { SECOND } else { Duration::ZERO } + 100 * MS;
    loop {
        if let Some((at, _)) = s.client_mut(CALLER).take_events().first() {
            assert!(
                at.since(set) >= after,
                "the timer fired after {:?}",
                at.since(set)
            );
            return;
        }
        assert!(
            s.now() < set + latest,
            "the timer took more than {latest:?}"
        );
        s.run_for(2 * TICK);
    }
}

/// A node's view of the time of day, which is one of two widely separated times.
#[derive(Clone, Copy, Debug)]
struct Clock {
    /// Whether the machine's clock shows the later time.
    shows_late: bool,
    /// Whether the node believes the later time.
    trusts_late: bool,
}

impl Clock {
    /// Whether the node has seen its clock jump ahead, and refuses to follow.
    fn objects(self) -> bool {
        self.shows_late && !self.trusts_late
    }
}

/// A model of docs/internals/protocol/clusters.md#time-of-day, for clocks that show one of two
/// times.
struct Dates {
    /// The offsets of the two times from the true time, in nanoseconds.
    errors: [i64; 2],
    clocks: [Clock; 3],
    /// Whether the agreed time is the later one.
    is_late: bool,
}

impl Dates {
    fn set(&mut self, s: &mut Scenario, id: u16, is_late: bool) {
        s.host_mut(id).settings_mut().time_of_day_error = self.errors[usize::from(is_late)];
        self.clocks[usize::from(id - 1)].shows_late = is_late;
        self.repair();
    }

    /// Makes a node trust its clock, as it does after a start or a confirmation.
    fn trust(&mut self, id: u16) {
        let clock = &mut self.clocks[usize::from(id - 1)];
        clock.trusts_late = clock.shows_late;
    }

    /// Makes each node accept a jump that lands on the agreed time.
    fn repair(&mut self) {
        let repaired = self
            .clocks
            .iter_mut()
            .filter(|clock| clock.shows_late == self.is_late);
        for clock in repaired {
            clock.trusts_late = clock.shows_late;
        }
    }

    fn is_median_late(&self) -> bool {
        self.clocks.iter().filter(|clock| clock.trusts_late).count() >= 2
    }

    /// Checks the agreed time and the refusals after a step that changed the clocks from `before`.
    fn check(&mut self, s: &mut Scenario, before: [Clock; 3]) {
        s.run_for(HEARD_WITHIN);
        let first = s.client(CALLER).value(Set(DATE, 0));
        let began = s.now();
        let error = i128::from(first) - i128::from(s.true_time_of_day().as_nanos());
        let is_late = 2 * error > i128::from(self.errors[0] + self.errors[1]);

        // The leader learns of changes one by one, so it may act on any mix of old and new clocks.
        let both = || before.into_iter().zip(self.clocks);
        let may_jump = both()
            .filter(|(old, new)| old.trusts_late || new.trusts_late)
            .count()
            >= 2
            && !both().any(|(old, new)| old.objects() && new.objects());
        let must_jump = self.is_median_late() && !self.clocks.iter().any(|clock| clock.objects());
        let is_right = if is_late {
            self.is_late || may_jump
        } else {
            !self.is_late && !must_jump
        };
        assert!(
            is_right,
            "the agreed time is late: {is_late}, with {:?}",
            self.clocks
        );

        self.is_late = is_late;
        self.repair();
        let off = Duration::from_nanos(
            (error - i128::from(self.errors[usize::from(is_late)])).unsigned_abs() as u64,
        );
        assert!(
            self.is_median_late() != is_late || off <= 200 * MS,
            "the agreed time is {off:?} off"
        );

        s.run_for(HEARD_WITHIN);
        let passed =
            Duration::from_nanos(s.client(CALLER).value(Set(DATE, 0)).saturating_sub(first));
        assert!(
            passed >= s.now().since(began) / 2,
            "the agreed time stands still"
        );

        // Skip the leader, which also reports a median that it refuses.
        for (id, clock) in (1..)
            .zip(self.clocks)
            .filter(|(id, _)| s.leader() != Some(*id))
        {
            let refuses = status(s, id).is_some_and(|status| status.refuses_clock());
            assert!(
                refuses == (clock.shows_late != clock.trusts_late),
                "n{id} refuses: {refuses}, {clock:?}"
            );
        }
    }
}

/// Clocks jump by minutes or years and back, with restarts in between, until an operator confirms
/// them. The agreed time must follow the [model](Dates).
pub(super) fn wrong_dates(site: &mut Site) {
    let mut config = site.config(&[3]);
    config.node.durable = true;
    config.node.timing.tick = 2 * TICK;
    let s = &mut site.launch(config, true);

    let far = s.pick(&[300, 3_600, 365 * 86_400]) * 1_000_000_000;
    let errors = s.pick(&[[0, far], [-far, 0]]);
    let is_late = s.chance(0.4);
    let mut dates = Dates {
        errors,
        clocks: [Clock {
            shows_late: is_late,
            trusts_late: is_late,
        }; 3],
        is_late,
    };
    println!("clocks are off by one of {errors:?} ns, and begin late: {is_late}");

    for id in s.all() {
        dates.set(s, id, is_late);
    }
    // The first processes have already read their clocks.
    s.restart_all(Duration::ZERO);
    open(s);

    for round in 0..2 {
        let some = |s: &mut Scenario| {
            s.pick(&[
                &[1, 2][..],
                &[2, 3],
                &[3, 1],
                &[2, 1],
                &[1],
                &[3],
                &[3, 2, 1],
            ])
        };
        let jumping = if s.chance(0.6) { &[1, 2, 3] } else { some(s) };
        let to_late = is_late == (round == 1);
        let before = dates.clocks;
        println!("the clocks of {jumping:?} become late: {to_late}");
        for id in jumping {
            dates.set(s, *id, to_late);
        }
        dates.check(s, before);

        if s.chance(if dates.is_late { 0.6 } else { 0.2 }) {
            let before = dates.clocks;
            let delay = s.pick(&[Duration::ZERO, 500 * MS, 500 * MS]);
            println!("all restart, with services that need {delay:?}");
            for id in s.all() {
                s.host_mut(id).settings_mut().service_delay = delay;
            }
            for id in s.all() {
                dates.trust(id);
            }
            s.restart_all(Duration::ZERO);
            // The next leader receives a request before it has replayed its log.
            s.client(CALLER).value(Set(DATE, 0));
            for id in s.all() {
                s.host_mut(id).settings_mut().service_delay = Duration::ZERO;
            }
            s.run_for(delay);
            dates.check(s, before);
        } else if round == 0 {
            for &id in some(s) {
                let before = dates.clocks;
                println!("n{id} restarts");
                s.node_mut(id).kill();
                s.run_for(TICK);
                s.node_mut(id).start();
                dates.trust(id);
                s.elect();
                dates.check(s, before);
            }
        }
    }

    println!("an operator confirms the clocks");
    for id in s.all() {
        s.node_mut(id).accept_time();
        dates.trust(id);
    }
    s.run_for(HEARD_WITHIN);
    dates.is_late = dates.is_median_late();
    dates.check(s, dates.clocks);
}
