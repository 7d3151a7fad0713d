//! The fast path for a client that is alone and sends one request after the other (protocol.md
//! §5.13).
//!
//! The leader sends such an entry to one follower at once. That follower commits it early and
//! answers, so the operation takes three datagrams. The shared Append follows later, with many
//! entries.
//!
//! A fast Append is only an early copy. The leader does not count it as sent, so repetitions and
//! the commit rules are the same with and without it.

use std::time::Duration;

use r2p2::Instant;

use super::appends::entries_budget;
use super::series::SeriesWatch;
use crate::entry::{ENTRY_LEN, RequestHead};
use crate::id::{LogIndex, NodeId};
use crate::node::Node;
use crate::repliers::ReplierChoice;

/// Maximum wait of the shared Append, as a multiple of the longest gap in a series. The other nodes
/// then have at most so much work to catch up on.
pub(in crate::node) const DELAY_GAPS: u32 = 3;
/// Maximum number of entries for which it waits.
const DELAYED_MAX: usize = 24;
/// Bytes of requests that end its wait. Delayed bodies wait in the socket of the other follower.
const DELAYED_BYTES_MAX: u32 = 24 << 10;
/// Maximum length of a request in bytes.
const BODY_MAX: u32 = 4096;

/// State of the fast path in a leader's term.
#[derive(Debug)]
pub(super) struct FastPath {
    watch: SeriesWatch,
    /// The newest entry on the fast path, until the shared Append is sent.
    newest: Option<FastEntry>,
}

#[derive(Clone, Copy, Debug)]
struct FastEntry {
    index: LogIndex,
    replier: NodeId,
    is_sent: bool,
    ordered: Instant,
    /// When the oldest entry was ordered for which the shared Append waits.
    delayed_since: Instant,
    /// Bytes of the requests since then.
    delayed_bytes: u32,
}

impl FastPath {
    pub(super) fn new(think_time: Duration) -> Self {
        Self { watch: SeriesWatch::new(think_time), newest: None }
    }

    /// When the shared Append is due, if it waits.
    pub(super) fn due(&self) -> Option<Instant> {
        let gap = self.watch.gap_max();
        self.newest.map(|entry| (entry.ordered + gap).min(entry.delayed_since + gap * DELAY_GAPS))
    }
}

impl Node {
    /// Returns the replier of the only waiting request, if its entry `index` takes the fast path.
    pub(super) fn fast_replier(&mut self, now: Instant, request: &RequestHead, index: LogIndex) -> Option<NodeId> {
        let config = &self.config;
        // An Append of a durable leader leaves before its entries are persisted, so it permits no
        // early commit.
        let is_possible = config.mode.is_spread()
            && config.replier_choice == ReplierChoice::Jbsq
            && !config.durable
            && self.all_commit_early();
        let leading = self.leading.as_mut().filter(|_| is_possible)?;
        let folds_all = config.fold_single && leading.aggregation.arm().is_some();
        let session = request.session.filter(|session| session.first_unacked == session.seq)?;
        if !leading.fast_path.watch.admits(now, session.client, index) || request.body_len > BODY_MAX || folds_all {
            return None;
        }
        // The replier must have all earlier entries. A distant or slow follower has not
        // acknowledged them yet. The last one may count as unapplied, because its acknowledgement
        // leaves first.
        let newest = leading.fast_path.newest;
        let follower = leading.keeping_up(now, config.timing.fresh).find(|follower| match newest {
            Some(newest) => newest.is_sent && (newest.replier, newest.index + 1) == (follower.member.node(), index),
            None => follower.matched + 1 == index && follower.applied + 2 >= index || mutated!(FastPathToAnyFollower),
        })?;
        let replier = follower.member.node();
        if leading.repliers.owed(replier) >= config.limits.replier_queue_max {
            return None;
        }
        let delayed_since = newest.map_or(now, |newest| newest.delayed_since);
        let delayed_bytes = newest.map_or(0, |newest| newest.delayed_bytes) + request.body_len;
        leading.fast_path.newest =
            Some(FastEntry { index, replier, is_sent: false, ordered: now, delayed_since, delayed_bytes });
        Some(replier)
    }

    /// Notes that a client has sent the request of an entry again. Its replier may not reach the
    /// client.
    pub(in crate::node) fn note_retransmission(&mut self, now: Instant, index: LogIndex) {
        if let Some(leading) = &mut self.leading {
            leading.fast_path.watch.retransmitted(now, index);
        }
    }

    /// Sends a new entry on the fast path. Returns whether the shared Append waits.
    pub(super) fn advance_fast_path(&mut self, now: Instant) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        let (Some(due), Some(entry)) = (leading.fast_path.due(), leading.fast_path.newest.take()) else { return false };
        // Delayed entries fit one datagram, and leave a quarter of each limit on entries free.
        let limits = &self.config.limits;
        let room = (limits.replier_queue_max.min(limits.window_entries_max))
            .min(limits.retention.entries_max.min(limits.in_step_entries_max as usize));
        let count_max = DELAYED_MAX.min(room / 4 * 3).min(entries_budget(&self.config) / (ENTRY_LEN + 1));
        let is_full = entry.index + 1 >= leading.next + count_max as u64 || entry.delayed_bytes >= DELAYED_BYTES_MAX;
        let is_awaited = entry.index != self.consensus.log().last()
            || !leading.pending.is_empty()
            || !leading.in_step().any(|node| node == entry.replier)
            || self.consensus.is_transferring()
            || self.reads.has_place_from(leading.next);
        if is_full || now >= due || leading.heartbeat_due || is_awaited && !mutated!(FastPathDelaysOthers) {
            return false;
        }
        leading.fast_path.newest = Some(FastEntry { is_sent: true, ..entry });
        if !entry.is_sent {
            leading.fast_path.watch.sent_fast();
            self.send_fast_append(entry.replier, entry.index);
        }
        true
    }
}
