//! Holds the reads that wait for news, and paces their runs so that writes keep their speed. See
//! docs/internals/protocol/waiting-reads.md.
//!
//! ```text
//! arrival -> unindexed -> indexing -> ready -> applier -> reply
//!                                       ^         |
//!                                       +-- held <+
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use r2p2::wire::{Mark, Wait};
use r2p2::{Instant, Shares};

use super::intake::ClientRequest;
use super::reads::Reads;
use crate::applier::{DirectRead, Held, ReadName, WAIT_MAX, WaitEvent, WaitReport, WaitState};
use crate::id::LogIndex;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;

/// Further reads are answered at once.
const READS_MAX: usize = 16_384;
const BYTES_MAX: usize = 16 << 20;

/// Waiting reads get one part in this many of the applier's time, after a burst.
const TIME_PARTS: u32 = 4;
const BURST: Duration = Duration::from_millis(5);
/// One slow run, or a stall of the machine, stops the other reads for no longer than this.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The node's cost of a request and its reply, besides the read's own time.
const REPLY_COST: Duration = Duration::from_micros(20);
/// The same for a run that ends without a reply.
const HOLD_COST: Duration = Duration::from_micros(2);
/// A write waits for at most one round of runs, which should take no longer than this.
const ROUND_TIME: Duration = Duration::from_micros(400);

/// With more than three members, each query for a read index costs the leader a message to and from
/// every follower. Subscribers arrive one by one, so without a limit nearly each would get its own.
const QUERY_INTERVAL: Duration = Duration::from_millis(4);
const QUERY_BURST: u32 = 4;

/// If nothing moves for this long, clients are better off on another node.
const PATIENCE: Duration = Duration::from_millis(250);

/// Stands for any change among the keys. A key with this hash only causes needless runs.
const ANY_CHANGE: u64 = 0;

#[derive(Debug, Default)]
pub(crate) struct WaitingReads {
    /// The reads in all stages but the applier.
    names: BTreeSet<ReadName>,
    counts: Shares,
    bytes: Shares,

    unindexed: Vec<DirectRead>,
    needs_entry: bool,
    /// The number of runs after which it's the turn of `unindexed`. Asking for their read index no
    /// sooner lets more reads share it.
    unindexed_turn: u64,
    indexing: Vec<DirectRead>,
    indexing_since: Instant,
    queries: Pace,

    /// Each with the entry that it must run after.
    ready: VecDeque<(LogIndex, DirectRead)>,
    runs: u64,
    time: Pace,
    round: Round,
    /// When the last round started, or `ready` stopped being empty.
    progress_at: Instant,

    /// By a number that counts up, so that reads are woken in the order in which they have run.
    held: BTreeMap<u64, (Instant, Box<Held>)>,
    last_held: u64,
    by_key: BTreeSet<(u64, u64)>,
    by_time: BTreeSet<(Instant, u64)>,

    /// When a pace lets the next query or round start.
    wake_at: Option<Instant>,
}

/// The reads that were last given to the applier.
#[derive(Debug, Default)]
struct Round {
    /// The [number](DirectRead::number) of its last read.
    end: u64,
    len: u32,
    busy: Duration,
    /// The limit for `len`, which follows the cost of the reads.
    len_max: u32,
}

/// A token bucket, as the time at which it will be full again.
#[derive(Debug, Default)]
struct Pace(Instant);

impl Pace {
    fn charge(&mut self, now: Instant, time: Duration) {
        self.0 = self.0.max(now) + time;
    }

    /// Returns when the bucket will have a token, unless it has one now.
    fn blocked_until(&self, now: Instant, burst: Duration) -> Option<Instant> {
        (self.0 > now + burst).then(|| self.0 - burst)
    }
}

