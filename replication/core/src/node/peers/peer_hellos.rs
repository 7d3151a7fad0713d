//! The PeerHello handshake, by which a new process introduces itself to the other members.
//!
//! A node may restart from a *stale store*, a data directory that was rolled back to an earlier
//! state. Only the other members can detect the rollback, and they check for it in every vote or
//! acknowledgement that they receive.
//!
//! Two optimizations bypass that check: a follower that commits early does so without sending a
//! message, and the aggregator can't check the acknowledgements that it merges. A follower
//! therefore uses neither optimization until its leader has accepted the process through this
//! handshake. See docs/internals/protocol/restart.md.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Instant;

use crate::id::MemberId;
use crate::storage::starts::Starts;

#[derive(Debug)]
pub(super) struct PeerHellos {
    /// The process starts recorded in this node's store, ending with the current one.
    starts: Starts,
    /// When the handshake could begin. `None` until a durable node has persisted its start.
    ready_at: Option<Instant>,
    next_round_at: Instant,
    accepted_by: BTreeSet<MemberId>,
    pending_acks: BTreeSet<MemberId>,
}

impl PeerHellos {
    /// `starts` is empty if the node isn't durable.
    pub(super) fn new(now: Instant, starts: Starts) -> Self {
        let ready_at = if starts.is_empty() { Some(now) } else { None };
        Self {
            starts,
            ready_at,
            next_round_at: now,
            accepted_by: BTreeSet::new(),
            pending_acks: BTreeSet::new(),
        }
    }

    pub(super) fn starts(&self) -> &Starts {
        &self.starts
    }

    /// Records that this process's start is persisted.
    ///
    /// Returns `true` the first time.
    pub(super) fn record_start_persisted(&mut self, now: Instant) -> bool {
        if self.ready_at.is_some() {
            return false;
        }
        self.ready_at = Some(now);
        true
    }

    pub(super) fn poll_next_round(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = self.ready_at.is_some() && now >= self.next_round_at;
        if is_due {
            self.next_round_at = now + interval;
        }
        is_due
    }

    /// Sends the next round early unless `member` has accepted this process, because a member that
    /// just started may have missed the last one.
    pub(super) fn expedite_for(&mut self, member: MemberId) {
        if !self.is_accepted_by(member) {
            self.next_round_at = Instant::ZERO;
        }
    }

    pub(super) fn record_acceptance(&mut self, by: MemberId) {
        self.accepted_by.insert(by);
    }

    pub(super) fn restart_handshake(&mut self, member: MemberId) {
        self.accepted_by.remove(&member);
        self.expedite_for(member);
    }

    pub(super) fn is_accepted_by(&self, member: MemberId) -> bool {
        self.accepted_by.contains(&member)
    }

    pub(super) fn is_complete(
        &self,
        now: Instant,
        members: &[MemberId],
        timeout: Duration,
    ) -> bool {
        self.ready_at.is_some_and(|at| now.since(at) >= timeout)
            || members.iter().all(|member| self.is_accepted_by(*member))
    }

    pub(super) fn queue_ack(&mut self, to: MemberId) {
        self.pending_acks.insert(to);
    }

    pub(super) fn pop_pending_ack(&mut self) -> Option<MemberId> {
        self.pending_acks.pop_first()
    }

    pub(super) fn forget(&mut self, member: MemberId) {
        self.accepted_by.remove(&member);
        self.pending_acks.remove(&member);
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
                last_loaded_batch: 4,
            }]),
        );
        assert!(!peer_hellos.poll_next_round(at(50), INTERVAL));
        assert!(!peer_hellos.is_complete(at(50), &[member(2)], INTERVAL));

        assert_eq!(
            [50, 55].map(|now| peer_hellos.record_start_persisted(at(now))),
            [true, false]
        );
        assert_eq!(
            [50, 59, 60].map(|now| peer_hellos.poll_next_round(at(now), INTERVAL)),
            [true, false, true]
        );
        assert_eq!(
            [59, 60].map(|now| peer_hellos.is_complete(at(now), &[member(2)], INTERVAL)),
            [false, true]
        );
    }

    #[test]
    fn a_peer_hello_ack_counts_until_the_member_no_longer_knows_the_process() {
        let now = Instant::from_nanos(1);
        let mut peer_hellos = PeerHellos::new(now, Starts::default());
        assert!(peer_hellos.poll_next_round(now, INTERVAL));

        peer_hellos.record_acceptance(member(2));
        peer_hellos.expedite_for(member(2));
        assert!(peer_hellos.is_complete(now, &[member(2)], INTERVAL));
        assert!(!peer_hellos.poll_next_round(now, INTERVAL));
        assert!(!peer_hellos.is_complete(now, &[member(2), member(3)], INTERVAL));

        peer_hellos.restart_handshake(member(2));
        assert!(
            !peer_hellos.is_accepted_by(member(2)) && peer_hellos.poll_next_round(now, INTERVAL)
        );
    }
}
