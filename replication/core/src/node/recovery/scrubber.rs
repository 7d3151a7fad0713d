//! Finds disk damage before the data is needed. See docs/internals/protocol/repair.md.
//!
//! The scrubber works in *passes*, each of which reads everything that a restart would read. It
//! proceeds in small steps to leave disk bandwidth for writes. If it finds a damaged snapshot or
//! write-ahead log, the node replaces it by taking a new snapshot. If it finds damaged tables, the
//! node stops.

use std::sync::Arc;

use r2p2::Instant;

use crate::config::NodeConfig;
use crate::node::output::Outbox;
use crate::snapshot::{SCRUB_STEP_CHUNKS, SnapshotInfo, SnapshotStoreWork};

/// The delay between steps is the minimum pause between passes divided by this.
const STEPS_PER_PAUSE: u32 = 50;

/// Minimum ratio of a pause to the preceding pass, not counting its disk waits.
const PAUSE_RATIO: u32 = 10;

#[derive(Debug)]
pub(crate) struct Scrubber {
    config: Arc<NodeConfig>,
    /// When the next step is due. `None` while one is in flight, or if the node isn't durable.
    next_step_at: Option<Instant>,
    current_pass: Option<Pass>,
}

#[derive(Debug)]
struct Pass {
    steps_started: u32,
    next: ScrubTarget,
}

#[derive(Clone, Copy, Debug)]
enum ScrubTarget {
    Snapshot { info: SnapshotInfo, next_chunk: u64 },
    Tables,
    Wal,
}

impl Scrubber {
    /// Delays the first pass so that it doesn't compete with startup for the disk.
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>) -> Self {
        let due = if config.durable {
            Some(now + config.timing.scrub_pause)
        } else {
            None
        };
        Self {
            config: Arc::clone(config),
            next_step_at: due,
            current_pass: None,
        }
    }

    /// Starts the next step of the scrub if it is due.
    pub(crate) fn tick(&mut self, now: Instant, newest: Option<SnapshotInfo>, out: &mut Outbox) {
        if self.next_step_at.is_none_or(|due| now < due) {
            return;
        }
        self.next_step_at = None;

        let first_step = match newest {
            Some(info) if info.is_checkpoint() => ScrubTarget::Tables,
            Some(info) => ScrubTarget::Snapshot {
                info,
                next_chunk: 0,
            },
            None => ScrubTarget::Wal,
        };
        let pass = self.current_pass.get_or_insert(Pass {
            steps_started: 0,
            next: first_step,
        });
        pass.steps_started += 1;

        if let ScrubTarget::Snapshot { info, next_chunk } = pass.next
            && (next_chunk >= info.chunks().max(1) || newest != Some(info))
        {
            pass.next = ScrubTarget::Wal;
        }

        let work = match &mut pass.next {
            ScrubTarget::Tables => SnapshotStoreWork::ScrubTables,
            ScrubTarget::Snapshot { info, next_chunk } => {
                let first = *next_chunk;
                *next_chunk += SCRUB_STEP_CHUNKS;
                SnapshotStoreWork::Scrub { id: info.id, first }
            }
            ScrubTarget::Wal => SnapshotStoreWork::ScrubWal,
        };
        out.snapshot_store(work);
    }

    pub(crate) fn handle_tables_step(&mut self, now: Instant, is_last: bool) {
        if is_last && let Some(pass) = &mut self.current_pass {
            pass.next = ScrubTarget::Wal;
        }
        self.finish_step(now);
    }

    pub(crate) fn finish_step(&mut self, now: Instant) {
        self.next_step_at = Some(now + self.config.timing.scrub_pause / STEPS_PER_PAUSE);
    }

    pub(crate) fn finish_pass(&mut self, now: Instant, out: &mut Outbox) {
        let Some(pass) = self.current_pass.take() else {
            self.finish_step(now);
            return;
        };

        out.counters_mut().scrub_passes += 1;
        let pause = self.config.timing.scrub_pause;
        let pass_duration = pause / STEPS_PER_PAUSE * pass.steps_started;
        self.next_step_at = Some(now + pause.max(pass_duration * PAUSE_RATIO));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;
    use crate::node::output::Output;

    #[test]
    fn a_pass_checks_the_snapshot_and_the_wal_in_steps_and_then_pauses() {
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
                if work == SnapshotStoreWork::ScrubWal {
                    scrubber.finish_pass(at(millis), &mut parts.out);
                } else {
                    scrubber.finish_step(at(millis));
                }
                steps.push((millis, work));
            }
        }

        let chunks = |first| SnapshotStoreWork::Scrub { id: 9, first };
        assert_eq!(
            steps,
            [
                (5000, chunks(0)),
                (5100, chunks(32)),
                (5200, SnapshotStoreWork::ScrubWal),
                (10_200, chunks(0))
            ]
        );
    }
}
