//! A correction of the clock wakes alarms without calling the service. The replay that checks
//! determinism must repeat that, or it blames a correct service.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use hovercraft_core::service::{Alarms, Needs, Parallel, ParallelService};
use hovercraft_core::{Class, Context, QueryContext, Service};
use r2p2::Instant;
use serde::{Deserialize, Serialize};
use simulator::check::Simulation;

/// The dates that writes have seen for log time zero. Only a correction adds one.
static ZEROS: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

#[derive(Default, Serialize, Deserialize)]
struct Reminders {
    alarms: Alarms<u8>,
    rung: Vec<u8>,
}

impl Service for Reminders {
    type Request = u8;
    type Reply = usize;
    type Event = ();

    fn classify(_: &u8) -> Class {
        Class::Write
    }

    fn apply(&mut self, seconds: u8, context: &mut Context<'_>) -> usize {
        let zero = context.clock().at(Instant::ZERO);
        ZEROS.lock().unwrap().insert(zero.as_nanos());

        let at = context.wall_clock() + Duration::from_secs(seconds.into());
        self.alarms.set(&seconds, at, context);
        self.rung.len()
    }

    fn query(&self, _: u8, _: &QueryContext) -> usize {
        self.rung.len()
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.rung.extend(self.alarms.take_due(id, context));
    }
}

impl ParallelService for Reminders {
    const PARTITIONS: usize = 2;

    fn cost(_: &u8) -> Duration {
        Duration::ZERO
    }

    fn needs(seconds: &u8) -> Needs {
        Needs::one(u64::from(seconds % 2))
    }
}

#[test]
fn a_partitioned_service_with_alarms_passes_although_clocks_are_wrong() {
    let simulation = Simulation::from(simulator::check(|| {
        Parallel::<Reminders>::new(|_| Reminders::default())
    }));
    let case = simulation.parse("--seed 10 --without all,+wrong-dates");
    let report = simulation.run(&case.unwrap());
    assert!(!report.has_failed(), "{}", report.verdict);
    let clocks = ZEROS.lock().unwrap().len();
    assert!(clocks > 1, "choose a seed that corrects the clock");
}
