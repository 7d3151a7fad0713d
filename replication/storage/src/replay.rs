//! Reconstruction of a store's contents from its journal, in which damage may have destroyed
//! persisted batches.
//!
//! The result has the same term, vote and terms of entries as without the loss. If the remaining
//! records do not determine these, the replay fails.

use hovercraft_core::storage::StorageError;

use super::codec::Payload;
use super::contents::Contents;

/// Contents of the journal as far as it has been read.
#[derive(Debug)]
pub(super) struct Replay {
    contents: Contents,
    /// Number of the next batch.
    next: u64,
    /// Sequence number of the first batch of writes that was lost from the journal and whose
    /// effects are unknown. It is reset to `None` when the replay reaches a summary record, which
    /// restates the store's whole state.
    unknown_since: Option<u64>,
    /// A summary of the store's whole state, read from the manifest, and the number of the first
    /// journal batch written after that summary. `None` once the replay has applied the summary or
    /// moved past that batch.
    registered: Option<(u64, Payload<'static>)>,
}

impl Replay {
    /// Creates a replay that starts before the first segment. `registered` comes from the manifest:
    /// a batch number, and a summary of the state before that batch.
    pub(super) fn new(registered: (u64, Payload<'static>)) -> Self {
        Self {
            contents: Contents::default(),
            next: 0,
            unknown_since: Some(0),
            registered: Some(registered),
        }
    }

    /// Skips ahead to the batch `next`. `summary` is the state that results from all earlier
    /// batches.
    pub(super) fn skip_to(&mut self, next: u64, summary: &Payload<'_>) {
        self.registered.take_if(|(at, _)| *at <= next);
        self.contents.adopt(summary);
        (self.next, self.unknown_since) = (next, None);
    }

    /// Number of the journal batch that the replay expects next.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Applies the batch `number`. Any batches between the last applied one and this one count as
    /// lost.
    pub(super) fn apply(&mut self, number: u64, payload: &Payload<'_>) -> Result<(), StorageError> {
        self.apply_before(number, payload)?;
        self.next = number + 1;
        Ok(())
    }

    /// Applies a journal record's `payload` to the contents replayed so far. The journal is a
    /// sequence of numbered write batches. The record is either batch `number` itself, or comes
    /// directly before that batch. This call sets the next expected batch to `number`.
    pub(super) fn apply_before(
        &mut self,
        number: u64,
        payload: &Payload<'_>,
    ) -> Result<(), StorageError> {
        self.apply_registered(number);
        let lost = (number > self.next).then_some(self.next);
        self.next = number;
        if self.contents.adopt(payload) {
            self.unknown_since = None;
            return Ok(());
        }
        if lost.is_some() && self.unknown_since.is_none() && !self.contents.skip_to(payload.before)
        {
            guard!("wal-lost-revision");
            self.unknown_since = lost;
        }
        if self.unknown_since.is_some() {
            self.contents.apply_without_log(&payload.batch);
            return Ok(());
        }
        let batch = &*payload.batch;
        let mut log = &self.contents.stored().log;
        let mut compacted;
        if let Some(up_to) = batch.compacted {
            compacted = log.clone();
            compacted.compact(up_to);
            log = &compacted;
        }
        let follows = batch.is_repair || (log.base().0 + 1..=log.last() + 1).contains(&batch.first);
        if !follows && !batch.records.is_empty() {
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

    /// Skips the journal replay ahead to the summary of the store's state that is saved in the
    /// manifest. Does nothing if that summary was already used, or if it includes the write batch
    /// `number` or a later one.
    fn apply_registered(&mut self, number: u64) {
        if let Some((at, summary)) = self.registered.take_if(|(at, _)| *at <= number) {
            self.contents.adopt(&summary);
            (self.next, self.unknown_since) = (at, None);
        }
    }

    /// Ends the replay, and returns the store's contents and the number of the next batch. The
    /// batches before `safe` are known to have been persisted.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if no remaining record shows what a lost batch has changed.
    pub(super) fn finish(mut self, safe: u64) -> Result<(Contents, u64), StorageError> {
        self.apply_registered(u64::MAX);
        guard!(
            "wal-lost-revision-unrecovered",
            self.unknown_since.is_some()
        );
        match self
            .unknown_since
            .or_else(|| guard!("wal-lost-end-unrecovered", self.next < safe).then_some(self.next))
        {
            Some(lost) if !mutated!(LostRevisionIgnored) => Err(StorageError::Damaged(format!(
                "batch {lost} of the journal is missing or does not match its checksum, and it \
                 may have changed the node's term or vote"
            ))),
            _ => Ok((self.contents, self.next)),
        }
    }
}
