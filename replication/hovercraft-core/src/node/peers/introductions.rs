//! How a process introduces itself to the other members, and which of them have welcomed it
//! (protocol.md §7.5).
//!
//! A process cannot know whether an earlier one has promised more than it remembers. Only the other
//! members can. The receiver of a vote or of an acknowledgement checks the sender itself. But no
//! member checks a follower that commits early, and the aggregator does not know old copies of
//! data. So a follower does either only after its leader has welcomed this very process.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Instant;

use crate::id::MemberId;
use crate::storage::starts::Starts;

/// The introductions of this process, and the answers that it owes to those of other members.
#[derive(Debug)]
pub(super) struct Introductions {
    /// The starts in this node's data. The last one is that of this process.
    starts: Starts,
    /// When this process became able to introduce itself. A durable node must store its start
    /// first.
    ready_at: Option<Instant>,
    /// When this process next introduces itself to the members that have not welcomed it.
    due_at: Instant,
    welcomed_by: BTreeSet<MemberId>,
    /// Members that get a Welcome as soon as this node has stored which process they run.
    owed: BTreeSet<MemberId>,
}

impl Introductions {
    /// State of a process that no member has welcomed. `starts` is empty if it has no disk.
    pub(super) fn new(now: Instant, starts: Starts) -> Self {
        let ready_at = starts.is_empty().then_some(now);
        Self { starts, ready_at, due_at: now, welcomed_by: BTreeSet::new(), owed: BTreeSet::new() }
    }

    /// The starts with which this process introduces itself.
    pub(super) fn starts(&self) -> &Starts {
        &self.starts
    }

    /// Notes that the start of this process is stored. Returns whether that is new.
    pub(super) fn start_stored(&mut self, now: Instant) -> bool {
        let is_new = self.ready_at.is_none();
        self.ready_at.get_or_insert(now);
        is_new
    }

    /// Whether this process should introduce itself now. If so, the next time is after `interval`.
    pub(super) fn is_due(&mut self, now: Instant, interval: Duration) -> bool {
        let is_due = self.ready_at.is_some() && now >= self.due_at;
        if is_due {
            self.due_at = now + interval;
        }
        is_due
    }

    /// Makes the next introduction due at once if `member` has not welcomed this process. The
    /// member has just started, so it may have missed the last introduction.
    pub(super) fn hurry_for(&mut self, member: MemberId) {
        if !self.is_welcomed_by(member) {
            self.due_at = Instant::ZERO;
        }
    }

    /// Notes that a member has welcomed this process.
    pub(super) fn welcomed(&mut self, by: MemberId) {
        self.welcomed_by.insert(by);
    }

    /// Notes that a member does not know this process, so that it gets another introduction.
    pub(super) fn unknown_to(&mut self, member: MemberId) {
        self.welcomed_by.remove(&member);
        self.hurry_for(member);
    }

    /// Whether a member has welcomed this process.
    pub(super) fn is_welcomed_by(&self, member: MemberId) -> bool {
        self.welcomed_by.contains(&member)
    }

    /// Whether all `members` have welcomed this process, or have had the time `timeout` to refuse
    /// it.
    pub(super) fn is_settled(&self, now: Instant, members: &[MemberId], timeout: Duration) -> bool {
        self.ready_at.is_some_and(|at| now.since(at) >= timeout)
            || members.iter().all(|member| self.is_welcomed_by(*member))
    }

    /// Notes that a member's introduction waits for a Welcome.
    pub(super) fn owe_welcome(&mut self, to: MemberId) {
        self.owed.insert(to);
    }

    /// Removes and returns the next member that waits for a Welcome.
    pub(super) fn take_owed(&mut self) -> Option<MemberId> {
        self.owed.pop_first()
    }

    /// Forgets a member that has left the group.
    pub(super) fn forget(&mut self, member: MemberId) {
        self.welcomed_by.remove(&member);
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
        let mut introductions = Introductions::new(at(0), Starts::from_iter([Start { process: 1, loaded: 4 }]));
        assert!(!introductions.is_due(at(50), INTERVAL) && !introductions.is_settled(at(50), &[member(2)], INTERVAL));
        assert_eq!([50, 55].map(|now| introductions.start_stored(at(now))), [true, false]);
        assert_eq!([50, 59, 60].map(|now| introductions.is_due(at(now), INTERVAL)), [true, false, true]);
        assert_eq!([59, 60].map(|now| introductions.is_settled(at(now), &[member(2)], INTERVAL)), [false, true]);
    }

    #[test]
    fn a_welcome_counts_until_the_member_no_longer_knows_the_process() {
        let now = Instant::from_nanos(1);
        let mut introductions = Introductions::new(now, Starts::default());
        assert!(introductions.is_due(now, INTERVAL));
        introductions.welcomed(member(2));
        introductions.hurry_for(member(2));
        assert!(introductions.is_settled(now, &[member(2)], INTERVAL) && !introductions.is_due(now, INTERVAL));
        assert!(!introductions.is_settled(now, &[member(2), member(3)], INTERVAL));
        introductions.unknown_to(member(2));
        assert!(!introductions.is_welcomed_by(member(2)) && introductions.is_due(now, INTERVAL));
    }
}
