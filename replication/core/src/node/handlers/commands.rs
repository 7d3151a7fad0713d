//! Carries out changes of the members, the settings and the leader, whether an operator commands
//! them or the leader begins them itself. [`Changes`] decides on them.

use bytes::Bytes;

use super::elections::hand_over;
use crate::admin::Entries;
use crate::applier::Work;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId};
use crate::log::LogRecord;
use crate::log::entry::{Entry, EntryKind};
use crate::message::AppendEntry;
use crate::node::admin::changes::{Change, Changes};
use crate::node::context::context;
use crate::node::output::CommandError;
use crate::node::parts::Parts;

/// Carries out a change of the membership, the cluster's settings or the leader. Returns a member
/// id only if a node has asked to join and the membership that adds it is already committed.
pub(crate) fn carry_out(
    parts: &mut Parts,
    change: Change,
) -> Result<Option<MemberId>, CommandError> {
    match change {
        Change::None => {}
        Change::Admitted(member) => return Ok(Some(member)),
        Change::Propose(entry) => {
            let is_membership = entry.entry.kind == EntryKind::Membership;
            let from = parts.raft().settings().service_version();
            if !parts.propose(vec![entry]) {
                return Err(CommandError::NotNow);
            }
            parts.out.counters_mut().memberships_proposed += u64::from(is_membership);
            let to = parts.raft().settings().service_version();
            if to > from {
                tracing::info!(node = %parts.config.me.node(), from, to, "service version");
                parts.out.counters_mut().versions_proposed += 1;
            }
            parts.unsettle();
        }
        Change::Transfer(to) => {
            hand_over(parts, Some(to));
            parts.unsettle();
        }
        Change::StepDown(successor) => {
            hand_over(parts, successor);
            parts.unsettle();
            return Err(CommandError::NotNow);
        }
        Change::Recover(record) => continue_alone(parts, record),
        Change::AcceptTime => {
            parts.time.accept_time(parts.now);
            parts.unsettle();
        }
        Change::LocalQuota(quota) => {
            parts.intake.quota_mut().set_setting(quota);
            parts.out.apply(Work::Quota(quota));
        }
        Change::AcceptState => parts.execution.defer_to_leader(),
        Change::Snapshot(enough) => _ = want_snapshot(parts, enough),
    }
    Ok(None)
}

/// Carries out the change that `decide` returns, if that is possible now. The caller tries again at
/// the next tick.
pub(super) fn try_change(
    parts: &mut Parts,
    decide: impl FnOnce(Changes<'_>) -> Result<Change, CommandError>,
) {
    _ = decide(parts.changes()).and_then(|change| carry_out(parts, change));
}

/// Proposes an entry that carries only the time, for direct reads or as the index of a snapshot.
/// Returns whether Raft has accepted it.
pub(super) fn propose_empty_entry(parts: &mut Parts) -> bool {
    let Some(leader) = &parts.leader else {
        return false;
    };
    if !leader.may_propose_entry(parts.now, &parts.replica, parts.execution.applied()) {
        return false;
    }
    // The entry would advance the log time, and fire timers with tokens of the former timeline.
    if !parts.peers.has_own_settings(parts.replica.raft()) {
        return false;
    }

    let entry = Entry {
        time: leader.time(parts.now),
        ..Entry::term_start()
    };
    parts.propose(vec![AppendEntry { entry, body: None }])
}

/// On the leader, proposes the log entries that do not come from clients. These are the cluster's
/// initial settings, the next step of a membership change, and entries that advance the replicated
/// clock.
pub(super) fn propose_own_changes(parts: &mut Parts) {
    if let Some(change) = parts.changes().founding_settings(&parts.time) {
        _ = carry_out(parts, change);
    }
    if let Some(change) = parts.changes().next_step() {
        _ = carry_out(parts, change);
    }
    parts
        .time
        .probe_clients(parts.now, parts.execution.applied(), &mut parts.out);
    if !parts.time.knows_time_of_day() {
        check_time_of_day(parts);
    }
    let Some(leader) = &mut parts.leader else {
        return;
    };
    let Some(entry) = parts.time.next_entry(
        parts.now,
        leader,
        &parts.replica,
        &parts.peers,
        &parts.execution,
    ) else {
        return;
    };
    if parts.propose(vec![entry]) {
        parts.out.counters_mut().tick_entries_proposed += 1;
    } else if let Some(leader) = &mut parts.leader {
        leader
            .orderer_mut()
            .retract(parts.replica.raft().log().last() + 1);
    }
}

/// Compares the cluster's replicated wall-clock time with the members' clocks, and prepares a
/// correction if needed. Does nothing unless this node is the leader.
pub(super) fn check_time_of_day(parts: &mut Parts) {
    let Some(leader) = &parts.leader else { return };
    if let Some(next) =
        parts
            .time
            .check_time_of_day(leader, parts.execution.applied(), context!(parts))
    {
        try_change(parts, |changes| changes.settings(&next));
    }
}

/// Asks this node to take a snapshot, and returns whether it will. No snapshot is taken if the
/// newest one already covers the index `enough`, or all entries handed over for execution.
pub(crate) fn want_snapshot(parts: &mut Parts, enough: LogIndex) -> bool {
    let is_new = parts
        .snapshots
        .want(parts.execution.dispatched().min(enough));
    parts.unsettle();
    is_new
}

/// Returns the encoded reply to an archiver's query.
pub(crate) fn read_entries(parts: &mut Parts, query: Entries) -> Bytes {
    let report = match parts.entry_source().report(query) {
        Ok(report) => report,
        Err(refusal) => return refusal.encode(),
    };
    parts.out.counters_mut().archive_bytes_sent += report.piece.len() as u64;
    // The query may have missed an entry that has to be read from the WAL.
    parts.is_unsettled |= parts.raft().log().has_wishes();
    report.emit()
}

/// Appends a membership that contains only this node, and begins a new cluster with the present
/// state. An operator commands this after the majority is lost.
fn continue_alone(parts: &mut Parts, membership: LogRecord) {
    let raft = parts.raft();
    tracing::warn!(
        node = %parts.config.me.node(), last = raft.log().last(), members = ?raft.membership().members.keys(),
        "continuing alone, as commanded; requests that other nodes acknowledged without this node \
         are lost"
    );
    parts.replica.append_alone(membership);
    parts.out.counters_mut().recoveries += 1;
    parts
        .peers
        .continue_alone(&mut parts.replica, &mut parts.out);
    // The waiting requests were sent to the old cluster. The new one may give the ids of their
    // sessions to other clients.
    parts.bodies.discard_all(parts.now, &mut parts.out);
    // A read may wait for an entry that the old cluster has never committed.
    parts.reads.discard_waiting();
    if parts.execution.accept_state(&mut parts.out) {
        // A replay of the log would not give this state again.
        parts.snapshots.want(parts.replica.raft().log().last());
    }
    parts.advance();
    parts.step(Consensus::campaign);
    parts.unsettle();
}
