//! Replicates the leader's log and tracks the followers' acknowledgements.
//!
//! A follower is *in step* if it has acknowledged recently and has been sent every entry. The
//! leader sends new entries to all such followers in one shared Append. The others catch up by
//! unicast: Raft probes for the last entry that both logs have in common, and the leader then sends
//! the rest as fast as the [`catch_up`] window allows. The leader retransmits only the entries that
//! a follower reports as missing.
//!
//! See docs/internals/protocol/normal-case.md#append and
//! docs/internals/protocol/loss.md#lost-or-reordered-append.

mod appends;
mod catch_up;
mod commit_notices;
mod followers;
mod heartbeats;
mod progress;
mod reach;
mod reported;
mod snapshot_floor;
#[cfg(test)]
mod tests;
mod timer;

use std::sync::Arc;

use r2p2::Instant;

use self::appends::{EntryRange, entries_budget, is_body_always_retransmitted};
use self::commit_notices::CommitNotices;
use self::heartbeats::Heartbeats;
pub(crate) use self::progress::FollowerProgress;
use self::snapshot_floor::SnapshotFloor;
use super::aggregation::Aggregation;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::log::LogRecord;
use crate::message::{Append, AppendAck, Message};
use crate::node::context::Context;
use crate::node::replica::Replica;
use crate::node::roles::election::Election;

pub(super) use self::followers::Followers;

#[derive(Debug)]
pub(crate) struct Replicator {
    config: Arc<NodeConfig>,
    followers: Followers,
    /// Next index to send in the shared Append.
    next_shared_index: LogIndex,
    heartbeats: Heartbeats,
    commit_notices: CommitNotices,
    snapshot_floor: SnapshotFloor,
}

