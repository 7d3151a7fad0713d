//! The leader puts requests in order and chooses the replier of each (protocol.md §5.3).

use std::collections::VecDeque;

use r2p2::{Digest, Instant};

use crate::config::Mode;
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::message::{AppendEntry, Hint};
use crate::node::Node;

/// Bytes of the bodies that were announced and are not applied here yet. `window_bytes_max` limits
/// their sum.
#[derive(Debug, Default)]
pub(in crate::node) struct ByteWindow {
    /// Index and length of each body, by index.
    bodies: VecDeque<(LogIndex, usize)>,
    sum: usize,
}

impl ByteWindow {
    pub(in crate::node) fn len(&self) -> usize {
        self.bodies.len()
    }

    pub(in crate::node) fn bytes(&self) -> usize {
        self.sum
    }

    fn announce(&mut self, index: LogIndex, len: usize) {
        self.bodies.push_back((index, len));
        self.sum += len;
    }

    /// Removes the bodies up to `index`: they have been applied.
    fn applied(&mut self, index: LogIndex) {
        while self.bodies.front().is_some_and(|(announced, _)| *announced <= index) {
            self.sum -= self.bodies.pop_front().map_or(0, |(_, len)| len);
        }
    }

    /// Removes the bodies from `first` on: their proposal was dropped.
    fn retract(&mut self, first: LogIndex) {
        self.bodies.retain(|(index, _)| *index < first);
        self.sum = self.bodies.iter().map(|(_, len)| len).sum();
    }
}

impl Node {
    /// Appends the pending requests to the log, as far as repliers and window allow, with one
    /// proposal per batch.
    pub(in crate::node) fn order(&mut self, now: Instant) {
        while let Some(batch) = self.next_batch(now) {
            let first = self.consensus.log().last() + 1;
            let count = batch.len();
            let proposed = self.consensus.propose(batch);
            let Some(leading) = &mut self.leading else { return };
            if !proposed {
                // A leader transfer is under way. The bodies stay in the unordered set, and the
                // next leader orders them.
                leading.repliers.retract(first);
                leading.window.retract(first);
                self.counters.proposals_dropped += 1;
                return;
            }
            self.counters.batches_proposed += 1;
            self.counters.requests_ordered += count as u64;
            for (identity, _) in std::iter::from_fn(|| leading.pending.pop()).take(count) {
                let by_hint = leading.by_hint.remove(&identity);
                let hinted = by_hint.then(|| self.unordered.get(&identity).map_or(0, |waiting| waiting.head.key));
                leading.health.ordered(hinted);
                self.counters.requests_ordered_by_hint += u64::from(by_hint);
            }
            self.advance(now);
        }
    }

    /// The next entries to propose, for requests from the front of the queue. They are announced to
    /// their repliers already. `None` if nothing can be ordered now.
    fn next_batch(&mut self, now: Instant) -> Option<Vec<AppendEntry>> {
        self.drop_unorderable(now);
        // Requests are classified by the service in the version that is in force. Without one, or
        // with a later one than this program has, the leader cannot classify them. In the latter
        // case the node stops when it executes the version entry.
        let version = self.service_version();
        if !self.has_own_settings() || version > self.config.service_version || !self.knows_time_of_day() {
            return None;
        }
        // A node that is alone in its group waits for no votes, so it leads before its term is
        // persisted. If it crashed now, it would lead the same term again, with other entries at
        // the same indices.
        if !self.persistence.is_term_safe() {
            return None;
        }
        let (timing, limits, mode) = (self.config.timing, self.config.limits, self.config.mode);
        let me = self.config.me.node();
        let (mut index, applied) = (self.consensus.log().last(), self.execution.applied);
        let leading = self.leading.as_mut()?;
        let waiting = leading.pending.len();
        if waiting == 0 {
            return None;
        }
        leading.window.applied(applied);
        if !self.heard_quorum(now, timing.election_min()) {
            self.counters.ordering_stalls += 1;
            return None;
        }
        let time = self.leading.as_ref()?.time(now);
        let count_max = waiting.min(limits.batch_entries_max);
        let mut entries = Vec::with_capacity(count_max);
        for at in 0..count_max {
            let (identity, stay) = *self.leading.as_mut()?.pending.get(at)?;
            // A request that cannot be ordered is dropped when it comes to the front of the queue.
            let Some(waiting) = self.unordered.get(&identity).filter(|waiting| waiting.stay == stay) else { break };
            if now.since(waiting.at) >= timing.order_age_max || self.is_revoked(waiting.head.key) {
                break;
            }
            let mut entry = self.entry_for(&waiting.head, &waiting.body, NodeId::NONE, time);
            let len = waiting.body.len();
            let leading = self.leading.as_mut()?;
            let is_window_full = index - applied >= limits.window_entries_max as u64
                || leading.window.bytes() + len > limits.window_bytes_max;
            let replier = match mode {
                _ if is_window_full && !mutated!(WindowUnbounded) => None,
                Mode::Raft | Mode::Unreplicated => Some(me),
                Mode::Hovercraft | Mode::HovercraftPlusPlus => {
                    let writer = (!entry.read_only).then_some(entry.request.client);
                    leading.choose_replier(now, me, writer, (index, applied), &timing, &limits)
                }
            };
            let Some(replier) = replier else {
                self.counters.ordering_stalls += 1;
                break;
            };
            index += 1;
            entry.replier = replier;
            leading.repliers.announce(replier, index);
            leading.window.announce(index, len);
            entries.push(AppendEntry { entry, body: None });
        }
        (!entries.is_empty()).then_some(entries)
    }

