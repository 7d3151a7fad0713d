//! Rebuilds a store's contents from a WAL that may have lost persisted batches to corruption.
//!
//! Replay either recovers exactly the term, vote and entry terms, or fails.

use hovercraft_core::storage::StorageError;

use super::codec::Payload;
use super::contents::Contents;
use super::manifest::SafePoint;

#[derive(Debug)]
pub(super) struct Replay {
    contents: Contents,
    next_batch: u64,
    /// The first lost batch with unknown effects. Cleared by the next summary.
    unknown_since: Option<u64>,
    safe_point: Option<SafePoint>,
}

/// The result of replaying the whole WAL.
pub(super) struct Replayed {
    pub(super) contents: Contents,
    pub(super) next_batch: u64,
}

impl Replay {
    pub(super) fn new(safe_point: SafePoint) -> Self {
        Self {
            contents: Contents::default(),
            next_batch: 0,
            // Compaction may have removed any number of batches, so nothing is known until the
            // first summary.
            unknown_since: Some(0),
            safe_point: Some(safe_point),
        }
    }

    /// Jumps to batch `next`, given a `summary` of all earlier ones.
    pub(super) fn skip_to(&mut self, next: u64, summary: &Payload<'_>) {
        self.safe_point.take_if(|point| point.next <= next);
        self.contents.adopt_summary(summary);
        self.next_batch = next;
        self.unknown_since = None;
    }

    pub(super) fn next_batch(&self) -> u64 {
        self.next_batch
    }

    pub(super) fn apply(&mut self, number: u64, payload: &Payload<'_>) -> Result<(), StorageError> {
        self.apply_before(number, payload)?;
        self.next_batch = number + 1;
        Ok(())
    }

    /// Applies a record, treating the batches skipped before `number` as lost.
    ///
    /// Like `apply`, but leaves `number` as the next batch, as a safety marker requires.
    pub(super) fn apply_before(
        &mut self,
        number: u64,
        payload: &Payload<'_>,
    ) -> Result<(), StorageError> {
        // The manifest's summary takes its place among the batches, where it makes up for any that
        // were lost before it.
        self.apply_safe_point(number);
        let expected_number = self.next_batch;
        self.next_batch = number;
        if self.contents.adopt_summary(payload) {
            self.unknown_since = None;
            return Ok(());
        }

        let has_gap = number > expected_number;
        if has_gap && self.unknown_since.is_none() {
            let is_bridged = self.contents.skip_to(payload.before);
            if !is_bridged {
                guard!("wal-lost-revision");
                self.unknown_since = Some(expected_number);
            }
        }
        // We don't know what the log looked like before this batch, so its entries can't be placed.
        // A later summary will restore the log, or else `finish` fails.
        if self.unknown_since.is_some() {
            self.contents.apply_without_log(&payload.batch);
            return Ok(());
        }

        // Check that the batch leaves no hole in the log, as it stands after its own compaction.
        let batch = &*payload.batch;
        let mut log = &self.contents.stored().log;
        let mut compacted;
        if let Some(up_to) = batch.compacted {
            compacted = log.clone();
            compacted.compact(up_to);
            log = &compacted;
        }

        let continues_log =
            batch.is_repair || (log.base().0 + 1..=log.last() + 1).contains(&batch.first);
        if !continues_log && !batch.records.is_empty() {
            guard!("wal-batch-leaves-hole");
            return Err(StorageError::Damaged(format!(
                "batch {number} continues at entry {}, but the log before it ends with entry {}",
                batch.first,
                log.last()
            )));
        }

        self.contents.apply(batch);
        Ok(())
    }

    fn apply_safe_point(&mut self, number: u64) {
        if let Some(point) = self.safe_point.take_if(|point| point.next <= number) {
            self.contents.adopt_summary(&point.summary);
            self.next_batch = point.next;
            self.unknown_since = None;
        }
    }

    /// Ends the replay. Fails if a batch before `safe`, which is known to have been persisted,
    /// can't be reconstructed.
    pub(super) fn finish(mut self, safe: u64) -> Result<Replayed, StorageError> {
        self.apply_safe_point(u64::MAX);
        guard!(
            "wal-lost-revision-unrecovered",
            self.unknown_since.is_some()
        );

        let mut lost = self.unknown_since;
        // No record follows the lost batches, so nothing says whether they only appended entries.
        if lost.is_none() && guard!("wal-lost-end-unrecovered", self.next_batch < safe) {
            lost = Some(self.next_batch);
        }
        match lost {
            // Suppose that the lost batch held our vote for node 2. Continuing without it, we could
            // vote for node 3 in the same term.
            Some(lost) if !mutated!(LostRevisionIgnored) => Err(StorageError::Damaged(format!(
                "batch {lost} of the WAL is missing or does not match its checksum, and it \
                 may have changed the node's term or vote"
            ))),
            _ => Ok(Replayed {
                contents: self.contents,
                next_batch: self.next_batch,
            }),
        }
    }
}
