use super::commands::{check_time_of_day, try_change};
use super::elections::{campaign_if_due, suspect_leader, transfer_leadership};
use super::{slow_reads, stored_state, verdicts};
use crate::consensus::Consensus;
use crate::node::context::context;
use crate::node::output::deadline::Deadline;
use crate::node::parts::Parts;
use crate::node::roles::election::SuspicionReason;
use crate::node::roles::leader::Leader;

/// Returns the earliest timer that client operations can't affect.
pub(crate) fn slow_path_deadline(parts: &Parts) -> Deadline {
    Deadline::NEVER
        .or_earlier(
            parts.intake.forwarders().next_announcement(),
            "report to gateways or routers",
        )
        .or_earlier(parts.time.wake_at(), "fire timers, or keep sessions alive")
        .or_earlier(Some(parts.next_tick), "tick")
        .or_earlier(parts.election.next_due(), "suspect the leader, or campaign")
        .or_earlier(
            parts.bodies.next_fetch_at(parts.raft()),
            "ask for missing bodies",
        )
        .or_earlier(
            parts.follower.next_overdue(parts.raft()),
            "time out a missing Append",
        )
        .or_earlier(parts.transfer.next_due(), "retry fetching a snapshot")
}

/// Returns the earliest of `deadline` and the timers that client operations start and stop.
pub(crate) fn fast_path_deadline(parts: &Parts, deadline: Deadline) -> Deadline {
    let deadline = deadline.or_earlier(parts.waiting_reads.next_deadline(), "run waiting reads");
    let Some(leader) = &parts.leader else {
        return deadline
            .or_earlier(
                parts.follower.reply_report_deadline(),
                "report applied entries",
            )
            .or_earlier(
                parts.reads.next_query_at(parts.now, parts.raft()),
                "ask for a read index",
            );
    };

    let aggregator_due = match parts.out.aggregator() {
        Some(_) => leader.aggregator_deadline(parts.raft()),
        None => None,
    };
    deadline
        .or_earlier(
            leader.followers().next_retransmission(),
            "retransmit an unacknowledged Append",
        )
        .or_earlier(
            leader.read_indexes().next_round_deadline(),
            "confirm the term for reads",
        )
        .or_earlier(aggregator_due, "arm the aggregator, or continue without it")
}

pub(super) fn announce_membership(parts: &mut Parts) {
    let members = || {
        let membership = parts.peers.shareable_membership(parts.replica.raft());
        parts.peers.with_verified_addresses(membership)
    };
    parts.intake.forwarders_mut().announce(
        parts.now,
        parts.peers.cluster(),
        members,
        &mut parts.out,
    );
}

/// Runs all timers that are due, including the tick.
pub(crate) fn handle_timeout(parts: &mut Parts) {
    let now = parts.now;
    announce_membership(parts);
    if let Some(leader) = &mut parts.leader {
        leader.aggregation_mut().check_deadline(now);
    }

    if now >= parts.next_tick {
        // Don't make up for ticks missed while the process was paused. We'd suspect a leader whose
        // datagrams may be waiting in our socket.
        let delay = now.since(parts.next_tick);
        if delay >= parts.config.timing.tick {
            parts.election.record_missed_tick();
            if parts.leader.is_some() {
                parts.election.record_stall_as_leader(delay);
            }
        }
        parts.next_tick = now + parts.config.timing.tick;
        tick(parts);
    }

    if parts.election.poll_short_limit(now) {
        suspect_leader(parts, SuspicionReason::Silence);
    }
    if let Some(append) = parts.follower.take_overdue(now, parts.replica.raft())
        && let Some(leader) = parts.raft().leader()
    {
        parts.step(|raft| raft.step_append(leader, raft.term(), append));
    }
    campaign_if_due(parts);

    let cx = context!(parts);
    parts.bodies.send_due_fetches(parts.peers.sources(), cx);
    if let Some(leader) = &mut parts.leader {
        leader.retransmit_unacknowledged(cx);
    }
    parts.transfer.advance(&parts.execution, cx);
}

