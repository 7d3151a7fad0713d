//! The path of every operation through a running node (docs/internals/protocol/normal-case.md), in
//! its order.
//!
//! | node | input | [`settle`] then |
//! |---|---|---|
//! | all | a request: [`handle_incoming`] | lets the leader [`order`] it, and send an Append |
//! | follower | the Append: [`handle_append`] | acknowledges it |
//! | durable ones | the entry is on disk: [`handle_persisted`] | acknowledges or counts it |
//! | leader | an acknowledgement: [`handle_ack`] | gives committed entries to the applier, as on all nodes |
//! | all | the entry is executed: [`handle_applied`] | orders and dispatches the work that waited for space in the window of unapplied entries |
//!
//! After these inputs a [steady](Parts::steady) node skips the checks for rare work, unless a
//! handler calls [`Parts::unsettle`]. [`settle`] runs only if an input has set `is_unsettled`.

use r2p2::Instant;
use r2p2::server::Via;

use super::{commands, direct_reads};
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{AggCommit, Append, AppendAck};
use crate::node::context::context;
use crate::node::parts::Parts;
use crate::node::requests::bodies::Queued;
use crate::node::requests::intake::{Admission, ClientRequest, Incoming, Intake};
use crate::node::roles::follower::Follower;
use crate::node::roles::leader::Leader;

/// Dispatches a client's message to its handler. Returns whether it is a request for the log that
/// this node did not know yet.
pub(crate) fn handle_incoming(parts: &mut Parts, incoming: &mut Incoming) -> bool {
    match incoming {
        Incoming::Request(via, request) => return handle_request(parts, *via, request),
        Incoming::DirectRead(request) => direct_reads::admit(parts, request),
        Incoming::SessionUpdate { via, head, body } => {
            parts
                .time
                .take_update(*via, *head, std::mem::take(body), context!(parts));
            if parts.leader.is_some() {
                parts.unsettle();
            }
        }
        Incoming::Handshake {
            from,
            rid,
            extensions,
        } if parts.acknowledges_handshakes() => {
            parts.intake.acknowledge(*from, *rid, extensions);
        }
        Incoming::Handshake { .. } => parts.out.counters_mut().handshakes_unacknowledged += 1,
    }
    false
}

/// Handles a request that needs a log entry, and returns whether it is new. If it is a unicast
/// retransmission that this follower has already applied, the follower answers it itself.
fn handle_request(parts: &mut Parts, via: Via, request: &mut ClientRequest) -> bool {
    if via == Via::Unicast
        && let Some(index) =
            Intake::applied_as_follower(&request.head, parts.raft(), parts.execution.applied())
    {
        parts.out.counters_mut().requests_duplicate += 1;
        if parts.now < request.arrival.deadline
            && parts.intake.answer_again(request, index, context!(parts))
        {
            direct_reads::admit(parts, request);
        }
        false
    } else {
        take_request(parts, request)
    }
}

/// Adds a request to the unordered set (the requests without a log entry), unless it is a
/// duplicate. Returns whether it is new.
pub(super) fn take_request(parts: &mut Parts, request: &mut ClientRequest) -> bool {
    let Admission { is_new, queued } = parts.intake.take(
        request,
        parts.execution.applied(),
        &mut parts.bodies,
        context!(parts),
    );
    if parts.leader.is_none()
        && (queued.is_some() || parts.bodies.unordered().contains(&request.head.identity))
    {
        parts.election.note_request();
    }
    enqueue(parts, queued, false);
    is_new
}

/// Handles a newly received request. The leader queues it for a log entry. A follower retries the
/// Appends that were waiting for the request's body. `is_by_forward_ids` is true if the leader
/// learned of the request from a follower.
pub(super) fn enqueue(parts: &mut Parts, queued: Option<Queued>, is_by_forward_ids: bool) {
    let Some(queued) = queued else { return };
    if let Some(leader) = &mut parts.leader {
        leader.orderer_mut().push(queued, is_by_forward_ids);
    }
    if parts.bodies.stop_fetching(&queued.identity) {
        retry_pending_appends(parts);
    }
}

