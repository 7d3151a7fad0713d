//! A bit set that doesn't allocate for values below 64.

/// `high` never has trailing zero words, so the derived `Eq` and `Hash` are correct.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Bits {
    low: u64,
    high: Vec<u64>,
}

impl Bits {
    pub(super) fn contains(&self, bit: u32) -> bool {
        match locate(bit) {
            (0, mask) => self.low & mask != 0,
            (word, mask) => self.high.get(word - 1).is_some_and(|bits| bits & mask != 0),
        }
    }

    pub(super) fn insert(&mut self, bit: u32) {
        let (word, mask) = locate(bit);
        if word == 0 {
            self.low |= mask;
            return;
        }

        if self.high.len() < word {
            self.high.resize(word, 0);
        }
        self.high[word - 1] |= mask;
    }

    pub(super) fn remove(&mut self, bit: u32) -> bool {
        let was_set = self.contains(bit);
        let (word, mask) = locate(bit);
        if word == 0 {
            self.low &= !mask;
        } else if was_set {
            self.high[word - 1] &= !mask;
            while self.high.last() == Some(&0) {
                self.high.pop();
            }
        }
        was_set
    }

    pub(super) fn is_subset_of(&self, other: &Self) -> bool {
        let is_word_subset = |(word, other_word): (&u64, &u64)| word & !other_word == 0;
        is_word_subset((&self.low, &other.low))
            && self.high.len() <= other.high.len()
            && self.high.iter().zip(&other.high).all(is_word_subset)
    }
}

/// Returns the word, where 0 is `low`, and the mask.
fn locate(bit: u32) -> (usize, u64) {
    (bit as usize / 64, 1 << (bit % 64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_set(
            steps in proptest::collection::vec((any::<bool>(), 0_u32..300), 0..60),
        ) {
            let mut bits = Bits::default();
            let mut set = BTreeSet::new();
            for (insert, bit) in steps {
                let before = bits.clone();
                if insert {
                    bits.insert(bit);
                    set.insert(bit);
                    prop_assert!(before.is_subset_of(&bits));
                } else {
                    prop_assert_eq!(bits.remove(bit), set.remove(&bit));
                    prop_assert!(bits.is_subset_of(&before));
                    prop_assert_eq!(before.is_subset_of(&bits), before == bits);
                }
                prop_assert!((0..300).all(|bit| bits.contains(bit) == set.contains(&bit)));
                let mut again = Bits::default();
                for &bit in &set {
                    again.insert(bit);
                }
                prop_assert_eq!(&again, &bits);
            }
        }
    }
}