impl Replicator {
    /// `last` is the index of the term's first entry.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        members: &[MemberId],
        last: LogIndex,
        applied: LogIndex,
    ) -> Self {
        let mut followers = Followers::new(now, config, members);
        // Raft's own first Appends predate this state and were dropped, so probe each follower just
        // before the new entry.
        for follower in followers.iter_mut() {
            follower.schedule_probe(last - 1);
        }

        Self {
            config: Arc::clone(config),
            followers,
            next_shared_index: last + 1,
            heartbeats: Heartbeats::new(now),
            commit_notices: CommitNotices::default(),
            snapshot_floor: SnapshotFloor::new(applied),
        }
    }

    pub(super) fn followers(&self) -> &Followers {
        &self.followers
    }

    pub(crate) fn set_members(&mut self, now: Instant, members: &[MemberId]) {
        self.followers.set_members(now, members);
    }

    pub(crate) fn handle_applied(&mut self, index: LogIndex) {
        self.snapshot_floor.set_applied(index);
    }

    pub(crate) fn set_last_saved(&mut self, index: Option<LogIndex>) {
        self.snapshot_floor.set_last_saved(index);
    }

    /// Records that a follower's process has exited. It gets no retransmissions or reply
    /// assignments until it is heard again.
    pub(crate) fn record_exit(&mut self, member: MemberId) {
        if let Some(follower) = self.followers.get_mut(member) {
            follower.record_exit();
        }
    }

    pub(crate) fn tick_quorum_silence(
        &mut self,
        now: Instant,
        election: &mut Election,
        replica: &mut Replica,
    ) {
        self.heartbeats.tick_quorum_silence(
            now,
            self.config.me,
            &self.followers,
            election,
            replica,
        );
    }

    /// Logs the followers whose state has changed since the last call.
    ///
    /// Call this on each tick. A follower on a lossy link can fall out of step and return within
    /// one batch, so logging where that happens would produce a line per lost datagram.
    pub(crate) fn log_changes(&mut self, now: Instant, raft: &Consensus) {
        let elected_at = self.followers.elected();
        for follower in self.followers.iter_mut() {
            follower.log_change(now, elected_at, &self.config, raft);
        }
    }

    /// Returns the acknowledgement to pass to Raft, or `None` if `from` isn't a follower.
    pub(crate) fn record_ack(
        &mut self,
        now: Instant,
        from: MemberId,
        ack: &AppendAck,
        raft: &Consensus,
    ) -> Option<AppendAck> {
        let elected_at = self.followers.elected();
        self.followers
            .get_mut(from)?
            .record_ack(now, elected_at, ack, &self.config);

        // Once the logs are known to match, a rejection only reports a gap, which we repair
        // ourselves. Raft would go back to probing, at one datagram per round trip.
        let is_replicating = raft
            .peer_progress(from)
            .is_some_and(|(_, replicating)| replicating);
        Some(AppendAck {
            reject: if is_replicating { None } else { ack.reject },
            ..*ack
        })
    }

    /// Sends a follower what it is missing, after Raft has counted `ack`. Returns whether it is in
    /// step.
    pub(crate) fn follow_up_on_ack(
        &mut self,
        from: MemberId,
        ack: &AppendAck,
        cx: &mut Context<'_>,
    ) -> bool {
        let Some(follower) = self.followers.get_mut(from) else {
            return false;
        };
        follower.follow_up_on_ack(ack, &self.snapshot_floor, &self.config, cx)
    }

    /// Records indexes relayed by the aggregator. They may be stale, so they don't prove that the
    /// follower is alive.
    ///
    /// Returns whether `matched` is new and must be passed to Raft, or `None` if `from` isn't a
    /// follower.
    pub(crate) fn record_aggregated_progress(
        &mut self,
        from: MemberId,
        matched: LogIndex,
        applied: LogIndex,
    ) -> Option<bool> {
        let follower = self.followers.get_mut(from)?;
        Some(follower.record_aggregated_progress(matched, applied))
    }

    pub(crate) fn sync_match_index(&mut self, now: Instant, from: MemberId, raft: &Consensus) {
        if let Some((matched, _)) = raft.peer_progress(from)
            && let Some(follower) = self.followers.get_mut(from)
        {
            follower.advance_match_index(now, matched, 0);
        }
    }

    pub(crate) fn retain_log_for_snapshot(&mut self, member: MemberId, index: LogIndex) {
        if let Some(follower) = self.followers.get_mut(member) {
            follower.hold(index);
        }
    }

    pub(crate) fn send_behind(&mut self, to: MemberId, cx: &mut Context<'_>) {
        if let Some(follower) = self.followers.get_mut(to) {
            follower.send_behind(&self.snapshot_floor, cx);
        }
    }

    pub(crate) fn check(&self, members: &[MemberId], raft: &Consensus) -> Result<(), String> {
        let last = raft.log().last();
        self.followers.check(members, last)?;
        invariant!(
            self.next_shared_index <= last + 1,
            "entry {} is next, but the log ends at {last}",
            self.next_shared_index
        );
        self.commit_notices.check(raft)
    }
}

impl Replicator {
    pub(crate) fn schedule_heartbeat(&mut self) {
        self.heartbeats.schedule();
    }

    pub(crate) fn schedule_probe(&mut self, to: MemberId, prev: LogIndex) {
        if let Some(follower) = self.followers.get_mut(to) {
            follower.schedule_probe(prev);
        }
    }

    /// Sends any probes, new entries, commit notice and heartbeat that are due.
    ///
    /// `is_commit_awaited(old, new)` tells whether a node is waiting for entries between those two
    /// commit indexes.
    pub(crate) fn replicate(
        &mut self,
        log_time: Instant,
        is_commit_awaited: impl FnOnce(LogIndex, LogIndex) -> bool,
        aggregation: &mut Aggregation,
        cx: &mut Context<'_>,
    ) {
        let last = cx.raft.log().last();
        for follower in self.followers.iter_mut() {
            follower.send_probe(&self.snapshot_floor, &self.config, cx);
            follower.fall_out_if_lagging(cx.now, last, &self.config);
        }

        if self.next_shared_index <= last && self.followers.in_step_count() > 0 {
            self.send_new_entries(last, aggregation, cx);
        }
        // Even if no follower was in step, because catch-up will deliver these entries.
        self.next_shared_index = last + 1;

        // After the shared Append, so that a follower that gets back in step here doesn't count as
        // a receiver of entries that it's also being sent by unicast.
        for follower in self.followers.iter_mut() {
            follower.catch_up(&self.config, cx);
        }
        self.commit_notices.send_if_awaited(
            aggregation.announced(),
            is_commit_awaited,
            &self.followers,
            cx,
        );
        self.heartbeats
            .send_if_due(log_time, &mut self.followers, &self.config, cx);
    }

