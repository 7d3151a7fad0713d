//! Drops the older of two generations wholesale, so that eviction needs no lookups, which would
//! miss the CPU caches.

use r2p2::Digest;

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::id::LogIndex;

#[derive(Debug)]
pub(crate) struct RequestIndex {
    young: DigestMap<LogIndex>,
    old: DigestMap<LogIndex>,
}

impl Default for RequestIndex {
    fn default() -> Self {
        Self {
            young: digest_map(),
            old: digest_map(),
        }
    }
}

impl RequestIndex {
    pub(crate) fn insert(&mut self, identity: Digest, index: LogIndex) {
        self.young.insert(identity, index);
    }

    pub(crate) fn find(&self, identity: &Digest) -> Option<LogIndex> {
        self.young
            .get(identity)
            .or_else(|| self.old.get(identity))
            .copied()
    }

    pub(crate) fn rotate(&mut self, generation_len: usize) {
        if self.young.len() < generation_len {
            return;
        }

        std::mem::swap(&mut self.young, &mut self.old);
        // `clear` is linear in the capacity, which is huge after a restart has inserted the whole
        // log.
        if self.young.capacity() > 4 * generation_len {
            self.young = digest_map();
        }
        self.young.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPAN: usize = 4096;

    #[test]
    fn the_newest_requests_are_found_and_memory_is_bounded() {
        let mut request_index = RequestIndex::default();
        for index in 0..10 * SPAN as u64 {
            request_index.insert(Digest(index.into()), index);
            request_index.rotate(SPAN);
            let oldest = (index + 1).saturating_sub(SPAN as u64);
            assert_eq!(
                request_index.find(&Digest(oldest.into())),
                Some(oldest),
                "after {index}"
            );
            assert!(request_index.young.len() + request_index.old.len() < 2 * SPAN);
        }
        assert_eq!(request_index.find(&Digest(0)), None);
    }

    #[test]
    fn nothing_is_forgotten_between_two_calls_and_the_latest_index_is_returned() {
        let mut request_index = RequestIndex::default();
        for index in 0..3 * SPAN as u64 {
            request_index.insert(Digest(index.into()), index);
        }
        request_index.rotate(SPAN);
        request_index.insert(Digest(0), 7);
        assert_eq!(
            [0, 1].map(|id| request_index.find(&Digest(id))),
            [Some(7), Some(1)]
        );
        request_index.rotate(SPAN);
        assert_eq!(
            [0, 1].map(|id| request_index.find(&Digest(id))),
            [Some(7), Some(1)]
        );
    }

    /// A restarted node inserts its whole log at once.
    #[test]
    fn memory_for_a_long_log_is_freed() {
        let mut request_index = RequestIndex::default();
        let mut index = 0;
        for count in [100 * SPAN, SPAN, SPAN] {
            for _ in 0..count {
                request_index.insert(Digest(index), 1);
                index += 1;
            }
            request_index.rotate(SPAN);
        }

        let capacity = request_index
            .young
            .capacity()
            .max(request_index.old.capacity());
        assert!(capacity <= 4 * SPAN);
    }
}
