//! A queue that serves client keys (the credentials of clients) round-robin, so that a greedy
//! client only delays itself (docs/internals/protocol/keys.md). Among the items of one key, those
//! that fit in one packet overtake longer ones (docs/internals/protocol/flow-control.md). A bundle
//! (a request with several operations) counts once for each operation
//! (docs/internals/protocol/bundles.md).

use std::collections::{BTreeMap, VecDeque};

use r2p2::congestion::Turns;
use r2p2::wire::PAYLOAD_MAX;

/// A queue that serves clients round-robin, grouped by their credential. Among the items of one
/// credential, single-packet items keep their order, and so do multi-packet items.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// The items that leave the queue next, in their final order, each with its number of
    /// operations. This holds the whole queue as long as every item fits one packet and all come
    /// from the same client credential.
    front: VecDeque<(u8, T)>,
    /// The id of the client credential, while all queued items were sent with it and are in arrival
    /// order. `None` once a multi-packet item or an item with another credential joins a non-empty
    /// queue.
    sole: Option<u32>,
    /// The items that have not moved to `front` yet, in one queue per client credential (key
    /// number). None of these queues is empty.
    behind: BTreeMap<u32, Lanes<T>>,
    behind_len: usize,
    /// The client keys (numbers that identify credentials) that have items queued in `behind`, in
    /// the round-robin order in which they are served.
    turns: VecDeque<u32>,
}

/// The size of a queued item: its length in bytes, and its number of operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Size {
    pub(crate) len: usize,
    pub(crate) operations: u8,
}

/// The queued items of all clients that share one credential, split into single-packet and
/// multi-packet items.
#[derive(Debug)]
struct Lanes<T> {
    /// The single-packet items, each as (number of operations, item).
    short: VecDeque<(u8, T)>,
    /// The multi-packet items, each as (number of packets, (number of operations, item)).
    long: VecDeque<(usize, (u8, T))>,
    turns: Turns,
    /// Number of round-robin turns that this client key (credential) must skip, because its last
    /// dequeued request had several operations.
    debt: u8,
}

impl<T> Lanes<T> {
    fn new(short: VecDeque<(u8, T)>) -> Self {
        Self {
            short,
            long: VecDeque::new(),
            turns: Turns::default(),
            debt: 0,
        }
    }

    fn is_empty(&self) -> bool {
        self.short.is_empty() && self.long.is_empty()
    }

    fn pop(&mut self) -> Option<(u8, T)> {
        let Some((packets, _)) = self.long.front() else {
            return self.short.pop_front();
        };
        if !self.short.is_empty() && self.turns.is_short_next(*packets) {
            self.turns.short_passed();
            return self.short.pop_front();
        }
        self.turns.long_taken();
        self.long.pop_front().map(|(_, item)| item)
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            front: VecDeque::new(),
            sole: None,
            behind: BTreeMap::new(),
            behind_len: 0,
            turns: VecDeque::new(),
        }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.front.len() + self.behind_len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the queue has kept arrival order: no item returned by [`get`](Self::get) has
    /// overtaken an older item that is still waiting.
    pub(crate) fn is_in_order(&self) -> bool {
        self.behind_len == 0
    }

    /// Adds an item that has one operation and fits in one packet.
    #[inline]
    pub(crate) fn push(&mut self, key: u32, item: T) {
        self.push_sized(
            key,
            Size {
                len: 0,
                operations: 1,
            },
            item,
        );
    }

    /// Queues an item with the given length in bytes and number of operations. `key` identifies the
    /// credential of the item's client; the queue serves the credentials round-robin.
    #[inline]
    pub(crate) fn push_sized(&mut self, key: u32, Size { len, operations }: Size, item: T) {
        let item = (operations, item);
        if self.sole == Some(key) && len <= PAYLOAD_MAX || self.is_empty() {
            self.sole = Some(key);
            self.front.push_back(item);
        } else {
            self.push_behind(key, len.div_ceil(PAYLOAD_MAX), item);
        }
    }

