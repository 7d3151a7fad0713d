//! Sending the log to followers: new entries, heartbeats, commit notices, repetitions (protocol.md
//! §5.4, §5.6).

use r2p2::Instant;

use crate::id::{LogIndex, MemberId, NodeId};
use crate::message::{CommitNotice, Heartbeat, Message};
use crate::node::Node;

impl Node {
    /// Sends what is new: entries to all followers in step at once, a commit notice if a node waits
    /// for one, and a heartbeat if one is due. Followers that are not in step get their next burst.
    pub(in crate::node) fn replicate(&mut self, now: Instant) {
        let (last, commit, persisted) =
            (self.consensus.log().last(), self.consensus.commit(), self.consensus.persisted());
        let fresh = self.config.timing.fresh;
        let in_step_max = self.config.limits.in_step_entries_max;
        self.send_probes();
        let Some(leading) = &mut self.leading else { return };
        for follower in &mut leading.followers {
            if follower.in_step && (!follower.is_fresh(now, fresh) || last - follower.matched > in_step_max) {
                follower.fall_out_of_step();
            }
        }
        let from = std::mem::replace(&mut leading.next, last + 1);
        let in_step: Vec<NodeId> = leading.in_step().collect();
        let mut told = false;
        if from <= last && !in_step.is_empty() {
            for follower in leading.followers.iter_mut().filter(|follower| follower.in_step) {
                follower.was_sent(now, last);
            }
            leading.persisted_told = persisted;
            let is_single = from == last && commit + 1 == from && !leading.aggregation.awaits();
            let arm = leading.aggregation.arm().filter(|_| !is_single);
            if arm.is_some() {
                leading.aggregation.sent(now, last, persisted);
            }
            self.send_entries(&in_step, from, last, arm.unwrap_or(0));
            told = true;
        }
        self.announce_commit(commit, told, !in_step.is_empty());
        self.send_heartbeat(now, last, commit);
        self.catch_up(now);
    }

    /// Sends a commit notice if a node waits for it. `told` says that an Append has just carried
    /// the commit index.
    fn announce_commit(&mut self, commit: LogIndex, told: bool, has_followers_in_step: bool) {
        let Some(leading) = &mut self.leading else { return };
        // Every follower has received what the aggregator has announced.
        let announced = leading.aggregation.announced().min(commit);
        leading.commit_told = leading.commit_told.max(announced);
        if commit <= leading.commit_told || !has_followers_in_step {
            return;
        }
        let is_known = told || commit <= leading.persisted_told && self.all_commit_early();
        let Some(leading) = &mut self.leading else { return };
        let is_awaited = !is_known
            && (!leading.pending.is_empty()
                || leading.repliers.others_owe(self.config.me.node(), leading.commit_told, commit)
                || self.reads.others_wait(leading.commit_told, commit));
        if is_known || is_awaited {
            leading.commit_told = commit;
        }
        if is_awaited && !mutated!(NoticesOmitted) {
            self.counters.commit_notices_sent += 1;
            self.send_to_group(&Message::CommitNotice(CommitNotice { commit }));
        }
    }

    /// Whether each follower commits the entries that it and the leader have persisted, without a
    /// notice (§5.6).
    fn all_commit_early(&self) -> bool {
        let membership = self.consensus.membership();
        self.config.early_commit && membership.members.len() == 3 && membership.has_three_voters()
    }

    fn send_heartbeat(&mut self, now: Instant, last: LogIndex, commit: LogIndex) {
        let Some(leading) = &mut self.leading else { return };
        if !std::mem::take(&mut leading.heartbeat_due) || self.roster.peers().is_empty() {
            return;
        }
        // Heartbeats that reach some followers, but bring back no acknowledgements, would keep
        // these followers from electing a leader that does have a quorum (§7.7).
        if !leading.is_cut_off {
            self.counters.heartbeats_sent += 1;
            let heartbeat = Heartbeat { is_copy: false, last, commit, time: leading.time(now) };
            self.send_to_group(&Message::Heartbeat(heartbeat));
            self.copy_heartbeat(&Message::Heartbeat(Heartbeat { is_copy: true, ..heartbeat }));
        }
    }

