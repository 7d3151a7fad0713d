//! The handlers that take a client's operation from its arrival to its execution. The table lists
//! the steps in order. See docs/internals/protocol/normal-case.md.
//!
//! | Node | Input | Action in [`process_batch`] |
//! |---|---|---|
//! | All | Request: [`handle_incoming`] | The leader [orders](order_pending_requests) it and sends an Append |
//! | Follower | Append: [`handle_append`] | Acknowledges it |
//! | Durable | Entry on disk: [`handle_persisted`] | Acknowledges or counts it |
//! | Leader | Acknowledgement: [`handle_ack`] | Dispatches committed entries, as on all nodes |
//! | All | Entry executed: [`handle_applied`] | Resumes work that was blocked on the window |
//!
//! A handler sets `has_work` to have [`process_batch`] run after the current batch of inputs. While
//! a node is [steady](Parts::steady_deadline), it takes a fast path that does only the work needed
//! for client operations. A handler that needs more must call [`Parts::leave_fast_path`].

use r2p2::Instant;
use r2p2::server::Via;

use super::{commands, direct_reads, slow_reads, waiting_reads};
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{AggCommit, Append, AppendAck};
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::requests::bodies::Queued;
use crate::node::requests::intake::{Admission, ClientRequest, Incoming, Intake};
use crate::node::roles::follower::Follower;
use crate::node::roles::leader::Leader;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestSource {
    Client,
    /// Reported in a ForwardIds message.
    Follower,
}

/// Dispatches a client message.
///
/// Returns whether the message is a new request for the log.
pub(crate) fn handle_incoming(parts: &mut Parts, incoming: &mut Incoming) -> bool {
    match incoming {
        Incoming::Request(via, request) => return handle_request(parts, *via, request),
        Incoming::DirectRead(request) => {
            parts.replica.note_key(request.head.key);
            let is_direct = true;
            if !slow_reads::absorb_retry(parts, request, is_direct) {
                direct_reads::admit(parts, request);
            }
        }
        Incoming::WaitingRead(read) => waiting_reads::admit(parts, &mut read.0, read.1),
        Incoming::Poll { head, number } => slow_reads::handle_poll(parts, head, *number),
        Incoming::Pull(head) => slow_reads::handle_pull(parts, head),
        Incoming::SessionUpdate { via, head, body } => {
            parts.replica.note_key(head.key);
            parts
                .time
                .handle_update(*via, *head, std::mem::take(body), context!(parts));
            if parts.leader.is_some() {
                parts.leave_fast_path();
            }
        }
        Incoming::Handshake {
            from,
            rid,
            extensions,
        } if parts.should_ack_handshakes() => {
            parts.intake.acknowledge(*from, *rid, extensions);
        }
        Incoming::Handshake { .. } => parts.out.counters_mut().handshakes_unacknowledged += 1,
    }
    false
}

/// Returns whether the request is new.
fn handle_request(parts: &mut Parts, via: Via, request: &mut ClientRequest) -> bool {
    let is_direct = false;
    if slow_reads::absorb_retry(parts, request, is_direct) {
        return false;
    }

    // A follower answers unicast retransmissions itself if it has already applied the request.
    if via == Via::Unicast
        && let Some(index) =
            Intake::find_applied_on_follower(&request.head, parts.raft(), parts.execution.applied())
    {
        parts.out.counters_mut().requests_duplicate += 1;
        if parts.now < request.arrival.deadline {
            let is_read = parts
                .intake
                .answer_retransmission(request, index, context!(parts));
            if is_read {
                direct_reads::admit(parts, request);
            }
        }
        return false;
    }

    admit_request(parts, request)
}

/// Adds a request to the unordered set unless it is a duplicate.
///
/// Returns whether the request is new.
pub(super) fn admit_request(parts: &mut Parts, request: &mut ClientRequest) -> bool {
    let Admission { is_new, queued } = parts.intake.admit(
        request,
        parts.execution.applied(),
        &mut parts.bodies,
        context!(parts),
    );
    // An Append should follow now, so we may suspect a silent leader sooner. A request that is
    // already in the log causes no Append, and must not count.
    if parts.leader.is_none()
        && (queued.is_some() || parts.bodies.unordered().contains(&request.head.identity))
    {
        parts.election.record_unordered_request();
    }

    enqueue_request(parts, queued, RequestSource::Client);
    is_new
}

