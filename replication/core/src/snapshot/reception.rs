//! Chunk reception.

use super::{Chunk, Received, Refusal, SnapshotInfo, chunk_checksum};

/// Largest snapshot that can be received, in bytes. Its bitmap takes 256 MiB.
const LEN_MAX: u64 = 1 << 44;

/// The set of chunk numbers received for one snapshot.
#[derive(Clone, Debug)]
pub struct Reception {
    info: SnapshotInfo,
    /// One bit per chunk. Grows on demand, so a forged snapshot length alone costs no memory.
    bitmap: Vec<u64>,
    count: u64,
}

impl Reception {
    /// Starts with no chunks received.
    pub fn new(info: SnapshotInfo) -> Self {
        Self {
            info,
            bitmap: Vec::new(),
            count: 0,
        }
    }

    /// The snapshot being received.
    pub fn info(&self) -> SnapshotInfo {
        self.info
    }

    /// Validates a chunk. If it's [`Received::New`], the caller stores it and calls
    /// [`Self::insert`].
    pub fn validate(&self, chunk: &Chunk) -> Received {
        let number = chunk.number;
        let is_in_range = number < self.info.chunks()
            && chunk.bytes.len() == self.info.chunk_len(number)
            && self.info.len <= LEN_MAX;
        if !is_in_range {
            return Received::Refused(Refusal::Mismatch);
        }

        if self.contains(number) {
            return Received::Duplicate;
        }
        if chunk_checksum(number, &chunk.bytes) != chunk.checksum {
            return Received::Refused(Refusal::Checksum);
        }

        Received::New
    }

    /// Records that chunk `number` is stored.
    pub fn insert(&mut self, number: u64) {
        verify!(
            number < self.info.chunks() && !self.contains(number),
            "chunk {number} belongs to the snapshot, and is new"
        );

        let word = (number / 64) as usize;
        if word >= self.bitmap.len() {
            self.bitmap.resize(word + 1, 0);
        }
        self.bitmap[word] |= 1 << (number % 64);
        self.count += 1;
    }

    /// The first missing chunk at or after `from`.
    pub fn next_missing(&self, from: u64) -> Option<u64> {
        if self.count == self.info.chunks() {
            return None;
        }

        // Skip over received chunks a word at a time, until the run ends within a word.
        let mut number = from;
        while let Some(word) = self.bitmap.get((number / 64) as usize) {
            let received_run = (word >> (number % 64)).trailing_ones();
            number += u64::from(received_run);
            if received_run == 0 || !number.is_multiple_of(64) {
                break;
            }
        }

        verify!(!self.contains(number), "a missing chunk has not arrived");
        verify!(
            from > 0 || number < self.info.chunks(),
            "an incomplete snapshot has a missing chunk"
        );
        if number < self.info.chunks() {
            Some(number)
        } else {
            None
        }
    }

    fn contains(&self, number: u64) -> bool {
        self.bitmap
            .get((number / 64) as usize)
            .is_some_and(|word| word >> (number % 64) & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::snapshot::CHUNK_LEN;

    proptest! {
        #[test]
        fn behaves_like_a_set(
            chunks in 1..300u64,
            order in prop::collection::vec(any::<prop::sample::Index>(), 0..600),
        ) {
            let len = chunks * CHUNK_LEN as u64 - 5;
            let info = SnapshotInfo { id: 1, index: 1, term: 1, len };
            prop_assert_eq!(info.chunks(), chunks);
            let mut reception = Reception::new(info);
            let mut model = BTreeSet::new();
            for number in order {
                let number = number.index(chunks as usize) as u64;
                prop_assert_eq!(reception.contains(number), model.contains(&number));
                if model.insert(number) {
                    reception.insert(number);
                }
                for from in [0, number, chunks - 1, chunks] {
                    let missing = (from..chunks).find(|number| !model.contains(number));
                    prop_assert_eq!(reception.next_missing(from), missing);
                }
            }
        }
    }

    #[test]
    fn chunks_that_do_not_fit_or_match_are_refused() {
        let info = SnapshotInfo {
            id: 1,
            index: 1,
            term: 1,
            len: CHUNK_LEN as u64 + 3,
        };
        let reception = Reception::new(info);
        let chunk = |number, len: usize| {
            let bytes = vec![7; len];
            Chunk {
                number,
                checksum: chunk_checksum(number, &bytes),
                bytes: bytes.into(),
            }
        };

        assert_eq!(reception.validate(&chunk(0, CHUNK_LEN)), Received::New);
        assert_eq!(reception.validate(&chunk(1, 3)), Received::New);

        for (number, len) in [
            (0, CHUNK_LEN - 1),
            (0, CHUNK_LEN + 1),
            (1, 2),
            (1, CHUNK_LEN),
            (2, 0),
            (u64::MAX, 0),
        ] {
            assert_eq!(
                reception.validate(&chunk(number, len)),
                Received::Refused(Refusal::Mismatch)
            );
        }

        let elsewhere = Chunk {
            checksum: chunk_checksum(1, &[7; CHUNK_LEN]),
            ..chunk(0, CHUNK_LEN)
        };
        assert_eq!(
            reception.validate(&elsewhere),
            Received::Refused(Refusal::Checksum)
        );
    }
}