    /// Sends a heartbeat to each follower that may not receive those to the group.
    fn copy_heartbeat(&mut self, copy: &Message) {
        if self.config.unicast || mutated!(MulticastTrusted) {
            return;
        }
        let term = self.consensus.term();
        let followers = self.leading.iter_mut().flat_map(|leading| &mut leading.followers);
        let due: Vec<MemberId> =
            followers.filter_map(|follower| follower.reach.heartbeat().then_some(follower.member)).collect();
        for member in due {
            self.counters.multicast_copies_sent += 1;
            self.send(member.node(), term, copy);
        }
    }

    fn send_probes(&mut self) {
        let followers = self.leading.iter_mut().flat_map(|leading| &mut leading.followers);
        let due: Vec<(MemberId, LogIndex)> =
            followers.filter_map(|follower| Some((follower.member, follower.probe_due.take()?))).collect();
        for (to, prev) in due {
            self.probe(to, prev);
        }
    }

    /// Sends each fresh follower that is not in step the next burst of entries, once it has
    /// acknowledged the one before.
    fn catch_up(&mut self, now: Instant) {
        let (first, last, burst) =
            (self.consensus.log().first(), self.consensus.log().last(), self.config.limits.burst_entries_max);
        let fresh = self.config.timing.fresh;
        let Some(leading) = &self.leading else { return };
        let behind: Vec<MemberId> = leading
            .followers
            .iter()
            .filter(|follower| !follower.in_step && follower.is_fresh(now, fresh) && follower.matched >= follower.sent)
            .map(|follower| follower.member)
            .collect();
        for member in behind {
            let Some((matched, true)) = self.consensus.peer(member) else { continue };
            let Some(follower) = self.leading.as_mut().and_then(|leading| leading.follower_mut(member)) else {
                continue;
            };
            if matched + 1 < first {
                follower.needs_snapshot = true;
                continue;
            }
            follower.needs_snapshot = false;
            let end = last.min(matched + burst);
            if end == last {
                follower.in_step = true;
                follower.hold = None;
            }
            if end > matched {
                follower.was_sent(now, end);
                self.send_entries_to(member.node(), matched + 1, end);
            }
        }
    }

    /// Repeats the entries that were not acknowledged in time: by one Append for all if several
    /// followers miss them, else by unicast.
    pub(in crate::node) fn repeat_unacknowledged(&mut self, now: Instant) {
        let (first, burst) = (self.consensus.log().first(), self.config.limits.burst_entries_max);
        let fresh = self.config.timing.fresh;
        let Some(leading) = &mut self.leading else { return };
        if mutated!(AppendNotRepeated) {
            leading.followers.iter_mut().for_each(|follower| follower.repeat_at = None);
        }
        let mut due = Vec::new();
        for follower in &mut leading.followers {
            if follower.repeat_at.is_none_or(|at| now < at) {
                continue;
            }
            follower.timed = None;
            if !follower.is_fresh(now, fresh) || follower.matched + 1 < first {
                // A silent follower catches up after it is heard again.
                follower.fall_out_of_step();
                follower.sent = follower.matched;
                continue;
            }
            follower.rtt.timed_out(follower.wait);
            follower.wait = follower.rtt.doubled(follower.wait);
            follower.repeat_at = Some(now + follower.wait);
            due.push((follower.member.node(), follower.matched, follower.sent));
        }
        let from = due.iter().map(|(_, matched, _)| matched + 1).min();
        let to = due.iter().map(|(_, _, sent)| *sent).max();
        let (Some(from), Some(to)) = (from, to) else { return };
        self.counters.appends_retransmitted += due.len() as u64;
        if let [(node, ..)] = due[..] {
            self.send_entries_to(node, from, to.min(from + burst - 1));
        } else {
            let nodes: Vec<NodeId> = due.iter().map(|(node, ..)| *node).collect();
            // Repetitions carry no arm id, so that they never depend on the aggregator.
            let arm = self.leading.as_ref().and_then(|leading| leading.aggregation.arm());
            let arm = if mutated!(AggregatorWaitedFor) { arm.unwrap_or(0) } else { 0 };
            self.send_entries(&nodes, from, to.min(from + burst - 1), arm);
        }
    }

    /// Repeats all unacknowledged entries at once.
    pub(in crate::node) fn repeat_now(&mut self, now: Instant) {
        let Some(leading) = &mut self.leading else { return };
        for follower in leading.followers.iter_mut().filter(|follower| follower.repeat_at.is_some()) {
            follower.repeat_at = Some(now);
        }
        self.repeat_unacknowledged(now);
    }
}
