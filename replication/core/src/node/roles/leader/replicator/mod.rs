//! Sends the leader's log to its followers, and follows their acknowledgements
//! (docs/internals/protocol/normal-case.md#append to docs/internals/protocol/normal-case.md#commit,
//! docs/internals/protocol/loss.md#lost-or-reordered-append).
//!
//! A follower is *in step* while it has been sent every entry of the log. All followers in step
//! receive new entries by one shared Append. Any other follower is brought into step by unicast:
//! Raft first finds the last entry that both logs share, then entries follow as fast as the window
//! of [`catch_up`] allows. A follower reports the gaps in what it receives, and gets only those
//! again. Entries that only the journal has are sent when the node has read them back.
//!
//! | Part | Decides |
//! |---|---|
//! | [`Replicator`] | what the shared Append carries, and the order in which the other parts send |
//! | [`Heartbeats`] | whether a heartbeat is sent, and who must answer it |
//! | [`CommitNotices`] | whether the commit index needs a message of its own |
//! | [`Followers`] | whether a quorum is heard, and which follower can answer a client or lead |
//! | [`Progress`] | whether one follower is in step, and what it is sent by unicast |
//! | [`SnapshotFloor`] | which snapshot a follower needs |
//!
//! Each `Progress` has its own retransmission [`timer`], [`catch_up`] window, [`reach`] of
//! multicast, and the values that the follower has [`reported`].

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

use self::appends::{Entries, entries_budget, is_retransmitted_with};
use self::commit_notices::CommitNotices;
use self::heartbeats::Heartbeats;
use self::progress::Progress;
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

/// The followers of a leader, and what each of them has been sent.
#[derive(Debug)]
pub(crate) struct Replicator {
    config: Arc<NodeConfig>,
    followers: Followers,
    /// First index that has not been sent in the shared Append, which goes to all followers that
    /// are in step (caught up).
    next: LogIndex,
    heartbeats: Heartbeats,
    commit_notices: CommitNotices,
    snapshot_floor: SnapshotFloor,
}

