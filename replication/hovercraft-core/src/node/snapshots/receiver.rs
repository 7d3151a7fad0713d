//! State of a snapshot transfer to this node: which source to ask, for which chunks, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::{Instant, RttEstimator};

use crate::id::{LogIndex, MemberId};
use crate::message::CHUNKS_MAX;
use crate::snapshot::SnapshotInfo;

/// Maximum number of failed attempts in a row before another source is asked.
pub(super) const ATTEMPTS_MAX: u32 = 4;
/// Maximum number of questions to a source that says it is taking a snapshot: about seven seconds.
/// Then another source is asked, because the disk of this one may hang.
const SOONS_MAX: u32 = 32;
/// Upper bound on that number. It doubles in every round in which all sources were too slow, up to
/// about a minute. Otherwise the snapshot that a source has taken would be too old when its turn
/// comes again.
const SOONS_CEILING: u32 = 8 * SOONS_MAX;
/// Minimum time to wait for a chunk.
const WAIT_MIN: Duration = Duration::from_millis(4);
/// Maximum time to wait for a chunk.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum time between two questions to a source that is taking a snapshot.
const SOON_WAIT_MAX: Duration = Duration::from_millis(250);
/// Pause after all sources were asked in vain.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// The transfer of a snapshot to this node.
#[derive(Debug)]
pub(in crate::node) struct Receiver {
    /// Minimum index of a snapshot that helps this node.
    pub(super) min: LogIndex,
    /// Members that may have a snapshot, in the order in which they are asked.
    sources: Vec<MemberId>,
    /// Position of the source that is being asked.
    at: usize,
    /// Number of sources in a row that were asked in vain.
    vain: usize,
    /// Whether one of them has said that it does not have this snapshot.
    is_missing: bool,
    /// Number of attempts in a row that the current source has not answered.
    pub(super) attempts: u32,
    /// Number of times that the current source has said that it is taking a snapshot.
    soons: u32,
    /// Maximum of `soons` in this round.
    soons_max: u32,
    /// Number of sources in this round that have reached `soons_max`.
    slow: usize,
    rtt: RttEstimator,
    wait: Duration,
    /// When the next attempt begins, if nothing arrives before.
    pub(super) ask_at: Instant,
    /// Whether nothing may be asked for before `ask_at`.
    pub(super) is_resting: bool,
    /// State of the chunks, once a source has said which snapshot it has.
    pub(super) chunks: Option<Chunks>,
}

impl Receiver {
    pub(super) fn new(now: Instant, min: LogIndex, sources: Vec<MemberId>) -> Self {
        let rtt = initial_rtt();
        Self {
            min,
            sources,
            at: 0,
            vain: 0,
            is_missing: false,
            attempts: 0,
            soons: 0,
            soons_max: SOONS_MAX,
            slow: 0,
            wait: rtt.timeout(),
            rtt,
            ask_at: now,
            is_resting: true,
            chunks: None,
        }
    }

    /// When the next attempt is due, if nothing arrives before.
    pub(in crate::node) fn next_due(&self) -> Option<Instant> {
        // The archive answers by itself, so chunks that it is writing need no timeout.
        let waits = self.is_resting || self.chunks.as_ref().is_none_or(|chunks| !chunks.asked.is_empty());
        waits.then_some(self.ask_at)
    }

    /// Number of chunks that were asked for and that the archive does not have yet.
    pub(in crate::node) fn in_flight(&self) -> usize {
        self.chunks.as_ref().map_or(0, Chunks::in_flight)
    }

    /// Replaces the sources, because the membership may have changed since the transfer began. The
    /// current source stays the current one if it is among them.
    pub(super) fn set_sources(&mut self, sources: Vec<MemberId>) {
        let source = self.source();
        self.at = sources.iter().position(|other| Some(*other) == source).unwrap_or(0);
        self.sources = sources;
    }

    /// The source that is being asked.
    pub(super) fn source(&self) -> Option<MemberId> {
        self.sources.get(self.at).copied()
    }

    /// Starts to wait for an answer.
    pub(super) fn asked(&mut self, now: Instant) {
        self.ask_at = now + self.wait;
    }

    /// Notes that the source has sent a chunk. `asked_at` is when it was asked for, if that was the
    /// first time.
    pub(super) fn answered(&mut self, now: Instant, asked_at: Option<Instant>) {
        if let Some(at) = asked_at {
            self.rtt.sample(now.since(at));
        }
        (self.vain, self.is_missing, self.attempts, self.soons) = (0, false, 0, 0);
        (self.soons_max, self.slow) = (SOONS_MAX, 0);
        self.wait = self.rtt.timeout();
        self.asked(now);
    }

    /// Notes that the source is taking a snapshot. Returns whether to wait for it, or else to ask
    /// another source.
    pub(super) fn waits_for_source(&mut self, now: Instant) -> bool {
        if self.soons >= self.soons_max {
            self.slow += 1;
            return false;
        }
        (self.soons, self.attempts) = (self.soons + 1, 0);
        // Begin with short waits. A small snapshot is ready at once, and becomes useless when the
        // leader drops the entries that follow it.
        self.rest(now + (WAIT_MIN * 2u32.saturating_pow(self.soons)).min(SOON_WAIT_MAX));
        true
    }

    /// Asks for nothing until the given time.
    pub(super) fn rest(&mut self, until: Instant) {
        (self.is_resting, self.ask_at) = (true, until);
    }

    /// Notes that the source has not answered in time.
    pub(super) fn failed(&mut self) {
        self.attempts += 1;
        if self.attempts > 1 {
            self.rtt.timed_out(self.wait);
            self.wait = self.rtt.doubled(self.wait);
        }
    }

