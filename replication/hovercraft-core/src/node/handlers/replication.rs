//! The path of every operation through a running node (protocol.md §5), in its order.
//!
//! | node | input | [`settle`] then |
//! |---|---|---|
//! | all | a request: [`take_requests`] | lets the leader [`order`] it, and send an Append |
//! | follower | the Append: [`handle_append`] | acknowledges it |
//! | durable ones | the entry is on disk: [`handle_persisted`] | acknowledges or counts it |
//! | leader | an acknowledgement: [`handle_ack`] | gives committed entries to the applier, as on all nodes |
//! | all | the entry is executed: [`handle_applied`] | uses the room that has become free |

use r2p2::server::Via;
use r2p2::wire::Mark;

use super::commands;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::entry::Entry;
use crate::message::{AggCommit, Append, AppendAck, AppendEntry};
use crate::node::bodies::Queued;
use crate::node::context::context;
use crate::node::follower::Follower;
use crate::node::intake::{ClientRequest, Incoming, Intake};
use crate::node::leader::Leader;
use crate::node::parts::Parts;
use crate::node::reads::{self, PlaceNeed};

/// Hands each complete message of a client to the part that handles it. Returns whether one was for
/// the log, and no copy of a known one.
pub(crate) fn take_requests(parts: &mut Parts) -> bool {
    let (mut is_for_log, copies) = (false, parts.out.counters().requests_duplicate);
    while let Some(incoming) = parts.intake.poll(&parts.bodies, context!(parts)) {
        match incoming {
            Incoming::Request(via, request) => {
                is_for_log = true;
                handle_request(parts, via, request);
            }
            Incoming::DirectRead(request) => take_direct_read(parts, request),
            Incoming::SessionUpdate { via, head, body } => parts.time.take_update(via, head, body, context!(parts)),
            Incoming::Handshake { from, rid, extensions } if parts.acknowledges_handshakes() => {
                parts.intake.acknowledge(from, rid, &extensions);
            }
            Incoming::Handshake { .. } => parts.out.counters_mut().handshakes_unacknowledged += 1,
        }
    }
    is_for_log && parts.out.counters().requests_duplicate == copies
}

/// Handles a request for the log. A follower answers a retransmission to itself alone, if it has
/// applied the request.
fn handle_request(parts: &mut Parts, via: Via, request: ClientRequest) {
    if via == Via::Unicast
        && let Some(index) = Intake::applied_as_follower(&request.head, parts.raft(), parts.execution.applied())
    {
        parts.out.counters_mut().requests_duplicate += 1;
        if parts.now < request.arrival.deadline && parts.intake.answer_again(&request, index, context!(parts)) {
            take_direct_read(parts, request);
        }
    } else {
        take_request(parts, request);
    }
}

/// Takes a request into the unordered set, unless it is a copy of one that this node knows.
pub(super) fn take_request(parts: &mut Parts, request: ClientRequest) {
    let identity = request.head.identity;
    let queued = parts.intake.take(request, parts.execution.applied(), &mut parts.bodies, context!(parts));
    if parts.leader.is_none() && (queued.is_some() || parts.bodies.unordered().contains(&identity)) {
        parts.election.note_request();
    }
    enqueue(parts, queued, false);
}

/// Queues a request that the unordered set has taken, if this node leads. A follower retries the
/// Appends that have waited for its body.
pub(super) fn enqueue(parts: &mut Parts, queued: Option<Queued>, is_by_hint: bool) {
    let Some(queued) = queued else { return };
    if let Some(leader) = &mut parts.leader {
        leader.orderer_mut().push(queued, is_by_hint);
    }
    if parts.bodies.stop_fetching(&queued.identity) {
        retry_pending_appends(parts);
    }
}

/// Takes a read that this node answers without an entry, and marks it by this node's queue.
fn take_direct_read(parts: &mut Parts, request: ClientRequest) {
    let has_passed = parts.leader.as_ref().is_some_and(|leader| leader.pending() > 0);
    let mark = parts.execution.backlog_mut().mark(parts.now, &request.head, request.arrival.queued, has_passed);
    parts.out.counters_mut().requests_marked += u64::from(mark != Mark::NONE);
    let capacity = parts.execution.backlog_mut().capacity(reads::WORK_MAX);
    parts.reads.take(request, mark, parts.execution.applied(), capacity, &mut parts.out);
}

