//! Reconstruction of a store's contents from its journal, of which safe batches may be lost.
//!
//! The result has the same term, vote and terms of entries as without the loss. If the remaining
//! records do not state these, there is no result.

use hovercraft_core::storage::StorageError;

use super::codec::Payload;
use super::contents::Contents;

/// Contents of the journal as far as it has been read.
#[derive(Debug)]
pub(super) struct Replay {
    contents: Contents,
    /// Number of the next batch.
    next: u64,
    /// The first lost batch whose changes are unknown, until a summary follows.
    unknown_since: Option<u64>,
    /// The summary in the manifest, and the number of the batch before which it belongs.
    registered: Option<(u64, Payload<'static>)>,
}

impl Replay {
    /// Begins before the first segment.
    pub(super) fn new(registered: (u64, Payload<'static>)) -> Self {
        Self { contents: Contents::default(), next: 0, unknown_since: Some(0), registered: Some(registered) }
    }

    /// Continues before the batch `next`, with a `summary` of all earlier ones.
    pub(super) fn skip_to(&mut self, next: u64, summary: &Payload<'_>) {
        self.registered.take_if(|(at, _)| *at <= next);
        self.contents.adopt(summary);
        (self.next, self.unknown_since) = (next, None);
    }

    /// Number of the next batch.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Applies the batch with this number. Those between the last one and this one are lost.
    pub(super) fn apply(&mut self, number: u64, payload: &Payload<'_>) -> Result<(), StorageError> {
        self.apply_before(number, payload)?;
        self.next = number + 1;
        Ok(())
    }

    /// Applies a payload that belongs directly before the batch `number`, or is that batch.
    pub(super) fn apply_before(&mut self, number: u64, payload: &Payload<'_>) -> Result<(), StorageError> {
        self.apply_registered(number);
        let lost = (number > self.next).then_some(self.next);
        self.next = number;
        if self.contents.adopt(payload) {
            self.unknown_since = None;
            return Ok(());
        }
        if lost.is_some() && self.unknown_since.is_none() && !self.contents.skip_to(payload.before) {
            self.unknown_since = lost;
        }
        if self.unknown_since.is_some() {
            self.contents.apply_without_log(&payload.batch);
            return Ok(());
        }
        let (batch, mut log) = (&*payload.batch, &self.contents.stored().log);
        let mut compacted;
        if let Some(up_to) = batch.compacted {
            compacted = log.clone();
            compacted.compact(up_to);
            log = &compacted;
        }
        let follows = batch.is_repair || (log.base().0 + 1..=log.last() + 1).contains(&batch.first);
        if !follows && !batch.records.is_empty() {
            return Err(StorageError::Damaged(format!(
                "batch {number} continues at entry {}, but the log before it ends with entry {}",
                batch.first,
                log.last()
            )));
        }
        self.contents.apply(batch);
        Ok(())
    }

    /// Uses the summary in the manifest, if it belongs before the batch `number`.
    fn apply_registered(&mut self, number: u64) {
        if let Some((at, summary)) = self.registered.take_if(|(at, _)| *at <= number) {
            self.contents.adopt(&summary);
            (self.next, self.unknown_since) = (at, None);
        }
    }

    /// Returns the contents, and the number of the next batch. The batches before `safe` were safe.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if nothing states what a lost batch has changed.
    pub(super) fn finish(mut self, safe: u64) -> Result<(Contents, u64), StorageError> {
        self.apply_registered(u64::MAX);
        match self.unknown_since.or((self.next < safe).then_some(self.next)) {
            Some(lost) if !mutated!(LostRevisionIgnored) => Err(StorageError::Damaged(format!(
                "batch {lost} of the journal is missing or does not match its checksum, and it may have changed the \
                 node's term or vote"
            ))),
            _ => Ok((self.contents, self.next)),
        }
    }
}