impl WaitingReads {
    /// Whether any read needs a read index or a run.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.names.len() > self.held.len()
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.wake_at
    }

    pub(crate) fn contains(&self, name: ReadName) -> bool {
        self.names.contains(&name)
    }

    /// Whether the reads here will get their turn.
    pub(crate) fn is_moving(&self, now: Instant) -> bool {
        let gets_indexes = self.indexing.is_empty() || now.since(self.indexing_since) < PATIENCE;
        let gets_runs = self.ready.is_empty() || now < self.progress_at.max(self.time.0) + PATIENCE;
        gets_indexes && gets_runs
    }

    /// Takes the read, unless that would exceed a limit.
    pub(crate) fn admit(&mut self, now: Instant, request: &mut ClientRequest, wait: Wait) -> bool {
        let key = request.head.key;
        let fits = self.counts.admits(key, 1, READS_MAX)
            && self.bytes.admits(key, request.body.len(), BYTES_MAX);
        if !fits {
            return false;
        }

        let received = request.arrival.began_at;
        let state = WaitState {
            seen: wait.seen,
            may_hold: true,
            until: received + wait.duration().min(WAIT_MAX),
            deadline: request.arrival.deadline,
            indexed_at: now,
        };
        let read = DirectRead {
            request: request.head,
            body: request.take_body(),
            received,
            mark: Mark::NONE,
            number: 0,
            leader_time: None,
            wait: Some(Box::new(state)),
        };
        if self.enter(&read) {
            self.push_unindexed(read);
        }
        true
    }

    /// Takes back a read whose reply depends on the time.
    pub(crate) fn handle_postponed(&mut self, read: DirectRead) {
        if self.enter(&read) {
            self.needs_entry = true;
            self.push_unindexed(read);
        }
    }

    pub(crate) fn handle_report(&mut self, now: Instant, report: WaitReport) {
        self.round.busy += report.busy;
        self.time.charge(now, report.busy * TIME_PARTS);
        self.time.0 = self.time.0.min(now + PAUSE_MAX);

        for event in report.events {
            match event {
                WaitEvent::Held(held) => self.hold(now, held),
                WaitEvent::Changed(keys) => {
                    for key in std::iter::once(ANY_CHANGE).chain(keys) {
                        while let Some(&(_, number)) =
                            self.by_key.range((key, 0)..=(key, u64::MAX)).next()
                        {
                            self.wake(now, number);
                        }
                    }
                }
                WaitEvent::AllWoken => {
                    while let Some((&number, _)) = self.held.first_key_value() {
                        self.wake(now, number);
                    }
                }
            }
        }
    }

    /// Ends the waits that are over, and drops the reads that get no read index by `cutoff`.
    pub(crate) fn tick(&mut self, now: Instant, cutoff: Instant) {
        while let Some(&(at, number)) = self.by_time.first()
            && at <= now
            && let Some(Held { read, index, .. }) = self.release(number)
        {
            if read.wait.as_ref().is_some_and(|wait| at < wait.until) {
                // The reply has expired, which only a new read index and its time can show.
                self.push_unindexed(read);
            } else {
                self.push_ready(now, index, read);
            }
        }

        if !self.indexing.is_empty() && self.indexing_since < cutoff {
            self.drop_unindexed();
        }
    }

    pub(crate) fn drop_unindexed(&mut self) {
        let indexing = std::mem::take(&mut self.indexing);
        for read in indexing.iter().chain(&std::mem::take(&mut self.unindexed)) {
            self.leave(read);
        }
        self.needs_entry = false;
        self.wake_at = None;
    }

    /// Whether it's the turn of the reads without a read index, and no query is in flight.
    pub(crate) fn wants_query(&self) -> bool {
        let is_their_turn = self.runs >= self.unindexed_turn || self.ready.is_empty();
        self.indexing.is_empty() && !self.unindexed.is_empty() && is_their_turn
    }

    /// Asks for one read index for all reads that have none, if it's their turn.
    pub(crate) fn request_index(&mut self, now: Instant, reads: &mut Reads) {
        self.wake_at = None;
        if self.indexing.is_empty() {
            if !self.wants_query() {
                return;
            }
            self.wake_at = (self.queries).blocked_until(now, QUERY_INTERVAL * (QUERY_BURST - 1));
            if self.wake_at.is_some() {
                return;
            }
            self.queries.charge(now, QUERY_INTERVAL);
            self.indexing_since = now;
        } else if reads.has_shared_query() {
            return;
        }

        // This replaces any query for reads that were dropped, which may predate these.
        self.indexing.append(&mut self.unindexed);
        reads.share_query(now, std::mem::take(&mut self.needs_entry));
    }

    /// Gives the applier the next round of reads, which run after `last_entry`. Returns how many.
    pub(crate) fn dispatch(
        &mut self,
        now: Instant,
        last_entry: LogIndex,
        reads: &mut Reads,
        out: &mut Outbox,
    ) -> u64 {
        if let Some((index, leader_time)) = reads.take_shared_index(last_entry) {
            for mut read in std::mem::take(&mut self.indexing) {
                read.leader_time = leader_time;
                if let Some(wait) = &mut read.wait {
                    wait.indexed_at = now;
                }
                self.push_ready(now, index, read);
            }
        }
        if self.ready.is_empty() || reads.last_executed() < self.round.end {
            return 0;
        }
        if let Some(at) = self.time.blocked_until(now, BURST * TIME_PARTS) {
            self.wake_at = Some(self.wake_at.map_or(at, |other| other.min(at)));
            return 0;
        }

        self.round.begin();
        while self.round.len < self.round.len_max
            && let Some((_, mut read)) = self.ready.pop_front_if(|(index, _)| *index <= last_entry)
        {
            self.runs += 1;
            self.leave(&read);
            let Some(wait) = read.wait.as_mut().filter(|wait| now < wait.deadline) else {
                out.counters_mut().waiting_reads_abandoned += 1;
                continue;
            };
            wait.may_hold = now < wait.until;
            self.round.end = reads.dispatch_waiting(read, out);
            self.round.len += 1;
            self.progress_at = now;
        }
        (self.time).charge(now, REPLY_COST * TIME_PARTS * self.round.len);
        // The last of the reads may have been abandoned, and the timer is only for the others.
        self.wake_at = self.wake_at.filter(|_| self.is_active());
        self.round.len.into()
    }

    fn hold(&mut self, now: Instant, mut held: Box<Held>) {
        self.time.0 = self.time.0 - (REPLY_COST - HOLD_COST) * TIME_PARTS;
        let Some(&WaitState {
            until, indexed_at, ..
        }) = held.read.wait.as_deref()
        else {
            return;
        };
        if !self.enter(&held.read) {
            return;
        }
        if held.is_woken {
            return self.push_ready(now, held.index, held.read);
        }

        self.last_held += 1;
        let number = self.last_held;
        if held.keys.is_empty() {
            held.keys.push(ANY_CHANGE);
        }
        (self.by_key).extend(held.keys.iter().map(|key| (*key, number)));
        let due = (held.expires_after).map_or(until, |after| until.min(indexed_at + after));
        self.by_time.insert((due, number));
        self.held.insert(number, (due, held));
    }

    fn wake(&mut self, now: Instant, number: u64) {
        if let Some(Held { read, index, .. }) = self.release(number) {
            self.push_ready(now, index, read);
        }
    }

    fn release(&mut self, number: u64) -> Option<Held> {
        let (due, held) = self.held.remove(&number)?;
        self.by_time.remove(&(due, number));
        for key in &held.keys {
            self.by_key.remove(&(*key, number));
        }
        Some(*held)
    }

    fn push_unindexed(&mut self, read: DirectRead) {
        if self.unindexed.is_empty() {
            // The query can overlap the last round before theirs.
            let ahead = (self.ready.len() as u64).saturating_sub(self.round.len_max.into());
            self.unindexed_turn = self.runs + ahead;
        }
        self.unindexed.push(read);
    }

    fn push_ready(&mut self, now: Instant, index: LogIndex, read: DirectRead) {
        if self.ready.is_empty() {
            self.progress_at = now;
        }
        self.ready.push_back((index, read));
    }

    /// Counts a read, unless a copy of it is here already.
    fn enter(&mut self, read: &DirectRead) -> bool {
        let is_new = self.names.insert(ReadName::of(&read.request));
        if is_new {
            self.counts.add(read.request.key, 1);
            self.bytes.add(read.request.key, read.body.len());
        }
        is_new
    }

    fn leave(&mut self, read: &DirectRead) {
        self.names.remove(&ReadName::of(&read.request));
        self.counts.remove(read.request.key, 1);
        self.bytes.remove(read.request.key, read.body.len());
    }

    pub(crate) fn queue(&self) -> Queue {
        // The reads that come back from the applier keep their places.
        Queue::new("waiting reads", self.names.len().min(READS_MAX), READS_MAX)
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let all = (self.unindexed.iter().chain(&self.indexing))
            .chain(self.ready.iter().map(|(_, read)| read))
            .chain(self.held.values().map(|(_, held)| &held.read));
        let bytes = all.clone().map(|read| (read.request.key, read.body.len()));
        invariant!(
            all.count() == self.names.len()
                && self.counts.total() == self.names.len()
                && self.bytes.matches(bytes),
            "each waiting read is in one stage, and is counted once"
        );
        invariant!(
            self.by_time.len() == self.held.len()
                && (self.by_key.iter()).all(|(_, number)| self.held.contains_key(number)),
            "exactly the held reads can be woken"
        );
        Ok(())
    }
}

