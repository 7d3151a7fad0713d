//! One fault under load, and its effect on clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_measure::arrivals::Process;
use hovercraft_measure::generator::{self, Observer, Options, Target};
use hovercraft_measure::journal::{Journal, Recorded};
use hovercraft_measure::load::Pace;
use hovercraft_measure::outage::{Fault, Outage};
use hovercraft_runtime::client::Client;
use r2p2_udp::Clock;
use serde::Serialize;

use super::group::Group;
use super::increments::Load;
use super::kind::Kind;
use super::phases::FailoverPhases;
use crate::placement::PlacementArgs;
use crate::trial;

/// Duration of the load before the measurement; clients open their sessions in this time.
const WARM_UP: Duration = Duration::from_millis(100);
/// Duration of the measured load before the fault, and after it.
const AROUND: Duration = Duration::from_millis(300);
/// Number of logical clients. At the default rate, they can together keep the operations of one
/// second in flight.
const CLIENTS: usize = 16;

/// Parameters that all repetitions share.
pub(super) struct Plan<'a> {
    pub(super) load: Load,
    pub(super) clock: Clock,
    /// Operations per second.
    pub(super) rate: f64,
    /// Duration of the fault `pause`.
    pub(super) pause: Duration,
    pub(super) placement: &'a PlacementArgs,
}

/// Result of one fault.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Repetition {
    pub(super) kind: Kind,
    /// The gaps in the replies. `None` if no operation that was sent after the fault was answered.
    #[serde(flatten)]
    pub(super) outage: Option<Outage>,
    /// Phases of the failover, if another node was elected.
    pub(super) phases: Option<FailoverPhases>,
    /// Number of elections won beyond the number that the fault justifies.
    pub(super) false_alarms: u64,
    /// Number of acknowledged increments.
    pub(super) acknowledged: u64,
    /// Number of increments with an unknown outcome.
    pub(super) unknown: u64,
    /// Acknowledged increments that are missing from the counter.
    pub(super) lost: u64,
    /// Amount by which the counter exceeds the sum of all requested increments.
    pub(super) doubled: u64,
}

impl Plan<'_> {
    /// Injects a fault into a healthy cluster that `leader` leads, under load. Does not repair the
    /// cluster afterwards.
    pub(super) fn carry_out(
        &self,
        group: &mut Group<'_>,
        leader: u16,
        kind: Kind,
        number: u64,
    ) -> Result<Repetition, Failure> {
        let journal = Journal::default();
        let stop = AtomicBool::new(false);
        let start = self.clock.now();
        let (fault, loaded) = std::thread::scope(|scope| {
            let client = group.load_options();
            let journal = &journal;
            let stop = &stop;
            let load = scope.spawn(move || {
                let options = self.load(client, number);
                let requests = |_| -> Box<dyn generator::Requests> {
                    Box::new(Recorded::new(self.load.source(number), journal))
                };
                generator::run(&options, &requests, &mut Halt(stop))
            });
            let fault = group
                .wait(WARM_UP + AROUND)
                .and_then(|()| group.inject(kind, leader, self.pause));
            stop.store(fault.is_err(), Ordering::Relaxed);
            (
                fault,
                load.join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            )
        });
        let fault = Fault {
            until: start + WARM_UP + 2 * AROUND,
            ..fault?
        };
        loaded.map_err(trial::failure)?;
        let false_alarms = group.elections().saturating_sub(kind.elections());
        let mut entries = journal.take();
        entries.answered.retain(|reply| reply.at >= start + WARM_UP);
        let outage = Outage::new(&entries.answered, fault);
        let phases = outage
            .as_ref()
            .and_then(|outage| group.phases(fault.began, outage));
        let mut client = Client::connect(&group.options)?;
        let totals = self.load.check(number, entries, &mut client)?;
        let number = |number: i128| u64::try_from(number).unwrap_or(0);
        Ok(Repetition {
            kind,
            outage,
            phases,
            false_alarms,
            acknowledged: number(totals.acknowledged),
            unknown: number(totals.unknown),
            lost: number(totals.lost_acknowledged),
            doubled: number(totals.duplicated),
        })
    }

    fn load(&self, client: ClientOptions, seed: u64) -> Options {
        // Equal gaps between operations: a random gap without a reply would look like a fault.
        let pace = Pace::Open {
            process: Process::Fixed,
            rate: self.rate,
        };
        let base = self.placement.place(Options::new(
            Target::Cluster(Box::new(client)),
            pace,
            CLIENTS,
            2 * AROUND,
        ));
        Options {
            clock: self.clock,
            warm_up: WARM_UP,
            seed,
            ..base
        }
    }
}

/// Ends the load early if the fault could not be injected.
struct Halt<'a>(&'a AtomicBool);

impl Observer for Halt<'_> {
    fn give_up(&mut self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
