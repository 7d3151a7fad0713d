//! The processes that have written a node's data (docs/internals/protocol/restart.md).
//!
//! The number of a batch alone does not identify its contents. A process that starts from an
//! outdated copy of the store reuses the numbers of the batches that the copy lacks. So the data
//! also records which process has written each batch, and every process writes one batch when it
//! starts.

use std::collections::VecDeque;

/// Maximum number of records that a node keeps of its own recent process starts. A membership query
/// that carries all these records still fits into the smallest datagram size that can be
/// configured.
pub const STARTS_MAX: usize = 24;

/// Records one start of a node that stores its data on disk, to identify which process has written
/// which data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    /// Random number that the process drew at its start, which tells it apart from other processes
    /// of the same node.
    pub process: u32,
    /// Sequence number of the last journal write (batch) in the node's data when the process
    /// started; 0 if there was none.
    pub loaded: u64,
}

/// The latest starts of a durable node, the oldest first. A node without a disk has none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Starts(VecDeque<Start>);

impl Starts {
    /// Appends `start` to this history of the node's process starts. Drops the oldest record if
    /// there would be more than [`STARTS_MAX`].
    pub fn push(&mut self, start: Start) {
        if self.0.len() == STARTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(start);
    }

    /// Updates this list of the processes that have written the node's data. `later` is the list
    /// from a later journal batch, and replaces this one unless it is empty. Most batches have an
    /// empty list.
    pub fn update(&mut self, later: &Self) {
        if !later.is_empty() {
            self.clone_from(later);
        }
    }

    /// Returns the recorded starts of the processes that have written this node's data, oldest
    /// first.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Start> {
        self.0.iter().copied()
    }

    /// Whether no start of a process is recorded in the node's data.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this node's data, as loaded at its latest start, contains the batch `number` that
    /// the earlier process with the id `process` wrote. A batch is one numbered write to the
    /// write-ahead log.
    ///
    /// For example, suppose that process 7 starts after batch 10, and process 8 after batch 13.
    /// Then the data contains batches 11 to 13 of process 7. It lacks batch 14 of process 7, and
    /// batch 12 of any other process. A batch from before the oldest recorded start counts as
    /// contained, because its writer is no longer known.
    pub fn has_batch(&self, process: u32, number: u64) -> bool {
        let loaded = self.0.back().map_or(0, |newest| newest.loaded);
        let writer = self.0.iter().rev().find(|start| start.loaded < number);
        number <= loaded
            && writer
                .is_none_or(|writer| !guard!("batch-of-other-process", writer.process != process))
    }
}

impl FromIterator<Start> for Starts {
    fn from_iter<T: IntoIterator<Item = Start>>(all: T) -> Self {
        let mut starts = Self::default();
        all.into_iter().for_each(|start| starts.push(start));
        starts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(all: impl IntoIterator<Item = (u32, u64)>) -> Starts {
        all.into_iter()
            .map(|(process, loaded)| Start { process, loaded })
            .collect()
    }

    #[test]
    fn a_batch_belongs_to_the_last_process_that_started_before_it() {
        // Process 6 ended before its first batch was complete.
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
            loaded: 50,
        });
        assert_eq!(starts.iter().len(), STARTS_MAX);
        assert_eq!(
            [1, 2].map(|number| starts.has_batch(99, number)),
            [true, false]
        );
    }
}
