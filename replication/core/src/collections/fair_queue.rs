//! Round-robin queueing across client keys, so that a greedy client only delays itself.

use std::collections::{BTreeMap, VecDeque};

use r2p2::congestion::Turns;
use r2p2::wire::PAYLOAD_MAX;

/// Each operation takes one turn. A key's items stay in order, except that single-packet items may
/// overtake larger ones.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// The next items, in their final order. On the fast path (one key, single-packet items) this
    /// is the entire queue.
    front: VecDeque<Queued<T>>,
    /// The key that all items share while the queue is on the fast path.
    sole_key: Option<u64>,
    /// Never contains empty lanes.
    backlog: BTreeMap<u64, Lanes<T>>,
    backlog_len: usize,
    key_order: VecDeque<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Size {
    /// In bytes.
    pub(crate) len: usize,
    pub(crate) operations: u8,
}

#[derive(Debug)]
struct Queued<T> {
    operations: u8,
    item: T,
}

#[derive(Debug)]
struct MultiPacket<T> {
    packets: usize,
    queued: Queued<T>,
}

#[derive(Debug)]
struct Lanes<T> {
    single_packet: VecDeque<Queued<T>>,
    multi_packet: VecDeque<MultiPacket<T>>,
    turns: Turns,
    /// Turns that this key must skip to pay for its last bundle.
    turns_to_skip: u8,
}

impl<T> Lanes<T> {
    fn new(short: VecDeque<Queued<T>>) -> Self {
        Self {
            single_packet: short,
            multi_packet: VecDeque::new(),
            turns: Turns::default(),
            turns_to_skip: 0,
        }
    }

    fn is_empty(&self) -> bool {
        self.single_packet.is_empty() && self.multi_packet.is_empty()
    }

    fn pop(&mut self) -> Option<Queued<T>> {
        let Some(large) = self.multi_packet.front() else {
            return self.single_packet.pop_front();
        };
        if !self.single_packet.is_empty() && self.turns.may_overtake(large.packets) {
            self.turns.on_overtaken();
            return self.single_packet.pop_front();
        }

        self.turns.on_large_sent();
        self.multi_packet.pop_front().map(|large| large.queued)
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            front: VecDeque::new(),
            sole_key: None,
            backlog: BTreeMap::new(),
            backlog_len: 0,
            key_order: VecDeque::new(),
        }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.front.len() + self.backlog_len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// If so, no item can have overtaken an older one.
    pub(crate) fn is_in_order(&self) -> bool {
        self.backlog_len == 0
    }

    #[inline]
    pub(crate) fn push(&mut self, key: u64, item: T) {
        let size = Size {
            len: 0,
            operations: 1,
        };
        self.push_sized(key, size, item);
    }

    #[inline]
    pub(crate) fn push_sized(&mut self, key: u64, Size { len, operations }: Size, item: T) {
        let queued = Queued { operations, item };
        let stays_on_fast_path = self.sole_key == Some(key) && len <= PAYLOAD_MAX;
        if stays_on_fast_path || self.is_empty() {
            self.sole_key = Some(key);
            self.front.push_back(queued);
        } else {
            self.push_backlog(key, len.div_ceil(PAYLOAD_MAX), queued);
        }
    }

    fn push_backlog(&mut self, key: u64, packets: usize, queued: Queued<T>) {
        // When leaving the fast path, the items in `front` have to take turns too.
        if let Some(sole_key) = self.sole_key.take()
            && !self.front.is_empty()
        {
            self.backlog_len = self.front.len();
            let lanes = Lanes::new(std::mem::take(&mut self.front));
            self.backlog.insert(sole_key, lanes);
            self.key_order.push_back(sole_key);
        }

        let lanes = self
            .backlog
            .entry(key)
            .or_insert_with(|| Lanes::new(VecDeque::new()));
        if lanes.is_empty() {
            self.key_order.push_back(key);
        }

        if packets > 1 {
            lanes
                .multi_packet
                .push_back(MultiPacket { packets, queued });
        } else {
            lanes.single_packet.push_back(queued);
        }
        self.backlog_len += 1;
    }

    /// Schedules items from the backlog up to `position`. That order holds until the next push.
    #[inline]
    pub(crate) fn get(&mut self, position: usize) -> Option<&T> {
        while self.front.len() <= position {
            let key = self.key_order.pop_front()?;
            let lanes = self.backlog.get_mut(&key)?;
            if lanes.turns_to_skip > 0 && !self.key_order.is_empty() {
                lanes.turns_to_skip -= 1;
                self.key_order.push_back(key);
                continue;
            }

            let queued = lanes.pop()?;
            lanes.turns_to_skip = queued.operations - 1;
            self.front.push_back(queued);
            self.backlog_len -= 1;

            if lanes.is_empty() {
                self.backlog.remove(&key);
            } else {
                self.key_order.push_back(key);
            }
        }

        self.front.get(position).map(|queued| &queued.item)
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.front.retain(|queued| keep(&queued.item));
        self.backlog.retain(|_, lanes| {
            lanes.single_packet.retain(|queued| keep(&queued.item));
            lanes.multi_packet.retain(|long| keep(&long.queued.item));
            !lanes.is_empty()
        });

        self.key_order.retain(|key| self.backlog.contains_key(key));
        self.backlog_len = self
            .backlog
            .values()
            .map(|lanes| lanes.single_packet.len() + lanes.multi_packet.len())
            .sum();
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.get(0)?;
        self.front.pop_front().map(|queued| queued.item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_take_turns() {
        let mut queue = FairQueue::default();
        for _ in 0..2 {
            for item in [10, 11, 12, 13, 20, 30, 21] {
                queue.push(item / 10, item);
            }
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
        let bundle = Size {
            len: 0,
            operations: 3,
        };
        for item in [10, 11] {
            queue.push_sized(1, bundle, item);
        }
        for item in 20..25 {
            queue.push(2, item);
        }
        assert_eq!(
            std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(),
            [10, 20, 21, 22, 11, 23, 24]
        );
    }

    #[test]
    fn a_key_whose_items_are_removed_loses_its_turn() {
        let mut queue = FairQueue::default();
        for item in [10, 11, 20, 30, 31] {
            let size = Size {
                len: item as usize * 50,
                operations: 1,
            };
            queue.push_sized(item / 10, size, item);
        }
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
            let size = Size {
                len: item / 10 * PAYLOAD_MAX,
                operations: 1,
            };
            queue.push_sized(0, size, item);
        }
        assert_eq!(
            std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(),
            [1, 2, 3, 30, 4, 5, 20, 6, 7]
        );
    }
}