    /// Drops requests from the front of the queue that have left the unordered set, those of
    /// revoked keys, and those that are too old: followers may have dropped their bodies (§7.1).
    fn drop_unorderable(&mut self, now: Instant) {
        let age_max = self.config.timing.order_age_max;
        while let Some((identity, stay)) = self.leading.as_mut().and_then(|leading| leading.pending.get(0).copied()) {
            let waiting = self.unordered.get(&identity).filter(|waiting| waiting.stay == stay);
            if let Some((head, at)) = waiting.map(|waiting| (waiting.head, waiting.at)) {
                if self.is_revoked(head.key) {
                    self.counters.requests_refused_revoked += 1;
                } else if now.since(at) >= age_max {
                    self.counters.requests_refused_waited_too_long += 1;
                } else {
                    return;
                }
                self.unordered.take(&identity);
                self.refuse_request(&head, None);
            }
            if let Some(leading) = &mut self.leading {
                leading.pending.pop();
                leading.by_hint.remove(&identity);
            }
        }
    }

    /// A follower reports requests that have not been ordered. The leader fetches those that it
    /// does not know: they were lost on their way to this node alone.
    pub(in crate::node) fn handle_hint(&mut self, now: Instant, from: MemberId, term: Term, hint: &Hint) {
        if self.leading.is_none() || term != self.consensus.term() {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        self.counters.hints_received += 1;
        let may_lead = self.consensus.membership().may_lead(from);
        for identity in &hint.identities {
            if self.wants_hinted(now, from, identity) {
                self.note_missing_body(now, *identity, 0, Some(from));
                if let Some(leading) = self.leading.as_mut().filter(|_| may_lead) {
                    leading.health.hinted_by(from);
                }
            }
        }
        self.fetch_missing_bodies(now);
    }

    /// Whether to fetch a request at which the follower `by` has hinted. The leader may need it
    /// even if its own log has the request, because the follower's copy has the client's present
    /// address.
    fn wants_hinted(&mut self, now: Instant, by: MemberId, identity: &Digest) -> bool {
        if self.unordered.contains(identity) {
            return false;
        }
        let log = self.consensus.log();
        let Some((index, record)) = log.find(identity).and_then(|index| Some((index, log.get(index)?))) else {
            return true;
        };
        let follower = self.leading.as_ref().and_then(|leading| leading.follower(by));
        let has_applied = follower.is_some_and(|follower| follower.applied >= index);
        if record.entry.request.session.is_none() {
            // When no node remembers a sessionless request any more, the same bytes are a new one.
            // No node remembers a read, but the Hint may be older than the follower's entry.
            let is_copy = self.sessionless.knows(now, record.entry.request.client, identity);
            return !is_copy && (has_applied || !record.entry.read_only) && !mutated!(PlainHintIgnored);
        }
        // The entry has left the follower's log, and its client still retransmits. A Hint about a
        // young entry does not show that: the follower may have sent it just before the Append
        // arrived.
        has_applied && now.since(record.at) >= self.config.timing.order_age_max && !mutated!(DeafLeaderAnswersAlone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_byte_window_forgets_applied_and_retracted_bodies() {
        let mut window = ByteWindow::default();
        for (index, len) in [(4, 10), (5, 20), (6, 30), (7, 40)] {
            window.announce(index, len);
        }
        window.applied(4);
        assert_eq!((window.len(), window.bytes()), (3, 90));
        window.retract(6);
        assert_eq!((window.len(), window.bytes()), (1, 20));
        window.applied(9);
        assert_eq!((window.len(), window.bytes()), (0, 0));
    }
}
