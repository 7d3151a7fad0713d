//! The path of a [direct read](crate::node::requests::reads) through a running node
//! (docs/internals/protocol/normal-case.md#direct-reads).
//!
//! | Node | Input | Then |
//! |---|---|---|
//! | Any | The request: [`admit`] | Asks the leader for a read index |
//! | Leader | The query: [`handle_ack`] | Starts a round, unless it and the asker are a quorum |
//! | Follower | The round: [`handle_round`] | Confirms it |
//! | Leader | A confirmation: [`handle_ack`] | Releases the read index once it has a quorum |
//! | Asker | The read index: [`handle_round`] | Gives the applier the read after that entry |
//! | Asker | The applier's report: [`handle_executed`] | Frees the slot, or asks again for a new entry |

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

/// Queues the reads of a request, with a congestion signal from this node's backlog.
pub(super) fn admit(parts: &mut Parts, request: &mut ClientRequest) {
    let has_passed = parts
        .leader
        .as_ref()
        .is_some_and(|leader| leader.pending() > 0);
    let backlog = parts.execution.backlog_mut();
    let mark = backlog.mark(parts.now, &request.head, request.arrival.queued, has_passed);
    parts.out.counters_mut().requests_marked += u64::from(mark != Mark::NONE);
    parts.reads.admit(
        request,
        mark,
        backlog.capacity(reads::WORK_MAX),
        &mut parts.out,
    );
}

/// Lets a follower confirm the latest round, and ask for a read index.
#[inline]
pub(super) fn follow(parts: &mut Parts) {
    if parts.reads.has_work_for_leader() {
        parts
            .reads
            .send_to_leader(parts.peers.stale_store(), context!(parts));
    }
}

/// Lets the leader ask itself for a read index, if it has new reads.
#[inline]
pub(super) fn query_as_leader(parts: &mut Parts) {
    let cx = context!(parts);
    if let Some(leader) = &mut parts.leader
        && let Some(query) = parts.reads.start_query(cx)
    {
        leader.handle_read_query(parts.config.me, parts.config.process(), query, cx);
    }
}

/// Lets the leader propose the entry that reads wait for, release read indexes, and start a round.
#[inline]
pub(super) fn lead(parts: &mut Parts) {
    let is_entry_due = parts
        .leader
        .as_ref()
        .is_some_and(|leader| leader.read_indexes().is_entry_due(parts.raft()));
    let has_proposed = is_entry_due && commands::propose_empty_entry(parts);
    let Some(leader) = &mut parts.leader else {
        return;
    };
    let cx = context!(parts);
    if has_proposed {
        leader
            .read_indexes_mut()
            .entry_proposed(cx.raft.log().last());
        cx.counters().entries_proposed_for_reads += 1;
    }

    if leader.read_indexes().has_queries()
        && parts.peers.stale_store().is_none()
        && let Some(own) = leader.advance_reads(cx)
    {
        parts.reads.handle_read_index(&own, cx.out);
    }
}

/// Handles a message of the member `from`, who leads `term`.
pub(super) fn handle_round(parts: &mut Parts, from: MemberId, term: Term, message: &ReadRound) {
    // Heartbeats introduce a new leader, and their replies depose an old one.
    if guard!(
        "round-of-other-term",
        term != parts.raft().term() || parts.raft().other_leader() != Some(from)
    ) {
        parts.out.counters_mut().peer_messages_ignored_unexpected += 1;
        return;
    }
    parts.is_unsettled = true;
    parts
        .election
        .note_packet(parts.now, from, &mut parts.replica);
    parts
        .follower
        .take_notice(message.commit, &mut parts.replica);

    if let Some(round) = message.round {
        parts.reads.handle_round(round);
    }
    if let Some(reply) = message
        .replies
        .iter()
        .find(|reply| reply.node == parts.config.me.node())
    {
        parts.reads.handle_read_index(reply, &mut parts.out);
    }
}

/// Handles a message of the member `from`, who is in `term`.
pub(super) fn handle_ack(parts: &mut Parts, from: MemberId, term: Term, ack: &ReadAck) {
    let cx = context!(parts);
    let is_of_other_term = guard!("confirmation-of-other-term", term != cx.raft.term());
    let (Some(leader), false) = (&mut parts.leader, is_of_other_term) else {
        cx.counters().peer_messages_ignored_unexpected += 1;
        return;
    };

    if let Some(round) = ack.round {
        leader
            .read_indexes_mut()
            .handle_confirmation(from, round, cx.out);
    }
    if let Some(query) = ack.query {
        let (_, process) = parts.peers.process_of(from);
        leader.handle_read_query(from, process, query, cx);
    }
    parts.is_unsettled |= leader.read_indexes().has_queries();
    // The first message of a follower tells its boot id, which the aggregator's setup waits for.
    if leader
        .followers()
        .get(from)
        .is_none_or(|follower| follower.heard().is_none())
    {
        parts.unsettle();
    }
    parts
        .election
        .note_packet(parts.now, from, &mut parts.replica);
}

/// Handles the report of an applier that has sent the replies to these reads at the time `at`.
pub(crate) fn handle_executed(parts: &mut Parts, at: Instant, executed: ExecutedReads) {
    parts.reads.handle_executed(executed.last);
    parts.execution.handle_reads_executed(at, executed.last);
    for read in executed.postponed {
        parts.reads.handle_postponed(read, &mut parts.out);
        parts.is_unsettled = true;
    }
}
