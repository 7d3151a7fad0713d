//! How much of a limited resource each client key holds (docs/internals/protocol/keys.md).

use std::collections::BTreeMap;

/// Limits the share of a contended resource that clients with the same credential may hold
/// together. They get more only while they hold at most this many times the amount that would
/// remain free.
const HELD_PER_FREE: usize = 7;

/// Tracks how much of a limited resource each client key (the credential of a client) holds. Key
/// number 0 stands for all clients without a key.
///
/// While only one key has been seen, it can use everything, and the accounting costs one
/// comparison.
#[derive(Clone, Debug, Default)]
pub struct Shares {
    /// Id of the first client credential that used the limited resource, and the amount that this
    /// credential currently holds.
    first: Option<(u32, usize)>,
    /// Amount of the resource held by each client key (credential) other than the one in `first`.
    /// Keys that hold nothing have no entry.
    others: BTreeMap<u32, usize>,
    /// Sum of the values in `others`: the amount of the resource held by all client credentials
    /// except the credential in `first`.
    of_others: usize,
    is_contended: bool,
}

impl Shares {
    /// Adds `amount` to the share of the limited resource that clients with the credential number
    /// `key` hold.
    #[inline]
    pub fn add(&mut self, key: u32, amount: usize) {
        match self.first.get_or_insert((key, 0)) {
            (first, held) if *first == key => *held += amount,
            _ => self.set_other(key, self.held(key) + amount),
        }
    }

    /// Records that the client credential `key` releases `amount` of the limited resource, which it
    /// has taken earlier.
    #[inline]
    pub fn remove(&mut self, key: u32, amount: usize) {
        match &mut self.first {
            Some((first, held)) if *first == key => *held -= amount,
            _ => self.set_other(key, self.held(key) - amount),
        }
    }

    /// Notes that an amount of the limited resource held by the client credential `key` changes
    /// from `before` to `after`.
    #[inline]
    pub fn change(&mut self, key: u32, before: usize, after: usize) {
        match &mut self.first {
            Some((first, held)) if *first == key => *held = *held - before + after,
            _ => self.set_other(key, self.held(key) - before + after),
        }
    }

    /// Returns whether the recorded usage of the resource matches `amounts`, which are pairs of a
    /// client credential's id and an amount. Each credential's usage must equal the sum of its
    /// amounts, and unlisted credentials must use nothing.
    pub fn are(&self, amounts: impl Iterator<Item = (u32, usize)>) -> bool {
        let mut sums = BTreeMap::<u32, usize>::new();
        amounts.for_each(|(key, amount)| *sums.entry(key).or_default() += amount);
        sums.values().sum::<usize>() == self.total()
            && sums.iter().all(|(key, sum)| self.held(*key) == *sum)
    }

    fn set_other(&mut self, key: u32, held: usize) {
        let before = if held == 0 {
            self.others.remove(&key)
        } else {
            self.others.insert(key, held)
        };
        self.of_others = self.of_others + held - before.unwrap_or(0);
    }

    fn held(&self, key: u32) -> usize {
        match self.first {
            Some((first, held)) if first == key => held,
            _ => self.others.get(&key).copied().unwrap_or(0),
        }
    }

    /// Returns the amount of the limited resource that all clients hold together.
    #[inline]
    pub fn total(&self) -> usize {
        self.first.map_or(0, |(_, held)| held) + self.of_others
    }

    /// Returns whether the client credential `key` may take `amount` more of a resource whose total
    /// capacity is `limit`.
    ///
    /// Once a second credential has asked, each gets more only while it holds at most seven times
    /// the capacity that would remain free. That leaves room for credentials with a small demand,
    /// and greedy ones end up with equal amounts. This is the dynamic threshold of Choudhury and
    /// Hahne (1998).
    #[inline]
    pub fn admits(&mut self, key: u32, amount: usize, limit: usize) -> bool {
        self.is_contended |= self.first.is_some_and(|(first, _)| first != key);
        let Some(free) = limit.checked_sub(self.total() + amount) else {
            return false;
        };
        !self.is_contended || self.held(key) <= free.saturating_mul(HELD_PER_FREE)
    }

    /// Returns whether the client credential numbered `key` holds at least an average share of the
    /// limited resource. The average is over the credentials that currently hold any of it; past
    /// usage does not count.
    pub fn is_heavy(&self, key: u32) -> bool {
        let keys = self.others.len() + usize::from(self.first.is_some_and(|(_, held)| held > 0));
        self.held(key).saturating_mul(keys) >= self.total()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(shares: &mut Shares, key: u32) -> usize {
        while shares.admits(key, 1, 800) {
            shares.add(key, 1);
        }
        shares.held(key)
    }

    #[test]
    fn a_key_leaves_room_once_another_has_asked() {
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
