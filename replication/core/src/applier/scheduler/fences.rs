use std::collections::VecDeque;

use r2p2::wire::Session;

use crate::session::excludes;

const BUCKETS: usize = 256;

#[derive(Debug)]
pub(super) struct Fences {
    entries: VecDeque<Fence>,
    /// Per-client summaries, which avoid most searches of `entries`.
    buckets: Box<[Bucket; BUCKETS]>,
}

#[derive(Debug)]
struct Fence {
    number: u64,
    session: Session,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    newest_number: u64,
    /// Requests with a higher seq can't be excluded.
    highest_seq: u64,
}

impl Fences {
    pub(super) fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            buckets: Box::new([Bucket::default(); BUCKETS]),
        }
    }

    pub(super) fn push(&mut self, number: u64, session: Session) {
        let highest_seq = self
            .highest_seq(session.client)
            .unwrap_or(0)
            .max(session.seq)
            .max(session.first_unacked);
        // Clients may share a bucket. That only raises the bound, which costs a search but never
        // hides a fence.
        self.buckets[session.client as usize % BUCKETS] = Bucket {
            newest_number: number,
            highest_seq,
        };
        self.entries.push_back(Fence { number, session });
    }

    pub(super) fn retire(&mut self, number: u64) {
        while let Some(oldest) = self.entries.front()
            && oldest.number <= number
        {
            self.entries.pop_front();
        }
    }

    /// Whether an earlier entry has the same seq as `request`, or acknowledges it.
    pub(super) fn may_exclude(&self, request: Session) -> bool {
        let may_be_excluded = self
            .highest_seq(request.client)
            .is_some_and(|highest| request.seq <= highest);
        may_be_excluded
            && self
                .entries
                .iter()
                .any(|earlier| excludes(&earlier.session, &request))
    }

    /// An upper bound on the seqs of `client` that may be excluded, or `None` if none are.
    fn highest_seq(&self, client: u64) -> Option<u64> {
        let bucket = self.buckets[client as usize % BUCKETS];
        // Buckets are never cleared. This one is outdated, because all its entries have retired.
        if self.entries.front()?.number > bucket.newest_number {
            return None;
        }
        Some(bucket.highest_seq)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn buckets_never_hide_a_fence(
            steps in prop::collection::vec((0..4_u64, 0..9_u64, 0..9_u64, 0..8_u64), 0..60)
        ) {
            let mut fences = Fences::new();
            for ((client, seq, first_unacked, kept), number) in steps.into_iter().zip(8..) {
                let request = Session { client: client * BUCKETS as u64 / 2, seq, first_unacked };
                let searched =
                    fences.entries.iter().any(|earlier| excludes(&earlier.session, &request));
                prop_assert_eq!(fences.may_exclude(request), searched);
                fences.push(number, request);
                fences.retire(number - kept);
            }
        }
    }
}
