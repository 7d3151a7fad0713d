//! Unicast fallback for followers that multicast doesn't reach.
//!
//! See docs/internals/protocol/networks.md#networks-without-multicast.

use crate::message::AppendAck;

/// Unanswered multicast heartbeats after which unicast copies are sent too. These must start before
/// the follower suspects the leader, which under load takes three missed heartbeats.
const COPY_AFTER_HEARTBEATS: u32 = 1;
/// Unanswered multicast heartbeats beyond which multicast is considered lost.
const LOST_AFTER_HEARTBEATS: u32 = 5;
/// Consecutive replies to only the unicast copy that prove unicast to be better. This rules out
/// congestion, which drops both alike.
const FALLBACK_AFTER_COPY_REPLIES: u32 = 3;
const WARN_AFTER_COPY_REPLIES: u32 = 20;

#[derive(Debug)]
pub(super) struct MulticastReach {
    heartbeats_since_multicast_reply: u32,
    has_multicast_worked: bool,
    heartbeats_since_ack: u32,
    /// Consecutive heartbeats answered only by way of their unicast copy.
    copies_answered: u32,
}

impl MulticastReach {
    /// Starts out sending copies of heartbeats, or else a follower that multicast doesn't reach
    /// would start another election.
    pub(super) fn new() -> Self {
        Self {
            heartbeats_since_multicast_reply: LOST_AFTER_HEARTBEATS,
            has_multicast_worked: false,
            heartbeats_since_ack: 0,
            copies_answered: 0,
        }
    }

    /// Returns whether to send a unicast copy too.
    pub(super) fn record_heartbeat(&mut self) -> bool {
        self.heartbeats_since_multicast_reply =
            self.heartbeats_since_multicast_reply.saturating_add(1);
        self.heartbeats_since_ack = self.heartbeats_since_ack.saturating_add(1);
        self.heartbeats_since_multicast_reply > COPY_AFTER_HEARTBEATS
    }

    pub(super) fn has_answered_last_heartbeat(&self) -> bool {
        self.heartbeats_since_multicast_reply == 0
    }

    /// Whether to unicast all group messages, because the follower is alive but multicast isn't
    /// known to reach it.
    pub(super) fn needs_copies(&self) -> bool {
        let is_multicast_lost = self.heartbeats_since_multicast_reply > LOST_AFTER_HEARTBEATS;
        let is_alive = self.heartbeats_since_ack <= LOST_AFTER_HEARTBEATS;
        let is_unicast_better =
            self.copies_answered >= FALLBACK_AFTER_COPY_REPLIES || !self.has_multicast_worked;
        is_multicast_lost && is_alive && is_unicast_better
    }

    /// Whether multicast has been failing for long enough to warn the operator.
    pub(super) fn is_deaf(&self) -> bool {
        self.copies_answered >= WARN_AFTER_COPY_REPLIES
    }

    /// Records an acknowledgement.
    ///
    /// Returns the new value of [`is_deaf`](Self::is_deaf) if it changed.
    pub(super) fn record_ack(&mut self, ack: &AppendAck) -> Option<bool> {
        let was_deaf = self.is_deaf();

        self.heartbeats_since_ack = 0;
        if ack.answers_unicast_copy {
            self.copies_answered = self.copies_answered.saturating_add(1);
        } else if ack.heartbeat {
            self.heartbeats_since_multicast_reply = 0;
            self.copies_answered = 0;
            self.has_multicast_worked = true;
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
        let mut reach = MulticastReach::new();
        let ack = |heartbeat, of_copy| AppendAck {
            heartbeat,
            answers_unicast_copy: of_copy,
            ..AppendAck::default()
        };

        assert!(reach.record_heartbeat(), "nothing is known yet");
        reach.record_ack(&ack(true, false));
        assert!(!reach.record_heartbeat());
        assert!(
            (0..LOST_AFTER_HEARTBEATS).all(|_| reach.record_heartbeat() && !reach.needs_copies()),
            "it may be down"
        );

        reach.record_ack(&ack(false, false));
        assert!(!reach.needs_copies(), "its link may be full");

        let reported = (0..100)
            .filter_map(|_| reach.record_ack(&ack(true, true)))
            .count();
        assert_eq!(reported, 1);
        assert!(reach.needs_copies());

        assert_eq!(reach.record_ack(&ack(true, false)), Some(false));
        assert!(!reach.needs_copies());
    }
}
