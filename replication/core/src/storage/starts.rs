//! Tracks which process wrote each batch.
//!
//! A batch number alone doesn't identify a batch, because a process that starts from an old copy of
//! the data directory uses the same numbers again. To tell such batches apart, every process begins
//! by writing a batch that records its own start.

use std::collections::VecDeque;

/// Maximum number of starts kept, so that a membership query fits in the smallest datagram.
pub const STARTS_MAX: usize = 24;

/// One process start of a durable node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    /// The process's random id.
    pub process: u32,
    /// Number of the last batch that the process found at startup, or 0.
    pub last_loaded_batch: u64,
}

/// A node's most recent starts, oldest first. Empty without a disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Starts(VecDeque<Start>);

impl Starts {
    /// Appends a start, evicting the oldest beyond [`STARTS_MAX`].
    pub fn push(&mut self, start: Start) {
        if self.0.len() == STARTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(start);
    }

    /// Adopts the list from a later batch, unless it's empty, as it is in most.
    pub fn update(&mut self, later: &Self) {
        if !later.is_empty() {
            self.clone_from(later);
        }
    }

    /// Iterates over the starts, oldest first.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Start> {
        self.0.iter().copied()
    }

    /// Whether no start is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the data loaded at the latest start contains batch `number` as written by `process`.
    ///
    /// Batches from before the oldest recorded start are assumed to match.
    pub fn has_batch(&self, process: u32, number: u64) -> bool {
        let last_loaded = self.0.back().map_or(0, |newest| newest.last_loaded_batch);
        if number > last_loaded {
            return false;
        }

        // The batch was written by the last process that started before it.
        let Some(writer) = self
            .0
            .iter()
            .rev()
            .find(|start| start.last_loaded_batch < number)
        else {
            return true;
        };
        !guard!("batch-of-other-process", writer.process != process)
    }
}

impl FromIterator<Start> for Starts {
    fn from_iter<T: IntoIterator<Item = Start>>(all: T) -> Self {
        let mut starts = Self::default();
        for start in all {
            starts.push(start);
        }
        starts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(all: impl IntoIterator<Item = (u32, u64)>) -> Starts {
        all.into_iter()
            .map(|(process, loaded)| Start {
                process,
                last_loaded_batch: loaded,
            })
            .collect()
    }

    #[test]
    fn a_batch_belongs_to_the_last_process_that_started_before_it() {
        // Process 6 exited before completing its first batch.
        let starts = starts([(5, 0), (6, 10), (7, 10), (8, 13)]);
        assert_eq!(
            [10, 11].map(|number| starts.has_batch(5, number)),
            [true, false]
        );
        assert_eq!(
            [10, 11, 13, 14].map(|number| starts.has_batch(7, number)),
            [false, true, true, false]
        );
        assert!(!starts.has_batch(6, 11) && !starts.has_batch(9, 12));
        assert!(!Starts::default().has_batch(5, 1));
    }

    #[test]
    fn starts_at_the_limit_and_one_past_it() {
        let mut starts = starts((0..STARTS_MAX as u32).map(|process| (process, process.into())));
        assert!(!starts.has_batch(99, 1));
        starts.push(Start {
            process: 50,
            last_loaded_batch: 50,
        });
        assert_eq!(starts.iter().len(), STARTS_MAX);
        assert_eq!(
            [1, 2].map(|number| starts.has_batch(99, number)),
            [true, false]
        );
    }
}