/// Acts on all inputs that the node has received since the last call, as one batch. Returns whether
/// the node has just entered a steady state, in which later calls may skip the checks for
/// infrequent work.
pub(crate) fn settle(parts: &mut Parts) -> bool {
    let is_checked = parts.steady.is_none();
    if is_checked {
        do_rare_work(parts);
    }
    if parts.leader.is_some() {
        lead(parts);
    } else {
        acknowledge(parts);
        direct_reads::follow(parts);
    }
    let cx = context!(parts);
    if parts.snapshots.permits_execution(&parts.execution, cx.out) {
        let limit = parts
            .snapshots
            .update_execution_limit(parts.execution.applied());
        parts
            .execution
            .dispatch(limit, parts.snapshots.restorable(), &mut parts.bodies, cx);
    }
    let reads = parts.reads.dispatch(parts.execution.dispatched(), cx.out);
    parts.execution.end_round(cx.now, reads);
    parts.snapshots.advance(&parts.execution, &parts.bodies, cx);
    persist(parts);
    parts.is_unsettled |= parts
        .log_reader
        .read_if_wished(&mut parts.replica, &mut parts.out);
    parts.observe_load(parts.leader.as_ref().map(Leader::pending));
    is_checked && is_steady(parts)
}

/// Does the work that ordinary client operations never cause, such as proposing configuration
/// changes and setting up the aggregator.
#[inline(never)]
fn do_rare_work(parts: &mut Parts) {
    parts.advance();
    let applied = parts.execution.applied();
    while let Some((head, body)) = parts
        .leader
        .as_mut()
        .and_then(|leader| leader.take_inherited(applied, &mut parts.out))
    {
        take_request(parts, &mut ClientRequest::at(parts.now, head, body));
    }
    if parts.leader.is_some() {
        parts.follower.forget_reports();
        commands::propose_own_changes(parts);
    }
    if let Some(leader) = &mut parts.leader {
        leader.maintain_aggregator(&parts.peers, context!(parts));
        parts
            .election
            .note_first_commit(parts.now, parts.replica.raft());
    }
}

/// Whether the node is in a steady state, in which it may skip the checks for [rare
/// work](do_rare_work) such as configuration changes. Client operations then cannot cause such
/// work, or set a timer for it, unless their handler signals that.
#[inline(never)]
fn is_steady(parts: &Parts) -> bool {
    let raft = parts.raft();
    let log = parts.raft().log();
    let is_unchanged = log.settings_since().max(log.membership_since()) <= raft.commit();
    let is_replayed = parts.execution.is_verified() && parts.execution.applied() + 1 >= log.first();
    let is_role_steady = match &parts.leader {
        Some(leader) => {
            leader.is_steady(raft)
                && may_order(parts)
                && parts.time.is_steady()
                && parts.changes().is_idle()
        }
        None => raft.leader().is_some() && !parts.follower.has_pending(),
    };
    is_unchanged && is_replayed && is_role_steady && parts.bodies.missing() == 0
}

/// Does the leader's work for a batch of inputs: proposes the waiting requests and sends Appends.
fn lead(parts: &mut Parts) {
    // The read index is chosen first, so that reads do not wait for the writes of this batch.
    direct_reads::query_as_leader(parts);
    order(parts);
    direct_reads::lead(parts);
    while let Some(leader) = &mut parts.leader {
        leader.replicate(parts.execution.applied(), &parts.peers, context!(parts));
        // Ordering and replication adapt the bounds of the queues, so stalled requests may fit now.
        let sent = parts.raft().log().last();
        order(parts);
        if parts.raft().log().last() == sent {
            return;
        }
    }
}

fn may_order(parts: &Parts) -> bool {
    parts
        .leader
        .as_ref()
        .is_some_and(|leader| leader.may_order(&parts.replica, &parts.peers))
        && parts.time.knows_time_of_day()
}

/// Appends the pending requests to the log, with one proposal per batch.
fn order(parts: &mut Parts) {
    while parts
        .leader
        .as_ref()
        .is_some_and(|leader| leader.pending() > 0)
    {
        let may_order = parts.steady.is_some() || may_order(parts);
        let Some(leader) = &mut parts.leader else {
            return;
        };
        let cx = context!(parts);
        leader
            .orderer_mut()
            .drop_unorderable(&mut parts.intake, &mut parts.bodies, cx);
        let batch = may_order
            .then(|| leader.next_batch(&parts.intake, &mut parts.execution, &parts.bodies, cx));
        let (Some(batch), first) = (batch.flatten(), cx.raft.log().last() + 1) else {
            return;
        };
        let is_taken = parts.propose(batch);
        let Some(leader) = &mut parts.leader else {
            return;
        };
        if !is_taken {
            // The bodies stay in the unordered set, and the next leader orders them.
            parts.out.counters_mut().proposals_dropped += 1;
            return leader.orderer_mut().retract(first);
        }
        leader.ordered(first, parts.replica.raft().log(), &mut parts.out);
    }
}

/// Handles the Append of the member `from`, who leads `term`.
pub(super) fn handle_append(parts: &mut Parts, from: MemberId, term: Term, append: Append) {
    if Follower::admits(term, &append, &mut parts.out) && accepts_leader(parts, from, term) {
        let is_full =
            |follower: &Follower| follower.is_full(parts.replica.raft(), &parts.execution);
        parts.follower.note_arrival(&append, is_full);
        take_append(parts, from, append);
        if parts.follower.has_pending() || parts.bodies.missing() > 0 {
            retry_pending_appends(parts);
            parts.unsettle();
        }
    }
    parts.is_unsettled = true;
}

