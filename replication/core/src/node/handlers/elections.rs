//! Leader suspicion, votes and leadership transfer. See
//! docs/internals/protocol/elections.md#leader-dies.

use crate::consensus::Consensus;
use crate::id::{MemberId, Term};
use crate::message::Vote;
use crate::node::parts::Parts;
use crate::node::roles::election::{Rivalry, SuspicionReason};

pub(crate) fn handle_exit(parts: &mut Parts, member: MemberId) {
    let node = parts.config.me.node();
    tracing::debug!(%node, peer = %member.node(), "a member's process has exited");

    let raft = parts.replica.raft();
    if let Some(leader) = &mut parts.leader {
        leader.replicator_mut().record_exit(member);
        // The follower may have died before it sent the replies that it owed. Send them now,
        // instead of letting their clients time out.
        leader.inherit_replies_from(parts.now, member, raft.log(), parts.out.cluster());
        parts.time.on_node_failure(raft.log().last());
    } else if raft.leader() == Some(member) {
        suspect_leader(parts, SuspicionReason::ConnectionEnded);
    }
}

pub(super) fn suspect_leader(parts: &mut Parts, reason: SuspicionReason) {
    let rejected =
        parts
            .election
            .suspect_leader(parts.now, reason, &mut parts.replica, &mut parts.out);
    // Answer before campaigning. A follower that noticed the failure a moment earlier is already
    // collecting pre-votes, and should win rather than meet a rival.
    for (from, term, vote) in rejected {
        handle_vote(parts, from, term, &vote);
    }
    campaign_if_due(parts);
}

/// Passes a vote request to Raft, after deciding whether the candidate or this node has precedence.
pub(super) fn handle_vote(parts: &mut Parts, from: MemberId, term: Term, vote: &Vote) {
    let rivalry = parts
        .election
        .resolve_rivalry(parts.now, from, term, vote, parts.raft());
    match rivalry {
        Rivalry::Answer => {}
        Rivalry::Yield => parts.step(Consensus::abandon_pre_vote),
        Rivalry::Withhold => {
            parts.out.counters_mut().votes_withheld += 1;
            return;
        }
    }

    parts.step(|raft| raft.step_vote(from, term, vote));
    parts
        .election
        .on_vote_request(parts.now, from, term, vote, parts.replica.raft());
}

pub(super) fn campaign_if_due(parts: &mut Parts) {
    let is_our_turn = parts
        .election
        .poll_campaign(parts.now, parts.replica.raft());
    if is_our_turn && parts.peers.may_campaign(parts.now) {
        parts.step(Consensus::campaign);
    }
    let is_stale = parts.peers.stale_store().is_some();
    parts
        .election
        .retransmit_vote_requests(parts.now, is_stale, &parts.replica, &mut parts.out);
}

pub(super) fn transfer_leadership(parts: &mut Parts, successor: Option<MemberId>) {
    let Some(to) = successor else { return };
    let was_transferring = parts.raft().is_transferring();
    parts.step(|raft| raft.transfer_leadership(to));

    let raft = parts.raft();
    if !was_transferring && raft.is_transferring() {
        tracing::debug!(
            node = %parts.config.me.node(),
            to = %to.node(),
            matched = raft.peer_progress(to).map(|(matched, _)| matched),
            last = raft.log().last(),
            "started a leadership transfer; ordering nothing until it ends"
        );
    }
}
