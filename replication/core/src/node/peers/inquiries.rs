//! Timers and rate limits for the membership queries that nodes send each other
//! (docs/internals/protocol/membership.md#membership).

use std::time::Duration;

use r2p2::{Address, Instant};

use crate::id::{MemberId, NodeId};

/// Maximum number of messages from unknown senders (not members, see [`peers`](super)) that a node
/// answers between two ticks.
const STRANGERS_MAX: u32 = 16;

/// Timers and rate limits for the membership queries that a node sends and answers.
#[derive(Debug)]
pub(super) struct Inquiries {
    /// When this node last heard a leader, or last asked a member for the membership.
    led_at: Instant,
    /// Number of times that this node has asked for the membership because it heard no leader.
    searches: usize,
    /// The latest node that has rejected this node's messages and is not in the membership that
    /// this node knows. This node will ask it for the current membership, and then clears the
    /// field.
    refuser: Option<(NodeId, Address)>,
    /// Earliest time for the next membership query to a node that rejects this node's messages and
    /// is not a known member.
    ask_refuser_at: Instant,
    /// Number of messages from unknown senders that this node may still answer in the current tick
    /// of Raft's clock. It is a rate limit.
    strangers: u32,
}

impl Inquiries {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            led_at: now,
            searches: 0,
            refuser: None,
            ask_refuser_at: now,
            strangers: STRANGERS_MAX,
        }
    }

    /// Notes that a leader was heard.
    pub(super) fn heard_leader(&mut self, now: Instant) {
        self.led_at = now;
    }

    /// Returns the member to ask for the membership now, if no leader was heard for `timeout`.
    /// Successive calls go round-robin through `sources`.
    pub(super) fn search(
        &mut self,
        now: Instant,
        timeout: Duration,
        sources: &[MemberId],
    ) -> Option<MemberId> {
        if now.since(self.led_at) < timeout || sources.is_empty() {
            return None;
        }
        self.led_at = now;
        self.searches += 1;
        Some(sources[self.searches % sources.len()])
    }

    /// Records that `node`, which is not in the membership known here, has rejected this node's
    /// messages. A later query for the current membership is sent to `at`, the address of `node`.
    pub(super) fn refused_by(&mut self, node: NodeId, at: Address) {
        self.refuser = Some((node, at));
    }

    /// Returns the node to ask next for the current membership: one that has rejected this node's
    /// messages, but is not a known member. Returns a node at most once per `interval`, because it
    /// may reject the query too.
    pub(super) fn take_refuser(
        &mut self,
        now: Instant,
        interval: Duration,
    ) -> Option<(NodeId, Address)> {
        let refuser = self.refuser.take().filter(|_| now >= self.ask_refuser_at)?;
        self.ask_refuser_at = now + interval;
        Some(refuser)
    }

    /// Whether one more message from an unknown sender may be answered before the next tick. If so,
    /// counts it.
    pub(super) fn admits_stranger(&mut self) -> bool {
        let has_room = self.strangers > 0;
        self.strangers = self.strangers.saturating_sub(1);
        has_room
    }

    /// Refills the budget of replies to unknown senders. Called at every tick.
    pub(super) fn tick(&mut self) {
        self.strangers = STRANGERS_MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::member;

    #[test]
    fn strangers_at_the_limit_and_one_past_it() {
        let mut inquiries = Inquiries::new(Instant::ZERO);
        for _ in 0..2 {
            assert!((0..STRANGERS_MAX).all(|_| inquiries.admits_stranger()));
            assert!(!inquiries.admits_stranger());
            inquiries.tick();
        }
    }

    #[test]
    fn a_refusal_soon_after_the_question_to_a_refuser_causes_no_further_question() {
        let mut inquiries = Inquiries::new(Instant::ZERO);
        let mut is_asked = |at, is_refused| {
            if is_refused {
                inquiries.refused_by(NodeId(2), Address::NONE);
            }
            inquiries
                .take_refuser(Instant::from_nanos(at), Duration::from_nanos(10))
                .is_some()
        };
        let asked = [(0, true), (9, true), (10, false), (10, true)]
            .map(|(at, is_refused)| is_asked(at, is_refused));
        assert_eq!(asked, [true, false, false, true]);
    }

    #[test]
    fn each_member_is_asked_in_turn_while_no_leader_is_heard() {
        let sources = [2, 3].map(member);
        let timeout = Duration::from_nanos(10);
        let mut inquiries = Inquiries::new(Instant::ZERO);
        let mut search = |at| inquiries.search(Instant::from_nanos(at), timeout, &sources);
        assert_eq!(
            [9, 10, 19, 20].map(&mut search),
            [None, Some(sources[1]), None, Some(sources[0])]
        );
        inquiries.heard_leader(Instant::from_nanos(25));
        assert_eq!(
            inquiries.search(Instant::from_nanos(34), timeout, &sources),
            None
        );
        assert_eq!(
            inquiries.search(Instant::from_nanos(35), timeout, &[]),
            None
        );
    }
}
