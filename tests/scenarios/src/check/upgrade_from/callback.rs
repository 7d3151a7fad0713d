//! Tests of `Service::upgraded` in simulated clusters.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hovercraft_core::service::{Needs, Parallel, ParallelService};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
use serde::{Deserialize, Serialize};
use simulator::check;
use simulator::checkers::Violation;
use simulator::swarm::{Report, Verdict};

use super::{RUNS, assert_clean, assert_found, reports};

const CORRECT: u8 = 0;
const PANICS: u8 = 1;
const TIMER_DIFFERS: u8 = 2;

const ROUNDS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(5);

/// Announces the switch to its clients, and then fires a timer [`ROUNDS`] times.
#[derive(Default, Serialize, Deserialize)]
struct Herald<const VERSION: u32, const MISTAKE: u8> {
    clients: BTreeSet<ClientId>,
    switches: u32,
    rounds: u32,
}

type Old = Herald<1, CORRECT>;
type New = Herald<2, CORRECT>;

impl<const VERSION: u32, const MISTAKE: u8> Service for Herald<VERSION, MISTAKE> {
    /// 0 is a read.
    type Request = u8;
    type Reply = u32;
    type Event = u32;

    const VERSION: u32 = VERSION;

    fn classify(request: &u8) -> Class {
        if *request == 0 {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, _: u8, context: &mut Context<'_, u32>) -> u32 {
        assert_eq!(self.switches, context.version().saturating_sub(1));
        self.rounds
    }

    fn query(&self, _: u8, _: &QueryContext) -> u32 {
        self.rounds
    }

    fn upgraded(&mut self, from: u32, context: &mut Context<'_, u32>) {
        static CALLS: AtomicU64 = AtomicU64::new(0);

        assert!(MISTAKE != PANICS, "not today");
        self.switches += 1;
        for client in &self.clients {
            context.send(*client, &from);
        }

        let mut due = context.now() + PAUSE;
        if MISTAKE == TIMER_DIFFERS {
            due += Duration::from_nanos(CALLS.fetch_add(1, Ordering::Relaxed));
        }
        context.set_timer(0, due).unwrap();
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, u32>) {
        self.rounds += 1;
        if self.rounds < ROUNDS {
            context.set_timer(id, context.now() + PAUSE).unwrap();
        }
    }

    fn session_opened(&mut self, client: ClientId, _: &mut Context<'_, u32>) {
        self.clients.insert(client);
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_, u32>) {
        self.clients.remove(&client);
    }
}

impl<const VERSION: u32> ParallelService for Herald<VERSION, CORRECT> {
    const PARTITIONS: usize = 2;

    fn cost(_: &u8) -> Duration {
        Duration::from_micros(100)
    }

    fn needs(request: &u8) -> Needs {
        Needs::one(u64::from(request % 2))
    }
}

#[test]
fn a_switch_that_sets_timers_and_sends_events_passes() {
    assert_clean(check(New::default).upgrade_from(Old::default), true);
}

#[test]
fn a_parallel_switch_that_sets_timers_and_sends_events_passes() {
    assert_clean(
        check(Parallel::<New>::default).upgrade_from(Parallel::<Old>::default),
        true,
    );
}

#[test]
fn the_timers_that_a_switch_sets_fire() {
    let pair = check(New::default)
        .invariant(|herald| herald.rounds < ROUNDS)
        .upgrade_from(Old::default);

    let failed = reports(pair, RUNS).find(Report::has_failed);
    let Report { verdict, .. } = failed.expect("the last round is reached");
    assert!(
        matches!(verdict, Verdict::Safety(Violation::InvariantBroken { .. })),
        "{verdict}"
    );
}

#[test]
fn a_switch_that_panics_or_is_not_deterministic_is_found() {
    assert_found(
        check(Herald::<2, PANICS>::default).upgrade_from(Old::default),
        &["`upgraded`", "not today"],
    );

    let pair = check(Herald::<2, TIMER_DIFFERS>::default).upgrade_from(Old::default);
    assert!(reports(pair, RUNS).any(|report| report.has_failed()));
}
