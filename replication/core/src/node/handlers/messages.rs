//! Hands each message of another node, or of the aggregator, to the part that handles it.

use bytes::Bytes;
use r2p2::server::Via;

use super::replication::{self, accepts_leader, retry_pending_appends};
use super::{commands, direct_reads, elections, snapshot_store};
use crate::id::{MemberId, Term};
use crate::log::entry::RequestHead;
use crate::message::{AppendAck, Behind, Bodies, Heartbeat, Message, RepairFetch};
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::requests::intake::ClientRequest;
use crate::node::roles::election::SuspicionReason;

/// Handles the message of the member `from`, who is in `term`.
#[inline]
pub(crate) fn handle(parts: &mut Parts, from: MemberId, term: Term, message: Message) {
    // Any message may be the first one of its process, whose start must then be stored. That holds
    // even if the handler ignores the message, such as an acknowledgement for an earlier leader.
    parts.is_unsettled |= !parts.replica.are_starts_safe();
    match message {
        Message::Append(append) => replication::handle_append(parts, from, term, append),
        Message::AppendAck(ack) => replication::handle_ack(parts, from, term, &ack),
        Message::ReadRound(round) => direct_reads::handle_round(parts, from, term, &round),
        Message::ReadAck(ack) => direct_reads::handle_ack(parts, from, term, &ack),
        other => handle_rare(parts, from, term, other),
    }
}

/// Handles the messages that are not on the hot path of a write or a direct read.
#[inline(never)]
fn handle_rare(parts: &mut Parts, from: MemberId, term: Term, message: Message) {
    parts.unsettle();
    let is_present = term == parts.raft().term();
    // Replication has its own signs of life, and a node that takes part in an election neither
    // leads nor follows.
    if is_present
        && !matches!(
            message,
            Message::Heartbeat(_) | Message::Vote(_) | Message::VoteReply(_)
        )
    {
        parts
            .election
            .note_packet(parts.now, from, &mut parts.replica);
    }
    let cx = context!(parts);
    match (message, parts.leader.as_mut().filter(|_| is_present)) {
        (Message::Heartbeat(heartbeat), _) => handle_heartbeat(parts, from, term, &heartbeat),
        (Message::CommitNotice(notice), _) => parts.follower.handle_notice(
            from,
            term,
            notice.commit,
            &mut parts.replica,
            &mut parts.out,
        ),
        (Message::Vote(vote), _) => elections::handle_vote(parts, from, term, &vote),
        (Message::VoteReply(reply), _) => {
            if parts.election.accepts_vote(&reply, cx.out) {
                parts.step(|raft| raft.step_vote_reply(from, term, &reply));
            }
        }
        (Message::TimeoutNow, _) if cx.raft.obeys_timeout_now(from, term) => {
            parts
                .election
                .note_suspicion(cx.now, SuspicionReason::AskedTo, cx.out);
            parts.step(|raft| raft.step_timeout_now(from, term));
        }
        (Message::Deaf(count), _) => parts.election.note_deaf_leader(cx.now, count),
        (Message::Fetch(fetch), _) => parts.bodies.handle_fetch(from, &fetch, cx),
        (Message::Bodies(bodies), _) => handle_bodies(parts, from, bodies),
        // The requests are probably in the socket. Fetched ones would pass them, without a mark.
        (Message::ForwardIds(_), Some(_)) if parts.follower.was_just_behind(cx.now) => {
            cx.counters().forward_ids_ignored += 1
        }
        (Message::ForwardIds(forward_ids), Some(leader)) => {
            leader.handle_forward_ids(from, &forward_ids, &mut parts.bodies, cx);
            parts.bodies.fetch(parts.peers.sources(), cx);
        }
        (Message::Behind(Behind { min }), _) => {
            if parts
                .follower
                .handle_behind(from, term, min, &parts.replica, cx)
            {
                parts
                    .transfer
                    .catch_up(min, parts.peers.sources(), &parts.execution, cx);
            }
        }
        (Message::RepairFetch(fetch), _) => handle_repair_fetch(parts, from, term, fetch),
        (Message::RepairReply(_), _) => cx.counters().repair_replies_ignored += 1,
        (Message::Installed(installed), Some(leader)) => {
            if let Some(ack) = leader.handle_installed(from, installed, cx) {
                replication::handle_ack(parts, from, term, &ack);
            }
        }
        (Message::StateHash(state), _) => {
            if parts.execution.note_state_hash(from, state) {
                snapshot_store::judge_state(parts);
            }
        }
        (other, _) => handle_transfer(parts, from, other),
    }
}

/// Handles a message about the transfer of a snapshot. Any other message is ignored, and counted as
/// unexpected.
pub(super) fn handle_transfer(parts: &mut Parts, from: MemberId, message: Message) {
    let execution = &parts.execution;
    let cx = context!(parts);
    match message {
        Message::SnapshotFetch(fetch) => {
            if parts.snapshots.needs_entry(&fetch, cx.raft, execution) {
                commands::propose_empty_entry(parts);
            }
            parts
                .snapshots
                .handle_fetch(from, &fetch, &parts.execution, context!(parts));
        }
        Message::SnapshotChunk(chunk) => {
            parts
                .transfer
                .handle_chunk(from, chunk, parts.snapshots.disk(), execution, cx)
        }
        Message::Hold(hold) => {
            parts.snapshots.handle_hold(cx.now, from, hold);
            parts.follow_holds();
        }
        Message::SnapshotMissing(missing) => {
            parts.transfer.handle_missing(from, missing, execution, cx)
        }
        // The message is for a node in another state or term, or only an aggregator may send it.
        _ => cx.counters().peer_messages_ignored_unexpected += 1,
    }
}

