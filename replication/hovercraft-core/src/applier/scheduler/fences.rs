//! The session fields of the entries in the window, which may exclude later requests (protocol.md
//! §3.3).

use std::collections::VecDeque;

use r2p2::wire::Session;

use crate::session::excludes;

const BUCKETS: usize = 256;

#[derive(Debug)]
pub(super) struct Fences {
    /// The fields of each operation, with its number.
    entries: VecDeque<(u64, Session)>,
    /// For the clients of each bucket: the number of their newest entry, and the highest seq that
    /// their entries may exclude. A request with a higher seq needs no search.
    buckets: Box<[(u64, u64); BUCKETS]>,
}

impl Fences {
    pub(super) fn new() -> Self {
        Self { entries: VecDeque::new(), buckets: Box::new([(0, 0); BUCKETS]) }
    }

    /// Adds the fields of the newest entry.
    pub(super) fn push(&mut self, number: u64, session: Session) {
        let highest = self.highest(session.client).unwrap_or(0).max(session.seq).max(session.first_unacked);
        self.buckets[session.client as usize % BUCKETS] = (number, highest);
        self.entries.push_back((number, session));
    }

    /// Removes the entries up to `number`.
    pub(super) fn retire(&mut self, number: u64) {
        while self.entries.front().is_some_and(|(oldest, _)| *oldest <= number) {
            self.entries.pop_front();
        }
    }

    /// Whether an earlier entry in the window can make the session table refuse `request`. Such an
    /// entry is of the same client, and has the same seq or acknowledges that seq.
    pub(super) fn exclude(&self, request: Session) -> bool {
        self.highest(request.client).is_some_and(|highest| request.seq <= highest)
            && self.entries.iter().any(|(_, earlier)| excludes(earlier, &request))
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
