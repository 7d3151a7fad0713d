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
}

/// What to send when the timer of a watched read fires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poll {
    pub(crate) number: u64,
    pub(crate) node: Address,
    pub(crate) was_last_missed: bool,
    pub(crate) wait: Duration,
}

impl Watch {
    pub(crate) const fn is_active(&self) -> bool {
        self.execution.is_some()
    }

    pub(crate) const fn stop(&mut self) {
        self.execution = None;
    }

    /// The node that has the read.
    pub(crate) fn node(&self) -> Option<Address> {
        Some(self.execution.as_ref()?.node)
    }

    pub(crate) const fn has_made_last_call(&self) -> bool {
        self.last_poll >= Notice::LAST_CALL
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
    /// A read that `is_late` must not start any more.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        round_trip: Duration,
        is_late: bool,
    ) -> Option<Poll> {
        self.execution
            .take_if(|execution| execution.polls_left == 0);
        let execution = self.execution.as_mut()?;
        let was_last_missed = execution.polls_left < MISSED_POLLS_MAX;
        execution.polls_left -= 1;
        self.last_poll += 1;
        if is_late {
            self.last_poll |= Notice::LAST_CALL;
        }

        let interval = (now.since(execution.since) / POLLS_PER_AGE)
            .max(POLL_INTERVAL_MIN)
            .max(round_trip);
        Some(Poll {
            number: self.last_poll,
            node: execution.node,
            was_last_missed,
            wait: interval,
        })
    }
}
