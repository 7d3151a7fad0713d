//! Diagnostics for a run, which never influence it.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;

use super::failovers::Failovers;
use crate::checkers::{self, Violation};
use crate::event::{Event, EventKind};
use crate::recording::Recording;
use crate::world::config::WorldConfig;

/// Counts of injected faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Faults {
    /// Datagrams lost at random.
    pub lost: u64,
    /// Datagrams dropped by a rule, partition, NAT or address change.
    pub cut: u64,
    /// Datagrams duplicated.
    pub duplicated: u64,
    /// Datagrams with a flipped bit.
    pub corrupted: u64,
    /// Datagrams dropped by a full queue or socket.
    pub overflowed: u64,
    /// Forward clock jumps.
    pub clock_jumps: u64,
    /// Clocks set back.
    pub clock_stalls: u64,
    /// Jumps of all clocks together.
    pub leaps: u64,
    /// Nodes killed.
    pub kills: u64,
    /// Processes paused.
    pub pauses: u64,
    /// Nodes restarted from their disks.
    pub restarts: u64,
    /// Nodes admitted and started.
    pub admissions: u64,
    /// Connections broken between live processes.
    pub breaks: u64,
    /// Disks filled or broken.
    pub disks: u64,
    /// Disks rolled back.
    pub rollbacks: u64,
    /// Datagrams from a neighbouring cluster on the same multicast groups.
    pub from_neighbour: u64,
    /// Address changes.
    pub moves: u64,
    /// Sealed datagrams replayed by an attacker.
    pub replayed: u64,
}

/// A bound on speed or traffic that a run has missed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MissedBound {
    /// A description of the bound and of the miss.
    pub what: String,
    /// The events that led to it, oldest first. The run continues, so they aren't its last ones.
    pub recent: Vec<String>,
}

const RECENT_MAX: usize = 64;

/// Tracks a run's faults, recent events, first violation and first missed bound.
pub struct Observer {
    collects_violations: bool,
    violation: Option<Violation>,
    missed_bound: Option<MissedBound>,
    faults: Faults,
    failovers: Failovers,
    recent: VecDeque<Event>,
    recording: Option<Box<Recording>>,
}

impl Observer {
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            collects_violations: config.collect,
            violation: None,
            missed_bound: None,
            faults: Faults::default(),
            failovers: Failovers::default(),
            recent: VecDeque::new(),
            recording: config
                .recording
                .map(|limits| Box::new(Recording::new(limits, config.hosts(), config.clients))),
        }
    }

    /// The first violation, if [`WorldConfig::collect`] is set.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    #[inline]
    pub(crate) fn record_verdict(&mut self, now: Instant, verdict: checkers::Result) {
        let Err(violation) = verdict else { return };
        assert!(self.collects_violations, "{violation}");
        if self.violation.is_none() {
            self.record_with(now, EventKind::Violated, || violation.to_string());
            self.violation = Some(violation);
        }
    }

    /// The first bound that the run missed.
    pub fn missed_bound(&self) -> Option<&MissedBound> {
        self.missed_bound.as_ref()
    }

    pub(crate) fn record_missed_bound(&mut self, now: Instant, what: String) {
        assert!(self.collects_violations, "missed bound: {what}");
        // Time stands still after a violation, so every wait then ends without its result.
        if self.missed_bound.is_none() && self.violation.is_none() {
            self.record_with(now, EventKind::BoundMissed, || what.clone());
            let recent = self.recent().map(ToString::to_string).collect();
            self.missed_bound = Some(MissedBound { what, recent });
        }
    }

    /// The faults injected so far.
    pub fn faults(&self) -> Faults {
        self.faults
    }

    pub(crate) fn faults_mut(&mut self) -> &mut Faults {
        &mut self.faults
    }

    /// The time from each leader exit until a client got a reply to a newly committed operation.
    pub fn failovers(&self) -> &[Duration] {
        self.failovers.durations()
    }

    pub(crate) fn failovers_mut(&mut self) -> &mut Failovers {
        &mut self.failovers
    }

    /// The most recent events, oldest first.
    pub fn recent(&self) -> impl Iterator<Item = &Event> {
        self.recent.iter()
    }

    pub(crate) fn recording(&mut self) -> Option<&mut Recording> {
        self.recording.as_deref_mut()
    }

    pub(crate) fn take_recording(&mut self, now: Instant) -> Option<Recording> {
        let mut recording = self.recording.take()?;
        recording.end = now;
        Some(*recording)
    }

    pub(crate) fn record(&mut self, now: Instant, what: EventKind) {
        self.record_with(now, what, String::new);
    }

    pub(crate) fn record_with(
        &mut self,
        now: Instant,
        what: EventKind,
        detail: impl FnOnce() -> String,
    ) {
        // Later events can't have caused the violation.
        if self.violation.is_some() {
            return;
        }

        let event = Event {
            at: now,
            kind: what,
        };
        if let Some(recording) = &mut self.recording {
            recording.record_event(event, detail);
        }

        // Merge the pairs of a partition into one event.
        if let EventKind::Blocked { .. } = what
            && let Some(Event {
                at,
                kind: EventKind::Blocked { more, .. },
            }) = self.recent.back_mut()
            && *at == now
        {
            *more += 1;
            return;
        }

        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flight::Party;

    const NOW: Instant = Instant::ZERO;

    fn observer(collect: bool) -> Observer {
        Observer::new(&WorldConfig {
            collect,
            ..WorldConfig::new(0, 1)
        })
    }

    #[test]
    fn the_first_violation_ends_the_record() {
        let mut observer = observer(true);
        observer.record_verdict(NOW, Ok(()));
        for index in [1, 2] {
            observer.record_verdict(NOW, Err(Violation::TimeDecreases { index }));
        }
        observer.record(NOW, EventKind::Healed);

        assert_eq!(
            observer.violation(),
            Some(&Violation::TimeDecreases { index: 1 })
        );
        assert!(matches!(
            observer.recent().collect::<Vec<_>>()[..],
            [Event {
                kind: EventKind::Violated,
                ..
            }]
        ));
    }

    #[test]
    #[should_panic(expected = "never decrease")]
    fn a_violation_panics_unless_it_is_collected() {
        observer(false).record_verdict(NOW, Err(Violation::TimeDecreases { index: 1 }));
    }

    #[test]
    fn recent_events_are_bounded_and_a_partition_counts_as_one() {
        let mut observer = observer(true);
        for _ in 0..RECENT_MAX {
            observer.record(NOW, EventKind::Healed);
        }
        for id in 1..=3 {
            let blocked = EventKind::Blocked {
                from: Party::Node(id),
                to: Party::Gateway,
                more: 0,
            };
            observer.record(NOW, blocked);
        }
        assert_eq!(observer.recent().count(), RECENT_MAX);
        assert!(matches!(
            observer.recent().last(),
            Some(Event {
                kind: EventKind::Blocked { more: 2, .. },
                ..
            })
        ));
    }
}