/// Methods that update the leader's set of followers, and process the followers' acknowledgements.
impl Replicator {
    /// Creates the replication state of a newly elected leader, whose followers are `members`.
    /// `last` is the index of the leader's last log entry, which is the first entry of its term.
    /// The leader has executed the log up to `applied`.
    pub(crate) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        members: &[MemberId],
        last: LogIndex,
        applied: LogIndex,
    ) -> Self {
        let mut followers = Followers::new(now, config, members);
        // Raft's own first Appends were dropped, because they came before this state existed. So
        // each follower is probed just before the new entry.
        for follower in followers.iter_mut() {
            follower.owe_probe(last - 1);
        }

        Self {
            config: Arc::clone(config),
            followers,
            next: last + 1,
            heartbeats: Heartbeats::new(now),
            commit_notices: CommitNotices::default(),
            snapshot_floor: SnapshotFloor::new(applied),
        }
    }

    pub(super) fn followers(&self) -> &Followers {
        &self.followers
    }

    /// Adopts a changed membership: `members` are the followers from now on.
    pub(crate) fn set_members(&mut self, now: Instant, members: &[MemberId]) {
        self.followers.set_members(now, members);
    }

    /// Notes that this node has executed the entries up to `index`.
    pub(crate) fn handle_applied(&mut self, index: LogIndex) {
        self.snapshot_floor.set_applied(index);
    }

    /// Notes whether the service has panicked on this node.
    pub(crate) fn set_halted(&mut self, is_halted: bool) {
        self.snapshot_floor.set_halted(is_halted);
    }

    /// Records that the process of a follower has ended. Until that member is heard again, nothing
    /// is retransmitted to it, and it is not chosen to reply to clients.
    pub(crate) fn note_exit(&mut self, member: MemberId) {
        if let Some(follower) = self.followers.get_mut(member) {
            follower.note_exit();
        }
    }

    /// Updates the count of how long this leader has gone without hearing from a quorum. Called at
    /// every tick of Raft's clock.
    pub(crate) fn count_silence(
        &mut self,
        now: Instant,
        election: &mut Election,
        replica: &mut Replica,
    ) {
        self.heartbeats
            .count_silence(now, self.config.me, &self.followers, election, replica);
    }

    /// Records the applied index, wall-clock reading and service version that the follower `from`
    /// reports in `ack`. `time` is the arrival time on the clock with which the leader timestamps
    /// log entries. Returns the acknowledgement to pass to Raft, or `None` if `from` is not a
    /// follower.
    pub(crate) fn note_ack(
        &mut self,
        now: Instant,
        time: Instant,
        from: MemberId,
        ack: &AppendAck,
        raft: &Consensus,
    ) -> Option<AppendAck> {
        let elected = self.followers.elected();
        self.followers
            .get_mut(from)?
            .note_ack(now, time, elected, ack, &self.config);

        // Once a follower's log is known to match up to some index, a rejection only means that
        // entries behind that index are missing. The leader retransmits them from there. If Raft
        // saw the rejection, it would probe again, with one datagram per round trip.
        let is_replicating = raft.peer(from).is_some_and(|(_, replicating)| replicating);
        let is_gap = is_replicating && ack.reject.is_some();
        Some(AppendAck {
            reject: ack.reject.filter(|_| !is_gap),
            ..*ack
        })
    }

    /// Updates the leader's record of the follower `from` after Raft has counted `ack`, and sends
    /// what the follower is missing. Returns whether it is in step, that is, receives the shared
    /// Appends.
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

    /// Records the `applied` index of the follower `from`, as relayed by the aggregator (the
    /// process that merges acknowledgements). Returns whether `matched` exceeds the follower's
    /// known match index, so that Raft must count it. Returns `None` if `from` is not a follower.
    /// The relayed indices may be old, so they do not show that the follower is alive.
    pub(crate) fn note_figures(
        &mut self,
        from: MemberId,
        matched: LogIndex,
        applied: LogIndex,
    ) -> Option<bool> {
        Some(self.followers.get_mut(from)?.note_figures(matched, applied))
    }

    /// Updates the progress of the follower `from` to the match index that Raft has recorded for
    /// it.
    pub(crate) fn follow_raft(&mut self, now: Instant, from: MemberId, raft: &Consensus) {
        if let Some(((matched, _), follower)) = raft.peer(from).zip(self.followers.get_mut(from)) {
            follower.acknowledged(now, matched, 0);
        }
    }

    /// Keeps the log after `index` for a follower that is receiving the snapshot at that index.
    pub(crate) fn hold(&mut self, member: MemberId, index: LogIndex) {
        if let Some(follower) = self.followers.get_mut(member) {
            follower.hold(index);
        }
    }

    /// Tells a follower that the log no longer has the entries that it needs.
    pub(crate) fn send_behind(&mut self, to: MemberId, cx: &mut Context<'_>) {
        if let Some(follower) = self.followers.get_mut(to) {
            follower.send_behind(&self.snapshot_floor, cx);
        }
    }

    /// Checks the invariants of the leader's replication state. The tracked followers must be
    /// exactly `members`. No follower's sent or acknowledged index may exceed the leader's last log
    /// index.
    pub(crate) fn check(&self, members: &[MemberId], raft: &Consensus) -> Result<(), String> {
        let last = raft.log().last();
        self.followers.check(members, last)?;
        invariant!(
            self.next <= last + 1,
            "entry {} is next, but the log ends at {last}",
            self.next
        );
        self.commit_notices.check(raft)
    }
}

/// Methods that send Appends and heartbeats to the followers.
impl Replicator {
    /// Makes the leader send a heartbeat after it has handled the current batch of inputs.
    pub(crate) fn owe_heartbeat(&mut self) {
        self.heartbeats.owe();
    }

    /// Makes a probe due with the next batch: an Append that shows whether the log of a follower
    /// matches at `prev`.
    pub(crate) fn owe_probe(&mut self, to: MemberId, prev: LogIndex) {
        if let Some(follower) = self.followers.get_mut(to) {
            follower.owe_probe(prev);
        }
    }

    /// Sends the followers any new entries, the commit index, and a heartbeat if one is due. The
    /// heartbeat carries `time`, the leader's timestamp for log entries. Followers that are caught
    /// up share one Append. Each other follower gets as many entries as its send window allows.
    ///
    /// A separate message with the commit index is sent only if `is_awaited(told, commit)` returns
    /// true. That means that a node waits for entries between the last announced commit index and
    /// the current one.
    pub(crate) fn replicate(
        &mut self,
        time: Instant,
        is_awaited: impl FnOnce(LogIndex, LogIndex) -> bool,
        aggregation: &mut Aggregation,
        cx: &mut Context<'_>,
    ) {
        let last = cx.raft.log().last();
        for follower in self.followers.iter_mut() {
            follower.send_probe(&self.snapshot_floor, &self.config, cx);
            follower.fall_out_if_lagging(cx.now, last, &self.config);
        }

        if self.next <= last && self.followers.in_step() > 0 {
            self.send_new_entries(last, aggregation, cx);
        }
        self.next = last + 1;

        for follower in self.followers.iter_mut() {
            follower.catch_up(&self.config, cx);
        }
        self.commit_notices
            .send(aggregation.announced(), is_awaited, &self.followers, cx);
        self.heartbeats
            .send(time, &mut self.followers, &self.config, cx);
    }