/// Follows `from` as the leader of `term`, and returns whether its message may be handled.
///
/// A message of an earlier term is not handled. Raft answers it with the current term, so that its
/// sender steps down.
pub(super) fn accepts_leader(parts: &mut Parts, from: MemberId, term: Term) -> bool {
    let ours = parts.raft().term();
    if !parts
        .election
        .may_be_alive(parts.now, from, term, &mut parts.out)
    {
        return false;
    }
    if term == ours && parts.leader.is_some() {
        guard!("second-leader-of-term");
        parts.out.counters_mut().peer_messages_ignored_unexpected += 1;
        return false;
    }
    if term != ours || parts.raft().leader() != Some(from) {
        parts.step(|raft| raft.step_heartbeat(from, term));
    }
    guard!(
        "append-from-earlier-term",
        term < ours && parts.raft().leader() == Some(from)
    );
    let is_accepted = term >= ours && parts.raft().leader() == Some(from);
    if is_accepted {
        parts.peers.heard_leader(parts.now);
        parts
            .election
            .note_leader_alive(parts.now, from, term, &mut parts.out);
    }
    is_accepted
}

/// On a follower: retries the received Append messages that had to wait for an earlier Append or
/// for a missing request body. Adds the entries of those that are now ready to the log.
pub(super) fn retry_pending_appends(parts: &mut Parts) {
    let Some(leader) = parts.raft().leader() else {
        return;
    };
    while let Some(append) = parts.follower.take_ready(parts.replica.raft()) {
        if !take_append(parts, leader, append) {
            break;
        }
    }
}

/// Appends the entries of the leader's `append` to this follower's log, up to the first entry whose
/// request body this node lacks. Returns whether any part of the message was passed to Raft.
fn take_append(parts: &mut Parts, from: MemberId, append: Append) -> bool {
    // The log is compacted here too, and not only after entries were applied: a service that hangs
    // must not keep old entries.
    parts
        .replica
        .compact(parts.execution.applied(), parts.snapshots.disk().held());
    let is_full = parts.follower.is_full(parts.raft(), &parts.execution);
    let prepared = parts
        .follower
        .prepare(append, is_full, &mut parts.bodies, context!(parts));
    let Some((prefix, prepared_append)) = prepared else {
        return false;
    };
    parts.step(|raft| raft.step_append(from, raft.term(), prefix));
    parts.follower.appended(
        prepared_append,
        &mut parts.replica,
        &parts.peers,
        &mut parts.bodies,
        &mut parts.out,
    );
    true
}

/// Sends the leader the acknowledgement that is due, which covers all datagrams since the previous
/// one.
fn acknowledge(parts: &mut Parts) {
    let cx = context!(parts);
    let Some(gaps) = parts.follower.take_due(&parts.peers, cx) else {
        return;
    };
    let mut ack = parts
        .follower
        .make_ack(&parts.replica, &parts.execution, &parts.time, cx);
    if ack.heartbeat {
        parts.load.state_waits(&mut ack);
        ack.disk_size = parts.intake.quota().disk_size();
    }
    parts.follower.acknowledge(ack, gaps, &parts.peers, cx);
}

/// Gives the disk of a durable node one batch with all changes. The batch also drops the entries
/// that a saved state has made needless.
fn persist(parts: &mut Parts) {
    if !parts.config.durable {
        return;
    }
    let limit = parts.replica.compaction_limit(parts.execution.applied());
    let compacted = parts
        .snapshots
        .compaction(limit, parts.replica.raft().log());
    parts
        .replica
        .persist(compacted, parts.snapshots.wal_mut(), &mut parts.out);
}

/// Handles the disk's report that the journal batches up to `number` are persisted.
pub(crate) fn handle_persisted(parts: &mut Parts, number: u64) {
    let was_term_safe = parts.replica.is_term_safe();
    let before = parts.raft().persisted();
    let reached = parts.replica.persisted_up_to(number, &mut parts.out);
    parts
        .peers
        .handle_persisted(parts.now, &parts.replica, &mut parts.out);
    if let Some((index, term)) = reached {
        parts.step(|raft| raft.persisted_up_to(index, term));
    }
    if parts.raft().persisted() > before {
        parts.follower.owe_ack();
        parts
            .follower
            .commit_early(&mut parts.replica, &parts.peers, &mut parts.out);
    }
    if !was_term_safe && parts.replica.is_term_safe() {
        parts.follower.owe_ack();
    }
    parts
        .replica
        .release_promises(parts.peers.stale_store().is_none(), &mut parts.out);
}

