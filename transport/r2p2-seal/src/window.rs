use r2p2::verify;

/// A sliding anti-replay window over one salt's packet numbers. Older numbers count as seen.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    /// Indexed by packet number modulo the length.
    bits: Box<[u64]>,
    /// One past the highest number seen.
    next: u64,
}

impl Window {
    /// `len` must be a power of two, and at least 64.
    pub(crate) fn new(len: u64) -> Self {
        verify!(
            len.is_power_of_two() && len >= 64,
            "a window consists of whole words"
        );
        Self {
            bits: vec![0; (len / 64) as usize].into(),
            next: 0,
        }
    }

    pub(crate) fn skip_to(&mut self, number: u64) {
        self.bits.fill(u64::MAX);
        self.next = number.saturating_add(1);
    }

    const fn len(&self) -> u64 {
        self.bits.len() as u64 * 64
    }

    pub(crate) fn is_new(&self, number: u64) -> bool {
        if number >= self.next {
            return true;
        }

        let bit = number & (self.len() - 1);
        let is_in_window = self.next - number <= self.len();
        is_in_window && self.bits[(bit / 64) as usize] & (1 << (bit % 64)) == 0
    }

    /// Marks `number` as seen, sliding the window forward if necessary.
    #[inline]
    pub(crate) fn insert(&mut self, number: u64) {
        let len = self.len();
        let skipped = self.next..number;
        if number >= self.next {
            if number - self.next >= len {
                self.bits.fill(0);
            } else {
                // Go a word at a time, because the sender controls the size of the gap.
                let mut position = self.next;
                while position < number {
                    let bit = position & (len - 1);
                    let count = (64 - bit % 64).min(number - position);
                    let mask = (u64::MAX >> (64 - count)) << (bit % 64);
                    self.bits[(bit / 64) as usize] &= !mask;
                    position += count;
                }
            }
            self.next = number.saturating_add(1);
        }

        let bit = number & (len - 1);
        self.bits[(bit / 64) as usize] |= 1 << (bit % 64);

        verify!(
            skipped.rev().take(63).all(|late| self.is_new(late)),
            "skipped numbers can still arrive"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_set_of_the_latest_numbers(
            start in prop_oneof![Just(None), (0..1000_u64).prop_map(Some)],
            steps in prop::collection::vec(prop_oneof![0..300_u64, 0..100_000_u64], 1..200),
        ) {
            const LEN: u64 = 128;
            let mut window = Window::new(LEN);
            let mut seen = BTreeSet::new();
            let mut next = 0;
            if let Some(start) = start {
                window.skip_to(start);
                seen.extend(0..=start);
                next = start + 1;
            }
            for number in steps {
                let is_new = number >= next || next - number <= LEN && !seen.contains(&number);
                prop_assert_eq!(window.is_new(number), is_new, "{}", number);
                if is_new {
                    window.insert(number);
                    seen.insert(number);
                    next = next.max(number + 1);
                }
            }
        }
    }
}
