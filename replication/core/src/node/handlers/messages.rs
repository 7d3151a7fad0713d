use bytes::Bytes;
use r2p2::server::Via;

use super::replication::{self, RequestSource, retry_pending_appends, try_follow_leader};
use super::{commands, direct_reads, elections, slow_reads, stored_state, verdicts};
use crate::id::{MemberId, Term};
use crate::log::entry::RequestHead;
use crate::message::{AppendAck, Behind, Bodies, Heartbeat, Message, Piece, RepairFetch};
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::requests::intake::ClientRequest;
use crate::node::roles::election::SuspicionReason;
use crate::node::roles::time::TickDemand;

#[inline]
pub(crate) fn handle(parts: &mut Parts, from: MemberId, term: Term, message: Message) {
    // This may be the first message from a restarted peer. The restart must be persisted even if we
    // ignore the message.
    parts.has_work |= !parts.replica.are_starts_persisted();

    match message {
        Message::Append(append) => replication::handle_append(parts, from, term, append),
        Message::AppendAck(ack) => replication::handle_ack(parts, from, term, &ack),
        Message::ReadRound(round) => direct_reads::handle_round(parts, from, term, &round),
        Message::ReadAck(ack) => direct_reads::handle_ack(parts, from, term, &ack),
        other => handle_slow_path(parts, from, term, other),
    }
}

#[inline(never)]
fn handle_slow_path(parts: &mut Parts, from: MemberId, term: Term, message: Message) {
    parts.leave_fast_path();
    let is_current_term = term == parts.raft().term();

    // Heartbeats are tracked separately, and a peer that is voting is neither leading nor
    // following.
    let proves_liveness = !matches!(
        message,
        Message::Heartbeat(_) | Message::Vote(_) | Message::VoteReply(_)
    );
    if is_current_term && proves_liveness {
        parts
            .election
            .record_packet(parts.now, from, &mut parts.replica);
    }

    let cx = context!(parts);
    // A message for the leader of another term falls through to the last arm, even if we lead now.
    let leader = if is_current_term {
        parts.leader.as_mut()
    } else {
        None
    };
    match (message, leader) {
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
            if parts.election.should_accept_vote(&reply, cx.out) {
                parts.step(|raft| raft.step_vote_reply(from, term, &reply));
            }
        }
        (Message::TimeoutNow, _) if cx.raft.should_obey_timeout_now(from, term) => {
            parts
                .election
                .record_suspicion(cx.now, SuspicionReason::Transfer, cx.out);
            parts.step(|raft| raft.step_timeout_now(from, term));
        }
        (Message::SlowService, _) => {}
        (Message::Deaf(count), _) => parts.election.record_deaf_leader(cx.now, count),
        (Message::Occupation(occupation), _) => {
            parts.stuck_reads.record(cx.now, from, occupation);
            slow_reads::watch_stuck_reads(parts);
        }
        (Message::Fetch(fetch), _) => parts.bodies.handle_fetch(from, &fetch, cx),
        (Message::Bodies(bodies), _) => handle_bodies(parts, from, bodies),
        // The requests are probably in our socket. Fetched copies would jump that queue and miss
        // their congestion mark.
        (Message::ForwardIds(_), Some(_)) if parts.follower.was_recently_lagging(cx.now) => {
            cx.counters().forward_ids_ignored += 1
        }
        (Message::ForwardIds(forward_ids), Some(leader)) => {
            leader.handle_forward_ids(from, &forward_ids, &mut parts.bodies, cx);
            parts.bodies.send_due_fetches(parts.peers.sources(), cx);
        }
        (Message::Behind(Behind { min }), _) => {
            let needs_snapshot = parts
                .follower
                .handle_behind(from, term, min, &parts.replica, cx);
            if needs_snapshot {
                parts
                    .transfer
                    .fetch_for_catch_up(min, parts.peers.sources(), &parts.execution, cx);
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
            if parts.execution.handle_state_hash(from, state) {
                stored_state::compare_state_hashes(parts);
            }
        }
        (Message::FieldHash(fields), _) => {
            parts.execution.handle_field_hash(from, fields);
            stored_state::compare_state_hashes(parts);
        }
        (Message::ExecutionReport(report), Some(_)) => verdicts::handle_report(parts, from, report),
        (Message::ExecutionReport(_), None) if is_current_term => {
            verdicts::handle_leader_report(parts, from);
        }
        (Message::Stands(index), _) if is_current_term => verdicts::handle_stands(parts, index),
        (other, _) => handle_snapshot_transfer(parts, from, other),
    }
}

/// Handles snapshot transfer messages, and counts anything else as unexpected.
pub(super) fn handle_snapshot_transfer(parts: &mut Parts, from: MemberId, message: Message) {
    let arrived_at = parts.peer_packet_arrived_at;
    let execution = &parts.execution;
    let cx = context!(parts);
    match message {
        Message::SnapshotFetch(fetch) => {
            if parts.snapshots.needs_entry(&fetch, cx.raft, execution) {
                commands::propose_tick_entry(parts, TickDemand::Now);
            }
            parts.snapshots.handle_fetch(
                from,
                &fetch,
                arrived_at,
                &parts.execution,
                context!(parts),
            );
        }
        Message::SnapshotChunk(chunk) => parts.transfer.handle_chunk(
            from,
            chunk,
            arrived_at,
            parts.snapshots.disk(),
            execution,
            cx,
        ),
        Message::Hold(hold) => {
            parts.snapshots.handle_hold(cx.now, from, hold);
            parts.sync_holds();
        }
        Message::SnapshotMissing(missing) => {
            parts.transfer.handle_missing(from, missing, execution, cx)
        }
        // Meant for another state or term, or only valid from an aggregator.
        _ => cx.counters().peer_messages_ignored_unexpected += 1,
    }
}

