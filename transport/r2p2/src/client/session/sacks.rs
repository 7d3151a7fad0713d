//! Schedules selective acknowledgements (SACKs), with which the client reports the events that it's
//! missing. See docs/internals/protocol/services.md#events.
//!
//! A SACK is a single datagram that gets no reply. The client sends at most one per millisecond,
//! and none while there are no gaps.

use std::time::Duration;

use super::inbox::Inbox;
use crate::Instant;
use crate::wire::Sack;

/// Delay before reporting a gap. Events come from different nodes, so most gaps close on their own.
/// It adds to the RTT that the leader measures, so it must stay below the leader's target delay.
const REORDER_DELAY: Duration = Duration::from_millis(1);

/// Initial timeout for retransmitting a SACK whose gaps remain.
const RETRANSMIT_AFTER_MIN: Duration = Duration::from_millis(5);

/// Once the backoff exceeds this, we stop and wait for the leader to probe.
const RETRANSMIT_AFTER_MAX: Duration = Duration::from_millis(160);

#[derive(Debug)]
struct Planned {
    at: Instant,
    /// Highest message that the SACK will cover.
    newest: u64,
}

#[derive(Debug)]
struct Retransmit {
    at: Instant,
    backoff: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Sacks {
    /// Latest label from the leader, to be echoed. Labels identify its retransmission rounds and
    /// probes; 0 means none.
    label: u16,
    /// Highest message covered so far. Gaps up to here are at least [`REORDER_DELAY`] old.
    covered: u64,
    planned: Option<Planned>,
    /// Whether the leader needs the next SACK even without a new gap.
    is_required: bool,
    retransmit: Option<Retransmit>,
    /// Number of the last SACK. Retransmissions reuse it, so that followers recognize them and
    /// forward them to a leader that may be missing multicast.
    number: u32,
}

impl Sacks {
    pub(super) fn record_label(&mut self, now: Instant, label: u16, inbox: &Inbox) {
        if label != 0 && label != self.label {
            self.label = label;
            self.schedule(now, true, inbox);
        }
    }

    pub(super) fn schedule(&mut self, now: Instant, is_required: bool, inbox: &Inbox) {
        self.is_required |= is_required;
        let has_new_gap = inbox.is_missing_any(self.covered + 1, inbox.newest());
        if self.planned.is_none() && (self.is_required || has_new_gap) {
            self.planned = Some(Planned {
                at: now + REORDER_DELAY,
                newest: inbox.newest(),
            });
        }
    }

    pub(super) fn has_reported_gaps(&self, inbox: &Inbox) -> bool {
        inbox.is_missing_any(1, self.covered)
    }

    #[inline]
    pub(super) fn due_at(&self) -> Option<Instant> {
        match &self.planned {
            Some(planned) => Some(planned.at),
            None => Some(self.retransmit.as_ref()?.at),
        }
    }

    /// Returns the SACK that is due, with its number, and schedules its retransmission.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        inbox: &Inbox,
        next_number: impl FnOnce() -> u32,
    ) -> Option<(u32, Sack)> {
        let mut is_new = false;
        if let Some(Planned { newest, .. }) = self.planned.take_if(|planned| planned.at <= now) {
            is_new = std::mem::take(&mut self.is_required)
                || inbox.is_missing_any(self.covered + 1, newest);
            self.covered = newest;
            // Gaps that opened after this SACK was planned haven't had their time to close, so they
            // get the next one.
            self.schedule(now, false, inbox);
        }

        let has_gaps = self.has_reported_gaps(inbox);
        let backoff = if is_new {
            self.number = next_number();
            RETRANSMIT_AFTER_MIN
        } else {
            let previous = self.retransmit.take_if(|retransmit| retransmit.at <= now)?;
            if !has_gaps {
                return None;
            }
            2 * previous.backoff
        };
        self.retransmit = if has_gaps && backoff <= RETRANSMIT_AFTER_MAX {
            Some(Retransmit {
                at: now + backoff,
                backoff,
            })
        } else {
            None
        };

        let sack = Sack {
            label: self.label,
            ..inbox.sack(self.covered)
        };
        Some((self.number, sack))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    struct Client {
        inbox: Inbox,
        sacks: Sacks,
        last_number: u32,
    }

    fn at(micros: u64) -> Instant {
        Instant::ZERO + Duration::from_micros(micros)
    }

    impl Client {
        fn new() -> Self {
            Self {
                inbox: Inbox::new(),
                sacks: Sacks::default(),
                last_number: 0,
            }
        }

        fn receive(&mut self, micros: u64, number: u64, label: u16) {
            self.inbox.accept(number, 1, Some(Bytes::new()));
            self.sacks.record_label(at(micros), label, &self.inbox);
            self.sacks.schedule(at(micros), false, &self.inbox);
        }

        /// Returns the time, number, label and number of gaps of all SACKs up to `micros`.
        fn sacks(&mut self, micros: u64) -> Vec<(u64, u32, u16, usize)> {
            let mut all = Vec::new();
            while let Some(now) = self.sacks.due_at().filter(|due| *due <= at(micros)) {
                if let Some((number, sack)) = self
                    .sacks
                    .take_due(now, &self.inbox, || self.last_number + 1)
                {
                    self.last_number = number;
                    all.push((now.as_nanos() / 1000, number, sack.label, sack.gaps.len()));
                }
            }
            all
        }
    }

    #[test]
    fn a_sack_names_only_gaps_that_have_lasted_for_a_millisecond() {
        let mut client = Client::new();
        for (micros, number) in [(0, 2), (900, 1), (950, 4)] {
            client.receive(micros, number, 0);
        }
        assert_eq!(client.sacks(1999), []);
        client.receive(1999, 6, 0);
        assert_eq!(client.sacks(3000), [(2000, 1, 0, 1), (3000, 2, 0, 2)]);
    }

    #[test]
    fn a_sack_is_retransmitted_for_a_while_and_a_repair_is_confirmed_once() {
        let mut client = Client::new();
        client.receive(0, 2, 0);
        let expected = [1, 6, 16, 36, 76, 156, 316].map(|millis| (1000 * millis, 1, 0, 1));
        assert_eq!(client.sacks(9_000_000), expected);
        client.receive(9_000_000, 1, 77);
        assert_eq!(
            (client.sacks(99_000_000), client.sacks.due_at()),
            (vec![(9_001_000, 2, 77, 0)], None)
        );
    }
}