/// Lets the leader and Raft count a follower's acknowledgement.
pub(super) fn handle_ack(parts: &mut Parts, from: MemberId, term: Term, ack: &AppendAck) {
    parts.out.counters_mut().acks_received += 1;
    let ours = parts.raft().term();
    let commit = parts.raft().commit();
    if term > ours {
        guard!("ack-of-later-term");
        // This node's term has ended. The numbers in the acknowledgement are about another leader's
        // log.
        return parts.step(|raft| raft.step_ack(from, term, &AppendAck::default()));
    }
    guard!("ack-of-earlier-term", term < ours && parts.leader.is_some());
    let Some(leader) = parts.leader.as_mut().filter(|_| term == ours) else {
        return;
    };
    let in_step = leader.followers().in_step();
    let Some(counted) = leader.note_ack(from, ack, context!(parts)) else {
        return;
    };
    parts.step(|raft| raft.step_ack(from, term, &counted));
    if ack.reject.is_none() {
        parts.replica.confirm(from, ack.matched);
    }
    if ack.heartbeat
        && parts
            .raft()
            .peer(from)
            .is_some_and(|(_, is_replicating)| !is_replicating)
    {
        parts.step(|raft| raft.step_heartbeat_ack(from, term));
    }
    let Some(leader) = &mut parts.leader else {
        return;
    };
    let is_in_step = leader
        .replicator_mut()
        .follow_up_on_ack(from, ack, context!(parts));
    if ack.heartbeat
        || ack.reject.is_some()
        || !is_in_step
        || leader.followers().in_step() != in_step
    {
        parts.unsettle();
    }
    parts.is_unsettled |= parts.raft().commit() > commit || waits_for_room(parts);
}

/// Whether this leader has requests or reads that wait for a log entry. They may be held up by the
/// limit on unapplied entries, or by the limit on the replies that one node may owe.
fn waits_for_room(parts: &Parts) -> bool {
    parts.leader.as_ref().is_some_and(|leader| {
        leader.pending() > 0 || leader.read_indexes().awaits_entry(parts.raft())
    })
}

/// Handles an AggCommit, the message in which the aggregator merges the members' acknowledgements.
/// The leader treats each member's index in it as an acknowledgement from that member. A follower
/// learns the commit index from it.
pub(super) fn handle_agg_commit(parts: &mut Parts, term: Term, commit: &AggCommit) {
    parts.is_unsettled = true;
    let Some(leader) = &mut parts.leader else {
        return parts.follower.handle_agg_commit(
            term,
            commit,
            &mut parts.replica,
            &parts.peers,
            &mut parts.out,
        );
    };
    if !leader
        .aggregation_mut()
        .accepts(term, commit, context!(parts))
    {
        return;
    }
    for figures in &commit.members {
        let Some(leader) = &mut parts.leader else {
            return;
        };
        if leader.note_figures(commit.arm, figures, &parts.peers, context!(parts)) {
            let ack = AppendAck {
                matched: figures.matched,
                ..AppendAck::default()
            };
            parts.step(|raft| raft.step_ack(figures.id, raft.term(), &ack));
            let Some(leader) = &mut parts.leader else {
                return;
            };
            leader
                .replicator_mut()
                .follow_raft(parts.now, figures.id, parts.replica.raft());
        }
    }
    if let Some(leader) = &mut parts.leader {
        leader
            .aggregation_mut()
            .counted(parts.now, commit, parts.replica.raft());
    }
}

/// Whether the node would have something to do now if the applier reported progress.
pub(crate) fn awaits_applied(parts: &Parts) -> bool {
    let is_behind = parts.execution.dispatched() < parts.raft().applicable();
    is_behind
        || waits_for_room(parts)
        || parts.leader.is_none() && parts.follower.would_report(parts.execution.owed())
}

/// Records that this node has executed all log entries up to `index`. `at` is the time at which it
/// sent the replies to the clients.
pub(crate) fn handle_applied(parts: &mut Parts, at: Instant, index: LogIndex) {
    parts.is_unsettled |= awaits_applied(parts);
    let now = parts.now;
    let answered = parts.execution.handle_applied(at, index);
    parts.replica.applied(index);
    match &mut parts.leader {
        Some(leader) => leader.handle_applied(at, index),
        None => parts.follower.note_replies(at, answered),
    }
    let held = parts
        .leader
        .as_ref()
        .and_then(|leader| leader.followers().held(now));
    parts.replica.compact(
        index,
        held.into_iter().chain(parts.snapshots.disk().held()).min(),
    );
}
