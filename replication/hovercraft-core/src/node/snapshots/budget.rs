//! The room on a node's disk, and what the node keeps there for others (protocol.md §7.19).
//!
//! A node *lends* room when it keeps journal, views or old snapshots for another member or a backup.
//! It does so while they make progress, and only above its *reserve*. The one exception is a view
//! of the newest checkpoint while execution stands still.
//!
//! | free room | the node |
//! |---|---|
//! | half of what it could lend is gone | is *pressed*: it asks the leader to slow clients down |
//! | below the reserve | is *short*: it gives up all that it has lent, and frees its journal |
//! | below the [floor](DiskSpace::floor) | is *full*: it takes no new entries, and hands over leadership |
//!
//! Members tell each other about this in a [`DiskReport`], but only while there is something to tell.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use super::checkpoints::UNSAVED_MAX;
use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId};
use crate::message::DiskReport;
use crate::storage::DiskSpace;

/// Interval at which a node tells the other members the state of its disk and which log entries it
/// needs them to keep. It reports only while that is needed.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// Time for which another member's report on its disk space stays valid. If the report asks this
/// node to retain log entries, that request may stay in effect for longer.
const REPORT_VALID: Duration = Duration::from_secs(1);

/// Tracks a node's free disk space, and how much of it may hold data for other members. See the
/// [module](self). A node without a disk always has room.
#[derive(Debug)]
pub(crate) struct Budget {
    config: Arc<NodeConfig>,
    /// The last measurement of free disk space, minus the bytes of the entries that were not
    /// persisted then, or were given to the journal since.
    room: Option<DiskSpace>,
    /// Size in bytes of the log entries that still have to be passed to the write-ahead log, but
    /// are already deducted from `room`, the estimated free disk space.
    spent_ahead: usize,
    /// Bytes of disk space reserved for the service's key-value tables, while this node lacks them
    /// and waits for a copy from another member. The node's write-ahead log cannot shrink until
    /// that copy arrives.
    promised: u64,
    /// Bytes of disk space reserved for a snapshot that will let this node compact its write-ahead
    /// log. While this is in force, the node accepts new entries only if the free space covers this
    /// reservation plus twice the usual minimum free space.
    for_snapshot: Option<u64>,
    /// Bytes by which the write-ahead log must still grow before `for_snapshot` is in force.
    reserves_after: u64,
    /// The last disk report of each member, and when it arrived.
    reports: BTreeMap<MemberId, (DiskReport, Instant)>,
    /// The log index after which this node must keep its entries, because another member still
    /// needs them. If several members do, this is the lowest such index.
    held: Option<LogIndex>,
    /// The most free disk space, in bytes, that this node has had since it began keeping old log
    /// entries or snapshots for others. It keeps them for another member or for a backup. `None`
    /// while it keeps no such data.
    lends_from: Option<u64>,
    /// Set after the node has run out of disk space, and has dropped data that it kept for other
    /// members or backups. Holds the number of bytes that it lacked, and the time until which it
    /// keeps no such data.
    refusal: Option<(u64, Instant)>,
    /// The last disk report that this node has sent, and when the next one is due.
    sent: (DiskReport, Instant),
}

