//! Finds damage on the disk before the data is needed (docs/internals/protocol/restart.md).
//!
//! A *pass* reads everything that a restart would read: the newest snapshot or the tables, then the
//! journal. It takes one small step at a time, so it leaves the disk to the writes. While a node
//! runs, a new snapshot replaces a damaged one or a damaged journal. Damaged tables stop the node.

use std::sync::Arc;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::node::output::Outbox;
use crate::snapshot::{SCRUB_STEP_CHUNKS, SnapshotInfo, SnapshotStoreWork};

/// Sets the pace of a scrub pass, which reads the stored data step by step to detect damage. The
/// delay between two steps is the minimum pause between passes divided by this number.
const STEPS_PER_PAUSE: u32 = 50;

/// The pause after a scrub pass is at least this many times as long as the pass, not counting its
/// waits for the disk.
const PAUSE_RATIO: u32 = 10;

/// Schedules the periodic passes that read a node's stored data to find damage, and tracks the
/// current pass.
#[derive(Debug)]
pub(crate) struct Scrubber {
    config: Arc<NodeConfig>,
    /// When to check the next part of the stored data for damage. `None` while a check is under
    /// way, and on a node without a disk.
    due: Option<Instant>,
    /// The number of steps in the current pass so far, and the data that its next step checks.
    /// `None` between passes.
    pass: Option<(u32, Step)>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Check the chunks of this snapshot for damage, from the given chunk number on.
    Snapshot(SnapshotInfo, u64),
    Tables,
    Journal,
}

impl Scrubber {
    /// Creates the scrubber. The first pass begins after a pause, so that it does not compete with
    /// the node's startup for the disk.
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>) -> Self {
        let due = config.durable.then(|| now + config.timing.scrub_pause);
        Self {
            config: Arc::clone(config),
            due,
            pass: None,
        }
    }

    /// Requests the next scrub step if it is due. Called at every tick. `newest` is the newest
    /// snapshot.
    pub(crate) fn tick(&mut self, now: Instant, newest: Option<SnapshotInfo>, out: &mut Outbox) {
        if self.due.take_if(|due| now >= *due).is_none() {
            return;
        }
        let first = |info: SnapshotInfo| {
            if info.is_checkpoint() {
                Step::Tables
            } else {
                Step::Snapshot(info, 0)
            }
        };
        let (steps, step) = self
            .pass
            .get_or_insert((0, newest.map_or(Step::Journal, first)));
        *steps += 1;
        if matches!(*step, Step::Snapshot(info, first) if first >= info.chunks().max(1) || newest != Some(info))
        {
            *step = Step::Journal;
        }
        out.snapshot_store(match step {
            Step::Tables => SnapshotStoreWork::ScrubTables,
            Step::Snapshot(info, next) => SnapshotStoreWork::Scrub {
                id: info.id,
                first: std::mem::replace(next, *next + SCRUB_STEP_CHUNKS),
            },
            Step::Journal => SnapshotStoreWork::ScrubJournal,
        });
    }

    /// Handles the completion of a step that checked the tables. If `last` is true, all tables are
    /// checked, and the pass continues with the journal.
    pub(crate) fn handle_tables_step(&mut self, now: Instant, last: bool, out: &mut Outbox) {
        self.pass
            .iter_mut()
            .filter(|_| last)
            .for_each(|(_, step)| *step = Step::Journal);
        self.handle_step(now, false, out);
    }

    /// Handles the completion of one step of the background scan for disk corruption, and schedules
    /// the next step. `ends_pass` is true if the step has reached the end of the write-ahead log.
    pub(crate) fn handle_step(&mut self, now: Instant, ends_pass: bool, out: &mut Outbox) {
        let pause = self.config.timing.scrub_pause;
        self.due = Some(now + pause / STEPS_PER_PAUSE);
        if let Some((steps, _)) = self.pass.take_if(|_| ends_pass) {
            out.counters_mut().scrub_passes += 1;
            self.due = Some(now + pause.max(pause / STEPS_PER_PAUSE * steps * PAUSE_RATIO));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;
    use crate::node::output::Output;

    #[test]
    fn a_pass_checks_the_snapshot_and_the_journal_in_steps_and_then_pauses() {
        let mut parts = Parts::new(|config| config.durable = true);
        let mut scrubber = Scrubber::new(START, &parts.config);
        let info = SnapshotInfo {
            id: 9,
            index: 3,
            term: 1,
            len: 300 << 10,
        };
        let mut steps = Vec::new();
        for millis in (0..=10_200).step_by(50) {
            scrubber.tick(at(millis), Some(info), &mut parts.out);
            if let Some(Output::SnapshotStore(work)) = parts.outputs().pop() {
                scrubber.handle_step(
                    at(millis),
                    work == SnapshotStoreWork::ScrubJournal,
                    &mut parts.out,
                );
                steps.push((millis, work));
            }
        }
        let chunks = |first| SnapshotStoreWork::Scrub { id: 9, first };
        assert_eq!(
            steps,
            [
                (5000, chunks(0)),
                (5100, chunks(32)),
                (5200, SnapshotStoreWork::ScrubJournal),
                (10_200, chunks(0))
            ]
        );
    }
}
