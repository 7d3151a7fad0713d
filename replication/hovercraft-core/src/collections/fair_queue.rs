//! A queue in which client keys take turns, so that a greedy client only delays itself (protocol.md
//! §3.5).

use std::collections::{BTreeMap, VecDeque};

/// Items by the key of their client. Those of one key keep their order.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// The next items, in their final order. While all items are of one key, they are all here.
    front: VecDeque<T>,
    /// That key, until an item of another one comes.
    sole: Option<u32>,
    /// The other items. None of these queues is empty.
    behind: BTreeMap<u32, VecDeque<T>>,
    behind_len: usize,
    /// The keys of `behind`, in the order of their turns.
    turns: VecDeque<u32>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { front: VecDeque::new(), sole: None, behind: BTreeMap::new(), behind_len: 0, turns: VecDeque::new() }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.front.len() + self.behind_len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(crate) fn push(&mut self, key: u32, item: T) {
        if self.sole == Some(key) || self.is_empty() || mutated!(FirstComeFirstServed) {
            self.sole = Some(key);
            self.front.push_back(item);
        } else {
            self.push_behind(key, item);
        }
    }

    fn push_behind(&mut self, key: u32, item: T) {
        if let Some(sole) = self.sole.take() {
            self.behind_len = self.front.len();
            self.behind.insert(sole, std::mem::take(&mut self.front));
            self.turns.push_back(sole);
        }
        let queue = self.behind.entry(key).or_default();
        if queue.is_empty() {
            self.turns.push_back(key);
        }
        queue.push_back(item);
        self.behind_len += 1;
    }

    /// Returns the item at this position. That fixes the order up to there until the next `push`.
    #[inline]
    pub(crate) fn get(&mut self, at: usize) -> Option<&T> {
        while self.front.len() <= at {
            let key = self.turns.pop_front()?;
            let queue = self.behind.get_mut(&key)?;
            self.front.extend(queue.pop_front());
            self.behind_len -= 1;
            if queue.is_empty() {
                self.behind.remove(&key);
            } else {
                self.turns.push_back(key);
            }
        }
        self.front.get(at)
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.get(0)?;
        self.front.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_take_turns() {
        let mut queue = FairQueue::default();
        for _ in 0..2 {
            [10, 11, 12, 13, 20, 30, 21].into_iter().for_each(|item| queue.push(item / 10, item));
            assert_eq!((queue.len(), queue.get(1)), (7, Some(&20)));
            assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(), [10, 20, 30, 11, 21, 12, 13]);
        }
    }
}