impl Budget {
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        let (config, reports, sent) = (Arc::clone(config), BTreeMap::new(), Default::default());
        Self {
            config,
            room: None,
            spent_ahead: 0,
            promised: 0,
            for_snapshot: None,
            reserves_after: 0,
            reports,
            held: None,
            lends_from: None,
            refusal: None,
            sent,
        }
    }

    /// Records a measurement of the free disk space. Returns whether the disk was full or below its
    /// reserve, and no longer is.
    pub(super) fn set_room(&mut self, room: DiskSpace) -> bool {
        let (was_full, was_short) = (self.is_full(), self.missing_for(0) > 0);
        (self.room, self.spent_ahead) = (Some(room), 0);
        was_full && !self.is_full() || was_short && self.missing_for(0) == 0
    }

    /// The estimated free disk space; `None` before the first measurement.
    pub(super) fn room(&self) -> Option<DiskSpace> {
        self.room
    }

    /// Deducts `bytes`, by which the write-ahead log grows, from the estimated free disk space.
    /// Bytes that `spend_ahead` has deducted in advance are not deducted again.
    #[inline]
    pub(super) fn spend(&mut self, bytes: usize) {
        if let Some(room) = &mut self.room {
            room.available = room.available.saturating_sub(bytes.saturating_sub(self.spent_ahead) as u64);
            self.spent_ahead = self.spent_ahead.saturating_sub(bytes);
            self.reserves_after = self.reserves_after.saturating_sub(bytes as u64);
        }
    }

    /// Subtracts `bytes` from the free disk space in advance. A later call of
    /// [`spend`](Self::spend) does not count them again.
    #[inline]
    pub(super) fn spend_ahead(&mut self, bytes: usize) {
        if let Some(room) = &mut self.room {
            room.available = room.available.saturating_sub(bytes as u64);
            self.spent_ahead += bytes;
        }
    }

    /// Whether the disk is so full that the node accepts no new entries.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.room.is_some_and(|room| {
            let reserved = self.for_snapshot.filter(|_| self.spent_ahead as u64 >= self.reserves_after);
            room.available < reserved.map_or(room.floor(), |bytes| 2 * room.floor() + bytes)
                || self.promised > 0 && self.missing_for(self.promised) > 0
        })
    }

    /// Reserves `bytes` of disk space for a snapshot that this node takes. The reservation is in
    /// addition to twice the minimum free space (`DiskSpace::floor`). `None` ends the reservation. It
    /// comes into force when the journal has grown by `after` more bytes.
    pub(super) fn keep_for_snapshot(&mut self, bytes: Option<u64>, after: u64) {
        (self.for_snapshot, self.reserves_after) = (bytes, after);
    }

    /// Reserves `bytes` of disk space for tables that this node has yet to receive.
    pub(super) fn promise(&mut self, bytes: u64) {
        self.promised = bytes;
    }

    /// Bytes of disk space that the node lacks to write `bytes` and still keep its reserve free; 0
    /// if it has enough.
    pub(crate) fn missing_for(&self, bytes: u64) -> u64 {
        let needed = |room: DiskSpace| (2 * room.floor() + self.headroom()).saturating_add(bytes);
        self.room.map_or(0, |room| needed(room).saturating_sub(room.available))
    }

    /// Returns the bytes of disk space to keep free for unsaved changes to the service's tables.
    /// This comes on top of the general reserve, which is twice `DiskSpace::floor`. That floor is the
    /// minimum free space below which a node accepts no log entries.
    pub(super) fn headroom(&self) -> u64 {
        let unsaved = self.config.limits.snapshots.for_checkpoints().after_bytes as u64 * UNSAVED_MAX;
        self.room.map_or(0, |room| unsaved.min(room.size / 16))
    }

    /// Returns how many more bytes of free disk space this node needs to receive a snapshot of size
    /// `bytes`. The snapshot may use part of the space that is normally kept free. This is allowed
    /// because the node cannot compact its journal until it has the snapshot.
    pub(crate) fn missing_to_receive(&self, bytes: u64) -> u64 {
        let missing = |room: DiskSpace| (room.floor() * 3 / 2).saturating_add(bytes).saturating_sub(room.available);
        self.room.map_or(0, missing)
    }

    /// Number of bytes by which the journal must have grown to justify a new snapshot while the
    /// node is short of disk space.
    pub(super) fn worth_freeing(&self) -> u64 {
        self.room.map_or(u64::MAX, |room| room.floor() / 2)
    }

    /// Returns how many more bytes of disk space the node would need to retain old log entries and
    /// snapshots for other members or for backups. Returns 0 if it has enough.
    pub(crate) fn missing(&self) -> u64 {
        self.missing_for(self.promised).max(self.refusal.map_or(0, |(missing, _)| missing))
    }

    /// Bytes by which the free disk space has shrunk since the node began to retain old log entries
    /// or snapshots for other members or backups.
    pub(super) fn lent(&self) -> u64 {
        self.lends_from.zip(self.room).map_or(0, |(from, room)| from.saturating_sub(room.available))
    }

    /// Stops retaining old log entries and snapshots for other members and backups for a while,
    /// because the disk lacked `missing` bytes. Without the pause, another attempt would use the
    /// freed space at once, and fail in the same way.
    pub(super) fn refuse(&mut self, now: Instant, missing: u64) {
        self.refusal = Some((missing.max(1), now + self.config.limits.snapshots.retry_after));
        (self.held, self.lends_from) = (None, None);
    }

    pub(super) fn has_refused(&self) -> bool {
        self.refusal.is_some()
    }

    /// Returns the index after which this node retains all log entries because another member still
    /// needs them. With several such members, it is the lowest of their indexes.
    #[inline]
    pub(crate) fn held(&self) -> Option<LogIndex> {
        self.held
    }

    /// The members that have asked this node to keep its log, each with the index after which it
    /// needs the entries.
    pub(crate) fn holds(&self) -> impl Iterator<Item = (MemberId, LogIndex)> {
        self.reports.iter().filter_map(|(member, (report, _))| Some((*member, report.needs_after?)))
    }

    /// Records the disk report of the member `from`.
    pub(super) fn handle_report(&mut self, now: Instant, from: MemberId, report: DiskReport) {
        self.reports.insert(from, (report, now));
        self.follow_holds();
    }

    /// The last report in which `member` has stated its disk's condition and the log entries that
    /// it needs, unless that report has expired.
    pub(crate) fn report_of(&self, now: Instant, member: MemberId) -> Option<DiskReport> {
        self.reports.get(&member).filter(|(_, at)| now.since(*at) < REPORT_VALID).map(|(report, _)| *report)
    }

    /// The members' disk reports that have not expired.
    pub(super) fn reports(&self, now: Instant) -> impl Iterator<Item = DiskReport> {
        self.reports.keys().filter_map(move |member| self.report_of(now, *member))
    }

    /// Whether any member, including this node, is running out of disk space while it retains data
    /// for other members or backups. The leader should then slow clients down.
    pub(crate) fn is_any_pressed(&self, now: Instant) -> bool {
        self.is_pressed() || self.reports(now).any(|report| report.is_pressed)
    }

    pub(super) fn is_pressed(&self) -> bool {
        self.lends_from.is_some() && self.missing_for(self.lent()) > 0
    }

    /// Drops the expired reports in which other members state their disk space and the log entries
    /// that they need. Called at every tick. `has_readers` says whether another process is reading
    /// a snapshot of this node.
    pub(super) fn tick(&mut self, now: Instant, has_readers: bool) {
        let kept_for = self.config.limits.snapshots.keep_after_use.max(REPORT_VALID);
        self.reports.retain(|_, (_, at)| now.since(*at) < kept_for);
        self.refusal.take_if(|(_, until)| now >= *until);
        self.follow_holds();
        let available = self.room.map(|room| room.available).filter(|_| has_readers || self.held.is_some());
        self.lends_from = available.map(|available| available.max(self.lends_from.unwrap_or(0)));
    }

    /// Returns whether to send `report` to the other members now, and if so records it as sent. The
    /// report describes this node's disk space and the log entries that it needs from them.
    ///
    /// A report is due at once when this node starts or stops needing entries, asking for reports,
    /// or running out of space. It is repeated periodically while any of these lasts, or while
    /// another member asks for reports.
    pub(super) fn is_due(&mut self, now: Instant, report: DiskReport) -> bool {
        let news = |of: DiskReport| (of.needs_after.is_some(), of.asks, of.is_full, of.is_pressed);
        let is_needed = news(report) != Default::default() || self.reports(now).any(|report| report.asks);
        let is_due = news(report) != news(self.sent.0) || is_needed && now >= self.sent.1;
        if is_due {
            self.sent = (report, now + REPORT_EVERY);
        }
        is_due
    }

    fn follow_holds(&mut self) {
        self.held = self.holds().map(|(_, index)| index).min().filter(|_| self.refusal.is_none());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};
    use crate::membership::Membership;

    const OTHER: MemberId = MemberId::new(NodeId(2), Incarnation(1));
    const MIB: u64 = 1 << 20;

    #[test]
    fn a_node_that_lends_room_is_pressed_before_it_is_short_and_short_before_it_is_full() {
        let mut budget = Budget::new(&Arc::new(NodeConfig::new(OTHER, Membership::of_voters([]))));
        budget.handle_report(Instant::ZERO, OTHER, DiskReport { needs_after: Some(7), ..DiskReport::default() });
        let mut at = |available| {
            budget.set_room(DiskSpace { available: available * MIB, size: 4096 * MIB });
            budget.tick(Instant::ZERO, false);
            (budget.is_pressed(), budget.missing() / MIB, budget.is_full())
        };
        // The reserve has two floors of 8 MiB, and 64 MiB of unsaved changes.
        let expected = [(false, 0, false), (false, 0, false), (true, 0, false), (true, 1, false), (true, 73, true)];
        assert_eq!([280, 180, 179, 79, 7].map(&mut at), expected);
    }

    #[test]
    fn a_node_receives_a_snapshot_into_its_reserve_but_not_into_its_floor() {
        let mut budget = Budget::new(&Arc::new(NodeConfig::new(OTHER, Membership::of_voters([]))));
        budget.set_room(DiskSpace { available: 30 * MIB, size: 4096 * MIB });
        assert_eq!([18, 20].map(|len| budget.missing_to_receive(len * MIB)), [0, 2 * MIB]);
    }

    #[test]
    fn entries_wait_before_they_take_the_room_of_a_snapshot() {
        let mut budget = Budget::new(&Arc::new(NodeConfig::new(OTHER, Membership::of_voters([]))));
        budget.set_room(DiskSpace { available: 116 * MIB, size: 4096 * MIB });
        budget.keep_for_snapshot(Some(100 * MIB), 0);
        assert!(!budget.is_full());
        budget.spend_ahead(1);
        assert!(budget.is_full());
        budget.spend(1);
        budget.keep_for_snapshot(Some(100 * MIB - 1), 0);
        assert!(!budget.is_full(), "the byte counts once");
        budget.keep_for_snapshot(None, 0);
        assert!(!budget.is_full());
        budget.keep_for_snapshot(Some(100 * MIB), 2);
        budget.spend(1);
        assert!(!budget.is_full(), "the reservation is not in force yet");
        budget.spend(1);
        assert!(budget.is_full());
    }

    #[test]
    fn a_hold_outlasts_a_short_silence_but_no_refusal() {
        let mut budget = Budget::new(&Arc::new(NodeConfig::new(OTHER, Membership::of_voters([]))));
        let after = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        budget.handle_report(after(0), OTHER, DiskReport { needs_after: Some(7), ..DiskReport::default() });
        let held_at = |budget: &mut Budget, seconds| {
            budget.tick(after(seconds), false);
            budget.held()
        };
        assert_eq!(held_at(&mut budget, 5), Some(7));
        budget.refuse(after(5), 100);
        assert_eq!(budget.missing(), 100);
        assert_eq!([14, 15, 30].map(|seconds| held_at(&mut budget, seconds)), [None, Some(7), None]);
    }
}
