//! Unicast fallback for followers that multicast doesn't reach.
//!
//! See docs/internals/protocol/networks.md#networks-without-multicast.

use crate::message::AppendAck;

/// Unanswered multicast heartbeats after which unicast copies are sent too. These must start before
/// the follower suspects the leader, which under load takes three missed heartbeats.
const COPY_AFTER: u32 = 1;
/// Unanswered multicast heartbeats beyond which multicast is considered lost.
const LOST_AFTER: u32 = 5;
/// Consecutive replies to only the unicast copy that prove unicast to be better. This rules out
/// congestion, which drops both alike.
const PROVED_AFTER: u32 = 3;
const WARN_AFTER: u32 = 20;

#[derive(Debug)]
pub(super) struct Reach {
    /// Heartbeats since the follower last answered a multicast one.
    since_group: u32,
    has_worked: bool,
    /// Heartbeats since the last acknowledgement of any kind.
    since_any: u32,
    /// Consecutive heartbeats answered only by way of their unicast copy.
    copies_answered: u32,
}

impl Reach {
    /// Starts out sending copies of heartbeats, or else a follower that multicast doesn't reach
    /// would start another election.
    pub(super) fn new() -> Self {
        Self {
            since_group: LOST_AFTER,
            has_worked: false,
            since_any: 0,
            copies_answered: 0,
        }
    }

    /// Counts a multicast heartbeat, and returns whether to send a unicast copy too.
    pub(super) fn heartbeat(&mut self) -> bool {
        self.since_group = self.since_group.saturating_add(1);
        self.since_any = self.since_any.saturating_add(1);
        self.since_group > COPY_AFTER
    }

    pub(super) fn has_answered(&self) -> bool {
        self.since_group == 0
    }

    /// Whether to unicast all group messages, because the follower is alive but multicast isn't
    /// known to reach it.
    pub(super) fn needs_copies(&self) -> bool {
        let is_multicast_lost = self.since_group > LOST_AFTER;
        let is_alive = self.since_any <= LOST_AFTER;
        let is_unicast_better = self.copies_answered >= PROVED_AFTER || !self.has_worked;
        is_multicast_lost && is_alive && is_unicast_better
    }

    /// Whether multicast has been failing for long enough to warn the operator.
    pub(super) fn is_deaf(&self) -> bool {
        self.copies_answered >= WARN_AFTER
    }

    /// Records an acknowledgement. Returns the new value of [`is_deaf`](Self::is_deaf) if it
    /// changed.
    pub(super) fn acknowledged(&mut self, ack: &AppendAck) -> Option<bool> {
        let was_deaf = self.is_deaf();

        self.since_any = 0;
        if ack.of_copy {
            self.copies_answered = self.copies_answered.saturating_add(1);
        } else if ack.heartbeat {
            self.since_group = 0;
            self.copies_answered = 0;
            self.has_worked = true;
        }

        let is_deaf = self.is_deaf();
        if is_deaf == was_deaf {
            None
        } else {
            Some(is_deaf)
        }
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
            (0..LOST_AFTER).all(|_| reach.heartbeat() && !reach.needs_copies()),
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
