//! Replaces multicast for followers that it does not reach
//! (docs/internals/protocol/networks.md#networks-without-multicast).

use crate::message::AppendAck;

/// Number of unanswered multicast heartbeats after which the leader also sends heartbeats to a
/// follower by unicast. The unicast heartbeats must start before the follower suspects that the
/// leader has failed. Under load, that happens after three missed heartbeats.
const DOUBTED: u32 = 1;
/// Threshold of consecutive unanswered multicast heartbeats. Beyond it, the leader considers the
/// follower unreachable by multicast.
const LOST: u32 = 5;
/// Threshold for concluding that unicast reaches a follower better than multicast. For this many
/// heartbeats in a row, the follower must answer the unicast copy but not the multicast original.
/// The threshold rules out congestion, which drops both kinds alike, and which more copies would
/// only make worse.
const PROVED: u32 = 3;
/// Number of consecutive replies to unicast copies of heartbeats after which the operator is warned
/// that multicast does not reach the follower.
const PERSISTENT: u32 = 20;

/// Tracks whether the leader's multicast reaches one follower, or the follower needs unicast
/// copies. Time is counted in heartbeats.
#[derive(Debug)]
pub(super) struct Reach {
    /// Number of heartbeats since the follower last answered a multicast heartbeat.
    since_group: u32,
    /// Whether the follower has answered a multicast heartbeat in this term.
    has_worked: bool,
    /// Number of heartbeats since the follower's last acknowledgement of any kind.
    since_any: u32,
    /// Number of consecutive replies that the follower has sent to heartbeats that reached it by
    /// unicast rather than by multicast.
    copies_answered: u32,
}

impl Reach {
    /// Creates the state for one follower at the start of a term. Initially the leader sends the
    /// follower a unicast copy of each multicast heartbeat. Otherwise a follower that multicast
    /// does not reach would start another election.
    pub(super) fn new() -> Self {
        Self {
            since_group: LOST,
            has_worked: false,
            since_any: 0,
            copies_answered: 0,
        }
    }

    /// Counts a multicast heartbeat. Returns whether the follower should also get a unicast copy.
    pub(super) fn heartbeat(&mut self) -> bool {
        self.since_group = self.since_group.saturating_add(1);
        self.since_any = self.since_any.saturating_add(1);
        self.since_group > DOUBTED
    }

    /// Whether the follower has answered the last multicast heartbeat that was counted here.
    pub(super) fn has_answered(&self) -> bool {
        self.since_group == 0
    }

    /// Whether the follower needs unicast copies of all multicast messages. It does if it still
    /// answers, but has recently answered only unicast heartbeats, or no multicast heartbeat yet in
    /// this term.
    pub(super) fn needs_copies(&self) -> bool {
        let is_proved = self.copies_answered >= PROVED || !self.has_worked;
        self.since_group > LOST && self.since_any <= LOST && is_proved
    }

    /// Whether the follower has answered only unicast heartbeats for so long that the operator is
    /// warned of broken multicast.
    pub(super) fn is_deaf(&self) -> bool {
        self.copies_answered >= PERSISTENT
    }

    /// Records a follower's acknowledgement, to track whether multicast reaches that follower. If
    /// this changes whether multicast counts as broken ([`is_deaf`](Self::is_deaf)), returns the
    /// new value.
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
        let ack = |heartbeat, of_copy| AppendAck {
            heartbeat,
            of_copy,
            ..AppendAck::default()
        };
        assert!(reach.heartbeat(), "nothing is known yet");
        reach.acknowledged(&ack(true, false));
        assert!(!reach.heartbeat());
        assert!(
            (0..LOST).all(|_| reach.heartbeat() && !reach.needs_copies()),
            "it may be down"
        );
        reach.acknowledged(&ack(false, false));
        assert!(!reach.needs_copies(), "its link may be full");
        let reported = (0..100)
            .filter_map(|_| reach.acknowledged(&ack(true, true)))
            .count();
        assert_eq!(reported, 1);
        assert!(reach.needs_copies());
        assert_eq!(reach.acknowledged(&ack(true, false)), Some(false));
        assert!(!reach.needs_copies());
    }
}