impl Round {
    /// Grows by at most a factor of two, because the next reads may be far slower.
    fn begin(&mut self) {
        let cost = self.busy.checked_div(self.len).unwrap_or_default() + REPLY_COST;
        let fitting = (ROUND_TIME.as_nanos() / cost.as_nanos()) as u32;
        self.len_max = fitting.min(2 * self.len_max).max(1);
        self.len = 0;
        self.busy = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use r2p2::wire::Session;

    use super::*;
    use crate::log::entry::RequestHead;

    /// Returns how many of `count` reads of `len` bytes fit.
    fn admit(reads: &mut WaitingReads, key: u64, count: usize, len: usize) -> usize {
        let body = Bytes::from(vec![0; len]);
        let mut fits = |seq| {
            let session = Some(Session {
                client: 1,
                seq,
                first_unacked: 1,
            });
            let head = RequestHead {
                session,
                key,
                ..RequestHead::NONE
            };
            let mut request = ClientRequest::without_deadline(Instant::ZERO, head, body.clone());
            reads.admit(Instant::ZERO, &mut request, Wait::default())
        };
        (1..=count as u64).filter(|seq| fits(*seq)).count()
    }

    #[test]
    fn reads_are_limited_by_number_and_by_size() {
        for (len, fitting) in [(1, READS_MAX), (1 << 20, 16)] {
            let mut reads = WaitingReads::default();
            assert_eq!(admit(&mut reads, 1, fitting + 1, len), fitting);
            assert_eq!(reads.check(), Ok(()));
        }
    }

    #[test]
    fn a_stall_pauses_the_reads_for_a_second_at_most() {
        let mut reads = WaitingReads::default();
        let report = WaitReport {
            busy: Duration::from_secs(3),
            ..WaitReport::default()
        };
        reads.handle_report(Instant::ZERO, report);
        let is_blocked = |after| (reads.time.blocked_until(Instant::ZERO + after, BURST)).is_some();
        assert_eq!([PAUSE_MAX / 2, PAUSE_MAX].map(is_blocked), [true, false]);
    }

    #[test]
    fn a_greedy_key_leaves_room_for_others() {
        let mut reads = WaitingReads::default();
        assert_eq!(admit(&mut reads, 1, 1, 1), 1);
        assert!(admit(&mut reads, 2, READS_MAX, 1) < READS_MAX - 1000);
        assert_eq!(admit(&mut reads, 3, 1000, 1), 1000);
    }
}
