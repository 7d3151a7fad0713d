//! Waits for a read that a node has reported as in progress. See
//! docs/internals/protocol/slow-reads.md.

use std::time::Duration;

use crate::wire::Notice;
use crate::{Address, Instant};

/// Unanswered polls after which a node counts as silent. With only one, each lost datagram would
/// cost another execution.
const MISSED_POLLS_MAX: u8 = 5;
/// Five such intervals outlast a network thread's wait for a CPU on a busy machine.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The interval grows to this fraction of the read's age, because the longer a read has run, the
/// more a needless second execution costs.
const POLLS_PER_AGE: u32 = 32;
/// When to ask a second node as well, because the first may be waiting for a disk that hangs.
const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// The polls for one read. It outlives a node's silence, so that no poll number is used twice.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    execution: Option<Execution>,
    last_poll: u64,
    last_answered_poll: u64,
    /// The last transmission that a node has answered with a notice.
    last_answered_attempt: u32,
}

#[derive(Debug)]
struct Execution {
    node: Address,
    since: Instant,
    polls_left: u8,
    hedge: Option<Address>,
    /// Postponed for as long as a second node reports the read as in progress.
    hedge_at: Instant,
}

/// What to send when the timer of a watched read fires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poll {
    pub(crate) number: u64,
    pub(crate) nodes: [Option<Address>; 2],
    pub(crate) was_last_missed: bool,
    /// A node that gets the read itself.
    pub(crate) hedge: Option<Address>,
    pub(crate) wait: Duration,
}

impl Watch {
    pub(crate) const fn is_active(&self) -> bool {
        self.execution.is_some()
    }

    pub(crate) const fn stop(&mut self) {
        self.execution = None;
    }

    /// Whether `node` is the only one that has the read.
    pub(crate) fn is_only_at(&self, node: Address) -> bool {
        self.execution
            .as_ref()
            .is_some_and(|execution| execution.node == node && execution.hedge.is_none())
    }

    /// Records the answer to a poll or a retransmission, and returns whether it was news. Each
    /// counts once, so that replayed notices can't hide a dead node.
    pub(crate) fn on_answer(
        &mut self,
        now: Instant,
        from: Address,
        notice: Notice,
        attempts: u32,
    ) -> bool {
        // A second node is executing the read too, so don't hedge it to a third. This comes before
        // the check for news, because both nodes answer the same poll.
        if let Some(execution) = &mut self.execution
            && execution.node != from
            && let Notice::Poll(number) = notice
            && number.abs_diff(self.last_poll) < u64::from(MISSED_POLLS_MAX)
        {
            execution.hedge_at = now + HEDGE_AFTER;
        }

        match notice {
            Notice::Poll(number)
                if number > self.last_answered_poll && number <= self.last_poll =>
            {
                self.last_answered_poll = number;
            }
            Notice::Retransmission if attempts > self.last_answered_attempt => {
                self.last_answered_attempt = attempts;
            }
            _ => return false,
        }

        let execution = self.execution.get_or_insert(Execution {
            node: from,
            since: now,
            polls_left: 0,
            hedge: None,
            hedge_at: now + HEDGE_AFTER,
        });
        execution.polls_left = MISSED_POLLS_MAX;
        true
    }

    /// Numbers a poll for a read that isn't known to be in progress yet.
    pub(crate) const fn first_poll(&mut self) -> u64 {
        self.last_poll += 1;
        self.last_poll
    }

    /// Returns the next poll, or `None` if no node is known to be executing the read any more.
    ///
    /// `nodes` are the candidates for a hedge.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        round_trip: Duration,
        nodes: &[Address],
    ) -> Option<Poll> {
        self.execution
            .take_if(|execution| execution.polls_left == 0);
        let execution = self.execution.as_mut()?;
        let was_last_missed = execution.polls_left < MISSED_POLLS_MAX;
        execution.polls_left -= 1;
        self.last_poll += 1;

        let interval = (now.since(execution.since) / POLLS_PER_AGE)
            .max(POLL_INTERVAL_MIN)
            .max(round_trip);
        Some(Poll {
            number: self.last_poll,
            nodes: [Some(execution.node), execution.hedge],
            was_last_missed,
            hedge: execution.take_due_hedge(now, nodes),
            wait: interval,
        })
    }
}

impl Execution {
    /// A node that is silent about the hedge may be down, so the next one gets it a second later.
    fn take_due_hedge(&mut self, now: Instant, nodes: &[Address]) -> Option<Address> {
        if now < self.hedge_at || nodes.len() < 2 {
            return None;
        }

        let previous = self.hedge.unwrap_or(self.node);
        let later = nodes.iter().skip_while(|node| **node != previous).skip(1);
        self.hedge = later.chain(nodes).copied().find(|node| *node != self.node);
        self.hedge_at = now + HEDGE_AFTER;
        self.hedge
    }
}
