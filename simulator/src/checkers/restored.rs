//! A replica restored from a snapshot behaves like the one that took it.
//!
//! A second applier trails the original like a lagging follower. It restores a snapshot whenever
//! the original takes one, and at random indexes, and must then send the same packets and reach the
//! same state over the next entries. This also catches state that is missing from both the snapshot
//! and the state hash.
//!
//! See docs/internals/protocol/invariants.md#same-log-same-state.

use bytes::Bytes;
use hovercraft_core::applier::{Applier, ApplierConfig, Effect, Work};
use hovercraft_core::service::Machine;
use hovercraft_core::{LogIndex, NodeId};
use r2p2::Address;
use rand::Rng;
use rand::rngs::SmallRng;

use super::self_check;
use super::violation::{Result, Violation};
use crate::bundles;

/// Mean number of entries between random snapshots.
const RESTORE_INTERVAL: u32 = 128;
/// Number of entries to execute after a restore before comparing the states.
const FOLLOW_ENTRIES: u64 = 16;

/// A copy of an applier that is repeatedly restored from the original's snapshots.
#[derive(Debug)]
pub struct Restored {
    node: NodeId,
    copy: Applier,
    rng: SmallRng,
    /// Index of the restored snapshot, while the copy is following the original.
    since: Option<LogIndex>,
    /// Whether to restore a new snapshot at the original's next flush.
    is_due: bool,
}

impl Restored {
    /// Creates the copy with its own instance of the service.
    pub fn new(service: Box<dyn Machine>, config: ApplierConfig, rng: SmallRng) -> Self {
        Self {
            node: config.me,
            copy: Applier::new(service, config),
            rng,
            since: None,
            is_due: false,
        }
    }

    /// Stops following an original whose state was replaced or no longer results from the log.
    pub fn stop_following(&mut self) {
        self.since = None;
        self.is_due = false;
    }

    /// Restores the original's current state, unless the copy is still following an earlier
    /// snapshot. The original must have no unflushed replies.
    ///
    /// # Errors
    /// Fails if the snapshot can't be restored or produces a different state.
    pub fn restore(&mut self, original: &Applier) -> Result {
        // The original falls behind when it re-executes its log to skip an entry.
        if self.since.is_some() || self.copy.applied() > original.applied() {
            return Ok(());
        }

        self.copy.flush(&mut |_, _| ());
        let snapshot = original.snapshot();
        self.since = Some(original.applied());
        self.copy
            .restore(&mut &snapshot[..])
            .map_err(|error| self.violation(format!("failed to load it: {error}")))?;
        let epoch = Work::Epoch(original.membership_epoch());
        _ = self.copy.handle(epoch, &mut |_, _| ());

        self_check::applier(self.node, &self.copy)?;
        self.compare(original, &snapshot)
    }

    /// Executes `work` on the copy, expecting the original's `effect` and `packets`.
    ///
    /// # Errors
    /// Fails if the results differ.
    pub fn follow(
        &mut self,
        work: &Work,
        effect: Effect,
        packets: &[(Address, Bytes)],
        original: &Applier,
    ) -> Result {
        self.is_due = false;
        // The address is process state rather than replicated state, so the original still has it
        // when it re-executes the entry after a panic.
        if matches!(work, Work::ReplyAt(..)) {
            _ = self.copy.handle(work.clone(), &mut |_, _| ());
            return Ok(());
        }

        let is_entry = matches!(work, Work::Apply(_));
        let Some(since) = self.since else {
            self.is_due =
                is_entry && original.is_at_index() && self.rng.random_ratio(1, RESTORE_INTERVAL);
            return Ok(());
        };

        // These depend on what the process sent earlier, which isn't in any snapshot.
        if matches!(
            work,
            Work::Pull { .. } | Work::Probe { .. } | Work::Retransmit { .. }
        ) {
            return Ok(());
        }
        if matches!(work, Work::LocalRead { .. }) {
            return Ok(());
        }

        let mut sent = Vec::new();
        let found = self
            .copy
            .handle(work.clone(), &mut |to, packet| sent.push((to, packet)));
        if found != Ok(effect) || sent != packets {
            let index = original.applied();
            return Err(self.violation(format!(
                "produced {found:?} and {sent:?} at index {index}, expected {packets:?}"
            )));
        }

        if is_entry && original.applied() >= since + FOLLOW_ENTRIES {
            self.compare(original, &original.snapshot())?;
            self.since = None;
        }
        Ok(())
    }

    /// Flushes the copy, expecting the `replies` that the original flushed.
    ///
    /// # Errors
    /// Fails if the replies differ or a scheduled restore fails.
    pub fn flush(&mut self, replies: &[(Address, Bytes)], original: &Applier) -> Result {
        let mut sent = Vec::new();
        self.copy.flush(&mut |to, packet| {
            if bundles::has_replies(&packet) {
                sent.push((to, packet));
            }
        });
        if self.since.is_some() && sent != replies {
            return Err(self.violation(format!(
                "sent {sent:?} at index {}, expected {replies:?}",
                original.applied()
            )));
        }

        if std::mem::take(&mut self.is_due) {
            self.restore(original)?;
        }
        Ok(())
    }

    /// Compares the copy with the original and its current `snapshot`.
    fn compare(&self, original: &Applier, snapshot: &[u8]) -> Result {
        let copy = &self.copy;
        let is_equal = copy.state_hash() == original.state_hash()
            && copy.messages() == original.messages()
            && copy.sessions().len() == original.sessions().len()
            && copy.sessions().cached_bytes() == original.sessions().cached_bytes()
            && copy.timers() == original.timers()
            && copy.settings() == original.settings()
            && copy.snapshot() == snapshot;
        if is_equal {
            Ok(())
        } else {
            Err(self.violation(format!(
                "has a different state at index {}",
                original.applied()
            )))
        }
    }

    fn violation(&self, what: String) -> Violation {
        Violation::RestoredDiffers {
            node: self.node,
            index: self.since.unwrap_or_default(),
            what,
        }
    }
}
