//! Timers and rate limits for membership queries. See
//! docs/internals/protocol/membership.md#membership.

use std::time::Duration;

use r2p2::{Address, Instant};

use crate::id::{MemberId, NodeId};
use crate::node::output::Destination;

const REPLIES_PER_TICK: u32 = 16;

#[derive(Debug)]
pub(super) struct Inquiries {
    /// When a leader was last heard or last searched for.
    led_at: Instant,
    searches: usize,
    /// The last unknown node that refused this process, to be asked for its membership.
    refuser: Option<Destination>,
    ask_refuser_at: Instant,
    reply_budget: u32,
}

impl Inquiries {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            led_at: now,
            searches: 0,
            refuser: None,
            ask_refuser_at: now,
            reply_budget: REPLIES_PER_TICK,
        }
    }

    pub(super) fn heard_leader(&mut self, now: Instant) {
        self.led_at = now;
    }

    /// Returns the next of `sources` to ask for the membership if no leader was heard for
    /// `timeout`.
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

    pub(super) fn refused_by(&mut self, node: NodeId, at: Address) {
        self.refuser = Some(Destination::Peer { node, at });
    }

    /// Returns the refuser to query, at most once per `interval` because it may refuse the query
    /// too.
    pub(super) fn take_refuser(&mut self, now: Instant, interval: Duration) -> Option<Destination> {
        let refuser = self.refuser.take()?;
        if now < self.ask_refuser_at {
            return None;
        }
        self.ask_refuser_at = now + interval;
        Some(refuser)
    }

    pub(super) fn try_reply(&mut self) -> bool {
        if self.reply_budget == 0 {
            return false;
        }
        self.reply_budget -= 1;
        true
    }

    pub(super) fn tick(&mut self) {
        self.reply_budget = REPLIES_PER_TICK;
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
            assert!((0..REPLIES_PER_TICK).all(|_| inquiries.try_reply()));
            assert!(!inquiries.try_reply());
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
