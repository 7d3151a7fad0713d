//! Random numbers that are the same in every build.

use std::ops::Range;

use crate::mixing::{GOLDEN_RATIO, finish};

/// A random number generator whose results never change between releases, builds or CPUs.
///
/// A node replays old writes after each upgrade, and must get the same results again. Crates such
/// as `rand` don't promise that, even for a fixed seed. Get a generator from
/// [`Context::random`](super::Context::random), or in a read from `Random::new(context.seed())`.
///
/// The algorithm is SplitMix64, from "Fast Splittable Pseudorandom Number Generators" (Steele, Lea
/// and Flood, 2014). Its results are predictable, so don't use them as secrets.
///
/// ```
/// # use hovercraft_core::service::Random;
/// let mut random = Random::new(7);
/// assert_eq!(random.range(1..7), 3);
/// assert_eq!(random.choose(&["ada", "bob", "eve"]), Some(&"ada"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates the generator for `seed`.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns 64 random bits.
    pub const fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN_RATIO);
        finish(self.0)
    }

    /// Returns a number in `range`, each with the same probability.
    ///
    /// # Panics
    /// Panics if the range is empty.
    pub fn range(&mut self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "the range {range:?} is empty");
        let len = range.end - range.start;

        // Lemire's method: the products that would favor some results have a small low half.
        let low_min = len.wrapping_neg() % len;
        loop {
            let product = u128::from(self.bits()) * u128::from(len);
            if product as u64 >= low_min {
                return range.start + (product >> 64) as u64;
            }
        }
    }

    /// Returns a number that is at least 0 and less than 1.
    pub fn fraction(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns one of `items`, or `None` if there are none.
    pub fn choose<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        (!items.is_empty()).then(|| &items[self.index(items.len())])
    }

    /// Puts `items` in a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
    }

    fn index(&mut self, len: usize) -> usize {
        self.range(0..len as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::service::{Context, Effects, QueryContext};

    #[test]
    fn results_never_change() {
        // The first outputs of SplitMix64's reference implementation.
        let mut random = Random::new(0);
        assert_eq!(random.bits(), 0xe220_a839_7b1d_cdaf);
        assert_eq!(random.bits(), 0x6e78_9e6a_a1b9_65f4);

        assert_eq!(random.range(10..1_000_000), 26_443);
        assert_eq!(random.fraction(), 0.9708819781538285);
        let mut items = [1, 2, 3, 4, 5];
        random.shuffle(&mut items);
        assert_eq!(items, [3, 4, 5, 2, 1]);
        assert_eq!(random.choose::<u8>(&[]), None);
    }

    #[test]
    fn each_generator_of_a_call_has_its_own_sequence_and_leaves_ids_alone() {
        let mut effects = Effects::default();
        let at = QueryContext::at(1).with_seed(5);
        let id = Context::<()>::new(at, &mut effects).new_id();
        for _ in 0..2 {
            let mut context = Context::<()>::new(at, &mut effects);
            assert_eq!(
                [(); 2].map(|()| context.random().bits()),
                [0xffee_524a_74f1_3efb, 0x7dbc_46cc_e747_06cc]
            );
            assert_eq!(context.new_id(), id);
        }
    }

    #[test]
    fn large_ranges_and_orders_are_uniform() {
        let mut random = Random::new(1);
        // Without the retries, multiples of three would be half of the results.
        let thirds = (0..3000).filter(|_| random.range(0..3 << 62).is_multiple_of(3));
        assert!((900..1100).contains(&thirds.count()));

        let mut orders = BTreeMap::<_, u32>::new();
        for _ in 0..6000 {
            let mut items = [1, 2, 3];
            random.shuffle(&mut items);
            *orders.entry(items).or_default() += 1;
        }
        assert_eq!(orders.len(), 6);
        assert!(orders.values().all(|count| (900..1100).contains(count)));
    }
}