    fn push_behind(&mut self, key: u32, packets: usize, item: (u8, T)) {
        if let Some(sole) = self.sole.take().filter(|_| !self.front.is_empty()) {
            self.behind_len = self.front.len();
            self.behind
                .insert(sole, Lanes::new(std::mem::take(&mut self.front)));
            self.turns.push_back(sole);
        }
        let queue = self
            .behind
            .entry(key)
            .or_insert_with(|| Lanes::new(VecDeque::new()));
        if queue.is_empty() {
            self.turns.push_back(key);
        }
        if packets > 1 {
            queue.long.push_back((packets, item));
        } else {
            queue.short.push_back(item);
        }
        self.behind_len += 1;
    }

    /// Returns the item at position `at`. The order of the items up to that position then stays
    /// fixed until the next `push`.
    #[inline]
    pub(crate) fn get(&mut self, at: usize) -> Option<&T> {
        while self.front.len() <= at {
            let key = self.turns.pop_front()?;
            let queue = self.behind.get_mut(&key)?;
            if queue.debt > 0 && !self.turns.is_empty() {
                queue.debt -= 1;
                self.turns.push_back(key);
                continue;
            }
            let item = queue.pop()?;
            queue.debt = item.0 - 1;
            self.front.push_back(item);
            self.behind_len -= 1;
            if queue.is_empty() {
                self.behind.remove(&key);
            } else {
                self.turns.push_back(key);
            }
        }
        self.front.get(at).map(|(_, item)| item)
    }

    /// Removes the items for which `keep` returns `false`.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.front.retain(|(_, item)| keep(item));
        self.behind.retain(|_, lanes| {
            lanes.short.retain(|(_, item)| keep(item));
            lanes.long.retain(|(_, (_, item))| keep(item));
            !lanes.is_empty()
        });
        self.turns.retain(|key| self.behind.contains_key(key));
        self.behind_len = self
            .behind
            .values()
            .map(|lanes| lanes.short.len() + lanes.long.len())
            .sum();
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.get(0)?;
        self.front.pop_front().map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_take_turns() {
        let mut queue = FairQueue::default();
        for _ in 0..2 {
            [10, 11, 12, 13, 20, 30, 21]
                .into_iter()
                .for_each(|item| queue.push(item / 10, item));
            assert_eq!((queue.len(), queue.get(1)), (7, Some(&20)));
            assert_eq!(
                std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(),
                [10, 20, 30, 11, 21, 12, 13]
            );
        }
    }

    #[test]
    fn a_bundle_takes_a_turn_for_each_of_its_operations() {
        let mut queue = FairQueue::default();
        [10, 11].into_iter().for_each(|item| {
            queue.push_sized(
                1,
                Size {
                    len: 0,
                    operations: 3,
                },
                item,
            )
        });
        (20..25).for_each(|item| queue.push(2, item));
        assert_eq!(
            std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(),
            [10, 20, 21, 22, 11, 23, 24]
        );
    }

    #[test]
    fn a_key_whose_items_are_removed_loses_its_turn() {
        let mut queue = FairQueue::default();
        [10, 11, 20, 30, 31].into_iter().for_each(|item| {
            queue.push_sized(
                item / 10,
                Size {
                    len: item as usize * 50,
                    operations: 1,
                },
                item,
            )
        });
        queue.retain(|item| ![10, 20, 31].contains(item));
        assert_eq!(
            (queue.len(), [queue.pop(), queue.pop(), queue.pop()]),
            (2, [Some(11), Some(30), None])
        );
    }

    #[test]
    fn a_long_item_waits_for_as_many_short_ones_as_it_has_packets() {
        let mut queue = FairQueue::default();
        for item in [1, 30, 20, 2, 3, 4, 5, 6, 7] {
            queue.push_sized(
                0,
                Size {
                    len: item / 10 * PAYLOAD_MAX,
                    operations: 1,
                },
                item,
            );
        }
        assert_eq!(
            std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(),
            [1, 2, 3, 30, 4, 5, 20, 6, 7]
        );
    }
}