pub(super) fn enqueue_request(parts: &mut Parts, queued: Option<Queued>, source: RequestSource) {
    let Some(queued) = queued else { return };
    if let Some(leader) = &mut parts.leader {
        leader
            .orderer_mut()
            .push(queued, source == RequestSource::Follower);
    }

    // The entry may have overtaken the client's multicast, and then its Append is waiting for this
    // body.
    let was_missing = parts.bodies.stop_fetching(&queued.identity);
    if was_missing {
        retry_pending_appends(parts);
    }
}

/// Processes all inputs since the last call.
///
/// Returns whether the node has just become steady.
pub(crate) fn process_batch(parts: &mut Parts) -> bool {
    let is_slow_path = parts.steady_deadline.is_none();
    if is_slow_path {
        run_slow_path(parts);
    }

    let has_waiting_reads = parts.waiting_reads.is_active();
    if has_waiting_reads {
        waiting_reads::request_index(parts);
    }
    if parts.leader.is_some() {
        run_leader_batch(parts);
    } else {
        send_pending_ack(parts);
        direct_reads::advance_as_follower(parts);
    }

    let cx = context!(parts);
    if parts.snapshots.permits_execution(&parts.execution, cx.out) {
        let applied = parts.execution.applied();
        let limit = parts.snapshots.update_execution_limit(applied);
        let snapshots = parts.snapshots.restorable();
        parts
            .execution
            .dispatch(limit, snapshots, &mut parts.bodies, cx);
    }

    // After the entries, because the applier works in order. A read only needs the entry at its
    // read index to be queued ahead of it, and needn't wait for that entry's completion.
    let mut reads = parts.reads.dispatch(parts.execution.dispatched(), cx.out);
    if has_waiting_reads {
        reads += waiting_reads::dispatch(parts);
    }
    let cx = context!(parts);
    parts.execution.end_round(cx.now, reads);
    if !parts.retried_reads.is_empty() {
        parts
            .retried_reads
            .announce_dispatched(parts.config.me.node(), cx.out);
    }

    parts.snapshots.advance(&parts.execution, &parts.bodies, cx);
    // One WAL batch, and so one sync, covers all of the above. The Appends don't wait for it, so
    // the followers' disks work at the same time as the leader's.
    persist(parts);
    parts.has_work |= parts
        .log_reader
        .start_pending_read(&mut parts.replica, &mut parts.out);
    parts.observe_load(parts.leader.as_ref().map(Leader::pending_requests));

    is_slow_path && is_steady(parts)
}

/// Does the work that client operations never trigger, such as reconfiguration and arming the
/// aggregator.
#[inline(never)]
fn run_slow_path(parts: &mut Parts) {
    parts.process_raft_output();

    // Treat the requests inherited from a failed replier as retransmissions, to answer them.
    let applied = parts.execution.applied();
    while let Some(leader) = &mut parts.leader
        && let Some((head, body)) = leader.pop_inherited(applied, &mut parts.out)
    {
        admit_request(
            parts,
            &mut ClientRequest::without_deadline(parts.now, head, body),
        );
    }

    if parts.leader.is_some() {
        parts.follower.cancel_reports();
        commands::propose_leader_entries(parts);
    }
    if let Some(leader) = &mut parts.leader {
        leader.maintain_aggregator(&parts.peers, context!(parts));
        parts
            .election
            .record_first_commit(parts.now, parts.replica.raft());
    }
}

/// Whether it is safe to skip the [slow path](run_slow_path) until a handler asks for it.
#[inline(never)]
fn is_steady(parts: &Parts) -> bool {
    let raft = parts.raft();
    let log = raft.log();
    // The fast path wouldn't notice the commit of such an entry, which can complete the cluster id,
    // remove a member or allow the next step of a change.
    let is_config_committed = log.settings_since().max(log.membership_since()) <= raft.commit();
    let is_replayed = parts.execution.is_verified() && parts.execution.applied() + 1 >= log.first();
    let is_role_steady = match &parts.leader {
        Some(leader) => {
            leader.is_steady(raft)
                && can_order(parts)
                && parts.time.is_steady()
                && parts.changes().is_membership_settled()
        }
        None => raft.leader().is_some() && !parts.follower.has_pending(),
    };

    is_config_committed && is_replayed && is_role_steady && parts.bodies.missing_count() == 0
}

