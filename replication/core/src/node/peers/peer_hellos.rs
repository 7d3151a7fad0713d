//! How a process introduces itself to the other members, and which of them have accepted it
//! (docs/internals/protocol/restart.md).
//!
//! A process cannot know whether an earlier process of its node has voted for or acknowledged more
//! than its data shows. Only the other members can. The receiver of a vote or of an acknowledgement
//! checks the sender itself. But no member checks a follower that commits without a notice, and the
//! aggregator cannot detect stale stores. So a follower commits early, or acknowledges to the
//! aggregator, only after its leader has accepted this very process.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Instant;

use crate::id::MemberId;
use crate::storage::starts::Starts;

/// Tracks the introductions (PeerHellos) of this process to the other members, and the replies that
/// it has yet to send to theirs.
#[derive(Debug)]
pub(super) struct PeerHellos {
    /// The process starts that are recorded in this node's store. The last one is the start of this
    /// process.
    starts: Starts,
    /// Time since which this process may introduce itself to the other members with a PeerHello
    /// message. `None` while a durable node has not yet recorded on disk that this process has
    /// started.
    ready_at: Option<Instant>,
    /// When this process sends its next PeerHello (the handshake of a new process) to the members
    /// that have not acknowledged one yet.
    due_at: Instant,
    accepted_by: BTreeSet<MemberId>,
    /// Members that have introduced themselves with a PeerHello message, and still wait for this
    /// node's PeerHelloAck. This node replies only after it has stored the identity of the member's
    /// process.
    owed: BTreeSet<MemberId>,
}

impl PeerHellos {
    /// Creates the state of the handshake in which a newly started node introduces itself to the
    /// other members. No member has accepted it yet. `starts` lists the runs of this node that have
    /// written to its data, and is empty if the node has no disk.
    pub(super) fn new(now: Instant, starts: Starts) -> Self {
        let ready_at = starts.is_empty().then_some(now);
        Self {
            starts,
            ready_at,
            due_at: now,
            accepted_by: BTreeSet::new(),
            owed: BTreeSet::new(),
        }
    }

    /// The record of this node's latest process starts, which the current process sends when it
    /// introduces itself to the other members.
    pub(super) fn starts(&self) -> &Starts {
        &self.starts
    }

    /// Notes that the record of this process's start has been persisted in the node's data. Returns
    /// `true` on the first call only.
    pub(super) fn start_stored(&mut self, now: Instant) -> bool {
        let is_new = self.ready_at.is_none();
        self.ready_at.get_or_insert(now);
        is_new
    }

    /// Whether this process should now send the other members a PeerHello, the message that asks
    /// them to accept it. If so, the next one is due after `interval`.
    pub(super) fn is_due(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = self.ready_at.is_some() && now >= self.due_at;
        if is_due {
            self.due_at = now + interval;
        }
        is_due
    }

    /// Schedules this process's next introduction message (PeerHello) immediately, unless `member`
    /// has already accepted this process. Called when `member` has just started, and so may have
    /// missed the previous introduction.
    pub(super) fn hurry_for(&mut self, member: MemberId) {
        if !self.is_accepted_by(member) {
            self.due_at = Instant::ZERO;
        }
    }

    /// Notes that the member `by` has accepted the introduction (PeerHello) that this process sends
    /// after its start.
    pub(super) fn accepted(&mut self, by: MemberId) {
        self.accepted_by.insert(by);
    }

    /// Records that `member` does not know this process, and schedules another introduction message
    /// (PeerHello) immediately.
    pub(super) fn unknown_to(&mut self, member: MemberId) {
        self.accepted_by.remove(&member);
        self.hurry_for(member);
    }

    /// Whether `member` has accepted the introduction with which this process announces itself to
    /// the other members.
    pub(super) fn is_accepted_by(&self, member: MemberId) -> bool {
        self.accepted_by.contains(&member)
    }

    /// Whether the handshake with which this node introduces itself after starting is over. It is
    /// over once all `members` have accepted the node, or have had `timeout` in which to reject it.
    pub(super) fn is_settled(&self, now: Instant, members: &[MemberId], timeout: Duration) -> bool {
        self.ready_at.is_some_and(|at| now.since(at) >= timeout)
            || members.iter().all(|member| self.is_accepted_by(*member))
    }

    /// Records that the member `to` has introduced itself, and waits for this node's confirmation
    /// (PeerHelloAck).
    pub(super) fn owe_peer_hello_ack(&mut self, to: MemberId) {
        self.owed.insert(to);
    }

    /// Removes and returns the next member that waits for the confirmation of its introduction (a
    /// PeerHelloAck).
    pub(super) fn take_owed(&mut self) -> Option<MemberId> {
        self.owed.pop_first()
    }

    /// Forgets a member that has left the group.
    pub(super) fn forget(&mut self, member: MemberId) {
        self.accepted_by.remove(&member);
        self.owed.remove(&member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::member;
    use crate::storage::starts::Start;

    const INTERVAL: Duration = Duration::from_nanos(10);

    #[test]
    fn a_durable_process_introduces_itself_and_begins_to_wait_when_its_start_is_stored() {
        let at = Instant::from_nanos;
        let mut peer_hellos = PeerHellos::new(
            at(0),
            Starts::from_iter([Start {
                process: 1,
                loaded: 4,
            }]),
        );
        assert!(
            !peer_hellos.is_due(at(50), INTERVAL)
                && !peer_hellos.is_settled(at(50), &[member(2)], INTERVAL)
        );
        assert_eq!(
            [50, 55].map(|now| peer_hellos.start_stored(at(now))),
            [true, false]
        );
        assert_eq!(
            [50, 59, 60].map(|now| peer_hellos.is_due(at(now), INTERVAL)),
            [true, false, true]
        );
        assert_eq!(
            [59, 60].map(|now| peer_hellos.is_settled(at(now), &[member(2)], INTERVAL)),
            [false, true]
        );
    }

    #[test]
    fn a_peer_hello_ack_counts_until_the_member_no_longer_knows_the_process() {
        let now = Instant::from_nanos(1);
        let mut peer_hellos = PeerHellos::new(now, Starts::default());
        assert!(peer_hellos.is_due(now, INTERVAL));
        peer_hellos.accepted(member(2));
        peer_hellos.hurry_for(member(2));
        assert!(
            peer_hellos.is_settled(now, &[member(2)], INTERVAL)
                && !peer_hellos.is_due(now, INTERVAL)
        );
        assert!(!peer_hellos.is_settled(now, &[member(2), member(3)], INTERVAL));
        peer_hellos.unknown_to(member(2));
        assert!(!peer_hellos.is_accepted_by(member(2)) && peer_hellos.is_due(now, INTERVAL));
    }
}
