//! Checks a service's random numbers, which must be the same in every release.

use hovercraft_core::Context;
use hovercraft_core::service::Random;
use simulator::streams::scramble;

/// Compares each method of a call's generator with the algorithm that [`Random`] documents.
pub(super) fn check(context: &mut Context<'_>) {
    let seed = context.random().bits();
    assert_ne!(
        seed,
        context.random().bits(),
        "two generators of a call have the same sequence"
    );

    let mut random = Random::new(seed);
    let mut model = SplitMix(seed);
    // Only a very large range is likely to reject a number.
    let [start, len] = [seed % 8, 1 + (seed >> 1 >> (seed % 2 * 60)) / 2 * 3];
    let mut items = [0, 1, 2, 3];
    let found = (
        random.range(start..start + len),
        random.fraction(),
        random.choose(&items).copied(),
    );
    let expected = (
        start + model.below(len),
        (model.next() >> 11) as f64 / 2_f64.powi(53),
        Some(model.below(4)),
    );
    assert_eq!(found, expected, "the random numbers of {seed} are wrong");

    let mut shuffled = items;
    random.shuffle(&mut shuffled);
    for len in [4, 3, 2] {
        items.swap(len - 1, model.below(len as u64) as usize);
    }
    assert_eq!(shuffled, items, "the shuffle of {seed} is wrong");
}

struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scramble(self.0)
    }

    /// From "Fast Random Integer Generation in an Interval" (Lemire, 2019).
    fn below(&mut self, len: u64) -> u64 {
        const WORD: u128 = 1 << 64;
        loop {
            let product = u128::from(self.next()) * u128::from(len);
            if product % WORD >= WORD % u128::from(len) {
                return (product / WORD) as u64;
            }
        }
    }
}