/// Handles a message from the aggregator, the process that merges the followers' acknowledgements.
/// `term` is the Raft term that the message refers to.
pub(crate) fn handle_aggregator(parts: &mut Parts, term: Term, message: Message) {
    match (message, &mut parts.leader) {
        (Message::AggCommit(commit), _) => {
            return replication::handle_agg_commit(parts, term, &commit);
        }
        (Message::Armed(armed), Some(leader)) => {
            leader
                .aggregation_mut()
                .handle_armed(term, armed, context!(parts))
        }
        (Message::Armed(_), None) => parts.out.counters_mut().aggregator_arms_confirmed_late += 1,
        _ => parts.out.counters_mut().peer_messages_ignored_unexpected += 1,
    }
    parts.unsettle();
}

fn handle_heartbeat(parts: &mut Parts, from: MemberId, term: Term, heartbeat: &Heartbeat) {
    if accepts_leader(parts, from, term) {
        if parts.follower.must_answer(heartbeat, parts.replica.raft()) {
            parts.step(|raft| raft.step_heartbeat(from, term));
        } else {
            parts.replica.exempt_leader();
        }
        parts.time.follow(parts.now, term, heartbeat.time);
        parts
            .follower
            .handle_heartbeat(parts.now, heartbeat, &mut parts.replica);
        parts
            .execution
            .note_commit_of_leader(parts.now, heartbeat.commit, parts.replica.raft());
    }
}

/// Handles a `Bodies` message from the member `from`. It has either request bodies that this node
/// has asked for, or a client's session update (such as a keep-alive) that a follower forwards.
fn handle_bodies(parts: &mut Parts, from: MemberId, bodies: Bodies) {
    parts
        .bodies
        .note_unavailable(parts.now, from, &bodies.missing, &mut parts.out);
    let mut is_any_new = false;
    for piece in bodies.found {
        let head = piece.head;
        let cx = context!(parts);
        if !head.updates_session() {
            if let Some(body) = parts.bodies.take_piece(cx.now, from, piece, cx.out) {
                is_any_new = true;
                take_fetched(parts, head, body);
            }
        } else if !parts.bodies.is_genuine(&head, &piece.bytes) {
            guard!("session-update-not-genuine");
            cx.counters().bodies_unexpected += 1;
        } else if parts.leader.is_some() {
            parts.time.take_update(Via::Group, head, piece.bytes, cx);
        } else {
            // A node that no longer leads must not pass the update on again.
            cx.counters().session_updates_ignored_not_leader += 1;
        }
    }
    if is_any_new {
        retry_pending_appends(parts);
    }
    parts.bodies.fetch(parts.peers.sources(), context!(parts));
}

/// Handles a request body that this node has fetched from another member.
///
/// On the leader, the request may be one that only a follower has received. It is then treated like
/// any other client request. On a follower, a log entry needs the body, so the body is stored even
/// if the buffer for unordered requests is full. The number of fetched bodies is limited anyway.
fn take_fetched(parts: &mut Parts, head: RequestHead, body: Bytes) {
    let now = parts.now;
    let is_known = parts.bodies.has(&head.identity, parts.raft().log());
    match parts.leader {
        None if !is_known => parts.bodies.insert_needed(now, head, body),
        // An old operation gets another entry, so that a follower can reply. Failure that this
        // prevents: a leader that is deaf to clients replies from its cache, and never hears the
        // client ask for the rest of that long reply.
        Some(_)
            if is_known
                && !parts
                    .bodies
                    .is_old_operation(now, &head, parts.raft().log()) =>
        {
            replication::take_request(parts, &mut ClientRequest::at(now, head, body));
        }
        Some(_)
            if !guard!(
                "fetched-request-was-ordered",
                parts.bodies.was_ordered(now, &head)
            ) =>
        {
            let mut request = ClientRequest::at(now, head, body);
            let queued = parts
                .intake
                .insert(&mut request, &mut parts.bodies, context!(parts));
            replication::enqueue(parts, queued, true);
        }
        _ => {}
    }
}

/// Answers a request for log entries from the member `from`, which is repairing its storage. `term`
/// is that member's term.
fn handle_repair_fetch(parts: &mut Parts, from: MemberId, term: Term, fetch: RepairFetch) {
    let raft = parts.raft();
    let has_entry = raft.log().term_at(fetch.index) == Some(fetch.term);
    if raft.is_leader() && term > raft.term() {
        guard!("repair-fetch-of-later-term");
        // The member drops an entry only for the log of a leader that is not behind its term.
        parts.step(|raft| raft.step_ack(from, term, &AppendAck::default()));
    } else if fetch.ends_snapshot
        && raft.leader().is_none()
        && fetch.index > raft.commit()
        && !guard!("repair-commit-of-other-entry", !has_entry)
    {
        // Otherwise this node could take no snapshot for the member, whose vote a leader may need.
        parts.step(|raft| raft.commit_known(fetch.index, term));
    }
    parts
        .repair_source
        .handle_fetch(from, fetch, None, context!(parts));
}
