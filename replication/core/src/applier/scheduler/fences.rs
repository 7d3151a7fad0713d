//! The session fields of the entries in the scheduler's window. They show whether an earlier entry
//! may make the session table refuse a later request (docs/internals/protocol/sessions.md).

use std::collections::VecDeque;

use r2p2::wire::Session;

use crate::session::excludes;

const BUCKETS: usize = 256;

#[derive(Debug)]
pub(super) struct Fences {
    /// The serial number and the session fields (client id and sequence numbers) of each operation
    /// in the scheduler's reorder buffer, oldest first.
    entries: VecDeque<(u64, Session)>,
    /// Hash buckets, indexed by client id, that make most searches of `entries` unnecessary. Each
    /// bucket summarises its clients' scheduled operations in two numbers. The first is the
    /// scheduler's serial number of the newest operation. The second is a session sequence number.
    /// The scheduled operations cannot cause a request with a higher sequence number to be refused,
    /// so such a request needs no search.
    buckets: Box<[(u64, u64); BUCKETS]>,
}

impl Fences {
    pub(super) fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            buckets: Box::new([(0, 0); BUCKETS]),
        }
    }

    /// Records the client id and sequence numbers (`session`) of the newest operation in the
    /// scheduler. `number` is the scheduler's serial number for that operation.
    pub(super) fn push(&mut self, number: u64, session: Session) {
        let highest = self
            .highest(session.client)
            .unwrap_or(0)
            .max(session.seq)
            .max(session.first_unacked);
        self.buckets[session.client as usize % BUCKETS] = (number, highest);
        self.entries.push_back((number, session));
    }

    /// Stops tracking the session ids and sequence numbers of the scheduled operations up to and
    /// including the operation `number`.
    pub(super) fn retire(&mut self, number: u64) {
        while self
            .entries
            .front()
            .is_some_and(|(oldest, _)| *oldest <= number)
        {
            self.entries.pop_front();
        }
    }

    /// Whether `request` might be refused because of an earlier log entry that is scheduled but not
    /// yet applied. Such an entry comes from the same client. It has the sequence number of
    /// `request`, acknowledges that number, or ends the session.
    pub(super) fn exclude(&self, request: Session) -> bool {
        self.highest(request.client)
            .is_some_and(|highest| request.seq <= highest)
            && self
                .entries
                .iter()
                .any(|(_, earlier)| excludes(earlier, &request))
    }

    fn highest(&self, client: u64) -> Option<u64> {
        let (newest, highest) = self.buckets[client as usize % BUCKETS];
        (self.entries.front()?.0 <= newest).then_some(highest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn buckets_never_hide_a_fence(steps in prop::collection::vec((0..4_u64, 0..9_u64, 0..9_u64, 0..8_u64), 0..60)) {
            let mut fences = Fences::new();
            for ((client, seq, first_unacked, kept), number) in steps.into_iter().zip(8..) {
                let request = Session { client: client * BUCKETS as u64 / 2, seq, first_unacked };
                let searched = fences.entries.iter().any(|(_, earlier)| excludes(earlier, &request));
                prop_assert_eq!(fences.exclude(request), searched);
                fences.push(number, request);
                fences.retire(number - kept);
            }
        }
    }
}
