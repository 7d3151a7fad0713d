/// The executed seqs in `first..first + width`.
#[derive(Clone, Debug)]
pub(super) struct Window {
    first: u64,
    width: u64,
    executed_count: u64,
    /// A ring of bits. Its size is a power of two, at least `width`, so a seq's position doesn't
    /// depend on `first`.
    words: Box<[u64]>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SeqPosition {
    Below,
    Inside,
    Above,
}

impl Window {
    pub(super) fn new(width: u64) -> Self {
        let bits = usize::try_from(width)
            .expect("the width of the window fits a usize")
            .next_power_of_two()
            .max(64);
        Self {
            first: 0,
            width,
            executed_count: 0,
            words: vec![0; bits / 64].into(),
        }
    }

    pub(super) const fn first(&self) -> u64 {
        self.first
    }

    pub(super) const fn locate(&self, seq: u64) -> SeqPosition {
        if seq < self.first {
            SeqPosition::Below
        } else if seq - self.first < self.width {
            SeqPosition::Inside
        } else {
            SeqPosition::Above
        }
    }

    #[inline(always)]
    pub(super) fn contains(&self, seq: u64) -> bool {
        let (word, bit) = self.word_and_mask(seq);
        self.locate(seq) == SeqPosition::Inside && self.words[word] & bit != 0
    }

    /// `seq` must be inside the window and not yet present.
    #[inline(always)]
    pub(super) fn insert(&mut self, seq: u64) {
        verify!(
            self.locate(seq) == SeqPosition::Inside && !self.contains(seq),
            "seq {seq} is new and inside the window"
        );
        let (word, bit) = self.word_and_mask(seq);
        self.words[word] |= bit;
        self.executed_count += 1;
    }

    /// Slides the window forward to `first`, passing the seqs that drop out to `forget` in order.
    pub(super) fn advance(&mut self, first: u64, mut forget: impl FnMut(u64)) {
        while self.first < first && self.executed_count > 0 {
            let (word, bit) = self.word_and_mask(self.first);
            if self.words[word] & bit != 0 {
                self.words[word] &= !bit;
                self.executed_count -= 1;
                forget(self.first);
            }
            self.first += 1;
        }
        self.first = self.first.max(first);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u64> {
        let seqs = (0..self.width).map_while(|offset| self.first.checked_add(offset));
        seqs.filter(|&seq| self.contains(seq))
            .take(self.executed_count as usize)
    }

    pub(super) const fn len(&self) -> u64 {
        self.executed_count
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let bits: u64 = self
            .words
            .iter()
            .map(|word| u64::from(word.count_ones()))
            .sum();
        invariant!(
            bits == self.executed_count,
            "a window has one bit for each executed seq"
        );
        Ok(())
    }

    #[inline(always)]
    fn word_and_mask(&self, seq: u64) -> (usize, u64) {
        let position = seq as usize & (self.words.len() * 64 - 1);
        (position / 64, 1 << (position % 64))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn at_the_limit_and_one_past_it() {
        let mut window = Window::new(3);
        assert_eq!(
            [0, 2, 3].map(|seq| window.locate(seq)),
            [SeqPosition::Inside, SeqPosition::Inside, SeqPosition::Above]
        );

        window.insert(2);
        window.advance(2, |_| panic!("0 and 1 were not executed"));
        assert_eq!(
            [1, 2, 4, 5].map(|seq| window.locate(seq)),
            [
                SeqPosition::Below,
                SeqPosition::Inside,
                SeqPosition::Inside,
                SeqPosition::Above
            ]
        );
        assert!(window.contains(2));

        let mut forgotten = Vec::new();
        window.advance(3, |seq| forgotten.push(seq));
        assert_eq!((forgotten, window.len(), window.first()), (vec![2], 0, 3));
    }

    #[test]
    fn the_largest_seq_is_accepted() {
        let mut window = Window::new(1024);
        window.insert(1023);
        let mut forgotten = Vec::new();
        window.advance(u64::MAX, |seq| forgotten.push(seq));
        assert_eq!(forgotten, [1023]);
        assert_eq!(window.locate(u64::MAX), SeqPosition::Inside);
        window.insert(u64::MAX);
        assert_eq!(window.iter().collect::<Vec<_>>(), [u64::MAX]);
        window.advance(u64::MAX, |_| panic!("the window did not move"));
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(
            width in 1u64..200,
            steps in prop::collection::vec((any::<bool>(), 0u64..300), 0..300),
        ) {
            let mut window = Window::new(width);
            let mut model = BTreeSet::new();
            for (advance, by) in steps {
                if advance {
                    // Occasionally move by more than the window's width.
                    let first = window.first() + by * by / 300;
                    let mut forgotten = Vec::new();
                    window.advance(first, |seq| forgotten.push(seq));
                    let kept = model.split_off(&first);
                    prop_assert!(forgotten.into_iter().eq(std::mem::replace(&mut model, kept)));
                } else {
                    let seq = window.first() + by;
                    prop_assert_eq!(window.locate(seq) == SeqPosition::Inside, by < width);
                    prop_assert_eq!(window.contains(seq), model.contains(&seq));
                    if by < width && model.insert(seq) {
                        window.insert(seq);
                    }
                }
                prop_assert!(window.iter().eq(model.iter().copied()));
                prop_assert_eq!(window.len(), model.len() as u64);
            }
        }
    }
}
