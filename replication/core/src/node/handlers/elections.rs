//! Suspicion of the leader, votes, and leader transfers
//! (docs/internals/protocol/elections.md#leader-dies).

use crate::consensus::Consensus;
use crate::id::{MemberId, Term};
use crate::message::Vote;
use crate::node::parts::Parts;
use crate::node::roles::election::{Rivalry, SuspicionReason};

/// Handles the report that the process of `member` has exited. If this node is the leader, it takes
/// over the replies that `member` still owed to clients. If `member` was this node's leader, this
/// node suspects that the leader has failed.
pub(crate) fn handle_exit(parts: &mut Parts, member: MemberId) {
    let raft = parts.replica.raft();
    if let Some(leader) = &mut parts.leader {
        leader.replicator_mut().note_exit(member);
        leader.inherit_from(member, raft.log(), parts.out.cluster());
        parts.time.note_failure(raft.log().last());
    } else if raft.leader() == Some(member) {
        suspect_leader(parts, SuspicionReason::ConnectionEnded);
    }
}

/// Handles the suspicion that the leader has failed. The node stops following it and schedules its
/// own election campaign. It also reconsiders the pre-vote requests that it had rejected while it
/// still trusted that leader.
pub(super) fn suspect_leader(parts: &mut Parts, reason: SuspicionReason) {
    for (from, term, vote) in
        parts
            .election
            .suspect(parts.now, reason, &mut parts.replica, &mut parts.out)
    {
        handle_vote(parts, from, term, &vote);
    }
    campaign_in_turn(parts);
}

/// Handles a request for this node's vote or pre-vote.
pub(super) fn handle_vote(parts: &mut Parts, from: MemberId, term: Term, vote: &Vote) {
    match parts
        .election
        .rivalry(parts.now, from, term, vote, parts.raft())
    {
        Rivalry::Answer => {}
        Rivalry::GiveWay => parts.step(Consensus::give_way),
        Rivalry::Withhold => return parts.out.counters_mut().votes_withheld += 1,
    }
    parts.step(|raft| raft.step_vote(from, term, vote));
    parts
        .election
        .note_vote(parts.now, from, term, vote, parts.replica.raft());
}

/// Starts an election if the time scheduled for this node's campaign has come. Also retransmits
/// vote requests that may have been lost.
pub(super) fn campaign_in_turn(parts: &mut Parts) {
    if parts.election.take_turn(parts.now, parts.replica.raft())
        && parts.peers.may_campaign(parts.now)
    {
        parts.step(Consensus::campaign);
    }
    parts
        .election
        .retransmit_requests(parts.now, &parts.replica, &mut parts.out);
}

/// Begins a leader transfer to `successor`, if there is one. Raft completes it as soon as that
/// member has the whole log.
pub(super) fn hand_over(parts: &mut Parts, successor: Option<MemberId>) {
    if let Some(to) = successor {
        parts.step(|raft| raft.transfer(to));
    }
}