/// Acts on all inputs since the last call, as one batch.
pub(crate) fn settle(parts: &mut Parts) {
    if parts.leader.is_some() {
        lead(parts);
    } else {
        parts.follower.acknowledge(
            &parts.replica,
            &parts.peers,
            &parts.execution,
            &parts.time,
            &parts.load,
            context!(parts),
        );
        parts.reads.request_place(context!(parts));
    }
    let cx = context!(parts);
    if parts.snapshots.permits_execution(&parts.execution, cx.out) {
        parts.execution.dispatch(parts.snapshots.restorable(), &mut parts.bodies, cx);
    }
    let reads = if parts.execution.is_verified() { parts.reads.dispatch(parts.execution.dispatched(), cx) } else { 0 };
    parts.execution.end_round(cx.now, reads);
    parts.snapshots.take_if_due(&parts.execution, &parts.bodies, cx);
    parts.replica.persist(&mut parts.snapshots, &parts.execution, &mut parts.out);
    parts.recall.read_if_wished(&mut parts.replica, &mut parts.out);
    parts.observe_load(parts.leader.as_ref().map(Leader::pending));
}

/// Proposes and sends everything that has become possible since the last batch of inputs.
fn lead(parts: &mut Parts) {
    let (before, applied) = (parts.raft().log().last(), parts.execution.applied());
    parts.follower.forget_reports();
    while let Some((head, body)) =
        parts.leader.as_mut().and_then(|leader| leader.take_inherited(applied, &mut parts.out))
    {
        take_request(parts, ClientRequest::at(parts.now, head, body));
    }
    commands::propose_own_changes(parts);
    order(parts);
    let need = parts.reads.need(before, parts.raft());
    if need == PlaceNeed::Ready || need == PlaceNeed::Entry && propose_place(parts) {
        parts.reads.assign_places(context!(parts));
    }
    if let Some(leader) = &mut parts.leader {
        leader.replicate(applied, &parts.peers, &parts.reads, context!(parts));
    }
    parts.election.note_first_commit(parts.now, parts.replica.raft());
}

/// Appends the pending requests to the log, with one proposal per batch.
fn order(parts: &mut Parts) {
    loop {
        let Some(leader) = &mut parts.leader else { return };
        let may_order = leader.may_order(&parts.replica, &parts.peers) && parts.time.knows_time_of_day();
        let cx = context!(parts);
        leader.orderer_mut().drop_unorderable(&mut parts.intake, &mut parts.bodies, cx);
        let batch = may_order.then(|| leader.next_batch(&parts.intake, &mut parts.execution, &parts.bodies, cx));
        let (Some(batch), first) = (batch.flatten(), cx.raft.log().last() + 1) else { return };
        let is_taken = parts.propose(batch);
        let Some(leader) = &mut parts.leader else { return };
        if !is_taken {
            // The bodies stay in the unordered set, and the next leader orders them.
            parts.out.counters_mut().proposals_dropped += 1;
            return leader.orderer_mut().retract(first);
        }
        leader.ordered(first, parts.replica.raft().log(), &mut parts.out);
    }
}

/// Proposes an entry without contents, behind which reads or a snapshot can take place. Returns
/// whether Raft has taken it.
pub(super) fn propose_place(parts: &mut Parts) -> bool {
    let may_propose = |leader: &&Leader| leader.may_propose_entry(parts.now, &parts.replica, parts.execution.applied());
    let Some(leader) = parts.leader.as_ref().filter(may_propose) else { return false };
    let entry = Entry { time: leader.time(parts.now), ..Entry::term_start() };
    let is_taken = parts.propose(vec![AppendEntry { entry, body: None }]);
    if is_taken {
        parts.reads.note_proposed(parts.replica.raft().log().last(), &mut parts.out);
    }
    is_taken
}

/// Handles the Append of the member `from`, who leads `term`.
pub(super) fn handle_append(parts: &mut Parts, from: MemberId, term: Term, append: Append) {
    if Follower::admits(term, &append, &mut parts.out) && accepts_leader(parts, from, term) {
        parts.follower.note_arrival(&append, parts.replica.raft(), &parts.execution);
        take_append(parts, from, append);
        retry_pending_appends(parts);
    }
}

/// Follows `from` as the leader of `term`, and returns whether its message may be handled.
///
/// The message of an earlier term may not. Raft answers it with the present term, so that its sender
/// steps down.
pub(super) fn accepts_leader(parts: &mut Parts, from: MemberId, term: Term) -> bool {
    let ours = parts.raft().term();
    if !parts.election.may_be_alive(parts.now, from, term, &mut parts.out) {
        return false;
    }
    if term == ours && parts.leader.is_some() {
        parts.out.counters_mut().peer_messages_ignored_unexpected += 1;
        return false;
    }
    if term != ours || parts.raft().leader() != Some(from) {
        parts.step(|raft| raft.step_heartbeat(from, term));
    }
    let is_accepted = term >= ours && parts.raft().leader() == Some(from);
    if is_accepted {
        parts.peers.heard_leader(parts.now);
        parts.election.note_leader_alive(parts.now, from, term, &mut parts.out);
    }
    is_accepted
}

