//! Replaces multicast for followers that it does not reach (protocol.md §7.15).

use crate::message::AppendAck;

/// Number of heartbeats to the group without a reply after which a follower gets copies of
/// heartbeats. They must begin before it suspects its leader, which under load takes three.
const DOUBTED: u32 = 1;
/// Number of heartbeats to the group without a reply from which a follower counts as unreachable
/// by multicast.
const LOST: u32 = 5;
/// Number of consecutive replies to copies which shows that unicast works better than multicast. A
/// full link drops heartbeats and their copies alike, and more copies would only add to its load.
const PROVED: u32 = 3;
/// Number of consecutive replies to copies from which the operator is told.
const PERSISTENT: u32 = 20;

/// How messages to the group reach a follower. Counted in heartbeats of the leader.
#[derive(Debug)]
pub(super) struct Reach {
    /// Heartbeats since the follower has answered one that went to the group.
    since_group: u32,
    /// Whether the follower has answered a heartbeat to the group in this term.
    has_worked: bool,
    /// Heartbeats since any acknowledgement.
    since_any: u32,
    /// Consecutive replies to copies of heartbeats.
    copies_answered: u32,
}

impl Reach {
    /// Creates the state at the beginning of a term, in which the follower gets copies. Without
    /// copies of the first heartbeats, a follower that multicast does not reach would start the
    /// next election.
    pub(super) fn new() -> Self {
        Self { since_group: LOST, has_worked: false, since_any: 0, copies_answered: 0 }
    }

    /// Notes a heartbeat to the group. Returns whether the follower gets a copy.
    pub(super) fn heartbeat(&mut self) -> bool {
        self.since_group = self.since_group.saturating_add(1);
        self.since_any = self.since_any.saturating_add(1);
        self.since_group > DOUBTED
    }

    /// Whether the follower has answered the last heartbeat to the group that was counted here.
    pub(super) fn has_answered(&self) -> bool {
        self.since_group == 0
    }

    /// Whether the follower gets copies of all other messages to the group: it answers copies, but
    /// not the heartbeats to the group.
    pub(super) fn needs_copies(&self) -> bool {
        let is_proved = self.copies_answered >= PROVED || !self.has_worked;
        self.since_group > LOST && self.since_any <= LOST && is_proved
    }

    /// Whether the follower has answered only copies for so long that the operator is told.
    pub(super) fn is_deaf(&self) -> bool {
        self.copies_answered >= PERSISTENT
    }

    /// Notes an acknowledgement. Returns the result of [`is_deaf`](Self::is_deaf) if it has
    /// changed.
    pub(super) fn acknowledged(&mut self, ack: &AppendAck) -> Option<bool> {
        let was_deaf = self.is_deaf();
        self.since_any = 0;
        if ack.of_copy {
            self.copies_answered = self.copies_answered.saturating_add(1);
        } else if ack.heartbeat {
            (self.since_group, self.copies_answered, self.has_worked) = (0, 0, true);
        }
        (self.is_deaf() != was_deaf).then_some(!was_deaf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_replace_multicast_until_it_works() {
        let mut reach = Reach::new();
        let ack = |heartbeat, of_copy| AppendAck { heartbeat, of_copy, ..AppendAck::default() };
        assert!(reach.heartbeat(), "nothing is known yet");
        reach.acknowledged(&ack(true, false));
        assert!(!reach.heartbeat());
        assert!((0..LOST).all(|_| reach.heartbeat() && !reach.needs_copies()), "it may be down");
        reach.acknowledged(&ack(false, false));
        assert!(!reach.needs_copies(), "its link may be full");
        let reported = (0..100).filter_map(|_| reach.acknowledged(&ack(true, true))).count();
        assert_eq!(reported, 1);
        assert!(reach.needs_copies());
        assert_eq!(reach.acknowledged(&ack(true, false)), Some(false));
        assert!(!reach.needs_copies());
    }
}
