//! Decides when a client tells the leader which of the service's messages it lacks
//! (docs/internals/protocol/services.md#events).
//!
//! A SACK (selective acknowledgement) is one datagram without a reply. A client sends at most one
//! in a millisecond, and none while its messages arrive without gaps.

use std::time::Duration;

use super::inbox::Inbox;
use crate::Instant;
use crate::wire::Sack;

/// How long the client waits before it reports a gap in the service's pushed messages with a SACK
/// (selective acknowledgement). The messages of one session come from different nodes, so most gaps
/// are only reordering and close by themselves.
///
/// This wait inflates each round trip that the leader measures when it retransmits messages. It is
/// therefore shorter than the target delay of the leader's congestion control.
const REORDERING: Duration = Duration::from_millis(1);

/// Time after which the client first retransmits a selective acknowledgement (SACK), if messages
/// from the service that it reported as missing have still not arrived.
const RETRANSMIT_AFTER_MIN: Duration = Duration::from_millis(5);

/// Upper limit of the backoff between retransmissions of a SACK (selective acknowledgement). Beyond
/// it, the client stops retransmitting and waits until the leader asks for a new SACK.
const RETRANSMIT_AFTER_MAX: Duration = Duration::from_millis(160);

/// Decides when a client sends and retransmits SACKs (selective acknowledgements), which list the
/// messages of the service that its session lacks.
#[derive(Debug, Default)]
pub(super) struct Sacks {
    /// The latest non-zero label received from the leader, which the client echoes in its next
    /// selective acknowledgement (SACK). A label is a number that identifies a round of the
    /// leader's retransmissions or probes. It travels in the request id field of those packets.
    label: u16,
    /// Highest number of a service message that the client's selective acknowledgements (SACKs)
    /// cover so far. Any missing message up to this number has been missing for at least
    /// [`REORDERING`].
    covered: u64,
    /// Time at which the client decides whether to send the next SACK, and the highest number of a
    /// service message that this SACK will cover.
    planned: Option<(Instant, u64)>,
    /// Whether the next scheduled selective acknowledgement (SACK) must be sent even if it has no
    /// newly missing message to report. Set when the leader needs a SACK in any case.
    has_news: bool,
    /// Time at which to retransmit the last SACK, and the length of the backoff that ends at that
    /// time.
    retransmit: Option<(Instant, Duration)>,
    /// Serial number of the last SACK (selective acknowledgement) that this client has sent. A
    /// retransmitted SACK keeps its number. Followers thus recognise a retransmission and forward
    /// it to the leader, which may be missing the clients' multicast.
    number: u32,
}

impl Sacks {
    /// Records `label`, with which the leader identifies a round of retransmissions in the request
    /// id field of its packets. If the label is new, schedules a selective acknowledgement that
    /// echoes it. A value of 0 means that the packet has no label.
    pub(super) fn note_label(&mut self, now: Instant, label: u16, inbox: &Inbox) {
        if label != 0 && std::mem::replace(&mut self.label, label) != label {
            self.plan(now, true, inbox);
        }
    }

    /// Schedules a selective acknowledgement (SACK), which tells the leader which of the service's
    /// messages the client lacks. Does so only if `inbox` has a new gap, or if `is_news` says that
    /// the leader needs a SACK anyway.
    pub(super) fn plan(&mut self, now: Instant, is_news: bool, inbox: &Inbox) {
        self.has_news |= is_news;
        let has_new_gap = inbox.lacks_any(self.covered + 1, inbox.newest());
        if self.planned.is_none() && (self.has_news || has_new_gap) {
            self.planned = Some((now + REORDERING, inbox.newest()));
        }
    }

    /// Returns whether `inbox` still lacks a message of the service that a selective
    /// acknowledgement (SACK) has already reported as missing.
    pub(super) fn has_named_gaps(&self, inbox: &Inbox) -> bool {
        inbox.lacks_any(1, self.covered)
    }

    /// Returns when [`take`](Self::take) has to be called next.
    #[inline]
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.planned
            .map(|(at, _)| at)
            .or(self.retransmit.map(|(at, _)| at))
    }

    /// Returns the SACK that is due, with its number. `next_number` supplies the number of a new
    /// SACK; a retransmission keeps the old number.
    pub(super) fn take(
        &mut self,
        now: Instant,
        inbox: &Inbox,
        next_number: impl FnOnce() -> u32,
    ) -> Option<(u32, Sack)> {
        let mut is_new = false;
        if let Some((_, newest)) = self.planned.take_if(|(at, _)| *at <= now) {
            is_new =
                std::mem::take(&mut self.has_news) || inbox.lacks_any(self.covered + 1, newest);
            self.covered = newest;
            self.plan(now, false, inbox);
        }
        let has_gaps = self.has_named_gaps(inbox);
        let wait = if is_new {
            self.number = next_number();
            RETRANSMIT_AFTER_MIN
        } else {
            let (_, waited) = self
                .retransmit
                .take_if(|(at, _)| *at <= now)
                .filter(|_| has_gaps)?;
            2 * waited
        };
        self.retransmit = (has_gaps && wait <= RETRANSMIT_AFTER_MAX).then_some((now + wait, wait));
        Some((
            self.number,
            Sack {
                label: self.label,
                ..inbox.sack(self.covered)
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// A client's messages, its SACKs, and the number of the last SACK.
    struct Client(Inbox, Sacks, u32);

    fn at(micros: u64) -> Instant {
        Instant::ZERO + Duration::from_micros(micros)
    }

    impl Client {
        fn new() -> Self {
            Self(Inbox::new(), Sacks::default(), 0)
        }

        fn receive(&mut self, micros: u64, number: u64, label: u16) {
            self.0.accept(number, 1, Some(Bytes::new()));
            self.1.note_label(at(micros), label, &self.0);
            self.1.plan(at(micros), false, &self.0);
        }

        /// Returns the time, number, label and number of gaps of all SACKs up to `micros`.
        fn sacks(&mut self, micros: u64) -> Vec<(u64, u32, u16, usize)> {
            let mut all = Vec::new();
            while let Some(now) = self.1.due_at().filter(|due| *due <= at(micros)) {
                if let Some((number, sack)) = self.1.take(now, &self.0, || self.2 + 1) {
                    self.2 = number;
                    all.push((now.as_nanos() / 1000, number, sack.label, sack.gaps.len()));
                }
            }
            all
        }
    }

    #[test]
    fn a_sack_names_only_gaps_that_have_lasted_for_a_millisecond() {
        let mut client = Client::new();
        [(0, 2), (900, 1), (950, 4)]
            .into_iter()
            .for_each(|(micros, number)| client.receive(micros, number, 0));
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
            (client.sacks(99_000_000), client.1.due_at()),
            (vec![(9_001_000, 2, 77, 0)], None)
        );
    }
}