/// Takes the pending Appends that fit now, because an earlier Append or a body has come.
pub(super) fn retry_pending_appends(parts: &mut Parts) {
    let Some(leader) = parts.raft().leader() else { return };
    while let Some(append) = parts.follower.take_ready(parts.replica.raft()) {
        if !take_append(parts, leader, append) {
            break;
        }
    }
}

/// Appends the longest prefix of `append` whose bodies this node has. Returns whether Raft was given
/// anything.
fn take_append(parts: &mut Parts, from: MemberId, append: Append) -> bool {
    // The log is compacted here too, and not only after entries were applied: a service that hangs
    // must not keep old entries.
    parts.replica.compact(parts.execution.applied(), None);
    let prepared = parts.follower.prepare(append, &parts.execution, &mut parts.bodies, context!(parts));
    let Some((prefix, receipt)) = prepared else { return false };
    parts.step(|raft| raft.step_append(from, raft.term(), prefix));
    parts.follower.appended(receipt, &mut parts.replica, &parts.peers, &mut parts.bodies, &mut parts.out);
    true
}

/// Handles the report that the batches up to this number are persisted.
pub(crate) fn handle_persisted(parts: &mut Parts, number: u64) {
    let (was_term_safe, before) = (parts.replica.is_term_safe(), parts.raft().persisted());
    let reached = parts.replica.persisted_up_to(number, &mut parts.out);
    parts.peers.handle_persisted(parts.now, &parts.replica, &mut parts.out);
    if let Some((index, term)) = reached {
        parts.step(|raft| raft.persisted_up_to(index, term));
    }
    if parts.raft().persisted() > before {
        parts.follower.owe_ack();
        parts.follower.commit_early(&mut parts.replica, &parts.peers, &mut parts.out);
    }
    if !was_term_safe && parts.replica.is_term_safe() {
        parts.follower.owe_ack();
    }
    parts.replica.release_promises(parts.peers.old_copy().is_none(), &mut parts.out);
}

/// Lets the leader and Raft count a follower's acknowledgement.
pub(super) fn handle_ack(parts: &mut Parts, from: MemberId, term: Term, ack: &AppendAck) {
    parts.out.counters_mut().acks_received += 1;
    let ours = parts.raft().term();
    if term > ours {
        // This node's term has ended. The numbers in the acknowledgement are about another leader's
        // log.
        return parts.step(|raft| raft.step_ack(from, term, &AppendAck::default()));
    }
    let Some(leader) = parts.leader.as_mut().filter(|_| term == ours) else { return };
    let Some(counted) = leader.note_ack(from, ack, context!(parts)) else { return };
    if ack.heartbeat {
        parts.load.note_waits(from, ack);
    }
    parts.step(|raft| raft.step_ack(from, term, &counted));
    if ack.reject.is_none() {
        parts.replica.confirm(from, ack.matched);
    }
    if ack.heartbeat && parts.raft().peer(from).is_some_and(|(_, is_replicating)| !is_replicating) {
        parts.step(|raft| raft.step_heartbeat_ack(from, term));
    }
    if let Some(leader) = &mut parts.leader {
        leader.replicator_mut().follow_up_on_ack(from, ack, context!(parts));
    }
}

/// Counts the figures in an AggCommit as acknowledgements, or as a follower takes it for a notice.
pub(super) fn handle_agg_commit(parts: &mut Parts, term: Term, commit: &AggCommit) {
    let Some(leader) = &mut parts.leader else {
        return parts.follower.handle_agg_commit(term, commit, &mut parts.replica, &parts.peers, &mut parts.out);
    };
    if !leader.aggregation_mut().accepts(term, commit, context!(parts)) {
        return;
    }
    for figures in &commit.members {
        let Some(leader) = &mut parts.leader else { return };
        if leader.note_figures(commit.arm, figures, &parts.peers, context!(parts)) {
            let ack = AppendAck { matched: figures.matched, ..AppendAck::default() };
            parts.step(|raft| raft.step_ack(figures.id, raft.term(), &ack));
            let Some(leader) = &mut parts.leader else { return };
            leader.replicator_mut().follow_raft(parts.now, figures.id, parts.replica.raft());
        }
    }
    if let Some(leader) = &mut parts.leader {
        leader.aggregation_mut().counted(parts.now, commit, parts.replica.raft());
    }
}

/// Handles the report that the applier has executed all entries up to `index`, and has sent the
/// answers.
pub(crate) fn handle_applied(parts: &mut Parts, index: LogIndex) {
    let answered = parts.execution.handle_applied(parts.now, index);
    parts.replica.applied(index);
    parts.follower.note_replies(parts.now, answered);
    if let Some(leader) = &mut parts.leader {
        leader.handle_applied(index);
    }
    let held = parts.leader.as_ref().and_then(|leader| leader.replicator().held(parts.now));
    parts.replica.compact(index, parts.snapshots.hold_in_journal(held));
}
