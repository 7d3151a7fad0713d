//! Finds damage on the disk before the data is needed (protocol.md §7.5).
//!
//! A *pass* reads everything that a restart would read: the newest snapshot or the tables, then the
//! journal. It takes one small step at a time, so it leaves the disk to the writes. While a node
//! runs, a new snapshot replaces a damaged one or a damaged journal. Damaged tables stop the node.

use std::sync::Arc;

use r2p2::Instant;

use super::output::Outbox;
use crate::config::NodeConfig;
use crate::snapshot::{SCRUB_STEP_CHUNKS, SnapshotInfo, SnapshotStoreWork};

/// Number of steps in the time of the shortest pause between two passes.
const STEPS_PER_PAUSE: u32 = 50;

/// Minimum ratio between a pause and the pass before it, without the waits for the disk.
const PAUSE_RATIO: u32 = 10;

/// The progress of the present pass.
#[derive(Debug)]
pub(super) struct Scrubber {
    config: Arc<NodeConfig>,
    /// When the next step is due; `None` while one is under way, and on a node without a disk.
    due: Option<Instant>,
    /// The number of steps in the present pass so far, and what its next step checks.
    pass: Option<(u32, Step)>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The chunks of a snapshot from this number on.
    Snapshot(SnapshotInfo, u64),
    Tables,
    Journal,
}

impl Scrubber {
    /// Creates the part. The first pass begins after a pause, which leaves the disk to the start.
    pub(super) fn new(now: Instant, config: &Arc<NodeConfig>) -> Self {
        let due = config.durable.then(|| now + config.timing.scrub_pause);
        Self { config: Arc::clone(config), due, pass: None }
    }

    /// Takes the next step if it is due, at every tick. `newest` is the newest snapshot.
    pub(super) fn tick(&mut self, now: Instant, newest: Option<SnapshotInfo>, out: &mut Outbox) {
        if self.due.take_if(|due| now >= *due).is_none() {
            return;
        }
        let first = |info: SnapshotInfo| if info.is_checkpoint() { Step::Tables } else { Step::Snapshot(info, 0) };
        let (steps, step) = self.pass.get_or_insert((0, newest.map_or(Step::Journal, first)));
        *steps += 1;
        if matches!(*step, Step::Snapshot(info, first) if first >= info.chunks().max(1) || newest != Some(info)) {
            *step = Step::Journal;
        }
        out.snapshot_store(match step {
            Step::Tables => SnapshotStoreWork::ScrubTables,
            Step::Snapshot(info, next) => {
                SnapshotStoreWork::Scrub { id: info.id, first: std::mem::replace(next, *next + SCRUB_STEP_CHUNKS) }
            }
            Step::Journal => SnapshotStoreWork::ScrubJournal,
        });
    }

    /// Handles the end of a step in the tables, which may have been their `last` one.
    pub(super) fn handle_tables_step(&mut self, now: Instant, last: bool, out: &mut Outbox) {
        self.pass.iter_mut().filter(|_| last).for_each(|(_, step)| *step = Step::Journal);
        self.handle_step(now, false, out);
    }

    /// Handles the end of a step. `ends_pass` says that it was the last one in the journal.
    pub(super) fn handle_step(&mut self, now: Instant, ends_pass: bool, out: &mut Outbox) {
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
        let info = SnapshotInfo { id: 9, index: 3, term: 1, len: 300 << 10 };
        let mut steps = Vec::new();
        for millis in (0..=10_200).step_by(50) {
            scrubber.tick(at(millis), Some(info), &mut parts.out);
            if let Some(Output::SnapshotStore(work)) = parts.outputs().pop() {
                scrubber.handle_step(at(millis), work == SnapshotStoreWork::ScrubJournal, &mut parts.out);
                steps.push((millis, work));
            }
        }
        let chunks = |first| SnapshotStoreWork::Scrub { id: 9, first };
        assert_eq!(
            steps,
            [(5000, chunks(0)), (5100, chunks(32)), (5200, SnapshotStoreWork::ScrubJournal), (10_200, chunks(0))]
        );
    }
}
