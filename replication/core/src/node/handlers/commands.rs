use bytes::Bytes;

use super::elections::transfer_leadership;
use crate::admin::Entries;
use crate::applier::Work;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::log::LogRecord;
use crate::log::entry::EntryKind;
use crate::message::AppendEntry;
use crate::node::admin::changes::{Change, ChangePlanner};
use crate::node::context::context;
use crate::node::output::CommandError;
use crate::node::parts::Parts;
use crate::node::roles::time::TickDemand;

/// Applies `change`.
pub(crate) fn apply_change(
    parts: &mut Parts,
    change: Change,
) -> Result<Option<MemberId>, CommandError> {
    match change {
        Change::None => {}
        Change::Admitted(member) => return Ok(Some(member)),
        Change::Propose(entry) => propose_change(parts, entry)?,
        Change::Transfer(to) => {
            transfer_leadership(parts, Some(to));
            parts.leave_fast_path();
        }
        Change::StepDown(successor) => {
            transfer_leadership(parts, successor);
            parts.leave_fast_path();
            // Nothing is removed yet. The error makes the caller repeat the command on the next
            // leader.
            return Err(CommandError::NotNow);
        }
        Change::Recover(record) => recover_as_sole_member(parts, record),
        Change::AcceptTime => {
            parts.time.accept_time(parts.now);
            parts.leave_fast_path();
        }
        Change::LocalQuota(quota) => {
            parts.intake.quota_mut().set_setting(quota);
            parts.out.apply(Work::Quota(quota));
        }
        Change::AcceptState => parts.execution.defer_to_leader(),
        Change::Snapshot(min_index) => _ = request_snapshot(parts, min_index),
    }
    Ok(None)
}

fn propose_change(parts: &mut Parts, entry: AppendEntry) -> Result<(), CommandError> {
    let is_membership = entry.entry.kind == EntryKind::Membership;
    let was_alone = parts.replica.is_sole_member(parts.config.me);
    let old_version = parts.raft().settings().service_version();
    if !parts.propose(vec![entry]) {
        return Err(CommandError::NotNow);
    }

    if is_membership {
        parts.out.counters_mut().memberships_proposed += 1;
        // After a power loss, a node continues if its log says that it's alone. If it could lose
        // this entry, it might lead a second cluster beside the members that it has added.
        if was_alone != parts.replica.is_sole_member(parts.config.me) {
            parts.replica.sync_as_sole_member();
        }
    }
    let new_version = parts.raft().settings().service_version();
    if new_version > old_version {
        tracing::info!(
            node = %parts.config.me.node(),
            from = old_version,
            to = new_version,
            "proposed service version"
        );
        parts.out.counters_mut().versions_proposed += 1;
    }

    parts.leave_fast_path();
    Ok(())
}

/// Applies a change on a best-effort basis. Callers retry on the next tick.
pub(super) fn try_change(
    parts: &mut Parts,
    decide: impl FnOnce(ChangePlanner<'_>) -> Result<Change, CommandError>,
) {
    _ = decide(parts.changes()).and_then(|change| apply_change(parts, change));
}

/// Proposes the leader's own entries: initial settings, the next step of a membership change, and
/// tick entries.
pub(super) fn propose_leader_entries(parts: &mut Parts) {
    if let Some(change) = parts.changes().propose_initial_settings(&parts.time)
        && apply_change(parts, change).is_ok()
        && let Some(leader) = &mut parts.leader
    {
        parts
            .time
            .begin_timeline(parts.now, leader, parts.replica.raft().log());
    }
    // Each tick checks this too, but a new leader orders nothing until it's done.
    if !parts.time.knows_time_of_day() {
        check_time_of_day(parts);
    }
    if let Some(change) = parts.changes().next_membership_change() {
        _ = apply_change(parts, change);
    }

    parts
        .time
        .probe_clients(parts.now, parts.execution.applied(), &mut parts.out);
    propose_tick_entry(parts, TickDemand::IfDue);
}

/// Returns whether a tick entry was appended.
pub(super) fn propose_tick_entry(parts: &mut Parts, demand: TickDemand) -> bool {
    let Some(leader) = &mut parts.leader else {
        return false;
    };
    let Some(entry) = parts.time.next_tick_entry(
        parts.now,
        demand,
        leader,
        &parts.replica,
        &parts.peers,
        &parts.execution,
    ) else {
        return false;
    };

    let is_accepted = parts.propose(vec![entry]);
    if is_accepted {
        parts.out.counters_mut().tick_entries_proposed += 1;
    } else if let Some(leader) = &mut parts.leader {
        // `next_tick_entry` may have reserved a slot in a replier's queue.
        let entry_index = parts.replica.raft().log().last() + 1;
        leader.orderer_mut().retract(entry_index);
    }
    is_accepted
}

/// Compares the agreed time of day with the members' clocks, and corrects it if necessary.
pub(super) fn check_time_of_day(parts: &mut Parts) {
    let Some(leader) = &parts.leader else { return };
    let applied = parts.execution.applied();
    if let Some(next) = parts
        .time
        .check_time_of_day(leader, applied, context!(parts))
    {
        try_change(parts, |changes| changes.propose_settings(&next));
    }
    // Any entry can end sessions or release reads, so the correction goes ahead of the next one.
    if let Some(leader) = &parts.leader
        && parts.time.has_correction(leader)
    {
        propose_tick_entry(parts, TickDemand::IfDue);
    }
}

/// Requests a snapshot. Returns `false` if the newest one already covers `min_index` or all
/// dispatched entries.
pub(crate) fn request_snapshot(parts: &mut Parts, min_index: LogIndex) -> bool {
    let index = parts.execution.dispatched().min(min_index);
    let is_new = parts.snapshots.request_snapshot(index);
    parts.leave_fast_path();
    is_new
}

pub(crate) fn read_entries(parts: &mut Parts, query: Entries) -> Bytes {
    let report = match parts.entry_source().answer_query(query) {
        Ok(report) => report,
        Err(refusal) => return refusal.encode(),
    };

    parts.out.counters_mut().archive_bytes_sent += report.piece.len() as u64;
    // A cache miss needs a WAL read.
    parts.has_work |= parts.raft().log().has_pending_reads();
    report.emit()
}

/// Starts a new single-member cluster from the current state, after the majority was lost.
fn recover_as_sole_member(parts: &mut Parts, membership: LogRecord) {
    let raft = parts.raft();
    tracing::warn!(
        node = %parts.config.me.node(),
        last = raft.log().last(),
        members = ?raft.membership().members.keys(),
        "recovering as the only member; requests that other nodes acknowledged without this node \
         are lost"
    );

    parts.replica.append_recovery_membership(membership);
    parts.out.counters_mut().recoveries += 1;
    parts
        .peers
        .start_recovered_cluster(&mut parts.replica, &mut parts.out);

    // These requests were sent to the old cluster, and the new one may reassign their session ids.
    parts.bodies.discard_all(parts.now, &mut parts.out);
    // A read may be waiting for an entry that the old cluster never committed.
    parts.reads.discard_waiting();

    if parts.execution.accept_state(&mut parts.out) {
        // Replaying the log wouldn't reproduce this state.
        parts
            .snapshots
            .request_snapshot(parts.replica.raft().log().last());
    }

    parts.process_raft_output();
    parts.step(Consensus::campaign);
    parts.leave_fast_path();
}