/// Proposes pending requests and sends Appends.
fn run_leader_batch(parts: &mut Parts) {
    // Choose the read index first, so reads don't wait for the writes in this batch.
    direct_reads::query_as_leader(parts);
    order_pending_requests(parts);
    direct_reads::advance_as_leader(parts);

    while let Some(leader) = &mut parts.leader {
        leader.replicate(parts.execution.applied(), &parts.peers, context!(parts));

        // Ordering and replication adjust the queue bounds, so stalled requests may fit now.
        let last_sent = parts.raft().log().last();
        order_pending_requests(parts);
        if parts.raft().log().last() == last_sent {
            return;
        }
    }
}

fn can_order(parts: &Parts) -> bool {
    let Some(leader) = &parts.leader else {
        return false;
    };
    leader.may_order(&parts.replica, &parts.peers) && parts.time.knows_time_of_day()
}

/// Appends pending requests to the log, with one proposal per batch.
fn order_pending_requests(parts: &mut Parts) {
    while let Some(leader) = &parts.leader
        && leader.pending_requests() > 0
    {
        // `is_steady` has checked `can_order`, and nothing on the fast path changes its result.
        let may_order = parts.steady_deadline.is_some() || can_order(parts);
        let Some(leader) = &mut parts.leader else {
            return;
        };
        let cx = context!(parts);
        leader
            .orderer_mut()
            .drop_unorderable(&mut parts.intake, &mut parts.bodies, cx);
        // Only after the cleanup, so that requests are refused in time even while we can't order
        // any.
        if !may_order {
            return;
        }

        let Some(batch) = leader.next_batch(&parts.intake, &mut parts.execution, &parts.bodies, cx)
        else {
            return;
        };

        let first_index = cx.raft.log().last() + 1;
        let is_accepted = parts.propose(batch);

        let Some(leader) = &mut parts.leader else {
            return;
        };
        if !is_accepted {
            // The bodies stay in the unordered set for the next leader to order.
            parts.out.counters_mut().proposals_dropped += 1;
            leader.orderer_mut().retract(first_index);
            return;
        }
        leader.finish_batch(first_index, parts.replica.raft().log(), &mut parts.out);
    }
}

pub(super) fn handle_append(parts: &mut Parts, from: MemberId, term: Term, mut append: Append) {
    if !Follower::should_admit_append(term, &append, &mut parts.out)
        || !try_follow_leader(parts, from, term)
    {
        parts.has_work = true;
        return;
    }

    // Record these first, because the Append may be split or buffered on its way into the log.
    if !append.skips.is_empty() {
        parts
            .execution
            .expect_skips(std::mem::take(&mut append.skips));
    }

    let is_full =
        |follower: &Follower| follower.is_full(parts.now, parts.replica.raft(), &parts.execution);
    parts.follower.record_arrival(&append, is_full);
    append_entries(parts, from, append);

    // This Append may have filled a gap. Anything that is still missing needs a timer, and only the
    // slow path sets those.
    if parts.follower.has_pending() || parts.bodies.missing_count() > 0 {
        retry_pending_appends(parts);
        parts.leave_fast_path();
    }
    parts.has_work = true;
}

/// Follows `from` as the leader of `term`, and returns whether to process its message.
///
/// Raft answers a message from an older term with the current one, which deposes the sender.
pub(super) fn try_follow_leader(parts: &mut Parts, from: MemberId, term: Term) -> bool {
    let current_term = parts.raft().term();
    if !parts
        .election
        .may_be_alive(parts.now, from, term, &mut parts.out)
    {
        return false;
    }
    // Raft elects one leader per term, so this takes a forged message or a voter that has forgotten
    // its vote.
    if term == current_term && parts.leader.is_some() {
        guard!("second-leader-of-term");
        parts.out.counters_mut().peer_messages_ignored_unexpected += 1;
        return false;
    }

    // An Append may wait in our buffer for a long time before Raft sees it. A synthetic heartbeat
    // makes Raft adopt the term and the leader now.
    if term != current_term || parts.raft().leader() != Some(from) {
        parts.step(|raft| raft.step_heartbeat(from, term));
    }
    guard!(
        "append-from-earlier-term",
        term < current_term && parts.raft().leader() == Some(from)
    );

    // Comparing the sender isn't enough. Our leader may have led an earlier term too, and its late
    // Appends from then may carry entries that it has since replaced.
    let is_accepted = term >= current_term && parts.raft().leader() == Some(from);
    if is_accepted {
        parts.peers.record_leader_contact(parts.now);
        parts
            .election
            .record_leader_alive(parts.now, from, term, &mut parts.out);
        // Raft may never see this message, and grants votes once its timer expires.
        parts.replica.reset_election_timer();
    }
    is_accepted
}