    /// Retransmits overdue entries, in a shared Append if several followers need them and otherwise
    /// by unicast.
    pub(crate) fn retransmit_unacknowledged(
        &mut self,
        aggregation: &Aggregation,
        cx: &mut Context<'_>,
    ) {
        let mut shared = Vec::new();
        let mut unicast = Vec::new();
        for follower in self.followers.iter_mut() {
            let Some(entries) = follower.take_overdue(&self.config, cx) else {
                continue;
            };
            if follower.is_in_step() {
                shared.push((follower.member(), entries));
            } else {
                unicast.push((follower.member(), entries));
            }
        }
        // A multicast would also wake the followers that have the entries.
        if shared.len() == 1 {
            unicast.append(&mut shared);
        }

        for (member, entries) in unicast {
            if let Some(follower) = self.followers.get_mut(member) {
                follower.retransmit(entries, &self.config, cx);
            }
        }

        let members: Vec<MemberId> = shared.iter().map(|(member, _)| *member).collect();
        let merged = shared
            .into_iter()
            .map(|(_, entries)| entries)
            .reduce(EntryRange::merge);
        if let Some(entries) = merged {
            let is_receiver = |follower: &FollowerProgress| members.contains(&follower.member());
            // Retransmissions are never armed, so that they don't depend on the aggregator.
            self.send_entries(is_receiver, entries, 0, aggregation, cx);
        }
    }

    /// Retransmits as if every running timer had expired.
    pub(crate) fn retransmit_now(&mut self, aggregation: &Aggregation, cx: &mut Context<'_>) {
        for follower in self.followers.iter_mut() {
            follower.expire_timer(cx.now);
        }
        self.retransmit_unacknowledged(aggregation, cx);
    }

    /// Sends the entries up to `last` to the followers that are in step.
    fn send_new_entries(
        &mut self,
        last: LogIndex,
        aggregation: &mut Aggregation,
        cx: &mut Context<'_>,
    ) {
        let raft = cx.raft;
        for follower in self.followers.iter_mut() {
            if follower.is_in_step() {
                follower.record_sent(cx.now, last);
            }
        }
        self.commit_notices
            .record_append(raft.commit(), raft.persisted());

        // Settings may span several datagrams, which the aggregator can't reassemble.
        let is_direct = raft.log().settings_since() >= self.next_shared_index;
        let arm = aggregation.arm_id_for_append(last, is_direct, cx.now, raft);
        let entries = EntryRange {
            range: self.next_shared_index..=last,
            bytes_max: usize::MAX,
        };
        self.send_entries(FollowerProgress::is_in_step, entries, arm, aggregation, cx);
    }

    /// Sends `entries` to the selected followers, in shared Appends except in `raft` mode.
    fn send_entries(
        &self,
        is_receiver: impl Fn(&FollowerProgress) -> bool,
        entries: EntryRange,
        arm: u64,
        aggregation: &Aggregation,
        cx: &mut Context<'_>,
    ) {
        let is_spread = self.config.mode.is_spread();
        // In `raft` mode, only an entry's first Append carries a large body. A copy might never
        // cross a congested link whole, so the follower fetches it in pieces instead.
        let has_inline_body = |index, record: &LogRecord| {
            !is_spread
                && (index >= self.next_shared_index
                    || is_body_always_retransmitted(record, &self.config))
        };
        let appends = entries.into_appends(
            entries_budget(&self.config, cx.out),
            has_inline_body,
            cx.raft,
        );

        if !is_spread {
            let receivers = self
                .followers
                .iter()
                .filter(|follower| is_receiver(follower));
            for follower in receivers {
                for append in &appends {
                    follower.send(append.clone(), cx);
                }
            }
            return;
        }

        for append in appends {
            cx.counters().appends_shared += 1;
            let message = Message::Append(Append { arm, ..append });
            // Without multicast, an armed aggregator does the fan-out.
            if arm != 0 && aggregation.relays_by_unicast() {
                cx.out.send_to_aggregator(cx.raft.term(), &message);
            } else {
                self.followers.send_to_group(&message, cx);
            }
        }
    }
}
