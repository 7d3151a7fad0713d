//! Checks that a replica restored from a snapshot behaves like the replica that took the snapshot.
//!
//! The checker runs a second applier, called the *copy*, next to the node's own. Whenever the
//! original takes a snapshot, and also at random indexes, the copy is restored from a snapshot of
//! the original. Both then execute the same few entries, and must send the same packets and reach
//! the same state. This finds state that the snapshot omits, even if the state hash omits it too.
//!
//! See docs/internals/protocol/invariants.md#same-log-same-state.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, ApplierConfig, Effect, Work};
use hovercraft_core::service::Machine;
use hovercraft_core::{LogIndex, NodeId};
use r2p2::Address;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::self_check;
use super::violation::{Result, Violation};
use crate::bundles;

const MEAN_ENTRIES_BETWEEN_RESTORES: u32 = 128;
const ENTRIES_BEFORE_COMPARISON: u64 = 16;

/// A copy of an applier that is repeatedly restored from the original's snapshots.
#[derive(Debug)]
pub struct Restored {
    node: NodeId,
    copy: Applier,
    rng: SmallRng,
    /// Index of the restored snapshot, while the copy is following the original.
    restored_index: Option<LogIndex>,
    should_restore_at_flush: bool,
    /// How many more times the original has sent each event than the copy, since the last flush.
    /// No snapshot says which sessions get packed events, so they may leave at different times.
    events: BTreeMap<(Address, Bytes), i64>,
    /// Whether the original has sent events since the last flush that the copy knows nothing of.
    has_retransmitted: bool,
}

impl Restored {
    /// Creates the copy with its own instance of the service.
    pub fn new(service: Box<dyn Machine>, config: ApplierConfig, rng: SmallRng) -> Self {
        Self {
            node: config.me,
            copy: Applier::new(service, config),
            rng,
            restored_index: None,
            should_restore_at_flush: false,
            events: BTreeMap::new(),
            has_retransmitted: false,
        }
    }

    /// Suspends the comparison, because the original's state was replaced or no longer results from
    /// the log.
    pub fn stop_following(&mut self) {
        self.restored_index = None;
        self.should_restore_at_flush = false;
    }

    /// Restores the copy from a snapshot of the original, and checks that their states are equal.
    ///
    /// Does nothing while the copy is still following an earlier snapshot. The original must have
    /// no unflushed replies.
    pub fn restore(&mut self, original: &Applier) -> Result {
        // The original falls behind when it re-executes its log to skip an entry.
        if self.restored_index.is_some() || self.copy.applied() > original.applied() {
            return Ok(());
        }

        self.copy.flush(&mut |_, _| ());
        self.events.clear();
        let snapshot = original.snapshot();
        self.restored_index = Some(original.applied());
        self.copy
            .restore(&mut &snapshot[..])
            .map_err(|error| self.violation(format!("failed to load it: {error}")))?;
        let epoch = Work::Epoch(original.membership_epoch());
        _ = self.copy.handle(epoch, &mut |_, _| ());

        self_check::check_applier(self.node, &self.copy)?;
        self.compare(original, &snapshot)
    }

    /// Checks that `work` produces the original's `effect` and `packets` on the copy. While the
    /// copy isn't following, this may schedule a restore instead.
    pub fn mirror_work(
        &mut self,
        work: &Work,
        effect: Effect,
        packets: &[(Address, Bytes)],
        original: &Applier,
    ) -> Result {
        self.should_restore_at_flush = false;
        // A reply address isn't in any snapshot, and the original still has it when it re-executes
        // an entry after a panic, so the copy must always get it too.
        if matches!(work, Work::ReplyAt(..)) {
            _ = self.copy.handle(work.clone(), &mut |_, _| ());
            return Ok(());
        }

        let is_entry = matches!(work, Work::Apply(_));
        let Some(restored_index) = self.restored_index else {
            self.should_restore_at_flush = is_entry
                && original.is_at_index()
                && self.rng.random_ratio(1, MEAN_ENTRIES_BETWEEN_RESTORES);
            return Ok(());
        };

        // The results of this work depend on what the process sent earlier, which isn't in any
        // snapshot.
        if matches!(
            work,
            Work::Pull { .. } | Work::Probe { .. } | Work::Retransmit { .. }
        ) {
            self.has_retransmitted = true;
            return Ok(());
        }
        if matches!(work, Work::LocalRead { .. }) {
            return Ok(());
        }

        let mut sent = Vec::new();
        let found = self
            .copy
            .handle(work.clone(), &mut |to, packet| sent.push((to, packet)));
        if found != Ok(effect) || !self.are_replies_equal(packets, &sent) {
            let index = original.applied();
            return Err(self.violation(format!(
                "produced {found:?} and {sent:?} at index {index}, expected {packets:?}"
            )));
        }

        if is_entry && original.applied() >= restored_index + ENTRIES_BEFORE_COMPARISON {
            self.compare(original, &original.snapshot())?;
            self.restored_index = None;
        }
        Ok(())
    }

    /// Compares the copy's flushed replies with the original's, then performs any scheduled
    /// restore.
    pub fn flush(&mut self, replies: &[(Address, Bytes)], original: &Applier) -> Result {
        let mut sent = Vec::new();
        self.copy.flush(&mut |to, packet| {
            if bundles::is_for_client(&packet) {
                sent.push((to, packet));
            }
        });
        let are_replies_equal = self.are_replies_equal(replies, &sent);
        let are_events_equal = std::mem::take(&mut self.events).values().all(|it| *it == 0);
        let are_events_comparable = !std::mem::take(&mut self.has_retransmitted);
        let is_equal = are_replies_equal && (are_events_equal || !are_events_comparable);
        if self.restored_index.is_some() && !is_equal {
            return Err(self.violation(format!(
                "sent {sent:?} at index {}, expected {replies:?}",
                original.applied()
            )));
        }

        if std::mem::take(&mut self.should_restore_at_flush) {
            self.restore(original)?;
        }
        Ok(())
    }

    /// Compares all packets but the events, which are only counted.
    fn are_replies_equal(
        &mut self,
        original: &[(Address, Bytes)],
        copy: &[(Address, Bytes)],
    ) -> bool {
        let [original, copy] = [(original, 1), (copy, -1)].map(|(packets, sign)| {
            let (events, replies): (Vec<_>, Vec<_>) = packets
                .iter()
                .partition(|(_, packet)| bundles::has_events(packet));
            for (to, packet) in events {
                for event in bundles::comparable_packets(packet.clone()) {
                    *self.events.entry((*to, event)).or_default() += sign;
                }
            }
            replies
        });
        original == copy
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
            index: self.restored_index.unwrap_or_default(),
            what,
        }
    }
}
