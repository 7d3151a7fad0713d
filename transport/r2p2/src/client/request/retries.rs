//! Decides whether a retransmission asks about a read or moves it to another node. See
//! docs/internals/protocol/slow-reads.md#who-may-start-a-copy.

use crate::wire::Retry;

/// A node withdraws a read only once, so more than this suggests that notices are being replayed.
const WITHDRAWALS_MAX: u8 = 8;

/// The `timeouts` in all methods are the request's total so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retries {
    latest: Option<Retry>,
    /// Copies are questions up to this number of timeouts.
    ask_until: u32,
    /// Whether a notice has earned an extra question since the read last moved.
    has_extra_question: bool,
    /// Whether operations have left the bundle since the leader could last order it.
    has_shrunk: bool,
    withdrawals: u8,
}

impl Retries {
    pub(crate) const NONE: Self = Self {
        latest: None,
        ask_until: 0,
        has_extra_question: false,
        has_shrunk: false,
        withdrawals: 0,
    };

    pub(crate) const fn has_begun(self) -> bool {
        self.latest.is_some()
    }

    pub(crate) fn is_asking(self) -> bool {
        self.latest.is_some_and(Retry::is_question)
    }

    pub(crate) fn has_asked_in_vain(self, timeouts: u32) -> bool {
        self.is_asking() && timeouts > self.ask_until
    }

    /// Chooses the kind of the next copy, after at least one timeout.
    pub(crate) fn begin(&mut self, timeouts: u32, is_worth_asking: bool, is_logged: bool) -> Retry {
        if !self.has_begun() {
            self.ask_until = timeouts;
        }
        if !is_worth_asking {
            self.ask_until = self.ask_until.min(timeouts - 1);
        }

        // Replies to reads aren't cached, so each copy that starts is executed in full. We
        // therefore ask first, or one slow report would soon occupy every replica.
        let retry = match timeouts.saturating_sub(self.ask_until) {
            // The leader would take a bundle that has shrunk for a new request, and order it again.
            0 if is_logged && self.has_shrunk => Retry::NoNode,
            0 => Retry::SameNode,
            1 => Retry::LeadersChoice,
            // The leader may not be hearing us.
            _ => Retry::AnyNode,
        };
        if !retry.is_question() {
            self.has_extra_question = false;
            self.has_shrunk = false;
        }
        self.latest = Some(retry);
        retry
    }

    pub(crate) const fn on_shrunk(&mut self) {
        self.has_shrunk = true;
    }

    /// Makes the next copy a question, because the read is about to start. Returns whether that is
    /// a change.
    ///
    /// This works once per move, or a node whose replies never arrive would keep the read forever.
    pub(crate) const fn on_queued(&mut self, timeouts: u32) -> bool {
        let is_news = !self.has_extra_question && self.ask_until <= timeouts;
        if is_news {
            self.has_extra_question = true;
            self.ask_until = timeouts.saturating_add(1);
        }
        is_news
    }

    /// Returns whether the read may be passed on to the next node.
    pub(crate) const fn on_withdrawn(&mut self, timeouts: u32) -> bool {
        if self.withdrawals == WITHDRAWALS_MAX {
            return false;
        }
        self.withdrawals += 1;
        self.latest = Some(Retry::AnyNode);
        self.has_extra_question = false;
        self.ask_until = timeouts.saturating_add(1);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_without_replies_delay_a_move_by_only_one_timeout() {
        let mut retries = Retries::NONE;
        let questions = [1, 2, 3, 4, 5].map(|timeouts| {
            let retry = retries.begin(timeouts, true, true);
            retries.on_queued(timeouts);
            retry.is_question()
        });
        assert_eq!(questions, [true, true, false, true, false]);
    }

    #[test]
    fn withdrawals_are_limited() {
        let mut retries = Retries::NONE;
        assert!((0..WITHDRAWALS_MAX).all(|_| retries.on_withdrawn(1)));
        assert!(!retries.on_withdrawn(1));
    }
}
