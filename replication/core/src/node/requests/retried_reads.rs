//! Remembers the reads on which clients have timed out, because they may be slow rather than lost.
//! See docs/internals/protocol/slow-reads.md.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::wire::Notice;
use r2p2::{Instant, Shares};

use crate::applier::{ReadName, RunningReads, Work};
use crate::id::NodeId;
use crate::log::entry::RequestHead;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;

const READS_MAX: usize = 1024;
/// How long to remember a read that isn't running. It covers an election.
const REMEMBER_FOR: Duration = Duration::from_secs(2);
/// How long a running read can keep a new leader from handing over. It may never end if the disk
/// hangs.
const EXCUSE_MAX: Duration = Duration::from_secs(30);
/// How long a client may be silent about a young read before the read counts as abandoned.
const ABANDON_AFTER: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct RetriedReads {
    running: RunningReads,
    reads: BTreeMap<ReadName, Retried>,
    /// Keeps one client key from filling `reads`.
    counts: Shares,
    next_sweep: Instant,
    /// When this node last became the leader in place of another.
    took_over_at: Option<Instant>,
}

#[derive(Debug)]
struct Retried {
    first_seen: Instant,
    last_seen: Instant,
    was_withdrawn: bool,
    /// Whether it was waiting for a view or a worker at its client's last call.
    is_too_late: bool,
    /// The latest copy, which has the client's current address. Taken when the read is dispatched.
    copy: Option<RequestHead>,
}

impl Retried {
    /// Clients poll less often as a read gets older, at 1/32 of its age.
    fn is_abandoned(&self, now: Instant) -> bool {
        self.is_too_late
            || now.since(self.last_seen) > ABANDON_AFTER + now.since(self.first_seen) / 8
    }
}

impl RetriedReads {
    pub(crate) fn running(&self) -> &RunningReads {
        &self.running
    }

    pub(crate) fn record(&mut self, now: Instant, copy: &RequestHead, out: &mut Outbox) {
        let name = ReadName::of(copy);
        // The client hasn't got our withdrawal, and is trying again.
        if let Some(read) = self.reads.get_mut(&name) {
            read.is_too_late = false;
        }
        if let Some(read) = self.remember(now, name, out) {
            read.copy = Some(*copy);
        }
    }

    /// Records that a client is still waiting for a read in progress.
    pub(crate) fn record_poll(&mut self, now: Instant, name: ReadName, out: &mut Outbox) {
        self.remember(now, name, out);
    }

    /// Keeps a read that waits for a view or a worker from starting. Returns whether it is one.
    pub(crate) fn handle_last_call(
        &mut self,
        now: Instant,
        name: ReadName,
        out: &mut Outbox,
    ) -> bool {
        // Our first answer may have been lost, and the read dropped since.
        let is_repeated = self.reads.get(&name).is_some_and(|read| read.is_too_late);
        let is_waiting = is_repeated || self.running.contains(name);
        if !is_waiting || self.running.has_begun(name) {
            return false;
        }
        let Some(read) = self.remember(now, name, out) else {
            return false;
        };
        read.is_too_late = true;
        self.running.set_abandoned(name, true);
        true
    }

    /// Returns `false` if too many reads are remembered already.
    pub(crate) fn record_withdrawal(
        &mut self,
        now: Instant,
        name: ReadName,
        out: &mut Outbox,
    ) -> bool {
        let Some(read) = self.remember(now, name, out) else {
            return false;
        };
        read.was_withdrawn = true;
        true
    }

    /// Returns whether this node has withdrawn the read before, and if so keeps remembering that.
    pub(crate) fn renew_if_withdrawn(&mut self, now: Instant, name: ReadName) -> bool {
        let Some(read) = self.reads.get_mut(&name).filter(|read| read.was_withdrawn) else {
            return false;
        };
        read.last_seen = now;
        true
    }

    fn remember(&mut self, now: Instant, name: ReadName, out: &mut Outbox) -> Option<&mut Retried> {
        if !self.reads.contains_key(&name) {
            if !self.counts.admits(name.key(), 1, READS_MAX) {
                out.counters_mut().retried_reads_dropped_full += 1;
                return None;
            }
            self.counts.add(name.key(), 1);
        }
        let read = self.reads.entry(name).or_insert(Retried {
            first_seen: now,
            last_seen: now,
            was_withdrawn: false,
            is_too_late: false,
            copy: None,
        });
        read.last_seen = now;
        self.running.set_abandoned(name, read.is_too_late);
        Some(read)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Tells clients which of their retried reads are among the work in `out`. Their next
    /// retransmission would otherwise start the read on yet another node.
    #[cold]
    pub(crate) fn announce_dispatched(&mut self, me: NodeId, out: &mut Outbox) {
        let reads = out.queued_work().filter_map(|work| match work {
            Work::Query(read) => Some(&read.request),
            Work::Apply(committed)
                if committed.entry.read_only
                    && committed.entry.replier == me
                    && !committed.replayed =>
            {
                Some(&committed.entry.request)
            }
            _ => None,
        });
        let copies: Vec<_> = reads
            .filter_map(|request| self.reads.get_mut(&ReadName::of(request))?.copy.take())
            .collect();

        for copy in copies {
            out.send_in_progress(&copy, Notice::Queued);
        }
    }

    pub(crate) fn record_takeover(&mut self, now: Instant) {
        self.took_over_at = Some(now);
    }

    /// Whether this leader is executing a read that may have cost its predecessor the leadership.
    pub(crate) fn may_have_moved_leadership(&self, now: Instant) -> bool {
        let Some(took_over_at) = self.took_over_at else {
            return false;
        };
        now.since(took_over_at) < EXCUSE_MAX
            && self.reads.iter().any(|(name, read)| {
                read.first_seen <= took_over_at + REMEMBER_FOR && self.running.contains(*name)
            })
    }

    /// Whether a client still waits for a read that has begun, and that it first asked about at
    /// least `age` ago.
    pub(crate) fn is_any_awaited(&self, now: Instant, age: Duration) -> bool {
        self.reads.iter().any(|(name, read)| {
            now.since(read.first_seen) >= age
                && !read.is_abandoned(now)
                && self.running.has_begun(*name)
        })
    }

    /// Forgets old reads.
    pub(crate) fn tick(&mut self, now: Instant) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP_INTERVAL;
        self.reads.retain(|name, read| {
            let is_running = self.running.contains(*name);
            self.running
                .set_abandoned(*name, is_running && read.is_abandoned(now));
            let is_kept = now.since(read.last_seen) < REMEMBER_FOR || is_running;
            if !is_kept {
                self.counts.remove(name.key(), 1);
            }
            is_kept
        });
    }

    pub(crate) fn queue(&self) -> Queue {
        Queue::new("retried reads", self.reads.len(), READS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::{Parts, at, request};

    #[test]
    fn reads_are_limited_and_forgotten_unless_they_are_running() {
        let mut parts = Parts::following(|_| {});
        let mut reads = RetriedReads::default();
        for seq in 1..=READS_MAX as u64 + 1 {
            assert_eq!(parts.out.counters().retried_reads_dropped_full, 0);
            reads.record(at(0), &request(seq).0, &mut parts.out);
        }
        assert_eq!(parts.out.counters().retried_reads_dropped_full, 1);

        reads.running().enter(&request(7).0);
        reads.tick(at(2000));
        assert_eq!(reads.reads.len(), 1);

        // A read that never ends excuses a new leader only for a while.
        reads.record_takeover(at(2000));
        assert!(reads.may_have_moved_leadership(at(3000)));
        assert!(!reads.may_have_moved_leadership(at(2000) + EXCUSE_MAX));
    }
}
