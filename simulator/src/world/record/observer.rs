//! The record of a run: its faults, its recent events and its first violation. These help to find
//! the cause of a failure, and never influence the run.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;

use super::failovers::Failovers;
use crate::checkers::{self, Violation};
use crate::event::{Event, EventKind};
use crate::recording::Recording;
use crate::world::config::WorldConfig;

/// Numbers of injected faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Faults {
    /// Datagrams lost at random.
    pub lost: u64,
    /// Datagrams lost because of a rule, a partition, a NAT or a changed address.
    pub cut: u64,
    /// Datagrams that the network duplicated.
    pub duplicated: u64,
    /// Datagrams with a flipped bit.
    pub corrupted: u64,
    /// Datagrams dropped at a full queue or socket.
    pub overflowed: u64,
    /// Clocks that jumped ahead.
    pub clock_jumps: u64,
    /// Clocks that were set back, and therefore stood still.
    pub clock_stalls: u64,
    /// Times that all clocks jumped ahead together.
    pub leaps: u64,
    /// Nodes killed.
    pub kills: u64,
    /// Processes paused.
    pub pauses: u64,
    /// Nodes restarted from their disks.
    pub restarts: u64,

    /// Nodes admitted to the group and started.
    pub admissions: u64,
    /// Connections that broke while both processes lived.
    pub breaks: u64,
    /// Disks that became full or broke.
    pub disks: u64,
    /// Nodes whose stored data was replaced by an earlier copy.
    pub rollbacks: u64,
    /// Datagrams passed in from another simulated cluster that uses the same multicast addresses.
    pub of_neighbour: u64,
    /// Hosts that got another address.
    pub moves: u64,
    /// Encrypted datagrams that an attacker has replayed.
    pub replayed: u64,
}

/// Maximum number of recent events that are kept.
const RECENT_MAX: usize = 64;

/// Keeps the record of a run.
pub struct Observer {
    /// Whether a violation is stored and ends the run. If false, a violation panics.
    collects: bool,
    violation: Option<Violation>,
    faults: Faults,
    failovers: Failovers,
    recent: VecDeque<Event>,
    recording: Option<Box<Recording>>,
}

impl Observer {
    pub(crate) fn new(config: &WorldConfig) -> Self {
        Self {
            collects: config.collect,
            violation: None,
            faults: Faults::default(),
            failovers: Failovers::default(),
            recent: VecDeque::new(),
            recording: config
                .recording
                .map(|wanted| Box::new(Recording::new(wanted, config.hosts(), config.clients))),
        }
    }

    /// Returns the first violated invariant, if [`WorldConfig::collect`] is set.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Records the result of a checker. The first violation ends the run.
    ///
    /// # Panics
    /// At a violation, unless [`WorldConfig::collect`] is set.
    #[inline]
    pub(crate) fn judge(&mut self, now: Instant, found: checkers::Result) {
        let Err(violation) = found else { return };
        assert!(self.collects, "{violation}");
        if self.violation.is_none() {
            self.record_with(now, EventKind::Violated, || violation.to_string());
            self.violation = Some(violation);
        }
    }

    /// Returns the number of faults injected so far.
    pub fn faults(&self) -> Faults {
        self.faults
    }

    /// Returns the numbers of faults, so that the caller can count one.
    pub(crate) fn faults_mut(&mut self) -> &mut Faults {
        &mut self.faults
    }

    /// Returns the duration of every failover: the time from the exit of a leader until a client
    /// had the reply to an operation that was committed afterwards.
    pub fn failovers(&self) -> &[Duration] {
        self.failovers.durations()
    }

    pub(crate) fn failovers_mut(&mut self) -> &mut Failovers {
        &mut self.failovers
    }

    /// Returns the most recent events, oldest first.
    pub fn recent(&self) -> impl Iterator<Item = &Event> {
        self.recent.iter()
    }

    /// Returns the recording, if the run is recorded.
    pub(crate) fn recording(&mut self) -> Option<&mut Recording> {
        self.recording.as_deref_mut()
    }

    /// Ends the recording at `now`, and returns it.
    pub(crate) fn take_recording(&mut self, now: Instant) -> Option<Recording> {
        let mut recording = self.recording.take()?;
        recording.end = now;
        Some(*recording)
    }

    pub(crate) fn record(&mut self, now: Instant, what: EventKind) {
        self.record_with(now, what, String::new);
    }

    /// Records an event together with details for the recording.
    pub(crate) fn record_with(
        &mut self,
        now: Instant,
        what: EventKind,
        detail: impl FnOnce() -> String,
    ) {
        // Later events cannot have caused the violation.
        if self.violation.is_some() {
            return;
        }
        let event = Event { at: now, what };
        if let Some(recording) = &mut self.recording {
            recording.happened(event, detail);
        }
        if let EventKind::Blocked { .. } = what
            && let Some(Event {
                at,
                what: EventKind::Blocked { more, .. },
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
        observer.judge(NOW, Ok(()));
        for index in [1, 2] {
            observer.judge(NOW, Err(Violation::TimeDecreases { index }));
        }
        observer.record(NOW, EventKind::Healed);
        assert_eq!(
            observer.violation(),
            Some(&Violation::TimeDecreases { index: 1 })
        );
        assert!(matches!(
            observer.recent().collect::<Vec<_>>()[..],
            [Event {
                what: EventKind::Violated,
                ..
            }]
        ));
    }

    #[test]
    #[should_panic(expected = "never decrease")]
    fn a_violation_panics_unless_it_is_collected() {
        observer(false).judge(NOW, Err(Violation::TimeDecreases { index: 1 }));
    }

    #[test]
    fn recent_events_are_bounded_and_a_partition_counts_as_one() {
        let mut observer = observer(true);
        (0..RECENT_MAX).for_each(|_| observer.record(NOW, EventKind::Healed));
        (1..=3).for_each(|id| {
            observer.record(
                NOW,
                EventKind::Blocked {
                    from: Party::Node(id),
                    to: Party::Gateway,
                    more: 0,
                },
            )
        });
        assert_eq!(observer.recent().count(), RECENT_MAX);
        assert!(matches!(
            observer.recent().last(),
            Some(Event {
                what: EventKind::Blocked { more: 2, .. },
                ..
            })
        ));
    }
}
