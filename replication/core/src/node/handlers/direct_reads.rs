//! The handlers for [direct reads](crate::node::requests::reads).
//!
//! The *reader*, the node that answers a read, first obtains a *read index* from the leader: the
//! entry that it must execute before the read. The leader may have to confirm that it still leads,
//! which takes a *round* of messages to its followers. The table lists the steps in order. See
//! docs/internals/protocol/normal-case.md#direct-reads.
//!
//! | Node | Input | Action |
//! |---|---|---|
//! | Reader | Request: [`admit`] | Asks the leader for a read index |
//! | Leader | Query: [`handle_ack`] | Starts a round, unless it forms a quorum with the reader |
//! | Follower | Round: [`handle_round`] | Confirms it |
//! | Leader | Confirmation: [`handle_ack`] | Releases the read index on quorum |
//! | Reader | Read index: [`handle_round`] | Dispatches the read after that entry |
//! | Reader | Completion: [`handle_executed`] | Frees the slot, or retries with a new entry |

use r2p2::Instant;
use r2p2::wire::Mark;

use super::commands;
use crate::applier::ExecutedReads;
use crate::id::{MemberId, Term};
use crate::message::{ReadAck, ReadRound};
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::requests::intake::ClientRequest;
use crate::node::requests::reads;
use crate::node::roles::time::TickDemand;

/// Queues a request's reads, with a congestion mark based on the local backlog.
pub(super) fn admit(parts: &mut Parts, request: &mut ClientRequest) {
    // A direct read bypasses the ordering queue, so its short wait must not suggest that this queue
    // has drained.
    let overtakes_writes = parts
        .leader
        .as_ref()
        .is_some_and(|leader| leader.pending_requests() > 0);
    let backlog = parts.execution.backlog_mut();
    let mark = backlog.mark(
        parts.now,
        &request.head,
        request.arrival.queued_at,
        overtakes_writes,
    );
    if mark != Mark::NONE {
        parts.out.counters_mut().requests_marked += 1;
    }

    let capacity = backlog.capacity(reads::WORK_MAX);
    parts.reads.admit(request, mark, capacity, &mut parts.out);
}

#[inline]
pub(super) fn advance_as_follower(parts: &mut Parts) {
    if parts.reads.has_work_for_leader() {
        parts
            .reads
            .send_to_leader(parts.peers.stale_store(), context!(parts));
    }
}

#[inline]
pub(super) fn query_as_leader(parts: &mut Parts) {
    let cx = context!(parts);
    if let Some(leader) = &mut parts.leader
        && let Some(query) = parts.reads.start_query(cx)
        && parts.time.admits_read_query(query, &parts.peers, cx.raft)
    {
        leader.handle_read_query(parts.config.me, parts.config.process(), query, cx);
    }
}

/// On the leader, proposes any entry that reads need, releases read indexes and starts a round.
#[inline]
pub(super) fn advance_as_leader(parts: &mut Parts) {
    let is_entry_due = parts
        .leader
        .as_ref()
        .is_some_and(|leader| leader.read_indexes().is_entry_due(parts.raft()));
    let has_proposed = is_entry_due && commands::propose_tick_entry(parts, TickDemand::Now);

    let Some(leader) = &mut parts.leader else {
        return;
    };
    let cx = context!(parts);
    if has_proposed {
        leader
            .read_indexes_mut()
            .record_proposed_entry(cx.raft.log().last());
        cx.counters().entries_proposed_for_reads += 1;
    }

    if leader.read_indexes().has_queries()
        && parts.peers.stale_store().is_none()
        && let Some(read_index) = leader.advance_reads(cx)
    {
        parts.reads.handle_read_index(&read_index, cx.out);
    }
}

/// On a follower, handles the leader's request to confirm its term, and any read index that it has
/// released to this node.
pub(super) fn handle_round(parts: &mut Parts, from: MemberId, term: Term, message: &ReadRound) {
    // Term changes are left to heartbeats and their replies.
    if guard!(
        "round-of-other-term",
        term != parts.raft().term() || parts.raft().other_leader() != Some(from)
    ) {
        parts.out.counters_mut().peer_messages_ignored_unexpected += 1;
        return;
    }

    parts.has_work = true;
    parts
        .election
        .record_packet(parts.now, from, &mut parts.replica);
    parts
        .follower
        .apply_notice(message.commit, &mut parts.replica);

    if let Some(round) = message.round {
        parts.reads.handle_round(round);
    }
    let me = parts.config.me.node();
    if let Some(reply) = message.replies.iter().find(|reply| reply.node == me) {
        parts.reads.handle_read_index(reply, &mut parts.out);
    }
}

/// On the leader, handles a follower's confirmation of a round and its query for a read index.
pub(super) fn handle_ack(parts: &mut Parts, from: MemberId, term: Term, ack: &ReadAck) {
    let cx = context!(parts);
    // Rounds are numbered from 1 in each term, so a late confirmation from an earlier term could
    // pass for one of the current round.
    let is_other_term = guard!("confirmation-of-other-term", term != cx.raft.term());
    let leader = match &mut parts.leader {
        Some(leader) if !is_other_term => leader,
        _ => {
            cx.counters().peer_messages_ignored_unexpected += 1;
            return;
        }
    };

    if let Some(round) = ack.round {
        leader
            .read_indexes_mut()
            .handle_confirmation(from, round, cx.out);
    }
    if let Some(query) = ack.query
        && parts.time.admits_read_query(query, &parts.peers, cx.raft)
    {
        let process = parts.peers.process_of(from).process;
        leader.handle_read_query(from, process, query, cx);
    }

    parts.has_work |= leader.read_indexes().has_queries();
    // The aggregator can't be armed without each follower's boot id, so a follower's first message
    // must trigger the slow path.
    let follower = leader.followers().get(from);
    if follower.is_none_or(|follower| follower.heard().is_none()) {
        parts.leave_fast_path();
    }
    parts
        .election
        .record_packet(parts.now, from, &mut parts.replica);
}

pub(crate) fn handle_executed(parts: &mut Parts, sent_at: Instant, executed: ExecutedReads) {
    parts.reads.handle_executed(executed.last);
    parts
        .execution
        .handle_reads_executed(sent_at, executed.last);
    for read in executed.postponed {
        if read.wait.is_some() {
            parts.waiting_reads.handle_postponed(read);
        } else {
            parts.reads.handle_postponed(read, &mut parts.out);
        }
        parts.has_work = true;
    }
    if let Some(report) = executed.waits {
        parts.waiting_reads.handle_report(parts.now, *report);
        parts.has_work |= parts.waiting_reads.is_active();
    }
}