pub(crate) fn handle_aggregator(parts: &mut Parts, term: Term, message: Message) {
    match (message, &mut parts.leader) {
        (Message::AggCommit(commit), _) => {
            replication::handle_agg_commit(parts, term, &commit);
            return;
        }
        (Message::Armed(armed), Some(leader)) => {
            leader
                .aggregation_mut()
                .handle_armed(term, armed, context!(parts))
        }
        (Message::Armed(_), None) => parts.out.counters_mut().aggregator_arms_confirmed_late += 1,
        _ => parts.out.counters_mut().peer_messages_ignored_unexpected += 1,
    }
    parts.leave_fast_path();
}

fn handle_heartbeat(parts: &mut Parts, from: MemberId, term: Term, heartbeat: &Heartbeat) {
    if !try_follow_leader(parts, from, term) {
        return;
    }

    if parts
        .follower
        .must_answer_heartbeat(heartbeat, parts.replica.raft())
    {
        parts.step(|raft| raft.step_heartbeat(from, term));
    }

    let now = parts.now;
    parts.time.record_leader_time(now, term, heartbeat.time);
    parts
        .follower
        .handle_heartbeat(now, heartbeat, &mut parts.replica);
    parts
        .execution
        .record_leader_commit(now, heartbeat.commit, parts.replica.raft());
}

/// Handles fetched request bodies, or a session update forwarded by a follower.
fn handle_bodies(parts: &mut Parts, from: MemberId, bodies: Bodies) {
    parts
        .bodies
        .handle_unavailable(parts.now, from, &bodies.missing, &mut parts.out);

    let mut has_new_bodies = false;
    for piece in bodies.found {
        let head = piece.head;
        if head.updates_session() {
            handle_forwarded_update(parts, piece);
        } else if let Some(body) = parts
            .bodies
            .handle_piece(parts.now, from, piece, &mut parts.out)
        {
            has_new_bodies = true;
            handle_fetched_body(parts, head, body);
        }
    }

    if has_new_bodies {
        retry_pending_appends(parts);
    }
    parts
        .bodies
        .send_due_fetches(parts.peers.sources(), context!(parts));
}

/// Handles a client's session update that a follower has forwarded to the leader.
fn handle_forwarded_update(parts: &mut Parts, piece: Piece) {
    let cx = context!(parts);
    let settings = cx.raft.settings();
    if !parts.bodies.is_genuine(&piece.head, &piece.bytes) {
        guard!("session-update-not-genuine");
        cx.counters().bodies_unexpected += 1;
    } else if parts.leader.is_none() {
        // A former leader must not forward the update again.
        cx.counters().session_updates_ignored_not_leader += 1;
    } else if settings.is_revoked(piece.head.key, piece.head.credential.epoch()) {
        // The update bypassed our intake. The follower may not have the revocation yet, and the
        // client may have a new session under a key of a later epoch.
        cx.counters().requests_refused_revoked += 1;
    } else {
        parts
            .time
            .handle_update(Via::Group, piece.head, piece.bytes, cx);
    }
}

/// Stores a body fetched from another node.
fn handle_fetched_body(parts: &mut Parts, head: RequestHead, body: Bytes) {
    let now = parts.now;
    let is_known = parts.bodies.contains(&head.identity, parts.raft().log());
    if parts.leader.is_none() {
        // An entry needs this body, so keep it even if the unordered set is full. The number of
        // fetches is bounded.
        if !is_known {
            parts.bodies.insert_needed(now, head, body);
        }
        return;
    }

    // A retransmission of an old operation gets a new entry, so that a follower can reply. If a
    // deaf leader replied from its cache, it would never hear the client ask for the rest of a
    // large reply.
    if is_known
        && !parts
            .bodies
            .is_old_operation(now, &head, parts.raft().log())
    {
        replication::admit_request(parts, &mut ClientRequest::without_deadline(now, head, body));
        return;
    }
    // The client's own copy may have been ordered while the fetch was under way. No session would
    // filter out a second entry, so a sessionless write would be executed twice.
    if guard!(
        "fetched-request-was-ordered",
        parts.bodies.was_ordered(now, &head)
    ) {
        return;
    }

    let mut request = ClientRequest::without_deadline(now, head, body);
    let queued = parts
        .intake
        .insert(&mut request, &mut parts.bodies, context!(parts));
    replication::enqueue_request(parts, queued, RequestSource::Follower);
}

/// Serves log entries to a member that is repairing its storage.
fn handle_repair_fetch(parts: &mut Parts, from: MemberId, term: Term, fetch: RepairFetch) {
    let raft = parts.raft();
    let has_entry = raft.log().term_at(fetch.index) == Some(fetch.term);
    if raft.is_leader() && term > raft.term() {
        guard!("repair-fetch-of-later-term");
        // The member ignores the log of a leader from an older term, so step down.
        parts.step(|raft| raft.step_ack(from, term, &AppendAck::default()));
    } else if fetch.ends_snapshot
        && raft.leader().is_none()
        && fetch.index > raft.commit()
        && !guard!("repair-commit-of-other-entry", !has_entry)
    {
        // The member's snapshot proves that the entry is committed. We can only take a snapshot for
        // the member once we commit it too, and an election may depend on the member's vote.
        parts.step(|raft| raft.commit_known(fetch.index, term));
    }

    parts
        .repair_source
        .handle_fetch(from, fetch, None, context!(parts));
}