    /// Moves on to the next source. `is_missing` says that the last one does not have this
    /// snapshot.
    ///
    /// Returns whether all sources were asked in vain and at least one of them does not have the
    /// snapshot. Then the transfer must begin anew with another snapshot.
    pub(super) fn next_source(&mut self, now: Instant, is_missing: bool) -> bool {
        self.at = (self.at + 1) % self.sources.len().max(1);
        (self.vain, self.attempts, self.soons) = (self.vain + 1, 0, 0);
        self.is_missing |= is_missing;
        if let Some(chunks) = &mut self.chunks {
            chunks.forget_asked();
        }
        self.rtt = initial_rtt();
        self.wait = self.rtt.timeout();
        if self.vain < self.sources.len() {
            self.rest(now);
            return false;
        }
        self.vain = 0;
        if std::mem::take(&mut self.slow) >= self.sources.len() {
            self.soons_max = (self.soons_max * 2).min(SOONS_CEILING);
        }
        self.rest(now + ROUND_PAUSE);
        std::mem::take(&mut self.is_missing)
    }
}

/// The estimate for a source that has not answered yet.
fn initial_rtt() -> RttEstimator {
    RttEstimator::new(WAIT_MIN * 8, WAIT_MIN, WAIT_MAX)
}

/// State of the chunks of the snapshot that is being received.
#[derive(Debug)]
pub(super) struct Chunks {
    pub(super) info: SnapshotInfo,
    /// The first chunk that was never asked for.
    pub(super) next: u64,
    /// Chunks in flight: when each was asked for, and whether for the first time.
    pub(super) asked: BTreeMap<u64, (Instant, bool)>,
    /// Chunks to ask for again.
    pub(super) again: BTreeSet<u64>,
    /// Chunks that the archive is writing.
    pub(super) writing: BTreeSet<u64>,
    /// Whether the archive is checking the complete snapshot.
    pub(super) is_sealing: bool,
}

impl Chunks {
    /// State after the first answer to a question for any snapshot, which has also asked for the
    /// first `window` chunks.
    pub(super) fn new(now: Instant, info: SnapshotInfo, window: u64) -> Self {
        let next = info.chunks().min(window);
        Self {
            info,
            next,
            asked: (0..next).map(|number| (number, (now, false))).collect(),
            again: BTreeSet::new(),
            writing: BTreeSet::new(),
            is_sealing: false,
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.asked.len() + self.writing.len()
    }

    /// Gives up waiting for the chunks in flight; they are asked for again. Returns how many there
    /// were.
    pub(super) fn forget_asked(&mut self) -> u64 {
        let asked = std::mem::take(&mut self.asked);
        let count = asked.len() as u64;
        self.again.extend(asked.into_keys());
        count
    }

    /// The next chunks to ask for, at most `count`.
    pub(super) fn take(&mut self, count: usize) -> Vec<u64> {
        let mut numbers: Vec<u64> = self.again.iter().copied().take(count).collect();
        for number in &numbers {
            self.again.remove(number);
        }
        while numbers.len() < count && self.next < self.info.chunks() {
            numbers.push(self.next);
            self.next += 1;
        }
        numbers
    }

    /// Whether the archive has every chunk.
    pub(super) fn is_complete(&self) -> bool {
        self.next >= self.info.chunks() && self.asked.is_empty() && self.again.is_empty() && self.writing.is_empty()
    }
}

/// Groups ascending numbers into ranges (first, count) of at most [`CHUNKS_MAX`].
pub(super) fn ranges(numbers: &[u64]) -> Vec<(u64, u32)> {
    let mut ranges: Vec<(u64, u32)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((first, count)) if *first + u64::from(*count) == *number && *count < CHUNKS_MAX => *count += 1,
            _ => ranges.push((*number, 1)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    #[test]
    fn consecutive_chunks_are_asked_for_together() {
        assert_eq!(ranges(&[]), []);
        assert_eq!(ranges(&[3, 4, 5, 9, 11, 12]), [(3, 3), (9, 1), (11, 2)]);
        let many: Vec<u64> = (0..=u64::from(CHUNKS_MAX)).collect();
        assert_eq!(ranges(&many), [(0, CHUNKS_MAX), (u64::from(CHUNKS_MAX), 1)]);
    }

    #[test]
    fn a_source_that_takes_a_snapshot_is_asked_32_times_and_then_left() {
        let sources = [2, 3].map(|id| MemberId::new(NodeId(id), Incarnation(1)));
        let mut receiver = Receiver::new(Instant::ZERO, 1, sources.to_vec());
        let questions = |receiver: &mut Receiver| (0..).find(|_| !receiver.waits_for_source(Instant::ZERO));
        assert_eq!(questions(&mut receiver), Some(SOONS_MAX));
        assert!(!receiver.next_source(Instant::ZERO, false));
        assert_eq!(receiver.source(), Some(sources[1]));
        assert_eq!(questions(&mut receiver), Some(SOONS_MAX));
        assert!(!receiver.next_source(Instant::ZERO, false), "no source has said that the snapshot is missing");
        assert_eq!(questions(&mut receiver), Some(2 * SOONS_MAX), "all sources were slow, so each gets more time");
    }

    #[test]
    fn the_transfer_begins_anew_when_all_sources_failed_and_one_has_no_such_snapshot() {
        let sources = [2, 3].map(|id| MemberId::new(NodeId(id), Incarnation(1)));
        let mut receiver = Receiver::new(Instant::ZERO, 1, sources.to_vec());
        assert!(!receiver.next_source(Instant::ZERO, true));
        assert!(receiver.next_source(Instant::ZERO, false));
        assert!(!receiver.next_source(Instant::ZERO, false) && !receiver.next_source(Instant::ZERO, false));
    }
}