/// Retries buffered Appends that were waiting for an earlier Append or a missing body.
pub(super) fn retry_pending_appends(parts: &mut Parts) {
    let Some(leader) = parts.raft().leader() else {
        return;
    };
    while let Some(append) = parts.follower.take_ready(parts.replica.raft()) {
        if !append_entries(parts, leader, append) {
            // The Append may be back in the buffer, waiting for a body, and we'd take it again
            // forever.
            break;
        }
    }
}

/// Appends entries up to the first one whose body is missing. Returns whether anything was passed
/// to Raft.
fn append_entries(parts: &mut Parts, from: MemberId, append: Append) -> bool {
    // Compact here as well as after applying, so that a hung service can't pin old entries.
    parts.replica.compact(
        parts.execution.applied(),
        parts.snapshots.disk().held_after(),
    );

    let is_full = parts
        .follower
        .is_full(parts.now, parts.raft(), &parts.execution);
    let prepared =
        parts
            .follower
            .prepare_append(append, is_full, &mut parts.bodies, context!(parts));
    let Some((prefix, prepared_append)) = prepared else {
        return false;
    };

    parts.step(|raft| raft.step_append(from, raft.term(), prefix));
    parts.follower.finish_append(
        prepared_append,
        &mut parts.replica,
        &parts.peers,
        &mut parts.bodies,
        &mut parts.out,
    );
    true
}

/// Sends the pending acknowledgement, if any, which covers everything since the previous one.
fn send_pending_ack(parts: &mut Parts) {
    let cx = context!(parts);
    let Some(gaps) = parts.follower.poll_ack(&parts.peers, cx) else {
        return;
    };

    let mut ack = parts
        .follower
        .make_ack(&parts.replica, &parts.execution, &parts.time, cx);

    if ack.heartbeat {
        parts.load.report_waits(&mut ack);
        ack.disk_size = parts.intake.quota().disk_size();
    }

    parts.follower.send_ack(ack, gaps, &parts.peers, cx);
}

/// Writes all changes to the WAL in one batch, including any compaction.
fn persist(parts: &mut Parts) {
    if !parts.config.durable {
        return;
    }

    let limit = parts.replica.compaction_limit(parts.execution.applied());
    let compacted = parts
        .snapshots
        .advance_compaction(limit, parts.replica.raft().log());
    parts
        .replica
        .persist(compacted, parts.snapshots.wal_mut(), &mut parts.out);
}

pub(crate) fn handle_persisted(parts: &mut Parts, number: u64) {
    let was_term_safe = parts.replica.is_term_persisted();
    let previously_persisted = parts.raft().persisted();
    let last_persisted = parts.replica.mark_persisted(number, &mut parts.out);
    parts
        .peers
        .handle_persisted(parts.now, &parts.replica, &mut parts.out);

    if let Some((index, term)) = last_persisted {
        parts.step(|raft| raft.mark_persisted(index, term));
    }
    if parts.raft().persisted() > previously_persisted {
        parts.follower.schedule_ack();
        parts
            .follower
            .commit_early(&mut parts.replica, &parts.peers, &mut parts.out);
    }
    // Until now, our acknowledgements have reported index 0. The entries may have been persisted in
    // an earlier term, so the branch above doesn't cover this.
    if !was_term_safe && parts.replica.is_term_persisted() {
        parts.follower.schedule_ack();
    }

    // A member may have exposed our store as stale while a vote was waiting for the disk.
    let may_promise = parts.peers.stale_store().is_none();
    parts.replica.release_promises(may_promise, &mut parts.out);
}