    /// Retransmits the entries that were not acknowledged in time: by one Append for all if several
    /// followers miss them, else by unicast.
    pub(crate) fn retransmit_unacknowledged(
        &mut self,
        aggregation: &Aggregation,
        cx: &mut Context<'_>,
    ) {
        let mut shared = Vec::new();
        let mut single = Vec::new();
        for follower in self.followers.iter_mut() {
            let Some(entries) = follower.take_overdue(&self.config, cx) else {
                continue;
            };
            let overdue = if follower.is_in_step() {
                &mut shared
            } else {
                &mut single
            };
            overdue.push((follower.member(), entries));
        }
        if shared.len() == 1 {
            single.append(&mut shared);
        }

        for (member, entries) in single {
            if let Some(follower) = self.followers.get_mut(member) {
                follower.retransmit(entries, &self.config, cx);
            }
        }

        let members: Vec<MemberId> = shared.iter().map(|(member, _)| *member).collect();
        if let Some(entries) = shared
            .into_iter()
            .map(|(_, entries)| entries)
            .reduce(Entries::merge)
        {
            let is_receiver = |follower: &Progress| members.contains(&follower.member());
            // Retransmissions carry no arm id, so that they never depend on the aggregator.
            self.send_entries(is_receiver, entries, 0, aggregation, cx);
        }
    }

    /// Retransmits unacknowledged entries now, as if every running retransmission timer had
    /// expired.
    pub(crate) fn retransmit_now(&mut self, aggregation: &Aggregation, cx: &mut Context<'_>) {
        for follower in self.followers.iter_mut() {
            follower.expire_timer(cx.now);
        }
        self.retransmit_unacknowledged(aggregation, cx);
    }

    /// Sends the entries from `next` to `last` to the followers in step.
    fn send_new_entries(
        &mut self,
        last: LogIndex,
        aggregation: &mut Aggregation,
        cx: &mut Context<'_>,
    ) {
        let raft = cx.raft;
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_in_step())
        {
            follower.was_sent(cx.now, last);
        }
        self.commit_notices
            .note_append(raft.commit(), raft.persisted());

        // Settings may need several datagrams, and the aggregator reads only single ones.
        let is_direct = raft.log().settings_since() >= self.next;
        let arm = aggregation.arm_for(last, is_direct, cx.now, raft);
        let entries = Entries {
            range: self.next..=last,
            bytes_max: usize::MAX,
        };
        self.send_entries(Progress::is_in_step, entries, arm, aggregation, cx);
    }

    /// Sends `entries` to the followers for which `is_receiver` returns true. Normally all of them
    /// share each Append. In mode `raft`, the baseline without multicast, each follower gets its
    /// own copy. `arm` is the aggregator's arm id, or 0 if the acknowledgements go to the leader.
    fn send_entries(
        &self,
        is_receiver: impl Fn(&Progress) -> bool,
        entries: Entries,
        arm: u64,
        aggregation: &Aggregation,
        cx: &mut Context<'_>,
    ) {
        let is_spread = self.config.mode.is_spread();
        let brings_body = |index, record: &LogRecord| {
            !is_spread && (index >= self.next || is_retransmitted_with(record, &self.config))
        };
        let appends =
            entries.into_appends(entries_budget(&self.config, cx.out), brings_body, cx.raft);

        if !is_spread {
            for follower in self
                .followers
                .iter()
                .filter(|follower| is_receiver(follower))
            {
                appends
                    .iter()
                    .for_each(|append| follower.send(append.clone(), cx));
            }
            return;
        }

        for append in appends {
            cx.counters().appends_shared += 1;
            let message = Message::Append(Append { arm, ..append });
            // Without multicast an armed aggregator makes the copies.
            if arm != 0 && aggregation.makes_copies() {
                cx.out.send_to_aggregator(cx.raft.term(), &message);
            } else {
                self.followers.send_to_group(&message, cx);
            }
        }
    }
}
