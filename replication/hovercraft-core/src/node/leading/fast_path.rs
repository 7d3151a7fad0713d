//! The fast path for a client that is alone and sends one request after the other (protocol.md §5.13).
//!
//! The leader sends such an entry to one follower at once. That follower commits it early and answers, so
//! the operation takes three datagrams. The shared Append follows later, with many entries.
//!
//! A fast Append is only an early copy. The leader does not count it as sent, so repetitions and the
//! commit rules are the same with and without it.

use std::time::Duration;

use r2p2::Instant;

use crate::entry::RequestHead;
use crate::id::{LogIndex, NodeId};
use crate::node::Node;
use crate::repliers::ReplierChoice;

/// Number of requests of a series that take the normal path.
const SERIES_MIN: u64 = 8;
/// Time without a request that ends a series, and the wait of the shared Append.
const GAP_MAX: Duration = Duration::from_millis(1);
/// Maximum number of entries for which the shared Append waits. So many fit one datagram.
const DELAYED_MAX: usize = 16;
/// Maximum length of a request in bytes. Delayed bodies wait in the socket of the other follower.
const BODY_MAX: u32 = 1024;
/// Time without the fast path after it has failed.
const PAUSE: Duration = Duration::from_secs(1);

/// State of the fast path in a leader's term.
#[derive(Debug, Default)]
pub(super) struct FastPath {
    series: Series,
    /// The newest entry on the fast path, until the shared Append is sent.
    newest: Option<FastEntry>,
    paused_until: Instant,
}

/// Consecutive entries of one client, each of which was ordered soon after the answer to the one before.
#[derive(Debug, Default)]
struct Series {
    client: u64,
    /// Index of the last entry, and when it was ordered.
    last: (LogIndex, Instant),
    len: u64,
    /// Number of entries that took the fast path.
    fast: u64,
}

#[derive(Clone, Copy, Debug)]
struct FastEntry {
    index: LogIndex,
    replier: NodeId,
    is_sent: bool,
}

impl FastPath {
    /// When the shared Append is due, if it waits.
    pub(super) fn due(&self) -> Option<Instant> {
        self.newest.map(|_| self.series.last.1 + GAP_MAX)
    }

    /// Notes the request of the entry `index`. Returns whether it may take the fast path.
    fn admits(&mut self, now: Instant, request: &RequestHead, index: LogIndex) -> bool {
        let Some(session) = request.session.filter(|session| session.first_unacked == session.seq) else {
            return false;
        };
        let Series { client, last: (before, at), fast, .. } = self.series;
        let is_late = now >= at + GAP_MAX;
        // The only fast request was not answered in time. Its replier may not reach the client.
        if is_late && fast == 1 && !mutated!(FastPathNeverPaused) {
            self.paused_until = at + PAUSE;
        }
        if is_late || (client, before + 1) != (session.client, index) {
            self.series = Series { client: session.client, ..Series::default() };
        }
        self.series.last = (index, now);
        self.series.len += 1;
        self.series.len > SERIES_MIN && request.body_len <= BODY_MAX && now >= self.paused_until
    }
}

impl Node {
    /// Returns the replier of the only waiting request, if its entry `index` takes the fast path.
    pub(super) fn fast_replier(&mut self, now: Instant, request: &RequestHead, index: LogIndex) -> Option<NodeId> {
        let config = &self.config;
        // An Append of a durable leader leaves before its entries are persisted, so it permits no early commit.
        let is_possible = config.mode.is_spread()
            && config.replier_choice == ReplierChoice::Jbsq
            && !config.durable
            && self.all_commit_early();
        let leading = self.leading.as_mut().filter(|_| is_possible)?;
        let folds_all = config.fold_single && leading.aggregation.arm().is_some();
        if !leading.fast_path.admits(now, request, index) || folds_all {
            return None;
        }
        // The replier must have all earlier entries. A distant or slow follower has not acknowledged
        // them yet. The last one may count as unapplied, because its acknowledgement leaves first.
        let newest = leading.fast_path.newest;
        let follower = leading.keeping_up(now, config.timing.fresh).find(|follower| match newest {
            Some(newest) => newest.is_sent && (newest.replier, newest.index + 1) == (follower.member.node(), index),
            None => follower.matched + 1 == index && follower.applied + 2 >= index || mutated!(FastPathToAnyFollower),
        })?;
        let replier = follower.member.node();
        if leading.repliers.owed(replier) >= config.limits.replier_queue_max {
            return None;
        }
        leading.fast_path.newest = Some(FastEntry { index, replier, is_sent: false });
        leading.fast_path.series.fast += 1;
        Some(replier)
    }

    /// Sends a new entry on the fast path. Returns whether the shared Append waits.
    pub(super) fn advance_fast_path(&mut self, now: Instant) -> bool {
        let Some(leading) = &mut self.leading else { return false };
        let (Some(due), Some(entry)) = (leading.fast_path.due(), leading.fast_path.newest.take()) else { return false };
        // Delayed entries use at most half of each limit that counts unacknowledged entries.
        let limits = &self.config.limits;
        let room = (limits.replier_queue_max.min(limits.window_entries_max))
            .min(limits.retention.entries_max.min(limits.in_step_entries_max as usize));
        let is_full = entry.index + 1 >= leading.next + DELAYED_MAX.min(room / 2) as u64;
        let is_awaited = entry.index != self.consensus.log().last()
            || !leading.pending.is_empty()
            || self.reads.has_place_from(leading.next);
        if is_full || now >= due || leading.heartbeat_due || is_awaited && !mutated!(FastPathDelaysOthers) {
            return false;
        }
        leading.fast_path.newest = Some(FastEntry { is_sent: true, ..entry });
        if !entry.is_sent {
            self.send_fast_append(entry.replier, entry.index);
        }
        true
    }
}