/// On the leader, records a follower's acknowledgement, which may advance the commit index.
pub(super) fn handle_ack(parts: &mut Parts, from: MemberId, term: Term, ack: &AppendAck) {
    parts.out.counters_mut().acks_received += 1;
    let current_term = parts.raft().term();
    let previous_commit = parts.raft().commit();
    if term > current_term {
        guard!("ack-of-later-term");
        // Our term is over, and the indexes in the acknowledgement refer to another leader's log.
        parts.step(|raft| raft.step_ack(from, term, &AppendAck::default()));
        return;
    }

    guard!(
        "ack-of-earlier-term",
        term < current_term && parts.leader.is_some()
    );
    // We may have led that term too, and have other entries at those indexes by now. Counting the
    // acknowledgement could commit an entry that the follower doesn't have.
    if term < current_term {
        return;
    }
    let Some(leader) = &mut parts.leader else {
        return;
    };

    let previously_in_step = leader.followers().in_step_count();
    let Some(raft_ack) = leader.record_ack(from, ack, context!(parts)) else {
        return;
    };

    parts.step(|raft| raft.step_ack(from, term, &raft_ack));
    // Raft stops probing only when the match index grows, which it never does in an idle group.
    if ack.reject.is_none() {
        parts.replica.confirm_match(from, ack.matched);
    }
    // Raft sends one probe and waits for its answer. If either is lost, only a heartbeat reply
    // makes it send another.
    if ack.heartbeat
        && let Some((_, is_replicating)) = parts.raft().peer_progress(from)
        && !is_replicating
    {
        parts.step(|raft| raft.step_heartbeat_ack(from, term));
    }

    let Some(leader) = &mut parts.leader else {
        return;
    };
    let is_in_step = leader
        .replicator_mut()
        .follow_up_on_ack(from, ack, context!(parts));
    // Anything else may bear on a decision of the slow path, such as whether to promote a learner
    // or how to arm the aggregator.
    let is_routine = !ack.heartbeat
        && ack.reject.is_none()
        && is_in_step
        && leader.followers().in_step_count() == previously_in_step;
    if !is_routine {
        parts.leave_fast_path();
    }
    // Once a majority has acknowledged an entry, the remaining acknowledgements usually change
    // nothing, and needn't cost a batch.
    parts.has_work |= parts.raft().commit() > previous_commit || has_blocked_work(parts);
}

fn has_blocked_work(parts: &Parts) -> bool {
    parts.leader.as_ref().is_some_and(|leader| {
        let reads = leader.read_indexes();
        leader.pending_requests() > 0 || reads.awaits_entry(parts.raft()) || reads.awaits_quorum()
    })
}

/// Handles the aggregator's merged acknowledgements.
///
/// The leader counts each member's index as an acknowledgement. A follower only learns the commit
/// index.
pub(super) fn handle_agg_commit(parts: &mut Parts, term: Term, commit: &AggCommit) {
    parts.has_work = true;
    let Some(leader) = &mut parts.leader else {
        parts.follower.handle_agg_commit(
            term,
            commit,
            &mut parts.replica,
            &parts.peers,
            &mut parts.out,
        );
        return;
    };
    let is_accepted = leader
        .aggregation_mut()
        .accept_agg_commit(term, commit, context!(parts));
    if !is_accepted {
        return;
    }

    for progress in &commit.members {
        let Some(leader) = &mut parts.leader else {
            return;
        };
        if !leader.record_aggregated_progress(commit.arm, progress, &parts.peers, context!(parts)) {
            continue;
        }

        let ack = AppendAck {
            matched: progress.matched,
            ..AppendAck::default()
        };
        parts.step(|raft| raft.step_ack(progress.id, raft.term(), &ack));
        let Some(leader) = &mut parts.leader else {
            return;
        };
        leader
            .replicator_mut()
            .sync_match_index(parts.now, progress.id, parts.replica.raft());
    }

    if let Some(leader) = &mut parts.leader {
        leader
            .aggregation_mut()
            .finish_agg_commit(parts.now, commit, parts.replica.raft());
    }
}

pub(crate) fn awaits_applied(parts: &Parts) -> bool {
    let is_behind = parts.execution.dispatched() < parts.raft().applicable_index();
    is_behind
        || has_blocked_work(parts)
        || (parts.leader.is_none() && parts.follower.would_report(parts.execution.owed_replies()))
}

/// Records that all entries up to `index` were executed and answered at `applied_at`.
pub(crate) fn handle_applied(parts: &mut Parts, applied_at: Instant, index: LogIndex) {
    // Ask first, because the next line forgets the owed replies that the answer depends on.
    parts.has_work |= awaits_applied(parts);

    let replies_sent = parts.execution.handle_applied(applied_at, index);
    parts.replica.advance_applied(index);
    match &mut parts.leader {
        Some(leader) => leader.handle_applied(applied_at, index),
        None => parts.follower.record_replies(applied_at, replies_sent),
    }

    let held_for_followers = parts
        .leader
        .as_ref()
        .and_then(|leader| leader.followers().retained_after(parts.now));
    let held_for_transfers = parts.snapshots.disk().held_after();
    let held = held_for_followers
        .into_iter()
        .chain(held_for_transfers)
        .min();
    parts.replica.compact(index, held);
}
