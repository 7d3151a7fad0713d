//! Timers and rate limits for membership queries. See
//! docs/internals/protocol/membership.md#membership.

use std::time::Duration;

use r2p2::{Address, Instant};

use crate::id::{MemberId, NodeId};
use crate::node::output::Destination;

const UNKNOWN_SENDER_REPLIES_PER_TICK: u32 = 16;

#[derive(Debug)]
pub(super) struct Inquiries {
    search_timer_started_at: Instant,
    search_count: usize,
    /// The last unknown node that refused this process, to be asked for its membership.
    refuser: Option<Destination>,
    next_refuser_query_at: Instant,
    reply_budget: u32,
}

impl Inquiries {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            search_timer_started_at: now,
            search_count: 0,
            refuser: None,
            next_refuser_query_at: now,
            reply_budget: UNKNOWN_SENDER_REPLIES_PER_TICK,
        }
    }

    pub(super) fn record_leader_contact(&mut self, now: Instant) {
        self.search_timer_started_at = now;
    }

    pub(super) fn poll_leader_search(
        &mut self,
        now: Instant,
        timeout: Duration,
        sources: &[MemberId],
    ) -> Option<MemberId> {
        if now.since(self.search_timer_started_at) < timeout || sources.is_empty() {
            return None;
        }
        self.search_timer_started_at = now;
        self.search_count += 1;
        Some(sources[self.search_count % sources.len()])
    }

    pub(super) fn record_refusal(&mut self, node: NodeId, at: Address) {
        self.refuser = Some(Destination::Peer { node, at });
    }

    /// Returns the refuser to query, at most once per `interval` because it may refuse the query
    /// too.
    pub(super) fn take_refuser(&mut self, now: Instant, interval: Duration) -> Option<Destination> {
        let refuser = self.refuser.take()?;
        if now < self.next_refuser_query_at {
            return None;
        }
        self.next_refuser_query_at = now + interval;
        Some(refuser)
    }

    pub(super) fn try_consume_reply_budget(&mut self) -> bool {
        if self.reply_budget == 0 {
            return false;
        }
        self.reply_budget -= 1;
        true
    }

    pub(super) fn tick(&mut self) {
        self.reply_budget = UNKNOWN_SENDER_REPLIES_PER_TICK;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::member;

    #[test]
    fn non_members_at_the_limit_and_one_past_it() {
        let mut inquiries = Inquiries::new(Instant::ZERO);
        for _ in 0..2 {
            assert!(
                (0..UNKNOWN_SENDER_REPLIES_PER_TICK).all(|_| inquiries.try_consume_reply_budget())
            );
            assert!(!inquiries.try_consume_reply_budget());
            inquiries.tick();
        }
    }

    #[test]
    fn a_refusal_soon_after_the_query_to_a_refuser_causes_no_further_query() {
        let mut inquiries = Inquiries::new(Instant::ZERO);
        let mut is_asked = |at, is_refused| {
            if is_refused {
                inquiries.record_refusal(NodeId(2), Address::NONE);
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
        let mut search =
            |at| inquiries.poll_leader_search(Instant::from_nanos(at), timeout, &sources);
        assert_eq!(
            [9, 10, 19, 20].map(&mut search),
            [None, Some(sources[1]), None, Some(sources[0])]
        );

        inquiries.record_leader_contact(Instant::from_nanos(25));
        assert_eq!(
            inquiries.poll_leader_search(Instant::from_nanos(34), timeout, &sources),
            None
        );
        assert_eq!(
            inquiries.poll_leader_search(Instant::from_nanos(35), timeout, &[]),
            None
        );
    }
}
