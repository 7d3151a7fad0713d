use std::collections::BTreeMap;

/// Under contention, a key may hold up to this multiple of the remaining free capacity.
const HELD_PER_FREE: usize = 7;

/// Tracks each client key's share of a limited resource. Key 0 stands for clients without one.
///
/// As long as there is only one key, it may use everything.
#[derive(Clone, Debug, Default)]
pub struct Shares {
    first: Option<Share>,
    /// Keys that hold nothing have no entry.
    others: BTreeMap<u64, usize>,
    others_total: usize,
    is_contended: bool,
}

#[derive(Clone, Copy, Debug)]
struct Share {
    key: u64,
    held: usize,
}

impl Shares {
    /// Charges `amount` to `key`.
    #[inline]
    pub fn add(&mut self, key: u64, amount: usize) {
        let first = self.first.get_or_insert(Share { key, held: 0 });
        if first.key == key {
            first.held += amount;
        } else {
            self.set_other(key, self.held(key) + amount);
        }
    }

    /// Releases `amount` previously charged to `key`.
    #[inline]
    pub fn remove(&mut self, key: u64, amount: usize) {
        match &mut self.first {
            Some(first) if first.key == key => first.held -= amount,
            _ => self.set_other(key, self.held(key) - amount),
        }
    }

    /// Adjusts one of `key`'s charges from `before` to `after`.
    #[inline]
    pub fn change(&mut self, key: u64, before: usize, after: usize) {
        match &mut self.first {
            Some(first) if first.key == key => first.held = first.held - before + after,
            _ => self.set_other(key, self.held(key) - before + after),
        }
    }

    /// Returns whether the shares equal the per-key sums of `amounts`.
    pub fn matches(&self, amounts: impl Iterator<Item = (u64, usize)>) -> bool {
        let mut sums = BTreeMap::<u64, usize>::new();
        for (key, amount) in amounts {
            *sums.entry(key).or_default() += amount;
        }
        sums.values().sum::<usize>() == self.total()
            && sums.iter().all(|(key, sum)| self.held(*key) == *sum)
    }

    fn set_other(&mut self, key: u64, held: usize) {
        let before = if held == 0 {
            self.others.remove(&key)
        } else {
            self.others.insert(key, held)
        };
        self.others_total = self.others_total + held - before.unwrap_or(0);
    }

    fn held(&self, key: u64) -> usize {
        match self.first {
            Some(first) if first.key == key => first.held,
            _ => self.others.get(&key).copied().unwrap_or(0),
        }
    }

    /// Returns the sum of all shares.
    #[inline]
    pub fn total(&self) -> usize {
        self.first.map_or(0, |first| first.held) + self.others_total
    }

    /// Returns whether `key` may take `amount` more, given a capacity of `limit`.
    ///
    /// Once a second key has asked, a key is admitted only while it holds at most seven times what
    /// would remain free. That leaves room for light users and equalizes greedy ones (the dynamic
    /// threshold of Choudhury and Hahne, 1998).
    #[inline]
    pub fn admits(&mut self, key: u64, amount: usize, limit: usize) -> bool {
        self.is_contended |= self.first.is_some_and(|first| first.key != key);
        let Some(free) = limit.checked_sub(self.total() + amount) else {
            return false;
        };
        !self.is_contended || self.held(key) <= free.saturating_mul(HELD_PER_FREE)
    }

    /// Returns whether `key` holds at least the average of all nonzero shares.
    pub fn is_heavy(&self, key: u64) -> bool {
        let mut keys = self.others.len();
        if self.first.is_some_and(|first| first.held > 0) {
            keys += 1;
        }
        self.held(key).saturating_mul(keys) >= self.total()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(shares: &mut Shares, key: u64) -> usize {
        while shares.admits(key, 1, 800) {
            shares.add(key, 1);
        }
        shares.held(key)
    }

    #[test]
    fn a_key_leaves_capacity_once_another_has_asked() {
        let mut shares = Shares::default();
        assert_eq!((fill(&mut shares, 1), fill(&mut shares, 2)), (800, 0));
        shares.remove(1, 800);
        assert_eq!([1, 2, 3].map(|key| fill(&mut shares, key)), [700, 87, 11]);
        assert_eq!(
            [1, 2, 3].map(|key| shares.is_heavy(key)),
            [true, false, false]
        );
        shares.remove(3, 11);
        for key in [1, 2].repeat(1000) {
            shares.remove(key, 1);
            fill(&mut shares, key);
        }
        assert!(shares.held(1).abs_diff(shares.held(2)) <= 8, "{shares:?}");
    }
}
