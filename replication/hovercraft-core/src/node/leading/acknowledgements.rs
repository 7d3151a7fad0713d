//! Acknowledgements of followers, sent directly or through the aggregator (protocol.md §5.5, §7.2).

use r2p2::Instant;

use crate::id::{LogIndex, MemberId, Term};
use crate::message::AppendAck;
use crate::node::Node;
use crate::node::clocks::Reading;

impl Node {
    pub(in crate::node) fn handle_ack(&mut self, now: Instant, from: MemberId, term: Term, ack: &AppendAck) {
        self.counters.acks_received += 1;
        let ours = self.consensus.term();
        if term > ours {
            // This node's term has ended. The numbers in the acknowledgement are about another
            // leader's log.
            self.consensus.step_ack(from, term, &AppendAck::default());
            self.advance(now);
            return;
        }
        if term < ours || self.leading.is_none() {
            return;
        }
        let last = self.consensus.log().last();
        if ack.matched > last || ack.applied > last {
            self.counters.acks_ignored_beyond_log += 1;
            return;
        }
        let Some(leading) = &mut self.leading else { return };
        if leading.follower(from).is_none() {
            return;
        }
        leading.repliers.applied(from.node(), ack.applied);
        let time = leading.time(now);
        let Some(follower) = leading.follower_mut(from) else { return };
        follower.heard = Some(now);
        if ack.clock > 0 && (ack.heartbeat || follower.clock.is_none()) {
            follower.clock = Some(Reading::new(ack.clock, time));
        }
        let is_deaf = follower.reach.acknowledged(ack);
        if is_deaf == Some(false) {
            tracing::info!(node = %self.config.me.node(), member = %from.node(), "multicast reaches a member again");
        } else if is_deaf == Some(true) {
            tracing::warn!(
                node = %self.config.me.node(),
                member = %from.node(),
                "multicast of this node does not reach a member, which gets copies instead; check `interface`, firewalls \
                 and switches (IGMP snooping)"
            );
        }
        // The applied index may go back: a restarted node executes its log again, and is not a good
        // replier meanwhile.
        follower.applied = ack.applied;
        follower.version = Some(ack.version);
        // Once a follower's log is known to match up to some index, a rejection only means that
        // entries behind that index are missing. The leader repeats them from there. If Raft saw
        // the rejection, it would probe again, with one datagram per round trip.
        let is_replicating = self.consensus.peer(from).is_some_and(|(_, replicating)| replicating);
        let is_gap = is_replicating && ack.reject.is_some();
        if is_gap {
            follower.fall_out_of_step();
        }
        let counted = AppendAck { reject: ack.reject.filter(|_| !is_gap), ..*ack };
        self.consensus.step_ack(from, term, &counted);
        self.advance(now);
        if self.leading.is_none() {
            return;
        }
        if ack.reject.is_none() {
            self.consensus.confirm(from, ack.matched);
        }
        if ack.heartbeat && self.consensus.peer(from).is_some_and(|(_, replicating)| !replicating) {
            self.consensus.step_heartbeat_ack(from, term);
            self.advance(now);
        }
        self.follow_up_on_ack(now, from, ack);
    }

    /// Updates the leader's view of a follower after Raft has counted its acknowledgement, and
    /// sends it what only an acknowledgement shows to be missing.
    fn follow_up_on_ack(&mut self, now: Instant, from: MemberId, ack: &AppendAck) {
        let Some((matched, is_replicating)) = self.consensus.peer(from) else { return };
        let first = self.consensus.log().first();
        // The log no longer has the entries that the follower needs next, or that the next probe
        // would need.
        let is_out_of_reach = self.consensus.next(from).is_some_and(|next| next < first);
        let Some(follower) = self.leading.as_mut().and_then(|leading| leading.follower_mut(from)) else { return };
        follower.acknowledged(now, matched);
        let needed_snapshot = follower.needs_snapshot;
        follower.needs_snapshot = matched + 1 < first && (is_out_of_reach || needed_snapshot);
        // The follower is told when it falls behind the log, and then once per heartbeat.
        let tells_behind = follower.needs_snapshot && (ack.heartbeat || !needed_snapshot);
        // A restarted follower has the entries that it acknowledged, but it may commit them only
        // after it has heard in this term that its log matches. Without new entries only an empty
        // Append tells it. A single low acknowledgement is ignored, since it may have been
        // overtaken by a later one.
        let is_less = is_replicating && ack.heartbeat && ack.reject.is_none() && ack.matched < matched;
        let needs_append = is_less && follower.acknowledged_less && matched + 1 >= first;
        follower.acknowledged_less = is_less;
        if !is_replicating {
            follower.fall_out_of_step();
        } else if !follower.in_step && follower.repeat_at.is_none() {
            // Entries that were sent before it fell out of step may have been lost.
            follower.sent = follower.sent.min(matched);
        }
        if tells_behind {
            self.send_behind(from);
        }
        if needs_append {
            self.send_empty_append(from.node(), matched);
        }
    }

    /// Counts what the aggregator reports of a follower. The report has no time, so the follower
    /// does not count as heard.
    pub(in crate::node) fn count_folded_ack(
        &mut self,
        now: Instant,
        from: MemberId,
        matched: LogIndex,
        applied: LogIndex,
    ) {
        let term = self.consensus.term();
        let Some(leading) = &mut self.leading else { return };
        let Some(follower) = leading.follower_mut(from) else { return };
        let is_new = matched > follower.matched;
        follower.applied = follower.applied.max(applied);
        leading.repliers.applied(from.node(), applied);
        if !is_new {
            return;
        }
        self.consensus.step_ack(from, term, &AppendAck { matched, ..AppendAck::default() });
        self.advance(now);
        let Some((matched, _)) = self.consensus.peer(from) else { return };
        if let Some(follower) = self.leading.as_mut().and_then(|leading| leading.follower_mut(from)) {
            follower.acknowledged(now, matched);
        }
    }
}
