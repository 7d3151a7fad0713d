//! One fault under load, and its effect on clients.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hovercraft_commands::output::Failure;
use hovercraft_config::ClientOptions;
use hovercraft_measure::arrivals::Process;
use hovercraft_measure::generator::{self, Observer, Options, Target};
use hovercraft_measure::journal::{Journal, RecordingRequests};
use hovercraft_measure::load::Pace;
use hovercraft_measure::outage::{Fault, Outage};
use hovercraft_runtime::client::Client;
use r2p2_udp::Clock;
use serde::Serialize;

use super::group::Group;
use super::increments::Load;
use super::kind::FaultKind;
use super::phases::FailoverPhases;
use crate::placement::PlacementArgs;
use crate::trial;

/// Gives the clients time to open their sessions.
const WARM_UP: Duration = Duration::from_millis(100);
/// The load is measured for this long on each side of the fault.
const FAULT_MARGIN: Duration = Duration::from_millis(300);
/// At the default rate, enough clients to keep a second's worth of operations in flight.
const CLIENTS: usize = 16;

pub(super) struct Plan<'a> {
    pub(super) load: Load,
    pub(super) clock: Clock,
    /// Operations per second.
    pub(super) rate: f64,
    pub(super) pause: Duration,
    pub(super) placement: &'a PlacementArgs,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Repetition {
    pub(super) kind: FaultKind,
    /// `None` if no operation sent after the fault was answered.
    #[serde(flatten)]
    pub(super) outage: Option<Outage>,
    /// `None` unless another node was elected.
    pub(super) phases: Option<FailoverPhases>,
    pub(super) false_alarms: u64,
    pub(super) acknowledged: u64,
    /// Increments with an unknown outcome.
    pub(super) unknown: u64,
    /// Acknowledged increments that are missing from the counter.
    pub(super) lost: u64,
    /// How far the counter exceeds the sum of all submitted increments.
    pub(super) doubled: u64,
}

impl Plan<'_> {
    /// Injects a fault into a healthy cluster under load, and leaves it unhealed.
    pub(super) fn run(
        &self,
        group: &mut Group<'_>,
        leader: u16,
        kind: FaultKind,
        number: u64,
    ) -> Result<Repetition, Failure> {
        let journal = Journal::default();
        let stop = AtomicBool::new(false);
        let start = self.clock.now();

        let (fault, load_result) = std::thread::scope(|scope| {
            let client_options = group.load_options();
            let journal = &journal;
            let stop = &stop;
            let load_thread = scope.spawn(move || {
                let options = self.generator_options(client_options, number);
                let requests = |_| -> Box<dyn generator::Requests> {
                    Box::new(RecordingRequests::new(
                        self.load.request_source(number),
                        journal,
                    ))
                };
                generator::run(&options, &requests, &mut StopFlag(stop))
            });
            let fault = group
                .wait(WARM_UP + FAULT_MARGIN)
                .and_then(|()| group.inject(kind, leader, self.pause));
            stop.store(fault.is_err(), Ordering::Relaxed);

            let load_result = load_thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            (fault, load_result)
        });

        let fault = Fault {
            until: start + WARM_UP + 2 * FAULT_MARGIN,
            ..fault?
        };
        load_result.map_err(trial::generator_failure)?;

        let false_alarms = group
            .take_new_elections()
            .saturating_sub(kind.expected_elections());
        let mut entries = journal.take();
        entries
            .answered
            .retain(|reply| reply.answered_at >= start + WARM_UP);
        let outage = Outage::new(&entries.answered, fault);
        let phases = outage
            .as_ref()
            .and_then(|outage| group.query_phases(fault.began, outage));

        let mut client = Client::connect(&group.options).map_err(Failure::from)?;
        let totals = self.load.check_counter(number, entries, &mut client)?;
        let to_count = |total: i128| u64::try_from(total).unwrap_or(0);
        Ok(Repetition {
            kind,
            outage,
            phases,
            false_alarms,
            acknowledged: to_count(totals.acknowledged),
            unknown: to_count(totals.unknown),
            lost: to_count(totals.lost_acknowledged),
            doubled: to_count(totals.duplicated),
        })
    }

    fn generator_options(&self, client: ClientOptions, seed: u64) -> Options {
        // Space operations evenly, because a random gap in the replies would look like a fault.
        let pace = Pace::Open {
            process: Process::Fixed,
            rate: self.rate,
        };
        let target = Target::Cluster(Box::new(client));
        let options = Options::new(target, pace, CLIENTS, 2 * FAULT_MARGIN);
        Options {
            clock: self.clock,
            warm_up: WARM_UP,
            seed,
            ..self.placement.apply_to_generator(options)
        }
    }
}

struct StopFlag<'a>(&'a AtomicBool);

impl Observer for StopFlag<'_> {
    fn should_abort(&mut self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
