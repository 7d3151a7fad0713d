//! A replica that continues from a snapshot behaves like the one that has taken it
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins,
//! docs/internals/protocol/invariants.md#same-log-same-state).
//!
//! A second applier lags behind the original, like a follower that was away. It restores a snapshot
//! when the original takes one, and at random indices. Then it executes the next entries too, and
//! must send the same packets and reach the same state. So the check also covers state that both
//! the snapshot and the state hash lack.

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

/// Mean number of entries between two random snapshots.
const PAUSE: u32 = 128;
/// Number of entries that the restored applier executes after each snapshot, before the states are
/// compared.
const FOLLOWED: u64 = 16;

/// A second applier that is restored from snapshots of the original one, to check that both then
/// behave alike.
#[derive(Debug)]
pub struct Restored {
    node: NodeId,
    copy: Applier,
    rng: SmallRng,
    /// Index of the last snapshot, while the copy follows the original.
    since: Option<LogIndex>,
    /// Whether the copy is to be restored from a new snapshot at the original's next flush.
    is_due: bool,
}

impl Restored {
    /// Creates the copy for an applier with this service and this configuration.
    pub fn new(service: Box<dyn Machine>, config: ApplierConfig, rng: SmallRng) -> Self {
        Self {
            node: config.me,
            copy: Applier::new(service, config),
            rng,
            since: None,
            is_due: false,
        }
    }

    /// Stops following the original, whose state is replaced or no longer follows from the log.
    pub fn lose_track(&mut self) {
        (self.since, self.is_due) = (None, false);
    }

    /// Restores the present state of the original, unless the copy follows an earlier snapshot. No
    /// reply of the original may wait for a flush.
    ///
    /// # Errors
    /// The copy cannot restore the snapshot, or has another state afterwards.
    pub fn restore(&mut self, original: &Applier) -> Result {
        // The original is behind while it executes its log again, after a skipped entry.
        if self.since.is_some() || self.copy.applied() > original.applied() {
            return Ok(());
        }
        self.copy.flush(&mut |_, _| ());
        let snapshot = original.snapshot();
        self.since = Some(original.applied());
        self.copy
            .restore(&mut &snapshot[..])
            .map_err(|error| self.violation(error.to_string()))?;
        _ = self
            .copy
            .handle(Work::Epoch(original.membership_epoch()), &mut |_, _| ());
        self_check::applier(self.node, &self.copy)?;
        self.compare(original, &snapshot)
    }

    /// Lets the copy execute `work`, and compares the result with the `effect` and `packets` of the
    /// original.
    ///
    /// # Errors
    /// The copy gets a different result.
    pub fn follow(
        &mut self,
        work: &Work,
        effect: Effect,
        packets: &[(Address, Bytes)],
        original: &Applier,
    ) -> Result {
        self.is_due = false;
        // The address belongs to the process and not to its state. So the original still has it
        // when it executes the entry again after a panic.
        if matches!(work, Work::ReplyAt(..)) {
            _ = self.copy.handle(work.clone(), &mut |_, _| ());
            return Ok(());
        }
        let is_entry = matches!(work, Work::Apply(_));
        let Some(since) = self.since else {
            self.is_due = is_entry && original.is_at_index() && self.rng.random_ratio(1, PAUSE);
            return Ok(());
        };
        // These depend on what this process has sent before, which no snapshot contains.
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
                "at index {index} it has {found:?} and {sent:?}, not {packets:?}"
            )));
        }
        if is_entry && original.applied() >= since + FOLLOWED {
            self.compare(original, &original.snapshot())?;
            self.since = None;
        }
        Ok(())
    }

    /// Flushes the copy, and compares its replies with the `replies` that a flush of the original
    /// has sent.
    ///
    /// # Errors
    /// The copy sends different replies, or cannot be restored.
    pub fn flush(&mut self, replies: &[(Address, Bytes)], original: &Applier) -> Result {
        let mut sent = Vec::new();
        self.copy.flush(&mut |to, packet| {
            sent.extend(bundles::has_replies(&packet).then_some((to, packet)))
        });
        if self.since.is_some() && sent != replies {
            return Err(self.violation(format!(
                "at index {} it sends {sent:?}, not {replies:?}",
                original.applied()
            )));
        }
        if std::mem::take(&mut self.is_due) {
            self.restore(original)
        } else {
            Ok(())
        }
    }

    /// Compares the state of the copy with that of the original. `snapshot` is a current snapshot
    /// of the original.
    fn compare(&self, original: &Applier, snapshot: &[u8]) -> Result {
        let facts = |of: &Applier| {
            (
                of.state_hash(),
                of.messages(),
                of.sessions().len(),
                of.sessions().cached_bytes(),
            )
        };
        let is_equal = facts(&self.copy) == facts(original)
            && self.copy.timers() == original.timers()
            && self.copy.settings() == original.settings()
            && self.copy.snapshot() == snapshot;
        if is_equal {
            Ok(())
        } else {
            Err(self.violation(format!("its state differs at index {}", original.applied())))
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