/// Advances Raft's clock by one tick, and runs the periodic work of each part.
fn tick(parts: &mut Parts) {
    let now = parts.now;
    if let Some(leader) = &mut parts.leader {
        leader
            .replicator_mut()
            .tick_quorum_silence(now, &mut parts.election, &mut parts.replica);
    } else if parts.election.tick_leader_silence(parts.replica.raft()) {
        suspect_leader(parts, SuspicionReason::Silence);
    }

    // Raft campaigns by itself when its timer expires, so its clock stands still on a node with a
    // stale store.
    if parts.peers.may_campaign(now) {
        let was_transferring = parts.raft().is_transferring();
        parts.replica.step(Consensus::tick);
        if was_transferring && !parts.raft().is_transferring() {
            tracing::debug!(node = %parts.config.me.node(), "the leadership transfer timed out");
        }
    }
    parts.process_raft_output();

    parts
        .bodies
        .expire(now, parts.leader.is_some(), &mut parts.out);
    parts.reads.tick(now);
    (parts.waiting_reads).tick(now, now - parts.config.timing.order_age_max);
    parts
        .retried_reads
        .running()
        .forget_withdrawn(parts.execution.applied(), parts.reads.last_executed());
    parts.retried_reads.tick(now);
    slow_reads::watch_stuck_reads(parts);
    if parts.leader.is_some() {
        tick_as_leader(parts);
    } else {
        parts
            .follower
            .send_forward_ids(&parts.bodies, context!(parts));
    }

    let is_silent = Leader::silence_predicate(parts.leader.as_ref(), now);
    parts
        .peers
        .tick(now, is_silent, &mut parts.replica, &mut parts.out);
    parts
        .execution
        .retransmit_state_hash(parts.peers.members(), context!(parts));
    if parts.execution.divergence().diverged_at().is_some() && !parts.out.is_stopped() {
        stored_state::repair_diverged_state(parts);
    }

    parts.execution.tick();
    verdicts::report(parts);
    if let Some(leader) = &mut parts.leader {
        let log = parts.replica.raft().log();
        leader.set_last_saved(parts.snapshots.last_saved(log, &parts.execution));
    }
    stored_state::tick(parts);
    parts
        .scrubber
        .tick(now, parts.snapshots.restorable().last(), &mut parts.out);
    parts.log_reader.tick(now, &mut parts.replica);
    parts.repair_source.tick(now);
    parts
        .intake
        .set_acknowledging(parts.should_ack_handshakes());
}

/// Checks the clocks, the leader's own health, and the members' addresses and builds.
fn tick_as_leader(parts: &mut Parts) {
    let now = parts.now;
    let raft = parts.replica.raft();
    // A leader that is cut off may have a successor, so having executed its own commit index
    // doesn't make it up to date. Its readiness expires instead.
    if let Some(leader) = &parts.leader
        && leader.has_quorum(now, raft)
    {
        parts
            .execution
            .record_leader_commit(now, raft.commit(), raft);
    }

    check_time_of_day(parts);
    let Some(leader) = &mut parts.leader else {
        return;
    };
    leader
        .replicator_mut()
        .log_changes(now, parts.replica.raft());
    leader.choose_first_replier(now, parts.load.service_wait(), parts.replica.raft());
    let progress = (parts.execution.applied(), parts.replica.raft().log().last());
    let log_time = leader.time(now);
    leader
        .orderer_mut()
        .release_throttled(log_time, progress, &parts.bodies);
    let successor = leader.successor_if_deaf(&mut parts.election, context!(parts));
    transfer_leadership(parts, successor);

    let Some(leader) = &mut parts.leader else {
        return;
    };
    // One read must not depose one leader after another. If the service has no entry waiting, the
    // read isn't what holds us up.
    let applied = parts.execution.applied();
    let is_excused = parts.execution.dispatched() > applied
        && parts.retried_reads.may_have_moved_leadership(now);
    if !is_excused {
        let successor = leader.successor_if_stalled(applied, context!(parts));
        transfer_leadership(parts, successor);
    }

    let may_change = parts.changes().check_can_change_membership().is_ok();
    if let Some(next) = parts
        .peers
        .next_address_change(now, may_change, parts.replica.raft())
    {
        try_change(parts, |changes| changes.propose_membership(&next));
    }

    let agrees = parts.execution.can_upgrade();
    if let Some(leader) = &mut parts.leader
        && leader.poll_upgrade(now, agrees, parts.replica.raft())
    {
        try_change(parts, |changes| changes.propose_upgrade());
    }

    let disk_size = parts.intake.quota().disk_size();
    try_change(parts, |changes| changes.derive_quota(disk_size));
    try_change(parts, |changes| changes.forget_revocations());
}
